//! NodeRestriction (`plugin/pkg/admission/noderestriction`): a node may change only its own Node,
//! Lease, CSINode and ResourceSlices, and the pods that are bound to it. Beyond upstream, it sets
//! no finalizers, and what it creates for itself ends with its Node (ADR 408).

use std::collections::BTreeSet;

use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim, Pod};
use k8s_openapi::api::resource::v1::ResourceSlice;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use skep_https::Credential;
use skep_registry::{CertificateRequest, Object, typed_ref};

use super::{Admission, Attributes, Operation, address_lease, pod_certificates};
use crate::authn::BOOTSTRAPPERS;
use crate::object::Served;
use crate::object::pod_references::{MIRROR, is_mirror, projections, references};
use crate::response::status::ApiError;

/// The namespace of the nodes' Leases.
const LEASES: &str = "kube-node-lease";
/// Reserved label domains. A node may set only a few of their labels on itself.
const DOMAINS: [&str; 2] = ["kubernetes.io", "k8s.io"];
const LABELS: [&str; 11] = [
    "kubernetes.io/hostname",
    "kubernetes.io/os",
    "kubernetes.io/arch",
    "topology.kubernetes.io/region",
    "topology.kubernetes.io/zone",
    "failure-domain.beta.kubernetes.io/region",
    "failure-domain.beta.kubernetes.io/zone",
    "node.kubernetes.io/instance-type",
    "beta.kubernetes.io/instance-type",
    "beta.kubernetes.io/os",
    "beta.kubernetes.io/arch",
];
const LABEL_DOMAINS: [&str; 2] = ["kubelet.kubernetes.io", "node.kubernetes.io"];

pub(super) fn admit(
    admission: &Admission,
    attributes: &Attributes<'_>,
    object: &mut dyn Object,
) -> Result<(), ApiError> {
    check(attributes, Some(object))?;
    pod_certificates::check_node(admission, attributes, object)?;
    let registers = attributes.operation == Operation::Create && attributes.is_for("", "nodes");
    let why = registers
        .then(|| deleted_node(admission, attributes))
        .flatten();
    let why = why
        .or_else(|| added_finalizer(attributes, object))
        .or_else(|| {
            let node = attributes.request.user.node()?;
            address_lease::refusal(admission, node, typed_ref(object)?)
        });
    if let Some(why) = why {
        return Err(attributes.forbidden(&why));
    }
    tie_to_node(admission, attributes, object)
}

pub(super) fn check_delete(
    _: &Admission,
    attributes: &Attributes<'_>,
    object: Option<&dyn Object>,
) -> Result<(), ApiError> {
    if attributes.operation == Operation::Delete {
        check(attributes, object)
    } else {
        Ok(())
    }
}

fn check(attributes: &Attributes<'_>, object: Option<&dyn Object>) -> Result<(), ApiError> {
    let Some(node) = attributes.request.user.node() else {
        return Ok(());
    };
    let target = attributes.target;
    let why = match (&*target.served.group, &*target.served.plural) {
        ("", "nodes") if target.name != node => Some(format!(
            "node \"{node}\" is not allowed to modify node \"{}\"",
            target.name
        )),
        ("", "nodes") => own_node(node, attributes, object),
        ("", "pods") => own_pod(node, attributes, object),
        ("", "persistentvolumeclaims") => claim_status(node, attributes, object),
        ("coordination.k8s.io", "leases") if target.namespace.as_deref() != Some(LEASES) => Some(
            format!("can only access leases in the \"{LEASES}\" system namespace"),
        ),
        ("coordination.k8s.io", "leases") if !crate::authz::is_own_lease(node, &target.name) => {
            Some("can only access node lease with the same name as the requesting node".to_owned())
        }
        ("storage.k8s.io", "csinodes") if target.name != node => {
            Some("can only access CSINode with the same name as the requesting node".to_owned())
        }
        ("resource.k8s.io", "resourceslices") => other_slice(node, attributes, object),
        ("certificates.k8s.io", "certificatesigningrequests")
            if attributes.operation == Operation::Create =>
        {
            other_subject(node, object)
        }
        _ => None,
    };
    why.map_or(Ok(()), |why| Err(attributes.forbidden(&why)))
}

