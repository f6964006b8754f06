//! The checks of PodCertificateRequests (KEP-4317) that need the user, other objects or the time.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::certificates::v1::PodCertificateRequest;
use k8s_openapi::api::core::v1::{Node, Pod, ServiceAccount};
use skep_registry::{Errors, Object, Path, typed_ref};

use super::certificates::may_use_signer;
use super::{Admission, Attributes, Operation};
use crate::authz::Action;
use crate::object::Served;
use crate::object::pod_references::{account_of, projections};
use crate::response::status::{ApiError, reject_invalid};

pub(super) const NAME: &str = "PodCertificateSigning";

/// How far a new certificate's `notBefore` may be from the server's time.
const SKEW_MAX: SignedDuration = SignedDuration::from_mins(5);

/// Checks a change of the status. Upstream does so in the resource's strategy, so a refusal is a
/// field error.
pub(super) fn check_signing(
    admission: &Admission,
    attributes: &Attributes<'_>,
    object: Option<&dyn Object>,
) -> Result<(), ApiError> {
    let [new, old] =
        [object, attributes.old].map(|object| object.and_then(typed_ref::<PodCertificateRequest>));
    let Some((new, _)) = new.zip(old).filter(|(new, old)| new.status != old.status) else {
        return Ok(());
    };
    let mut errors = Errors::new();
    let signer = &new.spec.signer_name;
    let start = new
        .status
        .as_ref()
        .and_then(|status| status.not_before.as_ref());
    if let Some(start) =
        start.filter(|start| Timestamp::now().duration_since(start.0).abs() >= SKEW_MAX)
    {
        let detail = "must be set to within 5 minutes of kube-apiserver's current time";
        errors.invalid(&Path::root("status.notBefore"), start.0.to_string(), detail);
    } else if !may_use_signer(admission, attributes, "sign", signer) {
        let user = &attributes.request.user.name;
        let detail = format!("User {user:?} is not permitted to \"sign\" for signer {signer:?}");
        errors.forbidden(&Path::root("spec.signerName"), &detail);
    }
    reject_invalid(
        &attributes.target.served,
        &attributes.target.name,
        &errors.into_vec(),
    )
}

/// The part of NodeRestriction that lets signers trust the identities in a node's request.
pub(super) fn check_node(
    admission: &Admission,
    attributes: &Attributes<'_>,
    object: &dyn Object,
) -> Result<(), ApiError> {
    let (Some(node), Some(request)) = (attributes.request.user.node(), typed_ref(object)) else {
        return Ok(());
    };
    check_identities(admission, attributes, node, request).map_err(|why| attributes.forbidden(&why))
}

fn check_identities(
    admission: &Admission,
    attributes: &Attributes<'_>,
    node: &str,
    request: &PodCertificateRequest,
) -> Result<(), String> {
    let spec = &request.spec;
    let namespace = attributes.target.namespace.as_deref().unwrap_or_default();
    if attributes.operation != Operation::Create {
        return Err(format!(
            "unexpected operation {}",
            attributes.operation.name()
        ));
    }
    if spec.node_name != node {
        return Err(format!(
            "spec.nodeName is {:?}, which is not the requesting node {node:?}",
            spec.node_name
        ));
    }
    let get =
        |served: &Option<Served>, key: &str| admission.storage.cache.get(served.as_ref()?, key);
    let node_uid =
        get(&admission.nodes, node).and_then(|cached| cached.typed::<Node>()?.metadata.uid.clone());
    if node_uid.as_ref() != Some(&spec.node_uid) {
        return Err(format!("spec.nodeUID is not the UID of node {node:?}"));
    }
    let key = format!("{namespace}/{}", spec.pod_name);
    let cached = get(&admission.pods, &key);
    let pod = cached.as_ref().and_then(|cached| cached.typed::<Pod>());
    let Some(pod) = pod
        .filter(|pod| pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref()) == Some(node))
    else {
        return Err(format!(
            "pod {key:?} is not running on node {node:?} named in the PodCertificateRequest"
        ));
    };
    if pod.metadata.uid.as_ref() != Some(&spec.pod_uid) {
        return Err(format!("spec.podUID is not the UID of pod {key:?}"));
    }
    let account = account_of(pod).ok_or_else(|| format!("pod {key:?} is a mirror pod"))?;
    if account != spec.service_account_name {
        return Err(format!(
            "spec.serviceAccountName is not {account:?}, the service account of pod {key:?}"
        ));
    }
    let cached = get(
        &admission.service_accounts,
        &format!("{namespace}/{account}"),
    );
    let account_uid =
        cached.and_then(|cached| cached.typed::<ServiceAccount>()?.metadata.uid.clone());
    if account_uid.as_ref() != Some(&spec.service_account_uid) {
        return Err(format!(
            "spec.serviceAccountUID is not the UID of service account {account:?}"
        ));
    }
    let signer = spec.signer_name.as_str();
    let mut mounted = projections(pod).flat_map(|source| &source.pod_certificate);
    let any_pod = Action::Resource {
        verb: "request-podcertificate-signer",
        group: "certificates.k8s.io",
        resource: signer,
        subresource: "",
        namespace: Some(namespace),
        name: Some(account),
    };
    if mounted.any(|source| source.signer_name == signer)
        || admission
            .authorizers
            .allows(&attributes.request.user, &any_pod)
    {
        return Ok(());
    }
    Err(format!(
        "pod {key:?} has no podCertificate projection with signerName {signer:?}"
    ))
}
