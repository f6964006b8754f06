//! PodCertificateRequest (KEP-4317). The checks that need the user or the time are in admission.

mod status;

use jiff::Timestamp;
use k8s_openapi::api::certificates::v1::{PodCertificateRequest, PodCertificateRequestSpec};
use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::oid_registry::{OID_EC_P256, OID_NIST_EC_P384, OID_SIG_ED25519};
use x509_parser::prelude::FromDer as _;
use x509_parser::public_key::PublicKey;

use crate::field::{Errors, Path};
use crate::kind::{Kind, with_status};
use crate::metadata::MetadataField;
use crate::signer::{self, DAY_SECONDS, LIFETIME_SECONDS_MIN};
use crate::strategy::{Cell, Column, Subresource};
use crate::{names, table};

const UID_BYTES_MAX: usize = 128;
const STUB_BYTES_MAX: usize = 10 * 1024;

pub(crate) struct PodCertificateRequests;

impl Kind for PodCertificateRequests {
    type Object = PodCertificateRequest;

    const NEEDS_VERSION: bool = true;
    const SUBRESOURCES: &'static [Subresource] = &[Subresource::Status];
    const STATUS_RESETS: &'static [MetadataField] = MetadataField::ALL;
    const COLUMNS: &'static [Column] = &[
        table::NAME,
        table::text("PodName", "Pod that gets the certificate."),
        table::text("ServiceAccountName", "Service account of the pod."),
        table::text("NodeName", "Node of the pod."),
        table::text("SignerName", "Name of the requested signer."),
        table::text("State", "Pending, Issued, Denied or Failed."),
        table::text(
            "UnverifiedUserAnnotations",
            "Annotations that the pod's author passes to the signer.",
        ),
    ];
    const FIELDS: &'static [&'static str] = &[
        "metadata.name",
        "metadata.namespace",
        "spec.nodeName",
        "spec.podName",
        "spec.signerName",
    ];

    with_status!(PodCertificateRequest);

    fn default(object: &mut PodCertificateRequest) {
        object
            .spec
            .max_expiration_seconds
            .get_or_insert(DAY_SECONDS);
        // Spec and status are compared with their old values, and empty is the same as absent.
        object
            .spec
            .unverified_user_annotations
            .take_if(|annotations| annotations.is_empty());
        if let Some(status) = &mut object.status {
            status.certificate_chain.take_if(|chain| chain.is_empty());
            status
                .conditions
                .take_if(|conditions| conditions.is_empty());
        }
    }

    fn validate(errors: &mut Errors, object: &PodCertificateRequest) {
        validate_spec(errors, &Path::root("spec"), &object.spec);
    }

    fn validate_update(
        errors: &mut Errors,
        new: &PodCertificateRequest,
        old: &PodCertificateRequest,
    ) {
        errors.immutable(&Path::root("spec"), &new.spec, &old.spec);
    }

    fn validate_status_update(
        errors: &mut Errors,
        new: &PodCertificateRequest,
        old: &PodCertificateRequest,
    ) {
        let [status, was] = [new, old].map(|request| request.status.clone().unwrap_or_default());
        status::validate(errors, &old.spec, &status, &was);
    }

    fn row(object: &PodCertificateRequest, _: Timestamp) -> Vec<Cell> {
        let spec = &object.spec;
        vec![
            table::name(&object.metadata),
            Cell::from(spec.pod_name.as_str()),
            Cell::from(spec.service_account_name.as_str()),
            Cell::from(spec.node_name.as_str()),
            Cell::from(spec.signer_name.as_str()),
            Cell::from(
                object
                    .status
                    .as_ref()
                    .and_then(status::outcome)
                    .unwrap_or("Pending"),
            ),
            table::labels(spec.unverified_user_annotations.as_ref()),
        ]
    }

    fn fields(object: &PodCertificateRequest) -> Vec<(&'static str, String)> {
        let spec = &object.spec;
        vec![
            ("spec.nodeName", spec.node_name.clone()),
            ("spec.podName", spec.pod_name.clone()),
            ("spec.signerName", spec.signer_name.clone()),
        ]
    }
}

fn validate_spec(errors: &mut Errors, path: &Path<'_>, spec: &PodCertificateRequestSpec) {
    signer::validate_signer_name(errors, &path.child("signerName"), &spec.signer_name);
    let annotations = spec.unverified_user_annotations.as_ref();
    signer::validate_user_annotations(
        errors,
        &path.child("unverifiedUserAnnotations"),
        annotations,
    );
    for (name_field, name, uid_field, uid) in [
        ("podName", &spec.pod_name, "podUID", &spec.pod_uid),
        (
            "serviceAccountName",
            &spec.service_account_name,
            "serviceAccountUID",
            &spec.service_account_uid,
        ),
        ("nodeName", &spec.node_name, "nodeUID", &spec.node_uid),
    ] {
        errors.invalid_each(
            &path.child(name_field),
            name,
            names::dns1123_subdomain(name),
        );
        if uid.is_empty() {
            errors.invalid(&path.child(uid_field), "", "must not be empty");
        }
        errors.max_bytes(&path.child(uid_field), uid.len(), UID_BYTES_MAX);
    }
    let seconds = spec.max_expiration_seconds.unwrap_or(0);
    let max = signer::lifetime_seconds_max(&spec.signer_name);
    if !(LIFETIME_SECONDS_MIN..=max).contains(&seconds) {
        let detail = format!("must be in the range [{LIFETIME_SECONDS_MIN}, {max}]");
        errors.invalid(&path.child("maxExpirationSeconds"), seconds, &detail);
    }
    validate_stub(
        errors,
        &path.child("stubPKCS10Request"),
        &spec.stub_pkc_s10_request.0,
    );
}

fn parse_stub(der: &[u8]) -> Option<X509CertificationRequest<'_>> {
    let (trailing, request) = X509CertificationRequest::from_der(der).ok()?;
    trailing.is_empty().then_some(request)
}

fn validate_stub(errors: &mut Errors, path: &Path<'_>, der: &[u8]) {
    if der.is_empty() {
        return errors.required(path, "");
    }
    if der.len() > STUB_BYTES_MAX {
        return errors.too_long(path, STUB_BYTES_MAX);
    }
    let Some(request) = parse_stub(der) else {
        return errors.inconsistent(path, "must be a valid PKCS#10 CSR");
    };
    let key = &request.certification_request_info.subject_pki;
    let curve = key
        .algorithm
        .parameters
        .as_ref()
        .and_then(|parameters| parameters.as_oid().ok());
    match key.parsed() {
        Ok(PublicKey::RSA(rsa)) => {
            let bits = 8 * rsa.modulus.iter().skip_while(|byte| **byte == 0).count();
            if !matches!(bits, 3072 | 4096) {
                let detail = "RSA keys must have modulus size 3072 or 4096";
                return errors.invalid(path, format!("{bits}-bit modulus"), detail);
            }
        }
        Ok(PublicKey::EC(_)) => {
            // Upstream also takes P-521, whose signatures ring cannot verify.
            if !curve.is_some_and(|curve| [OID_EC_P256, OID_NIST_EC_P384].contains(&curve)) {
                return errors
                    .inconsistent(path, "elliptic public keys must use curve P256 or P384");
            }
        }
        _ if key.algorithm.algorithm == OID_SIG_ED25519 => {}
        _ => {
            return errors.inconsistent(
                path,
                "unknown public key type; supported types are Ed25519, ECDSA, and RSA",
            );
        }
    }
    if request.verify_signature().is_err() {
        errors.inconsistent(path, "invalid signature");
    }
}
