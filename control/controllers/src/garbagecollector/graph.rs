//! The graph of objects and their owner references.

use std::borrow::Borrow;
use std::collections::{HashMap, HashSet};
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{OwnerReference, Time};
use kube::core::ApiResource;
use serde::Deserialize;

use crate::objects::ObjectKey;

pub(crate) const FOREGROUND: &str = "foregroundDeletion";
pub(crate) const ORPHAN: &str = "orphan";

/// The metadata that the garbage collector uses.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Meta {
    namespace: Option<String>,
    name: Option<String>,
    pub(crate) uid: Option<String>,
    resource_version: Option<String>,
    deletion_timestamp: Option<Time>,
    finalizers: Option<Vec<String>>,
    owner_references: Option<Vec<OwnerReference>>,
}

/// An object in the graph. Kept small, because every object in the cluster has one.
#[derive(Clone, Debug)]
pub(crate) struct Node {
    pub(crate) resource: Arc<ApiResource>,
    /// Namespace, name, resource version and UID, joined by slashes. The first three contain no
    /// slash.
    identity: Box<str>,
    /// `None` for most objects.
    details: Option<Box<Details>>,
}

/// Deletion, finalizers and owners of an object.
#[derive(Clone, Debug)]
struct Details {
    deleting: bool,
    finalizers: Vec<String>,
    /// Objects with the same owner share the reference.
    owners: Vec<Arc<OwnerReference>>,
}

impl Node {
    pub(crate) fn new(resource: Arc<ApiResource>, meta: Meta) -> Self {
        let identity = [
            &meta.namespace,
            &meta.name,
            &meta.resource_version,
            &meta.uid,
        ];
        let identity = identity
            .map(|text| text.as_deref().unwrap_or_default())
            .join("/");
        let details = Details {
            deleting: meta.deletion_timestamp.is_some(),
            finalizers: meta.finalizers.unwrap_or_default(),
            owners: meta
                .owner_references
                .into_iter()
                .flatten()
                .map(Arc::new)
                .collect(),
        };
        let free = !details.deleting && details.finalizers.is_empty() && details.owners.is_empty();
        Self {
            resource,
            identity: identity.into(),
            details: (!free).then(|| Box::new(details)),
        }
    }

    fn part(&self, number: usize) -> &str {
        self.identity.splitn(4, '/').nth(number).unwrap_or_default()
    }

    /// `None` for cluster-scoped objects.
    pub(crate) fn namespace(&self) -> Option<&str> {
        Some(self.part(0)).filter(|namespace| !namespace.is_empty())
    }

    pub(crate) fn name(&self) -> &str {
        self.part(1)
    }

    pub(crate) fn version(&self) -> &str {
        self.part(2)
    }

    pub(crate) fn uid(&self) -> &str {
        self.part(3)
    }

    /// The key in the work queue: the namespace, and the UID as the name.
    pub(crate) fn key(&self) -> ObjectKey {
        ObjectKey::new(self.part(0), self.uid())
    }

    pub(crate) fn owners(&self) -> &[Arc<OwnerReference>] {
        self.details
            .as_ref()
            .map(|details| &*details.owners)
            .unwrap_or_default()
    }

    pub(crate) fn finalizers(&self) -> &[String] {
        self.details
            .as_ref()
            .map(|details| &*details.finalizers)
            .unwrap_or_default()
    }

    pub(crate) fn is_deleting(&self) -> bool {
        self.details
            .as_ref()
            .is_some_and(|details| details.deleting)
    }

    pub(crate) fn has_finalizer(&self, name: &str) -> bool {
        self.finalizers().iter().any(|finalizer| finalizer == name)
    }

    /// Whether it is in foreground deletion: its dependents are deleted first.
    pub(crate) fn is_foreground(&self) -> bool {
        self.is_deleting() && self.has_finalizer(FOREGROUND)
    }

    /// Whether it is in orphan deletion: the references of its dependents are removed first.
    pub(crate) fn is_orphaning(&self) -> bool {
        self.is_deleting() && self.has_finalizer(ORPHAN)
    }

    /// Whether it can own an object. A namespaced object can own only objects of its namespace.
    pub(crate) fn can_own(&self, dependent: &Self) -> bool {
        self.namespace().is_none() || self.namespace() == dependent.namespace()
    }

    /// Whether the foreground deletion of `owner` waits for it.
    pub(crate) fn blocks(&self, owner: &Self) -> bool {
        let mut references = self
            .owners()
            .iter()
            .filter(|reference| reference.uid == owner.uid());
        owner.can_own(self)
            && references.any(|reference| reference.block_owner_deletion == Some(true))
    }
}

/// A node that is hashed and compared by its UID.
#[derive(Clone)]
struct ByUid(Arc<Node>);

impl Borrow<str> for ByUid {
    fn borrow(&self) -> &str {
        self.0.uid()
    }
}

impl Hash for ByUid {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.0.uid().hash(state);
    }
}

impl PartialEq for ByUid {
    fn eq(&self, other: &Self) -> bool {
        self.0.uid() == other.0.uid()
    }
}

