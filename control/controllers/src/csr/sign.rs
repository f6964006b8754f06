//! Decides which approved requests are signed.

use std::time::Duration;

use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use skep_registry::CertificateRequest;

use super::approve::{is_for_client, is_for_serving};
use super::{CLIENT, NODE_CLIENT, NODE_SERVING, has_condition, is_issued, usages};
use crate::options::CertificateOrder;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum SigningDecision {
    /// The request is not approved, is for another signer, or is done.
    Ignore,
    /// Sign it.
    Sign(Box<CertificateOrder>),
    /// The request does not follow the rules of its signer.
    Refuse(&'static str),
}

pub(super) fn decide(csr: &CertificateSigningRequest) -> SigningDecision {
    if !has_condition(csr, "Approved")
        || has_condition(csr, "Denied")
        || has_condition(csr, "Failed")
        || is_issued(csr)
    {
        return SigningDecision::Ignore;
    }
    let signer = csr.spec.signer_name.as_str();
    if ![NODE_CLIENT, NODE_SERVING, CLIENT].contains(&signer) {
        return SigningDecision::Ignore;
    }
    let Ok(request) = CertificateRequest::from_pem(&csr.spec.request.0) else {
        return SigningDecision::Refuse("the request is invalid");
    };
    let fits = match signer {
        NODE_CLIENT => is_for_client(csr, &request),
        NODE_SERVING => is_for_serving(csr, &request),
        _ => is_plain_client(csr, &request),
    };
    if !fits {
        return SigningDecision::Refuse("subject, names or usages not allowed for this signer");
    }
    let seconds = csr
        .spec
        .expiration_seconds
        .and_then(|seconds| u64::try_from(seconds).ok());
    let is_renewal = csr.spec.username.as_ref() == Some(&request.common_name);
    let requester_uid = csr
        .spec
        .uid
        .as_ref()
        .filter(|uid| is_renewal && !uid.is_empty());
    let uid = requester_uid
        .or(csr.metadata.uid.as_ref())
        .filter(|_| signer == NODE_CLIENT);
    SigningDecision::Sign(Box::new(CertificateOrder {
        request,
        uid: uid.cloned().unwrap_or_default(),
        is_serving: signer == NODE_SERVING,
        enciphers_keys: usages(csr).contains(&"key encipherment"),
        lifetime: seconds.map(Duration::from_secs),
    }))
}

/// Client certificates for any subject outside `system:masters`.
fn is_plain_client(csr: &CertificateSigningRequest, request: &CertificateRequest) -> bool {
    const USAGES: [&str; 3] = ["client auth", "digital signature", "key encipherment"];
    let usages = usages(csr);
    usages.contains(&"client auth")
        && usages.iter().all(|usage| USAGES.contains(usage))
        && !request
            .organizations
            .iter()
            .any(|group| group == "system:masters")
}
