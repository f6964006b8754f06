//! The desired policy tables of one node, updated by single changes.

pub(super) mod admit;
mod compile;
mod group;
mod host_port;
mod pod;
mod relist;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Namespace;
use k8s_openapi::api::networking::v1::NetworkPolicy;

use self::admit::{Charge, Quotas};
use crate::id_sequence::IdSequence;
use crate::identity::{Identity, Ids, Labels, NODE, shorten};
use crate::policy::failsafe::Failsafe;
use crate::policy::group::{Group, GroupKey};
use crate::policy::parse::{Policy, parse, parse_cluster};
use crate::policy::state::Tables;
use crate::policy::{
    Block, ClusterNetworkPolicy, Direction, Enforcement, PolicyDelta, PolicyState, Tier,
};
use crate::tombstone::{is_tombstone, pod_of};
use crate::{ObjectName, Problem};

/// The label that every namespace has.
const NAMESPACE_NAME: &str = "kubernetes.io/metadata.name";

/// The annotation of a Namespace that policies concern, which the model may not have been given.
/// Pods of such a namespace are isolated while they are not known. Only the network stream sets it.
pub const HAS_POLICIES: &str = "network.skep.io/has-policies";

/// The annotation of a Pod of another node, whose policies the model has not been given. A local
/// sandbox with that name belongs to a deleted pod, and is unknown. Only the stream sets it.
pub const ON_OTHER_NODE: &str = "network.skep.io/on-other-node";

/// Policies, Pods and Namespaces, and the tables derived from them.
#[derive(Debug)]
pub struct PolicyModel {
    tables: Tables,
    ids: Ids,
    namespaces: BTreeMap<String, NamespaceEntry>,
    pods: BTreeMap<ObjectName, PodEntry>,
    identities: BTreeMap<u32, IdentityEntry>,
    identity_ids: BTreeMap<Arc<Identity>, u32>,
    /// The identities that have host ports.
    with_host_ports: BTreeSet<u32>,
    /// Pods that claim an address, after the tombstones that do. The last one owns it.
    owners: BTreeMap<IpAddr, Vec<ObjectName>>,
    /// Pods of this node by address, from the node's own network. A deleted one has the name of its
    /// tombstone.
    attached: BTreeMap<IpAddr, ObjectName>,
    /// ClusterNetworkPolicies have an empty namespace.
    policies: BTreeMap<ObjectName, PolicyEntry>,
    groups: BTreeMap<GroupKey, Group>,
    blocks: BTreeMap<Block, BlockEntry>,
    /// Namespaces whose groups of address blocks are out of date.
    stale_blocks: BTreeSet<String>,
    subjects: BTreeMap<u32, Subject>,
    /// Identities whose rows must be compiled again.
    dirty: BTreeMap<u32, Dirty>,
    peer_quota: Quotas,
    /// Policies that `peer_quota` rejected. In `policies`, their rules have failed closed.
    parked: BTreeMap<ObjectName, Policy>,
    row_quota: Quotas,
    /// The rows for peers in other namespaces, named by the subjects' and the peers' namespace.
    foreign_quota: Quotas,
    /// The peers' namespaces that it refuses, by the subjects': for NetworkPolicies, and for the
    /// cluster's.
    refused_peers: [BTreeMap<String, BTreeSet<String>>; 2],
    /// What each policy is charged in these two quotas.
    charged: BTreeMap<ObjectName, Charge>,
    /// Policies whose size in `row_quota` is out of date.
    uncounted: BTreeSet<ObjectName>,
    /// TCP ports that no NodeNetworkPolicy closes, besides the defaults and the servers'.
    failsafe: Failsafe,
    /// Whether all policies and pods are known.
    complete: bool,
    /// Whether a [batch](Self::batch) is being applied.
    is_in_batch: bool,
}

#[derive(Debug, Default)]
struct NamespaceEntry {
    id: u32,
    labels: Labels,
    /// Whether the object exists. Pods may name a namespace that does not.
    exists: bool,
    /// See [`HAS_POLICIES`].
    has_policies: bool,
    identities: BTreeSet<u32>,
}

#[derive(Debug)]
struct PodEntry {
    identity: u32,
    addresses: Vec<IpAddr>,
    /// See [`ON_OTHER_NODE`].
    is_remote: bool,
}

#[derive(Debug)]
struct IdentityEntry {
    key: Arc<Identity>,
    text: String,
    pods: usize,
}

#[derive(Debug)]
struct PolicyEntry {
    id: u32,
    policy: Policy,
    /// The namespaces for whose pods its rows exceed the quota.
    closed_in: BTreeSet<String>,
}

#[derive(Debug)]
struct BlockEntry {
    id: u32,
    groups: usize,
}

