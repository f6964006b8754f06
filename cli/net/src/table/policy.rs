//! The rows of network policy: rules, identities and resolved domain names.

use skep_inspect::v1;

use crate::output::cell::or_dash;
use crate::output::merge::Row;
use crate::output::text::{Text, table};

impl Row for v1::PolicyRow {
    const LOCAL: &[&str] = &["subject_id", "peer_id"];
    const SUMMED: &[&str] = &["hits"];
    // An isolation denies what is left, so it follows the rules that allow.
    const ORDER: &[&str] = &["subject", "direction", "verdict"];
}

impl Row for v1::Identity {
    const LOCAL: &[&str] = &["id", "namespace_id"];
    const GREATEST: &[&str] = &["enforced"];
}

impl Row for v1::Resolved {}

/// Selects rows by policy (`NAMESPACE/NAME`, `TIER:NAME`, or a ClusterNetworkPolicy's tier or
/// name), or by a pod's address, ID or label substring, or by the name of one of `pods`.
pub(crate) fn find_rows(
    rows: Vec<v1::PolicyRow>,
    identities: &[v1::Identity],
    pods: &[v1::Endpoint],
    target: &str,
) -> Vec<v1::PolicyRow> {
    let pod = pods.iter().find(|one| one.pod == target);
    let address = pod.map_or(target, |one| &one.address);
    let id = identities
        .iter()
        .find(|one| one.address == address)
        .map(|one| one.id);
    let id = id.or_else(|| target.parse().ok());

    let named = |row: &v1::PolicyRow| {
        let policies = row.rule.split(' ').next().unwrap_or_default();
        policies == target || policies.split([':', ',']).any(|it| it == target)
    };

    let about =
        |row: &v1::PolicyRow| id.is_some_and(|id| row.subject_id == id || row.peer_id == id);
    rows.into_iter()
        .filter(|row| named(row) || about(row) || row.subject.contains(target))
        .collect()
}

/// Selects by address, ID, or label substring.
pub(crate) fn find_identities(rows: Vec<v1::Identity>, target: &str) -> Vec<v1::Identity> {
    let is = |row: &v1::Identity| {
        row.address == target || row.id.to_string() == target || row.labels.contains(target)
    };
    rows.into_iter().filter(is).collect()
}

/// Selects by pod (`NAMESPACE/NAME`), domain name or address.
pub(crate) fn find_resolved(rows: Vec<v1::Resolved>, target: &str) -> Vec<v1::Resolved> {
    rows.into_iter()
        .filter(|row| {
            [&row.pod, &row.name, &row.address]
                .iter()
                .any(|text| *text == target)
        })
        .collect()
}

pub(crate) fn rules(rows: &[v1::PolicyRow]) -> Text {
    let row = |one: &v1::PolicyRow| {
        vec![
            one.subject.clone(),
            one.direction.clone(),
            one.peer.clone(),
            one.ports.clone(),
            one.verdict.clone(),
            or_dash(&one.rule),
            one.hits.to_string(),
        ]
    };

    table(
        &[
            "SUBJECT",
            "DIRECTION",
            "PEER",
            "PORTS",
            "VERDICT",
            "RULE",
            "HITS",
        ],
        rows.iter().map(row),
    )
}

pub(crate) fn identities(rows: &[v1::Identity]) -> Text {
    let row = |one: &v1::Identity| {
        vec![
            one.address.clone(),
            one.id.to_string(),
            or_dash(&one.enforced),
            one.labels.clone(),
        ]
    };
    table(
        &["ADDRESS", "ID", "ENFORCED", "LABELS"],
        rows.iter().map(row),
    )
}

pub(crate) fn resolved(rows: &[v1::Resolved]) -> Text {
    let row = |one: &v1::Resolved| {
        let ttl = if one.ttl_s == 0 {
            "expired".to_owned()
        } else {
            format!("{}s", one.ttl_s)
        };
        vec![
            one.pod.clone(),
            one.name.clone(),
            one.address.clone(),
            ttl,
            one.patterns.join(","),
        ]
    };

    table(
        &["POD", "NAME", "ADDRESS", "TTL", "MATCHES"],
        rows.iter().map(row),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn targets_name_policies_and_pods() {
        let row = v1::PolicyRow {
            subject_id: 20,
            subject: "pods a{app=web}".to_owned(),
            peer_id: 30,
            rule: "a/deny ingress[0]".to_owned(),
            ..v1::PolicyRow::default()
        };
        let isolation = v1::PolicyRow {
            rule: "a/first,a/second".to_owned(),
            ..v1::PolicyRow::default()
        };
        let pods = [v1::Endpoint {
            address: "10.42.0.5".to_owned(),
            pod: "a/web-0".to_owned(),
            ..v1::Endpoint::default()
        }];
        let web = v1::Identity {
            address: "10.42.0.5".to_owned(),
            id: 30,
            ..v1::Identity::default()
        };
        for (target, found) in [
            ("a/deny", 1),
            ("a/second", 1),
            ("a/web-0", 1),
            ("20", 1),
            ("10.42.0.5", 1),
            ("app=web", 1),
            ("a/den", 0),
            ("31", 0),
        ] {
            assert_eq!(
                find_rows(
                    vec![row.clone(), isolation.clone()],
                    std::slice::from_ref(&web),
                    &pods,
                    target
                )
                .len(),
                found,
                "{target}"
            );
        }
    }

    #[test]
    fn merged_rows_are_grouped_by_subject_and_end_with_its_isolation() {
        let rows = [
            ("a", "pods c", "allow"),
            ("a", "anything else", "deny"),
            ("b", "anyone", "allow"),
        ];
        let rows = rows.map(|(subject, peer, verdict)| v1::PolicyRow {
            subject: subject.to_owned(),
            peer: peer.to_owned(),
            verdict: verdict.to_owned(),
            ..v1::PolicyRow::default()
        });

        let mut merger = crate::output::merge::Merger::default();
        merger.add("n1".to_owned(), &rows).unwrap();
        let merged = merger.finish::<v1::PolicyRow>(false);
        assert_eq!(merged.decode::<v1::PolicyRow>().unwrap(), rows);
    }
}
