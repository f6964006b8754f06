//! Decides what to do with one object.

use std::sync::Arc;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::api::PropagationPolicy;

use super::graph::{FOREGROUND, Node, ORPHAN};

/// The state of an owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OwnerState {
    /// The owner exists, and does not wait for its dependents.
    Solid,
    /// The owner is in foreground deletion, waiting for its dependents.
    WaitingForDependents,
    /// The owner does not exist.
    Dangling,
    /// The owner is in another namespace, or is namespaced while the object is cluster-scoped.
    InvalidNamespace,
}

/// An object with its owners and dependents.
pub(crate) struct Observed {
    pub(crate) node: Arc<Node>,
    pub(crate) owners: Vec<(Arc<OwnerReference>, OwnerState)>,
    pub(crate) dependents: Vec<Arc<Node>>,
}

#[derive(Debug, PartialEq)]
pub(crate) enum Plan {
    Nothing,
    /// Delete it.
    Delete(Policy),
    /// Remove the references to these owners: they do not exist, or wait for their dependents.
    RemoveOwners(Vec<String>),
    /// Remove a finalizer: nothing blocks the deletion any more.
    RemoveFinalizer(&'static str),
    /// Remove the references to it from its dependents.
    OrphanDependents,
    /// Enqueue its dependents, so that they are deleted first.
    EnqueueDependents,
    /// The object and its dependents wait for each other: break the cycle by setting
    /// `blockOwnerDeletion` to false in its references.
    UnblockOwners,
}

/// The deletion propagation policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Policy {
    Background,
    Foreground,
    Orphan,
}

impl From<Policy> for PropagationPolicy {
    fn from(policy: Policy) -> Self {
        match policy {
            Policy::Background => Self::Background,
            Policy::Foreground => Self::Foreground,
            Policy::Orphan => Self::Orphan,
        }
    }
}

pub(crate) fn plan(observed: &Observed) -> Plan {
    let node = observed.node.as_ref();
    if node.is_orphaning() {
        return if observed.dependents.is_empty() {
            Plan::RemoveFinalizer(ORPHAN)
        } else {
            Plan::OrphanDependents
        };
    }
    if node.is_foreground() {
        let blocked = observed
            .dependents
            .iter()
            .any(|dependent| dependent.blocks(node));
        return if blocked {
            Plan::EnqueueDependents
        } else {
            Plan::RemoveFinalizer(FOREGROUND)
        };
    }
    if node.is_deleting() || observed.owners.is_empty() {
        return Plan::Nothing;
    }
    let in_state = |state| observed.owners.iter().filter(move |(_, own)| *own == state);
    // An owner reference has no namespace. So the owner of a cluster-scoped object cannot be looked
    // up, and may still exist.
    if node.namespace().is_none() && in_state(OwnerState::InvalidNamespace).next().is_some() {
        return Plan::Nothing;
    }
    if in_state(OwnerState::Solid).next().is_some() {
        let gone = observed
            .owners
            .iter()
            .filter(|(_, state)| *state != OwnerState::Solid);
        let uids: Vec<_> = gone.map(|(owner, _)| owner.uid.clone()).collect();
        return if uids.is_empty() {
            Plan::Nothing
        } else {
            Plan::RemoveOwners(uids)
        };
    }
    if in_state(OwnerState::WaitingForDependents).next().is_some()
        && !observed.dependents.is_empty()
    {
        let ring = observed
            .dependents
            .iter()
            .any(|dependent| dependent.is_foreground());
        let blocks = observed
            .owners
            .iter()
            .any(|(owner, _)| owner.block_owner_deletion == Some(true));
        return if ring && blocks {
            Plan::UnblockOwners
        } else {
            Plan::Delete(Policy::Foreground)
        };
    }
    Plan::Delete(if node.has_finalizer(ORPHAN) {
        Policy::Orphan
    } else if node.has_finalizer(FOREGROUND) {
        Policy::Foreground
    } else {
        Policy::Background
    })
}

#[cfg(test)]
mod tests {
    use kube::core::{ApiResource, GroupVersionKind};
    use serde_json::{Value, json};
    use skep_codec::from_value;

    use super::super::graph::Graph;
    use super::*;

    fn node(uid: &str, owners: &[&str], more: Value) -> Node {
        let owners: Vec<_> = owners
            .iter()
            .map(|uid| {
                json!({
                    "apiVersion": "v1",
                    "kind": "ConfigMap",
                    "name": uid,
                    "uid": uid,
                    "blockOwnerDeletion": true,
                })
            })
            .collect();
        let mut meta =
            json!({"name": uid, "namespace": "default", "uid": uid, "ownerReferences": owners});
        meta.as_object_mut()
            .unwrap()
            .extend(more.as_object().cloned().unwrap_or_default());
        let resource = ApiResource::from_gvk(&GroupVersionKind::gvk("", "v1", "ConfigMap"));
        Node::new(Arc::new(resource), from_value(meta).unwrap())
    }