fn other_slice(
    node: &str,
    attributes: &Attributes<'_>,
    object: Option<&dyn Object>,
) -> Option<String> {
    let slice = attributes
        .old
        .or(object)
        .and_then(|object| typed_ref::<ResourceSlice>(object))?;
    let why = "can only access ResourceSlice with the same NodeName as the requesting node";
    (slice.spec.node_name.as_deref() != Some(node)).then(|| why.to_owned())
}

fn own_node(
    node: &str,
    attributes: &Attributes<'_>,
    object: Option<&dyn Object>,
) -> Option<String> {
    let new = object.and_then(|object| typed_ref::<Node>(object))?;
    let old = attributes.old.and_then(|old| typed_ref::<Node>(old));
    // A finalizer would keep the Node, and so its certificate, after a deletion.
    let finalizers = |of: &Node| of.metadata.finalizers.clone().unwrap_or_default();
    if finalizers(new) != old.map(finalizers).unwrap_or_default() {
        return Some(format!(
            "node \"{node}\" is not allowed to modify finalizers"
        ));
    }
    if let Some(old) = old {
        let taints = |of: &Node| {
            of.spec
                .as_ref()
                .and_then(|spec| spec.taints.clone())
                .unwrap_or_default()
        };
        if taints(new) != taints(old) {
            return Some(format!("node \"{node}\" is not allowed to modify taints"));
        }
        let owners = |of: &Node| of.metadata.owner_references.clone().unwrap_or_default();
        if owners(new) != owners(old) {
            return Some(format!(
                "node \"{node}\" is not allowed to modify ownerReferences"
            ));
        }
    }
    let forbidden = forbidden_labels(new, old);
    let list = || forbidden.iter().copied().collect::<Vec<_>>().join(", ");
    match (forbidden.is_empty(), old) {
        (true, _) => None,
        (false, None) => Some(format!(
            "node \"{node}\" is not allowed to set the following node labels: {}",
            list()
        )),
        (false, Some(_)) => Some(format!("is not allowed to modify labels: {}", list())),
    }
}

/// The labels that the node adds, changes or removes without being allowed to.
fn forbidden_labels<'a>(new: &'a Node, old: Option<&'a Node>) -> BTreeSet<&'a str> {
    let new = new.metadata.labels.as_ref();
    let old = old.and_then(|old| old.metadata.labels.as_ref());
    let keys = new.into_iter().chain(old).flat_map(|labels| labels.keys());
    let changed =
        keys.filter(|key| new.and_then(|new| new.get(*key)) != old.and_then(|old| old.get(*key)));
    changed
        .map(String::as_str)
        .filter(|key| !is_own_label(key))
        .collect()
}

fn is_own_label(key: &str) -> bool {
    let domain = key.split_once('/').map_or("", |(domain, _)| domain);
    let below = |parent: &str| {
        domain == parent
            || domain
                .strip_suffix(parent)
                .is_some_and(|rest| rest.ends_with('.'))
    };
    !DOMAINS.iter().any(|domain| below(domain))
        || LABELS.contains(&key)
        || LABEL_DOMAINS.iter().any(|domain| below(domain))
}

fn own_pod(node: &str, attributes: &Attributes<'_>, object: Option<&dyn Object>) -> Option<String> {
    let is_bound =
        |pod: &Pod| pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref()) == Some(node);
    let old = attributes.old.and_then(|old| typed_ref::<Pod>(old));
    match (attributes.operation, attributes.request.subresource) {
        (Operation::Create, "") => {
            mirror_pod(node, object.and_then(|object| typed_ref::<Pod>(object))?)
        }
        (Operation::Delete, _) => {
            let why =
                format!("node \"{node}\" can only delete pods with spec.nodeName set to itself");
            (!is_bound(old?)).then_some(why)
        }
        (_, "status") => {
            let old = old?;
            let new = object.and_then(|object| typed_ref::<Pod>(object))?;
            if !is_bound(old) {
                return Some(format!(
                    "node \"{node}\" can only update pod status for pods with spec.nodeName set to itself"
                ));
            }
            // A node may read the claims that these name.
            let claims = |pod: &Pod| {
                let status = pod.status.clone().unwrap_or_default();
                (
                    status.resource_claim_statuses.unwrap_or_default(),
                    status.extended_resource_claim_status,
                )
            };
            if claims(old) != claims(new) {
                return Some(format!(
                    "node \"{node}\" cannot update resource claim statuses"
                ));
            }
            let owners = |pod: &Pod| pod.metadata.owner_references.clone().unwrap_or_default();
            if owners(old) != owners(new) {
                return Some(format!(
                    "node \"{node}\" cannot update ownerReferences through pod status"
                ));
            }
            let labels = |pod: &Pod| pod.metadata.labels.clone().unwrap_or_default();
            let why = format!("node \"{node}\" cannot update labels through pod status");
            (labels(old) != labels(new)).then_some(why)
        }
        (_, "eviction") => (!is_bound(old?))
            .then(|| format!("node {node} can only evict pods with spec.nodeName set to itself")),
        (_, other) => Some(format!(
            "unexpected operation on pods/{other} by node \"{node}\""
        )),
    }
}

