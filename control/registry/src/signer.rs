//! Validation that the kinds of `certificates.k8s.io` share with their projections into pods.
//! Upstream: `pkg/apis/core/validation/names.go`.

use std::collections::BTreeMap;

use crate::field::{Errors, Path};
use crate::metadata::ANNOTATION_BYTES_MAX;
use crate::names::{self, LABEL_BYTES_MAX, SUBDOMAIN_BYTES_MAX};

/// The shortest lifetime of a pod's certificate.
pub(crate) const LIFETIME_SECONDS_MIN: i32 = 3600;
pub(crate) const DAY_SECONDS: i32 = 24 * 3600;
/// A domain, a slash, and a path that can hold a namespace, a dot and a name.
const SIGNER_BYTES_MAX: usize = 2 * SUBDOMAIN_BYTES_MAX + LABEL_BYTES_MAX + 2;

/// The longest lifetime that a pod may request from a signer.
pub(crate) fn lifetime_seconds_max(signer: &str) -> i32 {
    let domain = signer.split('/').next().unwrap_or_default();
    if domain == "kubernetes.io" || domain.ends_with(".kubernetes.io") {
        DAY_SECONDS
    } else {
        91 * DAY_SECONDS
    }
}

pub(crate) fn validate_signer_name(errors: &mut Errors, path: &Path<'_>, name: &str) {
    if name.is_empty() {
        return errors.required(path, "");
    }
    let Some((domain, rest)) = name.split_once('/').filter(|(_, rest)| !rest.contains('/')) else {
        let detail =
            "must be a fully qualified domain and path of the form 'example.com/signer-name'";
        return errors.invalid(path, name, detail);
    };
    let first_bad_label = |text: &str, rule: fn(&str) -> Vec<String>| {
        let details = |label: &str| -> Vec<String> {
            rule(label)
                .iter()
                .map(|detail| format!("validating label {label:?}: {detail}"))
                .collect()
        };
        text.split('.')
            .map(details)
            .find(|details| !details.is_empty())
            .unwrap_or_default()
    };
    errors.max_bytes(path, domain.len(), SUBDOMAIN_BYTES_MAX);
    errors.invalid_each(path, domain, first_bad_label(domain, names::dns1123_label));
    if !domain.contains('.') {
        errors.invalid(
            path,
            domain,
            "should be a domain with at least two segments separated by dots",
        );
    }
    errors.invalid_each(path, rest, first_bad_label(rest, names::dns1123_subdomain));
    errors.max_bytes(path, name.len(), SIGNER_BYTES_MAX);
}

/// The rule for the name of a signer's ClusterTrustBundle. `prefix` is set for `generateName`.
pub(crate) fn trust_bundle_name(signer: &str, name: &str, prefix: bool) -> Vec<String> {
    let start = if signer.is_empty() {
        String::new()
    } else {
        format!("{}:", signer.replace('/', ":"))
    };
    match name.strip_prefix(&start) {
        Some(rest) if signer.is_empty() && rest.contains(':') => {
            vec![
                "ClusterTrustBundle without signer name must not have \":\" in its name".to_owned(),
            ]
        }
        Some(rest) => names::dns1123_subdomain(names::without_suffix_dash(rest, prefix)),
        None => vec![format!(
            "ClusterTrustBundle for signerName {signer} must be named with prefix {start}"
        )],
    }
}

/// Validates the annotations that a pod passes to a signer.
pub(crate) fn validate_user_annotations(
    errors: &mut Errors,
    path: &Path<'_>,
    annotations: Option<&BTreeMap<String, String>>,
) {
    let all = || annotations.into_iter().flatten();
    for key in all().map(|(key, _)| key.to_lowercase()) {
        errors.required_name(path, &key, |key| match names::qualified_name(key) {
            details if details.is_empty() && !key.contains('/') => {
                vec!["must be a domain-prefixed key (such as \"acme.io/foo\")".to_owned()]
            }
            details => details,
        });
    }
    errors.max_bytes(
        path,
        all().map(|(key, value)| key.len() + value.len()).sum(),
        ANNOTATION_BYTES_MAX,
    );
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::field::texts;

    #[test]
    fn a_signer_has_a_domain_and_a_path() {
        let errors = |name: &str| {
            texts(&Errors::of(|errors| {
                validate_signer_name(errors, &Path::root("s"), name);
            }))
        };
        assert_eq!(errors("example.com/a.b"), [""; 0]);
        assert_eq!(errors(&format!("example.com/{}", "a".repeat(100))), [""; 0]);
        for (name, part) in [
            ("example.com", "must be a fully qualified domain and path"),
            (
                "example.com/a/b",
                "must be a fully qualified domain and path",
            ),
            ("example/a", "at least two segments"),
            ("example.com/", "validating label \"\""),
            ("A.B/a", "validating label \"A\""),
        ] {
            assert!(
                matches!(&errors(name)[..], [error] if error.contains(part)),
                "{name}: {:?}",
                errors(name)
            );
        }
    }
}
