//! ClusterTrustBundle (KEP-3257).

use std::collections::BTreeMap;

use jiff::Timestamp;
use k8s_openapi::api::certificates::v1::ClusterTrustBundle;

use crate::certificate::parse_certificate;
use crate::field::{Errors, Path};
use crate::kind::Kind;
use crate::signer::{trust_bundle_name, validate_signer_name};
use crate::strategy::{Cell, Column};
use crate::table;

const BUNDLE_BYTES_MAX: usize = 1 << 20;
const OMITTED: &str = "<value omitted>";

pub(crate) struct ClusterTrustBundles;

impl Kind for ClusterTrustBundles {
    type Object = ClusterTrustBundle;

    const NEEDS_VERSION: bool = true;
    const COLUMNS: &'static [Column] = &[
        table::NAME,
        table::text("SignerName", "Signer of the trust anchors."),
    ];
    const FIELDS: &'static [&'static str] = &["metadata.name", "spec.signerName"];

    fn default(object: &mut ClusterTrustBundle) {
        object.spec.signer_name.take_if(|name| name.is_empty());
    }

    // The rule depends on the signer, so `validate` applies it.
    fn validate_name(_: &str, _: bool) -> Vec<String> {
        Vec::new()
    }

    fn validate(errors: &mut Errors, object: &ClusterTrustBundle) {
        validate_names(errors, object);
        validate_anchors(errors, &object.spec.trust_bundle);
    }

    fn validate_update(errors: &mut Errors, new: &ClusterTrustBundle, old: &ClusterTrustBundle) {
        validate_names(errors, new);
        if new.spec.trust_bundle != old.spec.trust_bundle {
            validate_anchors(errors, &new.spec.trust_bundle);
        }
        errors.immutable(&Path::root("spec.signerName"), &signer(new), &signer(old));
    }

    fn row(object: &ClusterTrustBundle, _: Timestamp) -> Vec<Cell> {
        vec![
            table::name(&object.metadata),
            table::or_none(object.spec.signer_name.as_deref()),
        ]
    }

    fn fields(object: &ClusterTrustBundle) -> Vec<(&'static str, String)> {
        vec![("spec.signerName", signer(object).to_owned())]
    }
}

fn signer(bundle: &ClusterTrustBundle) -> &str {
    bundle.spec.signer_name.as_deref().unwrap_or_default()
}

fn validate_names(errors: &mut Errors, bundle: &ClusterTrustBundle) {
    let meta = &bundle.metadata;
    let signer = signer(bundle);
    for (field, name, prefix) in [
        ("metadata.generateName", &meta.generate_name, true),
        ("metadata.name", &meta.name, false),
    ] {
        if let Some(name) = name.as_deref().filter(|name| !name.is_empty()) {
            errors.invalid_each(
                &Path::root(field),
                name,
                trust_bundle_name(signer, name, prefix),
            );
        }
    }
    if !signer.is_empty() {
        validate_signer_name(errors, &Path::root("spec.signerName"), signer);
    }
}

fn validate_anchors(errors: &mut Errors, text: &str) {
    let path = Path::root("spec.trustBundle");
    if text.len() > BUNDLE_BYTES_MAX {
        return errors.too_long(&path, BUNDLE_BYTES_MAX);
    }
    let blocks = match pem::parse_many(text) {
        Ok(blocks) if blocks.is_empty() => {
            return errors.invalid(&path, OMITTED, "at least one trust anchor must be provided");
        }
        Ok(blocks) => blocks,
        Err(error) => {
            return errors.invalid(
                &path,
                OMITTED,
                &format!("must consist of valid PEM blocks: {error}"),
            );
        }
    };
    let mut places: BTreeMap<&[u8], Vec<String>> = BTreeMap::new();
    for (i, block) in blocks.iter().enumerate() {
        match anchor_problem(block) {
            Some(problem) => errors.invalid(&path, OMITTED, &format!("entry {i} {problem}")),
            None => places
                .entry(block.contents())
                .or_default()
                .push(i.to_string()),
        }
    }
    for indices in places.values().filter(|indices| indices.len() > 1) {
        errors.invalid(
            &path,
            OMITTED,
            &format!("duplicate trust anchor (indices [{}])", indices.join(" ")),
        );
    }
}

fn anchor_problem(block: &pem::Pem) -> Option<String> {
    if block.tag() != "CERTIFICATE" {
        return Some(format!("has bad block type: {}", block.tag()));
    }
    if block.headers().iter().next().is_some() {
        return Some("has PEM block headers".to_owned());
    }
    match parse_certificate(block.contents()) {
        None => Some("does not parse as X.509".to_owned()),
        Some(certificate) => {
            (!certificate.is_ca()).then(|| "does not have the CA bit set".to_owned())
        }
    }
}
