//! Decides which records are written.

use std::sync::Arc;
use std::time::Duration;

use jiff::SignedDuration;
use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use skep_wallclock::Reading;

use super::api::IssuedCertificate;
use crate::csr::{CLIENT, NODE_CLIENT, NODE_PREFIX};

/// How long a server's clock must have run without a jump before the records of expired
/// certificates are deleted. A revoked certificate without its record would be valid again.
#[doc(alias = "limit")]
const STEADY_CLOCK_MIN: Duration = Duration::from_secs(24 * 60 * 60);

#[derive(Debug, PartialEq)]
pub(super) enum Write {
    Create(IssuedCertificate),
    Replace(IssuedCertificate),
    Delete(IssuedCertificate),
}

/// The record of the client certificate that was issued for a request.
pub(super) fn record_of(csr: &CertificateSigningRequest) -> Option<IssuedCertificate> {
    let is_client = [NODE_CLIENT, CLIENT].contains(&csr.spec.signer_name.as_str());
    IssuedCertificate::of_pem(
        &csr.status
            .as_ref()
            .filter(|_| is_client)?
            .certificate
            .as_ref()?
            .0,
    )
}

pub(super) fn node_name(record: &IssuedCertificate) -> Option<&str> {
    record
        .spec
        .user
        .strip_prefix(NODE_PREFIX)
        .filter(|name| !name.is_empty())
}

/// The time until a record is deleted; zero if it is due.
pub(super) fn time_left(record: &IssuedCertificate, clock: Reading) -> SignedDuration {
    let unconfirmed = STEADY_CLOCK_MIN.saturating_sub(clock.steady_for);
    let left = record.spec.kept_until().duration_since(clock.now);
    left.max(unconfirmed.try_into().unwrap_or(SignedDuration::MAX))
}

/// How a certificate was requested.
#[derive(Clone, Debug)]
pub(super) enum Origin {
    /// Requested by its holder, or for a user.
    Renewal,
    /// Requested with a bootstrap token. Holds the UID of the Node with that name.
    Join(Option<String>),
}

/// Records the certificates of one user, in the order in which they were issued. Several are
/// unrecorded after an upgrade, or if the controller was not running.
pub(super) fn plan_requests(
    issued: &[(IssuedCertificate, Origin)],
    records: &[Arc<IssuedCertificate>],
) -> Vec<Write> {
    let mut wanted = records.to_vec();
    for (record, origin) in issued {
        for write in plan_request(record, origin, &wanted) {
            let (Write::Create(new) | Write::Replace(new)) = write else {
                continue;
            };
            match wanted
                .iter_mut()
                .find(|old| old.metadata.name == new.metadata.name)
            {
                Some(old) => *old = Arc::new(new),
                None => wanted.push(Arc::new(new)),
            }
        }
    }
    let write = |(index, new): (usize, &Arc<IssuedCertificate>)| match records.get(index) {
        Some(old) => (old != new).then(|| Write::Replace(IssuedCertificate::clone(new))),
        None => Some(Write::Create(IssuedCertificate::clone(new))),
    };
    wanted.iter().enumerate().filter_map(write).collect()
}

/// Records a certificate. `records` are the records of its user. A join revokes earlier
/// certificates for the same name, so nobody can get one in advance and use it later. If one of
/// those has registered the Node meanwhile, it stays valid and the new one is revoked.
fn plan_request(
    record: &IssuedCertificate,
    origin: &Origin,
    records: &[Arc<IssuedCertificate>],
) -> Vec<Write> {
    if let Some(same) = records
        .iter()
        .find(|it| it.metadata.name == record.metadata.name)
    {
        let mut renewed = IssuedCertificate::clone(same);
        renewed.spec.not_after = record.spec.not_after.clone();
        // The holder may have stopped before it stored the latest one.
        let new = record
            .spec
            .fingerprints
            .iter()
            .filter(|new| !same.spec.fingerprints.contains(new));
        renewed.spec.fingerprints = new
            .chain(&same.spec.fingerprints)
            .take(2)
            .cloned()
            .collect();
        let is_later = renewed.spec.not_after >= same.spec.not_after && renewed != **same;
        return Vec::from_iter(is_later.then_some(Write::Replace(renewed)));
    }
    let mut new = record.clone();
    let Origin::Join(node_uid) = origin else {
        return vec![Write::Create(new)];
    };
    let valid = || records.iter().filter(|it| !it.spec.revoked);
    new.spec.revoked = node_uid.is_some() && valid().any(|it| it.spec.node_uid == *node_uid);
    let mut writes: Vec<Write> = valid()
        .filter(|_| !new.spec.revoked)
        .map(|it| revoke(it))
        .collect();
    writes.push(Write::Create(new));
    writes
}

/// Ties a node's certificate to its Node, and revokes it when the Node is deleted. `node_uid` is
/// the UID of the Node with that name.
pub(super) fn plan_record(
    record: &IssuedCertificate,
    node_uid: Option<&str>,
    clock: Reading,
) -> Option<Write> {
    if !time_left(record, clock).is_positive() {
        return Some(Write::Delete(record.clone()));
    }
    match record.spec.node_uid.as_deref() {
        current if record.spec.revoked || current == node_uid => None,
        Some(_) => Some(revoke(record)),
        None => {
            let mut bound = record.clone();
            bound.spec.node_uid = node_uid.map(str::to_owned);
            Some(Write::Replace(bound))
        }
    }
}

