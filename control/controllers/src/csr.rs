//! CertificateSigningRequests: approves nodes' requests, signs approved requests, and deletes old
//! ones. Upstream: `pkg/controller/certificates`.

mod approve;
mod clean;
mod run;
mod sign;

use k8s_openapi::api::certificates::v1::CertificateSigningRequest;

pub(crate) use run::{Stage, run};

/// Signer of nodes' client certificates.
pub(crate) const NODE_CLIENT: &str = "kubernetes.io/kube-apiserver-client-kubelet";
/// Signer of nodes' serving certificates.
const NODE_SERVING: &str = "kubernetes.io/kubelet-serving";
/// Signer of other client certificates.
pub(crate) const CLIENT: &str = "kubernetes.io/kube-apiserver-client";

const NODES: &str = "system:nodes";
pub(crate) const NODE_PREFIX: &str = "system:node:";

fn has_condition(csr: &CertificateSigningRequest, condition: &str) -> bool {
    let mut conditions = csr
        .status
        .iter()
        .flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|it| it.type_ == condition && it.status == "True")
}

fn is_issued(csr: &CertificateSigningRequest) -> bool {
    csr.status
        .as_ref()
        .and_then(|status| status.certificate.as_ref())
        .is_some_and(|pem| !pem.0.is_empty())
}

fn usages(csr: &CertificateSigningRequest) -> Vec<&str> {
    csr.spec
        .usages
        .iter()
        .flatten()
        .map(String::as_str)
        .collect()
}
