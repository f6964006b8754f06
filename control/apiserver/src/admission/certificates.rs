//! CertificateApproval and CertificateSigning: users who approve or sign a request need the
//! permission for its signer. ClusterTrustBundleAttest: so do users who write a signer's bundle.
//! CertificateSubjectRestriction: a request cannot ask for a client certificate in
//! `system:masters`.

use k8s_openapi::api::certificates::v1::{CertificateSigningRequest, ClusterTrustBundle};
use skep_registry::{CertificateRequest, Object, typed_ref};

use super::{Admission, Attributes, Operation};
use crate::authz::Action;
use crate::response::status::ApiError;

const CLIENT_SIGNER: &str = "kubernetes.io/kube-apiserver-client";
const MASTERS: &str = "system:masters";

pub(super) fn check_subject(
    _: &Admission,
    attributes: &Attributes<'_>,
    object: Option<&dyn Object>,
) -> Result<(), ApiError> {
    if attributes.operation != Operation::Create
        || !attributes.is_for("certificates.k8s.io", "certificatesigningrequests")
    {
        return Ok(());
    }
    let Some(csr) = object.and_then(|object| typed_ref::<CertificateSigningRequest>(object)) else {
        return Ok(());
    };
    if csr.spec.signer_name != CLIENT_SIGNER {
        return Ok(());
    }
    let is_master = CertificateRequest::from_pem(&csr.spec.request.0).is_ok_and(|parsed| {
        parsed
            .organizations
            .iter()
            .any(|organization| organization == MASTERS)
    });
    if is_master {
        let why = format!("use of {CLIENT_SIGNER} signer with {MASTERS} group is not allowed");
        return Err(attributes.forbidden(&why));
    }
    Ok(())
}

/// Checks a change of the approval.
pub(super) fn check_approval(
    admission: &Admission,
    attributes: &Attributes<'_>,
    object: Option<&dyn Object>,
) -> Result<(), ApiError> {
    check_signer(
        admission,
        attributes,
        object,
        "approval",
        "approve",
        |_, _| true,
    )
}

/// Checks a change of the certificate or the conditions.
pub(super) fn check_signing(
    admission: &Admission,
    attributes: &Attributes<'_>,
    object: Option<&dyn Object>,
) -> Result<(), ApiError> {
    check_signer(
        admission,
        attributes,
        object,
        "status",
        "sign",
        |new, old| new.status != old.status,
    )
}

fn check_signer(
    admission: &Admission,
    attributes: &Attributes<'_>,
    object: Option<&dyn Object>,
    subresource: &str,
    verb: &str,
    concerns: fn(&CertificateSigningRequest, &CertificateSigningRequest) -> bool,
) -> Result<(), ApiError> {
    let new = object.and_then(typed_ref);
    let old = attributes.old.and_then(typed_ref);
    let (Some(new), Some(old)) = (new, old) else {
        return Ok(());
    };
    if attributes.request.subresource != subresource || !concerns(new, old) {
        return Ok(());
    }
    let signer: &str = &old.spec.signer_name;
    if may_use_signer(admission, attributes, verb, signer) {
        return Ok(());
    }
    Err(attributes.forbidden(&format!(
        "user not permitted to {verb} requests with signerName {signer:?}"
    )))
}

pub(super) fn check_attest(
    admission: &Admission,
    attributes: &Attributes<'_>,
    object: Option<&dyn Object>,
) -> Result<(), ApiError> {
    let Some(new) = object.and_then(typed_ref::<ClusterTrustBundle>) else {
        return Ok(());
    };
    let Some(signer) = new.spec.signer_name.as_deref() else {
        return Ok(());
    };
    // The garbage collector and the storage version migrator attest nothing. Pods select bundles
    // by their labels.
    let is_same = attributes
        .old
        .and_then(typed_ref::<ClusterTrustBundle>)
        .is_some_and(|old| {
            let meta = &new.metadata;
            let was = &old.metadata;
            new.spec == old.spec && meta.labels == was.labels && meta.annotations == was.annotations
        });
    if is_same || may_use_signer(admission, attributes, "attest", signer) {
        return Ok(());
    }
    Err(attributes.forbidden(&format!(
        "user not permitted to attest for signerName {signer:?}"
    )))
}

/// Whether the user has a verb for a signer, or for all signers of its domain.
pub(super) fn may_use_signer(
    admission: &Admission,
    attributes: &Attributes<'_>,
    verb: &str,
    signer: &str,
) -> bool {
    let domain = signer.split('/').next().unwrap_or_default();
    let may = |name: &str| {
        let action = Action::Resource {
            verb,
            group: "certificates.k8s.io",
            resource: "signers",
            subresource: "",
            namespace: None,
            name: Some(name),
        };
        admission
            .authorizers
            .allows(&attributes.request.user, &action)
    };
    may(signer) || may(&format!("{domain}/*"))
}