/// An identity of pods on this node, or the node while a policy selects it.
#[derive(Debug, Default)]
struct Subject {
    attached: usize,
    policies: BTreeSet<ObjectName>,
    enforced: Enforcement,
}

#[derive(Debug)]
enum Dirty {
    All,
    Peers(BTreeSet<u32>),
}

impl PolicyModel {
    /// An empty model. `former` has the ids in the kernel's tables.
    pub fn new(former: impl IntoIterator<Item = (u32, String)>) -> Self {
        Self {
            tables: Tables::default(),
            ids: Ids::new(former),
            namespaces: BTreeMap::new(),
            pods: BTreeMap::new(),
            identities: BTreeMap::new(),
            identity_ids: BTreeMap::new(),
            with_host_ports: BTreeSet::new(),
            owners: BTreeMap::new(),
            attached: BTreeMap::new(),
            policies: BTreeMap::new(),
            groups: BTreeMap::new(),
            blocks: BTreeMap::new(),
            stale_blocks: BTreeSet::new(),
            subjects: BTreeMap::new(),
            dirty: BTreeMap::new(),
            peer_quota: Quotas::of_peers(),
            parked: BTreeMap::new(),
            row_quota: Quotas::of_rows(),
            foreign_quota: Quotas::of_rows(),
            refused_peers: Default::default(),
            charged: BTreeMap::new(),
            uncounted: BTreeSet::new(),
            failsafe: Failsafe::default(),
            complete: false,
            is_in_batch: false,
        }
    }

    /// The same empty model, whose new ids continue the sequence of an earlier daemon.
    #[must_use]
    pub fn with_id_sequence(mut self, sequence: IdSequence) -> Self {
        self.ids.sequence = sequence;
        self
    }

    /// The same empty model, in which no NodeNetworkPolicy closes these ports.
    #[must_use]
    pub fn with_failsafe(self, failsafe: Failsafe) -> Self {
        Self { failsafe, ..self }
    }

    /// The desired content of the tables.
    pub fn state(&self) -> &PolicyState {
        &self.tables.state
    }

    /// The changes since the last call.
    pub fn take_delta(&mut self) -> PolicyDelta {
        std::mem::take(&mut self.tables.delta)
    }

    /// Makes several changes, and compiles their rows once. However many objects of a namespace
    /// change, the rows then cost at most that namespace's quota.
    pub fn batch(&mut self, changes: impl FnOnce(&mut Self)) {
        // Batches may nest. Only the outermost one compiles.
        let outer = std::mem::replace(&mut self.is_in_batch, true);
        changes(self);
        self.is_in_batch = outer;
        self.compile();
    }

    /// The addresses of a pod of the cluster.
    pub fn pod_addresses(&self, namespace: &str, name: &str) -> Vec<IpAddr> {
        let name = ObjectName::new(namespace, name);
        self.pods
            .get(&name)
            .map(|entry| entry.addresses.clone())
            .unwrap_or_default()
    }

    /// The NetworkPolicies that isolate a pod of this node in a direction, as `namespace/name`.
    pub fn policies_of(&self, pod: IpAddr, direction: Direction) -> Vec<String> {
        let identity = self
            .attached
            .get(&pod)
            .and_then(|name| self.local_identity(name));
        let Some(subject) = identity.and_then(|id| self.subjects.get(&id)) else {
            return Vec::new();
        };

        let isolates = |policy: &Policy| {
            policy.tier == Tier::NetworkPolicy && policy.enforced.is(direction) && !policy.is_audit
        };
        let names = subject.policies.iter().filter(|name| {
            self.policies
                .get(*name)
                .is_some_and(|it| isolates(&it.policy))
        });
        names.map(ToString::to_string).collect()
    }

    /// The pod that has an address, on any node.
    pub fn pod_at(&self, address: IpAddr) -> Option<ObjectName> {
        // On another node, an unknown pod may have taken a tombstone's address.
        let claimant = || self.claimant(address).filter(|name| !is_tombstone(name));
        self.attached.get(&address).or_else(claimant).map(pod_of)
    }

    /// Marks the initial sync as complete. From here on, no policy selects an unknown pod.
    pub fn set_complete(&mut self) {
        self.complete = true;
        self.refresh_endpoints(|_| true);
    }

    /// Adds or updates a Namespace.
    pub fn upsert_namespace(&mut self, namespace: &Namespace) {
        let Some(name) = namespace.metadata.name.clone() else {
            return;
        };
        let mut labels = namespace.metadata.labels.clone().unwrap_or_default();
        labels.insert(NAMESPACE_NAME.to_owned(), name.clone());
        self.set_namespace(&name, labels, true);
        self.compile();

        let annotations = namespace.metadata.annotations.as_ref();
        let has_policies = annotations.is_some_and(|all| all.contains_key(HAS_POLICIES));
        if let Some(entry) = self.namespaces.get_mut(&name)
            && entry.has_policies != has_policies
        {
            entry.has_policies = has_policies;
            self.refresh_endpoints(|pod| pod.namespace == name);
        }
    }