/// A node may create only mirror pods that are bound to it, refer to nothing, and have no other
/// owner than the Node.
fn mirror_pod(node: &str, pod: &Pod) -> Option<String> {
    if !is_mirror(pod) {
        return Some(format!(
            "pod does not have \"{MIRROR}\" annotation, node \"{node}\" can only create mirror pods"
        ));
    }
    if pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref()) != Some(node) {
        return Some(format!(
            "node \"{node}\" can only create pods with spec.nodeName set to itself"
        ));
    }
    let mut owners = pod.metadata.owner_references.iter().flatten();
    if owners.any(|owner| (&*owner.api_version, &*owner.kind, &*owner.name) != ("v1", "Node", node))
    {
        return Some(format!(
            "node \"{node}\" can only create pods with an owner reference set to itself"
        ));
    }
    let bundles = projections(pod)
        .find_map(|source| source.cluster_trust_bundle.as_ref())
        .map(|_| "clustertrustbundles");
    let certificates = projections(pod)
        .find_map(|source| source.pod_certificate.as_ref())
        .map(|_| "podcertificates");
    let resource = references(pod)
        .first()
        .map(|(resource, _)| *resource)
        .or(bundles)
        .or(certificates)?;
    Some(format!(
        "node \"{node}\" can not create pods that reference {resource}"
    ))
}

/// A certificate registers one Node. It is revoked shortly after that Node's deletion, and must not
/// bring the Node back meanwhile.
fn deleted_node(admission: &Admission, attributes: &Attributes<'_>) -> Option<String> {
    let user = &attributes.request.user;
    let cache = &admission.storage.cache;
    let records = Served::find(
        &cache.registry(),
        "skep.io",
        "v1alpha1",
        "issuedcertificates",
    )?;
    let record = cache
        .get(&records, &Credential::id_of(&user.name, &user.uid))?
        .value();
    let why = "the Node of this certificate was deleted; join again with a token from `skep token create`";
    record.pointer("/spec/nodeUID").map(|_| why.to_owned())
}

/// A node may only report the progress of a claim's resize.
fn claim_status(
    node: &str,
    attributes: &Attributes<'_>,
    object: Option<&dyn Object>,
) -> Option<String> {
    if attributes.request.subresource != "status" {
        return Some("may only update PVC status".to_owned());
    }
    let fixed = |claim: &dyn Object| {
        let mut claim = typed_ref::<PersistentVolumeClaim>(claim)?.clone();
        claim.metadata.resource_version = None;
        claim.metadata.managed_fields = None;
        let status = claim.status.get_or_insert_default();
        status.capacity = None;
        status.conditions = None;
        status.allocated_resources = None;
        status.allocated_resource_statuses = None;
        Some(claim)
    };
    let why = format!(
        "node \"{node}\" is not allowed to update fields other than status.quantity and status.conditions"
    );
    (object.and_then(fixed) != attributes.old.and_then(fixed)).then_some(why)
}