fn revoke(record: &IssuedCertificate) -> Write {
    let mut revoked = record.clone();
    revoked.spec.revoked = true;
    Write::Replace(revoked)
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use skep_codec::from_value;

    use super::*;

    fn record(id: &str, year: u16, node_uid: Option<&str>, revoked: bool) -> IssuedCertificate {
        let not_after = format!("{year}-01-01T00:00:00Z");
        let spec = json!({
            "user": "system:node:a",
            "notAfter": not_after,
            "nodeUID": node_uid,
            "revoked": revoked,
        });
        from_value(json!({"apiVersion": "", "kind": "", "metadata": {"name": id}, "spec": spec}))
            .unwrap()
    }

    #[test]
    fn a_join_revokes_earlier_certificates_and_a_renewal_stays_revoked() {
        let records = [
            record("1", 2030, None, false),
            record("2", 2030, None, true),
        ]
        .map(Arc::new);
        let new = record("3", 2031, None, false);
        assert_eq!(
            plan_request(&new, &Origin::Renewal, &records),
            [Write::Create(new.clone())]
        );
        let replaced = [
            Write::Replace(record("1", 2030, None, true)),
            Write::Create(new.clone()),
        ];
        assert_eq!(plan_request(&new, &Origin::Join(None), &records), replaced);
        let registered = [Arc::new(record("1", 2030, Some("u"), false))];
        let late = plan_request(&new, &Origin::Join(Some("u".to_owned())), &registered);
        assert_eq!(late, [Write::Create(record("3", 2031, None, true))]);
        let renewed = plan_request(&record("2", 2031, None, false), &Origin::Renewal, &records);
        assert_eq!(renewed, [Write::Replace(record("2", 2031, None, true))]);
        assert_eq!(
            plan_request(
                &record("1", 2029, None, false),
                &Origin::Join(None),
                &records
            ),
            []
        );
    }

    #[test]
    fn a_late_record_of_a_join_revokes_only_what_came_before() {
        let join = || Origin::Join(Some("u".to_owned()));
        let issued = [("1", join()), ("2", join()), ("3", Origin::Renewal)];
        let issued = issued.map(|(id, origin)| (record(id, 2030, None, false), origin));
        let expected = [("1", true), ("2", false), ("3", false)];
        let expected = expected.map(|(id, revoked)| Write::Create(record(id, 2030, None, revoked)));
        assert_eq!(plan_requests(&issued, &[]), expected);
        let records = [Arc::new(record("1", 2030, None, false))];
        let replaced = [
            Write::Replace(record("1", 2030, None, true)),
            Write::Create(issued[1].0.clone()),
        ];
        assert_eq!(plan_requests(&issued[1..2], &records), replaced);
    }

    #[test]
    fn deleting_a_node_revokes_its_certificate() {
        let now = Reading {
            now: "2029-01-01T00:00:00Z".parse().unwrap(),
            jump: SignedDuration::ZERO,
            steady_for: STEADY_CLOCK_MIN,
        };
        let fresh = record("1", 2030, None, false);
        let bound = record("1", 2030, Some("u"), false);
        assert_eq!(plan_record(&fresh, None, now), None);
        assert_eq!(
            plan_record(&fresh, Some("u"), now),
            Some(Write::Replace(bound.clone()))
        );
        assert_eq!(plan_record(&bound, Some("u"), now), None);
        for other in [None, Some("v")] {
            assert_eq!(
                plan_record(&bound, other, now),
                Some(Write::Replace(record("1", 2030, Some("u"), true)))
            );
        }
        assert_eq!(plan_record(&record("1", 2029, None, true), None, now), None);
        assert!(matches!(
            plan_record(&record("1", 2028, None, true), None, now),
            Some(Write::Delete(_))
        ));

        // The clock alone deletes no record.
        let doubtful = Reading {
            steady_for: STEADY_CLOCK_MIN.saturating_sub(Duration::from_secs(1)),
            ..now
        };
        for is_revoked in [false, true] {
            let expired = record("1", 2020, None, is_revoked);
            assert_eq!(plan_record(&expired, None, doubtful), None);
        }
    }

    #[test]
    fn a_record_keeps_the_fingerprints_of_the_last_two_renewals() {
        let with = |year, fingerprints: &[&str]| {
            let mut record = record("1", year, None, false);
            record.spec.fingerprints = fingerprints.iter().map(|text| (*text).to_owned()).collect();
            record
        };
        let plan = |new| plan_request(&new, &Origin::Renewal, &[Arc::new(with(2030, &["b", "a"]))]);
        assert_eq!(
            plan(with(2031, &["c"])),
            [Write::Replace(with(2031, &["c", "b"]))]
        );
        assert_eq!(plan(with(2030, &["b"])), []);
        assert_eq!(plan(with(2029, &["older"])), []);
    }
}
