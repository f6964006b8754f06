//! The status of a PodCertificateRequest, which its signer writes once.

use k8s_openapi::api::certificates::v1::{PodCertificateRequestSpec, PodCertificateRequestStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;

use super::parse_stub;
use crate::certificate::parse_certificate;
use crate::condition::validate_conditions;
use crate::field::{Errors, Path};
use crate::signer::LIFETIME_SECONDS_MIN;

const OUTCOMES: [&str; 3] = ["Issued", "Denied", "Failed"];
const CHAIN_BYTES_MAX: usize = 100 * 1024;
/// The least distance of `beginRefreshAt` from both ends of the lifetime.
const REFRESH_MARGIN_SECONDS: i64 = 600;
const CHAIN: Path<'static> = Path::root("status.certificateChain");

/// The type of the only condition. `None` while the request is pending.
pub(super) fn outcome(status: &PodCertificateRequestStatus) -> Option<&str> {
    Some(&status.conditions.as_ref()?.first()?.type_)
}

pub(super) fn validate(
    errors: &mut Errors,
    spec: &PodCertificateRequestSpec,
    new: &PodCertificateRequestStatus,
    old: &PodCertificateRequestStatus,
) {
    let path = Path::root("status.conditions");
    let conditions = new.conditions.as_deref().unwrap_or_default();
    for (i, condition) in conditions.iter().enumerate() {
        let path = path.index(i);
        let type_ = condition.type_.as_str();
        errors.one_of(&path.child("type"), type_, &OUTCOMES);
        if i > 0 && OUTCOMES.contains(&type_) {
            let detail = "There may be at most one condition with type \"Issued\", \"Denied\", or \"Failed\"";
            errors.invalid(&path.child("type"), type_, detail);
        }
        errors.one_of(&path.child("status"), condition.status.as_str(), &["True"]);
    }
    validate_conditions(errors, &path, conditions);
    if !errors.is_empty() || new == old {
        return;
    }
    let bare = PodCertificateRequestStatus {
        conditions: new.conditions.clone(),
        ..Default::default()
    };
    let detail = match (outcome(old), outcome(new)) {
        (Some(_), _) => "immutable after PodCertificateRequest is issued, denied, or failed",
        (None, None) => {
            "status is immutable unless transitioning to \"Issued\", \"Denied\", or \"Failed\""
        }
        (None, Some("Issued")) => return validate_issued(errors, spec, new),
        (None, Some(_)) if *new == bare => return,
        (None, Some(_)) => {
            "non-condition status fields must be empty when denying or failing the PodCertificateRequest"
        }
    };
    errors.inconsistent(&Path::root("status"), detail);
}

fn validate_issued(
    errors: &mut Errors,
    spec: &PodCertificateRequestSpec,
    status: &PodCertificateRequestStatus,
) {
    let chain = status.certificate_chain.as_deref().unwrap_or_default();
    if chain.len() > CHAIN_BYTES_MAX {
        return errors.too_long(&CHAIN, CHAIN_BYTES_MAX);
    }
    let blocks = pem::parse_many(chain).unwrap_or_default();
    let Some((leaf, intermediates)) = blocks.split_first() else {
        return errors.invalid(
            &CHAIN,
            chain,
            "issued certificate chain must contain at least one certificate",
        );
    };
    if blocks.iter().any(|block| block.tag() != "CERTIFICATE") {
        let detail = "issued certificate chain must consist entirely of CERTIFICATE PEM blocks";
        return errors.invalid(&CHAIN, chain, detail);
    }
    let Some(leaf) = parse_certificate(leaf.contents()) else {
        return errors.invalid(
            &CHAIN,
            chain,
            "leaf certificate does not parse as valid X.509",
        );
    };
    validate_names(errors, &leaf);
    let stub = parse_stub(&spec.stub_pkc_s10_request.0);
    if stub
        .is_none_or(|stub| stub.certification_request_info.subject_pki.raw != leaf.public_key().raw)
    {
        return errors.invalid(
            &CHAIN,
            chain,
            "leaf certificate was not issued to the requested public key",
        );
    }
    validate_times(errors, spec, status, &leaf);
    if intermediates
        .iter()
        .any(|block| parse_certificate(block.contents()).is_none())
    {
        errors.invalid(
            &CHAIN,
            chain,
            "intermediate certificate does not parse as valid X.509",
        );
    }
}

/// Refuses names that Go's TLS clients and servers refuse.
fn validate_names(errors: &mut Errors, leaf: &X509Certificate<'_>) {
    let extension = leaf.subject_alternative_name().ok().flatten();
    for name in extension
        .iter()
        .flat_map(|extension| &extension.value.general_names)
    {
        let (name, detail) = match *name {
            GeneralName::DNSName("") => ("", "leaf certificate should not contain empty DNSName"),
            GeneralName::DNSName(name) if name.contains("..") => {
                (name, "leaf certificate's DNSName should not contain '..'")
            }
            GeneralName::DNSName(name) if name.starts_with('.') || name.ends_with('.') => (
                name,
                "leaf certificate's DNSName should not start or end with '.'",
            ),
            GeneralName::RFC822Name(email)
                if email
                    .rsplit_once('@')
                    .is_none_or(|(user, host)| user.is_empty() || host.is_empty()) =>
            {
                (
                    email,
                    "leaf certificate should not contain invalid EmailAddress",
                )
            }
            _ => continue,
        };
        errors.invalid(&CHAIN, name, detail);
    }
}

fn validate_times(
    errors: &mut Errors,
    spec: &PodCertificateRequestSpec,
    status: &PodCertificateRequestStatus,
    leaf: &X509Certificate<'_>,
) {
    let start = leaf.validity().not_before.timestamp();
    let end = leaf.validity().not_after.timestamp();
    for (field, name, time, wanted) in [
        ("status.notBefore", "NotBefore", &status.not_before, start),
        ("status.notAfter", "NotAfter", &status.not_after, end),
    ] {
        let path = Path::root(field);
        match time {
            None => errors.required(
                &path,
                "must be present and consistent with the issued certificate",
            ),
            Some(Time(time)) if time.as_second() != wanted => {
                let detail =
                    format!("must be set to the {name} time encoded in the leaf certificate");
                errors.invalid(&path, time.to_string(), &detail);
            }
            Some(_) => {}
        }
    }
    let lifetime = end - start;
    let max = spec.max_expiration_seconds.unwrap_or(0);
    if lifetime < i64::from(LIFETIME_SECONDS_MIN) {
        return errors.invalid(
            &CHAIN,
            format!("{lifetime}s"),
            "leaf certificate lifetime must be >= 1 hour",
        );
    }
    if lifetime > i64::from(max) {
        let detail =
            format!("leaf certificate lifetime must be <= spec.maxExpirationSeconds ({max})");
        return errors.invalid(&CHAIN, format!("{lifetime}s"), &detail);
    }
    let path = Path::root("status.beginRefreshAt");
    match &status.begin_refresh_at {
        None => errors.required(
            &path,
            "must be present and in the range [notbefore+10min, notafter-10min]",
        ),
        Some(Time(time)) if time.as_second() < start + REFRESH_MARGIN_SECONDS => {
            errors.invalid(
                &path,
                time.to_string(),
                "must be at least 10 minutes after status.notBefore",
            );
        }
        Some(Time(time)) if time.as_second() > end - REFRESH_MARGIN_SECONDS => {
            errors.invalid(
                &path,
                time.to_string(),
                "must be at least 10 minutes before status.notAfter",
            );
        }
        Some(_) => {}
    }
}