    /// Removes a Namespace. It may still have pods.
    pub fn remove_namespace(&mut self, name: &str) {
        if self.namespaces.contains_key(name) {
            // Its remaining pods keep the namespace's id, and its name label.
            self.set_namespace(name, default_labels(name), false);
            self.drop_namespace_if_unused(name);
        }
        self.compile();
    }

    /// Adds or updates a NetworkPolicy.
    pub fn upsert_policy(&mut self, policy: &NetworkPolicy) {
        let meta = &policy.metadata;
        let (Some(namespace), Some(name)) = (&meta.namespace, &meta.name) else {
            return;
        };
        let name = ObjectName::new(namespace, name);

        let mut problems = Vec::new();
        let parsed = parse(policy, &name, &mut problems);
        self.problem(problems);
        self.admit(&name, parsed);
    }

    /// Removes a NetworkPolicy.
    pub fn remove_policy(&mut self, namespace: &str, name: &str) {
        self.admit(&ObjectName::new(namespace, name), None);
    }

    /// Adds or updates a ClusterNetworkPolicy, whose peers have [no
    /// nodes](ClusterNetworkPolicy::with_nodes).
    pub fn upsert_cluster_policy(&mut self, policy: &ClusterNetworkPolicy) {
        let Some(name) = &policy.metadata.name else {
            return;
        };
        let name = ObjectName::new("", name);
        let parsed = parse_cluster(policy, &name, &mut self.tables.delta.problems);
        self.admit(&name, parsed);
    }

    /// Removes a ClusterNetworkPolicy.
    pub fn remove_cluster_policy(&mut self, name: &str) {
        self.remove_policy("", name);
    }

    fn selects(&self, policy: &Policy, identity: u32) -> bool {
        if identity == NODE {
            return policy.is_for_node();
        }
        let Some(IdentityEntry { key, .. }) = self.identities.get(&identity) else {
            return false;
        };
        let Some(namespace) = self.namespaces.get(&key.namespace) else {
            return false;
        };

        let subjects = &policy.subjects;
        subjects.has_namespace(&key.namespace, &namespace.labels) && subjects.has_pod(&key.labels)
    }

    /// The namespace that a subject's rows are charged to. The node's is empty.
    fn namespace_of(&self, subject: u32) -> Option<&str> {
        match self.identities.get(&subject) {
            Some(entry) => Some(&entry.key.namespace),
            None => (subject == NODE).then_some(""),
        }
    }

    fn set_policy(&mut self, name: &ObjectName, policy: Option<Policy>) {
        if self.policies.get(name).map(|policy| &policy.policy) == policy.as_ref() {
            return;
        }
        // New groups are added before old ones are removed, so that groups in both keep their ids.
        for key in policy.iter().flat_map(groups_of) {
            self.reference_group(&key, name);
        }

        match (self.policies.get(name), policy) {
            // The rows of a closed policy do not follow its rules, so a diff of those would miss
            // some.
            (Some(entry), Some(policy))
                if entry.policy.differs_only_in_rules(&policy) && entry.closed_in.is_empty() =>
            {
                self.replace_rules(name, policy);
            }
            (_, policy) => {
                self.unlink_policy(name, policy.is_none());
                if let Some(policy) = policy {
                    self.link_policy(name, policy);
                }
            }
        }

        self.uncounted.insert(name.clone());
        // Unknown pods are isolated if their namespace has any policy.
        self.refresh_endpoints(|pod| pod.namespace == name.namespace);
    }

    fn problem(&mut self, problems: Vec<Problem>) {
        self.tables.delta.problems.extend(problems);
    }

    /// The ID of a text. Adds both to the tables.
    fn allocate_id(&mut self, text: &str) -> u32 {
        let id = self.ids.allocate(text);
        self.tables.set_name(id, Some(text.to_owned()));
        id
    }

    fn release_id(&mut self, id: u32, text: &str) {
        self.ids.release(text);
        self.tables.set_name(id, None);
    }

    /// The id of a namespace, whose object may not exist.
    fn ensure_namespace(&mut self, name: &str) -> u32 {
        if !self.namespaces.contains_key(name) {
            self.set_namespace(name, default_labels(name), false);
        }
        self.namespaces.get(name).map_or(0, |entry| entry.id)
    }