/// A finalizer would keep an object beyond its retention, the Node and the join token.
fn added_finalizer(attributes: &Attributes<'_>, object: &dyn Object) -> Option<String> {
    let user = &attributes.request.user;
    if user.node().is_none() && !user.is_in(BOOTSTRAPPERS) {
        return None;
    }
    let old = attributes.old.into_iter();
    let had = BTreeSet::from_iter(old.flat_map(|old| old.meta().finalizers.iter().flatten()));
    let mut finalizers = object.meta().finalizers.iter().flatten();
    let is_added = finalizers.any(|finalizer| !had.contains(finalizer));
    is_added.then(|| format!("user \"{}\" is not allowed to set finalizers", user.name))
}

/// Makes the Node the only owner of what a node writes for itself, so that the garbage collector
/// deletes that with the Node. Events, mirror pods and pods' certificate requests end otherwise.
fn tie_to_node(
    admission: &Admission,
    attributes: &Attributes<'_>,
    object: &mut dyn Object,
) -> Result<(), ApiError> {
    const OWNED: [(&str, &str); 4] = [
        ("certificates.k8s.io", "certificatesigningrequests"),
        ("coordination.k8s.io", "leases"),
        ("resource.k8s.io", "resourceslices"),
        ("storage.k8s.io", "csinodes"),
    ];
    let is_owned = |(group, plural): &(&str, &str)| attributes.is_for(group, plural);
    let user = &attributes.request.user;
    let Some(node) = user.node().filter(|_| OWNED.iter().any(is_owned)) else {
        return Ok(());
    };
    let Some(claims) = admission.holders.nodes.get(node) else {
        // A node renews its certificate also before it registers, and such requests expire.
        if attributes.is_for("certificates.k8s.io", "certificatesigningrequests") {
            return Ok(());
        }
        return Err(attributes.forbidden(&format!("node \"{node}\" is not registered")));
    };

    let owners = &mut object.meta_mut().owner_references;
    let is_node = |owner: &OwnerReference| {
        (&*owner.api_version, &*owner.kind, &*owner.name) == ("v1", "Node", node)
            && owner.uid == claims.uid
            && owner.block_owner_deletion != Some(true)
    };
    if !matches!(owners.as_deref(), Some([only]) if is_node(only)) {
        *owners = Some(vec![OwnerReference {
            api_version: "v1".to_owned(),
            kind: "Node".to_owned(),
            name: node.to_owned(),
            uid: claims.uid.clone(),
            ..OwnerReference::default()
        }]);
    }
    Ok(())
}

/// The subject of a certificate request, if it is not the node itself.
fn other_subject(node: &str, object: Option<&dyn Object>) -> Option<String> {
    const SIGNERS: [&str; 2] = [
        "kubernetes.io/kube-apiserver-client-kubelet",
        "kubernetes.io/kubelet-serving",
    ];
    let csr = object.and_then(|object| typed_ref::<CertificateSigningRequest>(object))?;
    let own = format!("system:node:{node}");
    let parsed = CertificateRequest::from_pem(&csr.spec.request.0).ok()?;
    let concerns = SIGNERS.contains(&csr.spec.signer_name.as_str());
    (concerns && parsed.common_name != own)
        .then(|| format!("can only create a node CSR with CN={own}"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use skep_codec::from_value;

    use super::*;

    #[test]
    fn a_node_may_set_only_its_own_labels() {
        for key in [
            "rack",
            "example.com/x",
            "kubernetes.io/hostname",
            "node.kubernetes.io/x",
            "a.kubelet.kubernetes.io/x",
        ] {
            assert!(is_own_label(key), "{key}");
        }
        for key in [
            "node-restriction.kubernetes.io/x",
            "kubernetes.io/x",
            "x.k8s.io/y",
            "node-role.kubernetes.io/master",
        ] {
            assert!(!is_own_label(key), "{key}");
        }
        let node =
            |labels| -> Node { from_value(json!({"metadata": {"labels": labels}})).unwrap() };
        let old = node(json!({"kubernetes.io/x": "1", "a": "b"}));
        let new = node(json!({"kubernetes.io/x": "1"}));
        assert!(
            forbidden_labels(&new, Some(&old)).is_empty(),
            "the node does not change these labels"
        );
        assert_eq!(
            forbidden_labels(&new, None),
            BTreeSet::from(["kubernetes.io/x"])
        );
        assert_eq!(
            forbidden_labels(&node(json!({})), Some(&old)),
            BTreeSet::from(["kubernetes.io/x"])
        );
    }
}