    fn deleting(finalizer: &str) -> Value {
        json!({"deletionTimestamp": "2026-01-01T00:00:00Z", "finalizers": [finalizer]})
    }

    fn decide(nodes: &[Node], uid: &str) -> Plan {
        let mut graph = Graph::default();
        for node in nodes {
            graph.set(node.clone());
        }
        let node = graph.get(uid).unwrap();
        let state = |owner: &OwnerReference| match graph.get(&owner.uid) {
            None => OwnerState::Dangling,
            Some(owner) if !owner.can_own(&node) => OwnerState::InvalidNamespace,
            Some(owner) if owner.is_foreground() => OwnerState::WaitingForDependents,
            Some(_) => OwnerState::Solid,
        };
        let owners = node
            .owners()
            .iter()
            .map(|owner| (Arc::clone(owner), state(owner)))
            .collect();
        plan(&Observed {
            owners,
            dependents: graph.dependents(uid),
            node,
        })
    }

    #[test]
    fn an_object_goes_with_its_last_owner() {
        let owner = node("o", &[], Value::Null);
        assert_eq!(
            decide(&[owner.clone(), node("d", &["o"], Value::Null)], "d"),
            Plan::Nothing
        );
        assert_eq!(
            decide(&[node("d", &["o"], Value::Null)], "d"),
            Plan::Delete(Policy::Background)
        );
        let two = node("d", &["o", "gone"], Value::Null);
        assert_eq!(
            decide(&[owner, two], "d"),
            Plan::RemoveOwners(vec!["gone".to_owned()])
        );
    }

    #[test]
    fn an_owner_in_another_namespace_counts_as_missing_except_for_cluster_scoped_objects() {
        let owner = node("o", &[], Value::Null);
        let elsewhere = node("d", &["o"], json!({"namespace": "other"}));
        assert_eq!(
            decide(&[owner.clone(), elsewhere], "d"),
            Plan::Delete(Policy::Background)
        );
        let cluster_scoped = node("d", &["o", "gone"], json!({"namespace": null}));
        assert_eq!(decide(&[owner, cluster_scoped.clone()], "d"), Plan::Nothing);
        let goes = node("o", &[], deleting(FOREGROUND));
        assert_eq!(
            decide(&[goes, cluster_scoped], "o"),
            Plan::RemoveFinalizer(FOREGROUND),
            "it does not block its owner"
        );
    }

    #[test]
    fn a_foreground_owner_waits_for_those_that_block_it() {
        let owner = node("o", &[], deleting(FOREGROUND));
        let dependent = node("d", &["o"], Value::Null);
        let leaf = node("l", &["d"], Value::Null);
        assert_eq!(
            decide(&[owner.clone(), dependent.clone()], "o"),
            Plan::EnqueueDependents
        );
        assert_eq!(
            decide(&[owner.clone(), dependent.clone()], "d"),
            Plan::Delete(Policy::Background)
        );
        assert_eq!(
            decide(&[owner.clone(), dependent, leaf], "d"),
            Plan::Delete(Policy::Foreground)
        );
        assert_eq!(decide(&[owner], "o"), Plan::RemoveFinalizer(FOREGROUND));
    }

    #[test]
    fn an_orphaning_owner_releases_its_dependents_first() {
        let owner = node("o", &[], deleting(ORPHAN));
        assert_eq!(
            decide(&[owner.clone(), node("d", &["o"], Value::Null)], "o"),
            Plan::OrphanDependents
        );
        assert_eq!(decide(&[owner], "o"), Plan::RemoveFinalizer(ORPHAN));
    }

    #[test]
    fn an_ownership_cycle_is_broken() {
        let a = node("a", &["b"], deleting(FOREGROUND));
        let b = node("b", &["a"], Value::Null);
        assert_eq!(decide(&[a, b], "b"), Plan::UnblockOwners);
    }

    #[test]
    fn changes_enqueue_waiting_objects() {
        let mut graph = Graph::default();
        assert_eq!(
            graph.set(node("d", &["o"], Value::Null)),
            ["d"],
            "its owner is unknown"
        );
        assert!(
            graph
                .set(node("d", &["o"], json!({"labels": {"a": "b"}})))
                .is_empty()
        );
        graph.remove("d");
        graph.set(node("o", &[], Value::Null));
        assert!(
            graph.set(node("d", &["o"], Value::Null)).is_empty(),
            "its owner exists"
        );
        assert_eq!(graph.set(node("o", &[], deleting(FOREGROUND))), ["o", "d"]);
        assert_eq!(graph.remove("d"), ["o"]);
        graph.set(node("d", &["o"], Value::Null));
        assert_eq!(graph.remove("o"), ["d"]);
    }
}