    fn set_namespace(&mut self, name: &str, labels: Labels, exists: bool) {
        if !self.namespaces.contains_key(name) {
            let id = self.allocate_id(&namespace_text(name));
            let entry = NamespaceEntry {
                id,
                ..NamespaceEntry::default()
            };
            self.namespaces.insert(name.to_owned(), entry);
        }

        let Some(entry) = self.namespaces.get_mut(name) else {
            return;
        };
        entry.exists = exists;
        if entry.labels != labels {
            entry.labels = labels;
            self.update_namespace_groups(name);
            self.update_namespace_subjects(name);
        }
    }

    /// Selects the local pods of a namespace again, because ClusterNetworkPolicies use its labels.
    fn update_namespace_subjects(&mut self, name: &str) {
        let Some(namespace) = self.namespaces.get(name) else {
            return;
        };
        let identities = namespace.identities.iter().copied();
        let subjects: Vec<u32> = identities
            .filter(|id| self.subjects.contains_key(id))
            .collect();

        for id in subjects {
            let policies = self.policies_for(id);
            if let Some(subject) = self.subjects.get_mut(&id)
                && subject.policies != policies
            {
                self.uncounted
                    .extend(subject.policies.symmetric_difference(&policies).cloned());
                subject.policies = policies;
                self.dirty.insert(id, Dirty::All);
            }
        }
    }

    fn drop_namespace_if_unused(&mut self, name: &str) {
        let Some(entry) = self.namespaces.get(name) else {
            return;
        };
        // The address blocks of a namespace's policies are keyed by its id.
        let has_blocks = self.block_groups(name).next().is_some();
        if entry.exists || !entry.identities.is_empty() || has_blocks {
            return;
        }

        let id = entry.id;
        self.namespaces.remove(name);
        self.remove_from_groups(name, id);
        self.release_id(id, &namespace_text(name));
    }

    /// Compiles only the peers of the changed rules again, however many other rules its pods have.
    fn replace_rules(&mut self, name: &ObjectName, policy: Policy) {
        let Some(entry) = self.policies.remove(name) else {
            return;
        };
        for peer in self.changed_peers(&entry.policy, &policy) {
            self.mark_users(vec![name.clone()], peer);
        }
        // Only now, because `changed_peers` reads the members of the old groups.
        for key in groups_of(&entry.policy) {
            self.release_group(&key, name);
        }
        self.policies
            .insert(name.clone(), PolicyEntry { policy, ..entry });
    }

    fn link_policy(&mut self, name: &ObjectName, policy: Policy) {
        let id = self.allocate_id(&policy_text(name));
        // The node is a subject only while a policy selects it.
        if policy.is_for_node() {
            self.subjects.entry(NODE).or_default();
        }

        let selected: Vec<u32> = self
            .subjects
            .keys()
            .copied()
            .filter(|id| self.selects(&policy, *id))
            .collect();
        for subject in selected {
            let entry = self.subjects.entry(subject).or_default();
            entry.policies.insert(name.clone());
            self.dirty.insert(subject, Dirty::All);
        }

        let entry = PolicyEntry {
            id,
            policy,
            closed_in: BTreeSet::new(),
        };
        self.policies.insert(name.clone(), entry);
    }

    fn unlink_policy(&mut self, name: &ObjectName, is_deleted: bool) {
        let Some(entry) = self.policies.remove(name) else {
            return;
        };

        for (&subject, entry) in &mut self.subjects {
            if entry.policies.remove(name) {
                self.dirty.insert(subject, Dirty::All);
            }
        }
        for key in groups_of(&entry.policy) {
            self.release_group(&key, name);
        }
        // An updated policy keeps its id.
        if is_deleted {
            self.release_id(entry.id, &policy_text(name));
        }
    }
}

/// The groups of a policy, once for each use.
fn groups_of(policy: &Policy) -> Vec<GroupKey> {
    use crate::policy::group::Peer;
    let rules = policy.ingress.iter().chain(&policy.egress);
    let peers = rules.flat_map(|rule| rule.peers.iter().chain(&rule.named_peers));
    let group = |peer: &Peer| match peer {
        Peer::Group(key) => Some(key.clone()),
        Peer::Anyone | Peer::AnyPod | Peer::UnknownPod => None,
    };
    peers.filter_map(group).collect()
}

fn default_labels(namespace: &str) -> Labels {
    [(NAMESPACE_NAME.to_owned(), namespace.to_owned())].into()
}

fn namespace_text(name: &str) -> String {
    shorten(format!("namespace {name}"))
}

fn policy_text(name: &ObjectName) -> String {
    // A cluster-scoped policy has no namespace before the slash.
    let name = name.to_string();
    shorten(format!("policy {}", name.trim_start_matches('/')))
}