impl Eq for ByUid {}

/// The graph of all objects.
#[derive(Default)]
pub(crate) struct Graph {
    nodes: HashSet<ByUid>,
    /// Dependents by the UID of their owner.
    dependents: HashMap<String, HashSet<ByUid>>,
}

impl Graph {
    fn find(&self, uid: &str) -> Option<&Arc<Node>> {
        self.nodes.get(uid).map(|ByUid(node)| node)
    }

    pub(crate) fn get(&self, uid: &str) -> Option<Arc<Node>> {
        self.find(uid).cloned()
    }

    pub(crate) fn dependents(&self, uid: &str) -> Vec<Arc<Node>> {
        self.dependents
            .get(uid)
            .into_iter()
            .flatten()
            .map(|ByUid(node)| Arc::clone(node))
            .collect()
    }

    /// The keys of all objects that may need work: those with owners and those that are being
    /// deleted.
    pub(crate) fn keys(&self) -> Vec<ObjectKey> {
        let nodes = self.nodes.iter().map(|ByUid(node)| node);
        let concerned = nodes.filter(|node| !node.owners().is_empty() || node.is_deleting());
        concerned.map(|node| node.key()).collect()
    }

    /// Adds or updates an object. Returns the UIDs to enqueue.
    pub(crate) fn set(&mut self, mut node: Node) -> Vec<String> {
        for owner in node
            .details
            .iter_mut()
            .flat_map(|details| &mut details.owners)
        {
            let sibling = self
                .dependents
                .get(&owner.uid)
                .and_then(|siblings| siblings.iter().next());
            if let Some(shared) = sibling
                .and_then(|ByUid(node)| node.owners().first().filter(|known| ***known == **owner))
            {
                *owner = Arc::clone(shared);
            }
        }
        let node = Arc::new(node);
        let uid = node.uid().to_owned();
        let mut concerned = Vec::new();
        let old = self.get(&uid);
        if let Some(old) = &old {
            self.unlink(old);
        }
        for owner in node.owners() {
            self.dependents
                .entry(owner.uid.clone())
                .or_default()
                .insert(ByUid(Arc::clone(&node)));
        }
        let owners_changed = old.as_ref().is_none_or(|old| old.owners() != node.owners());
        let began = node.is_deleting()
            && old
                .as_ref()
                .is_none_or(|old| old.finalizers() != node.finalizers() || !old.is_deleting());
        // Nothing to do while all owners exist and none waits for this object.
        let stays = |owner: &Arc<OwnerReference>| {
            self.find(&owner.uid)
                .is_some_and(|owner| owner.can_own(&node) && !owner.is_foreground())
        };
        if (owners_changed && !node.owners().iter().all(stays)) || began {
            concerned.push(uid.clone());
        }
        if began && node.is_foreground() {
            concerned.extend(self.dependent_uids(&uid));
        }
        // An owner in foreground deletion may have waited for a reference that was removed.
        for owner in old
            .iter()
            .flat_map(|old| old.owners())
            .filter(|_| owners_changed)
        {
            concerned.extend(
                self.find(&owner.uid)
                    .filter(|owner| owner.is_foreground())
                    .map(|_| owner.uid.clone()),
            );
        }
        self.nodes.replace(ByUid(node));
        concerned
    }

    /// Removes an object. Returns the UIDs to enqueue.
    pub(crate) fn remove(&mut self, uid: &str) -> Vec<String> {
        let Some(ByUid(node)) = self.nodes.take(uid) else {
            return Vec::new();
        };
        self.unlink(&node);
        let waiting = node.owners().iter().filter(|owner| {
            self.find(&owner.uid)
                .is_some_and(|node| node.is_foreground())
        });
        let mut concerned: Vec<String> = waiting.map(|owner| owner.uid.clone()).collect();
        concerned.extend(self.dependent_uids(uid));
        concerned
    }

    fn dependent_uids(&self, uid: &str) -> impl Iterator<Item = String> {
        self.dependents
            .get(uid)
            .into_iter()
            .flatten()
            .map(|ByUid(node)| node.uid().to_owned())
    }

    /// Removes all objects of a resource except these. Returns the UIDs to enqueue.
    pub(crate) fn retain(
        &mut self,
        resource: &Arc<ApiResource>,
        uids: &HashSet<String>,
    ) -> Vec<String> {
        let is_gone =
            |node: &&Arc<Node>| Arc::ptr_eq(&node.resource, resource) && !uids.contains(node.uid());
        let gone: Vec<Arc<Node>> = self
            .nodes
            .iter()
            .map(|ByUid(node)| node)
            .filter(is_gone)
            .cloned()
            .collect();
        gone.iter()
            .flat_map(|node| self.remove(node.uid()))
            .collect()
    }

    fn unlink(&mut self, node: &Node) {
        for owner in node.owners() {
            if let Some(dependents) = self.dependents.get_mut(&owner.uid) {
                dependents.remove(node.uid());
                if dependents.is_empty() {
                    self.dependents.remove(&owner.uid);
                }
            }
        }
    }
}
