//! The projections `clusterTrustBundle` (KEP-3257) and `podCertificate` (KEP-4317).

use k8s_openapi::api::core::v1::{
    ClusterTrustBundleProjection, PodCertificateProjection, VolumeProjection,
};

use super::validate_file_path;
use crate::field::{Errors, Path, repeats};
use crate::metadata::validate_label_selector;
use crate::signer::{self, LIFETIME_SECONDS_MIN};

const KEY_TYPES: [&str; 6] = [
    "RSA3072",
    "RSA4096",
    "ECDSAP256",
    "ECDSAP384",
    "ECDSAP521",
    "ED25519",
];

/// Validates these projections among the sources of the projected volume at `path`.
pub(super) fn validate(errors: &mut Errors, path: &Path<'_>, sources: &[VolumeProjection]) {
    // Each file, with the value that an error shows.
    let mut files: Vec<(&str, &str)> = Vec::new();
    let list = path.child("sources");
    for (i, source) in sources.iter().enumerate() {
        let path = list.index(i);
        let secret = source
            .secret
            .iter()
            .map(|source| (&source.name, &source.items));
        for (name, items) in secret.chain(
            source
                .config_map
                .iter()
                .map(|source| (&source.name, &source.items)),
        ) {
            files.extend(
                items
                    .iter()
                    .flatten()
                    .map(|item| (item.path.as_str(), name.as_str())),
            );
        }
        let downward = source
            .downward_api
            .iter()
            .flat_map(|source| source.items.iter().flatten());
        files.extend(downward.map(|item| (item.path.as_str(), item.path.as_str())));
        if let Some(bundle) = &source.cluster_trust_bundle {
            validate_trust_bundle(errors, &path.child("clusterTrustBundle"), bundle);
            files.push((bundle.path.as_str(), bundle.path.as_str()));
        }
        if let Some(certificate) = &source.pod_certificate {
            validate_pod_certificate(errors, &path.child("podCertificate"), certificate);
            files.extend(files_of(certificate).map(|(_, file)| (file, file)));
        }
    }
    let repeated = repeats(&files, |(file, _)| *file);
    for (_, (_, shown)) in files
        .iter()
        .enumerate()
        .filter(|(i, (file, _))| !file.is_empty() && repeated.contains(i))
    {
        errors.invalid(path, *shown, "conflicting duplicate paths");
    }
}

fn validate_trust_bundle(
    errors: &mut Errors,
    path: &Path<'_>,
    source: &ClusterTrustBundleProjection,
) {
    match (source.name.as_deref(), source.signer_name.as_deref()) {
        (Some(_), Some(_)) => {
            errors.inconsistent(path, "only one of name and signerName may be used");
        }
        (None, None) => errors.required(path, "either name or signerName must be specified"),
        (Some(""), None) => errors.required(&path.child("name"), "must be a valid object name"),
        (Some(name), None) => {
            let signer = name
                .rsplit_once(':')
                .map(|(signer, _)| signer.replace(':', "/"))
                .unwrap_or_default();
            for detail in signer::trust_bundle_name(&signer, name, false) {
                errors.invalid(
                    &path.child("name"),
                    name,
                    &format!("not a valid clustertrustbundlename: {detail}"),
                );
            }
            if source.label_selector.is_some() {
                errors.inconsistent(
                    &path.child("labelSelector"),
                    "labelSelector must be unset if name is specified",
                );
            }
        }
        (None, Some(name)) => {
            signer::validate_signer_name(errors, &path.child("signerName"), name);
            if let Some(selector) = &source.label_selector {
                validate_label_selector(errors, &path.child("labelSelector"), selector);
            }
        }
    }
    validate_file_path(errors, &path.child("path"), &source.path);
}

/// The fields that name a file, with their values.
fn files_of(source: &PodCertificateProjection) -> impl Iterator<Item = (&'static str, &str)> {
    let fields = [
        ("credentialBundlePath", &source.credential_bundle_path),
        ("keyPath", &source.key_path),
        ("certificateChainPath", &source.certificate_chain_path),
    ];
    fields
        .into_iter()
        .filter_map(|(field, file)| Some((field, file.as_deref().filter(|file| !file.is_empty())?)))
}

fn validate_pod_certificate(
    errors: &mut Errors,
    path: &Path<'_>,
    source: &PodCertificateProjection,
) {
    signer::validate_signer_name(errors, &path.child("signerName"), &source.signer_name);
    signer::validate_user_annotations(
        errors,
        &path.child("userAnnotations"),
        source.user_annotations.as_ref(),
    );
    errors.one_of(&path.child("keyType"), source.key_type.as_str(), &KEY_TYPES);
    let at = path.child("maxExpirationSeconds");
    let max = signer::lifetime_seconds_max(&source.signer_name);
    match source.max_expiration_seconds {
        Some(seconds) if seconds < LIFETIME_SECONDS_MIN => {
            errors.invalid(
                &at,
                seconds,
                &format!("if provided, maxExpirationSeconds must be >= {LIFETIME_SECONDS_MIN}"),
            );
        }
        Some(seconds) if seconds > max => {
            errors.invalid(
                &at,
                seconds,
                &format!("if provided, maxExpirationSeconds must be <= {max}"),
            );
        }
        _ => {}
    }
    for (field, file) in files_of(source) {
        validate_file_path(errors, &path.child(field), file);
    }
    if files_of(source).next().is_none() {
        errors.required(
            path,
            "specify at least one of credentialBundlePath, keyPath, and certificateChainPath",
        );
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use skep_codec::from_value;

    use super::*;
    use crate::field::texts;

    #[test]
    fn each_mistake_has_one_error() {
        let errors = |sources: &Value| {
            let sources: Vec<VolumeProjection> = from_value(sources.clone()).unwrap();
            texts(&Errors::of(|errors| {
                validate(errors, &Path::root("p"), &sources);
            }))
        };
        let with = |kind: &str, mut source: Value, more: Value| {
            source
                .as_object_mut()
                .unwrap()
                .extend(more.as_object().unwrap().clone());
            json!({kind: source})
        };
        let bundle = |more| {
            with(
                "clusterTrustBundle",
                json!({"name": "a.io:s:b", "path": "ca"}),
                more,
            )
        };
        let certificate = |more| {
            with(
                "podCertificate",
                json!({"signerName": "a.io/s", "keyType": "ED25519", "keyPath": "key"}),
                more,
            )
        };
        assert_eq!(
            errors(&json!([bundle(json!({})), certificate(json!({}))])),
            [""; 0]
        );
        for (sources, part) in [
            (
                json!([bundle(json!({"signerName": "a.io/s"}))]),
                "only one of name and signerName",
            ),
            (
                json!([bundle(json!({"labelSelector": {}}))]),
                "labelSelector must be unset",
            ),
            (
                json!([bundle(json!({"name": "a.io:s:B"}))]),
                "not a valid clustertrustbundlename",
            ),
            (
                json!([bundle(json!({"path": "../ca"}))]),
                "clusterTrustBundle.path: Invalid value",
            ),
            (
                json!([certificate(json!({"keyPath": "/key"}))]),
                "podCertificate.keyPath: Invalid value",
            ),
            (
                json!([certificate(json!({"keyPath": ""}))]),
                "specify at least one of",
            ),
            (
                json!([certificate(json!({"keyType": "RSA2048"}))]),
                "keyType: Unsupported value",
            ),
            (
                json!([certificate(json!({"userAnnotations": {"a": "b"}}))]),
                "domain-prefixed",
            ),
            (
                json!([certificate(
                    json!({"signerName": "kubernetes.io/s", "maxExpirationSeconds": 86_401})
                )]),
                "<= 86400",
            ),
            (
                json!([bundle(json!({})), certificate(json!({"keyPath": "ca"}))]),
                "conflicting duplicate paths",
            ),
        ] {
            assert!(
                matches!(&errors(&sources)[..], [error] if error.contains(part)),
                "{:?}",
                errors(&sources)
            );
        }
    }
}
