//! The pods and policies that each node needs: its own pods, the policies that select them, and the
//! peers in those policies. It is kept for all nodes, whichever server they follow.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::hash::Hash;
use std::net::IpAddr;
use std::sync::{Arc, LazyLock};

use skep_netmodel::{ObjectName, PodGroup, PolicyScope, is_tombstone};

use crate::record::{Encoded, Labels};

/// Distinct pod selectors in the peers of one namespace's policies, by which servers choose the
/// pods that a node gets. For further ones, the node gets all pods of the namespace, or of the
/// cluster if the peer selects namespaces. Verdicts are the same. All ClusterNetworkPolicies count
/// as one namespace.
#[doc(alias = "limit")]
const NAMESPACE_GROUPS_MAX: usize = 128;
/// A peer with more requirements in its selectors is widened in the same way.
const GROUP_COST_MAX: usize = 16;

/// The label that every namespace has.
const NAMESPACE_NAME: &str = "kubernetes.io/metadata.name";

/// The namespace in the names of cluster-scoped objects.
const CLUSTER: &str = "";

/// The hash of a node's name.
pub(crate) type NodeId = u64;
/// The name of a pod or policy.
pub(crate) type Name = Arc<ObjectName>;
pub(crate) type Groups = BTreeSet<Arc<PodGroup>>;

/// A pod, or its tombstone.
#[derive(Clone)]
pub(crate) struct PodRecord {
    pub(crate) entry: Encoded,
    /// The hash of its UID.
    pub(crate) uid: u64,
    pub(crate) node: Option<NodeId>,
    pub(crate) labels: Arc<Labels>,
    pub(crate) addresses: Vec<IpAddr>,
    /// Such a pod is a peer at its node's addresses, even before it has one of its own.
    pub(crate) has_host_ports: bool,
    /// Its `startTime`, in seconds since the Unix epoch, or 0.
    pub(crate) started_s: i64,
}

pub(crate) struct PolicyRecord {
    pub(crate) entry: Encoded,
    pub(crate) scope: PolicyScope,
    /// The nodes that a NodeNetworkPolicy selects.
    pub(crate) subject_nodes: Vec<NodeId>,
}

/// The effect of a change on a node.
#[derive(Clone, Debug)]
pub(crate) enum Effect {
    /// This pod has changed, or may have entered or left the node's view.
    Pod(Name),
    /// The same for a policy. The node's groups may have changed with it.
    Policy(Name),
    /// The node no longer needs a group, and is not told of its pods from now on.
    Left(Arc<PodGroup>),
    /// Any pod may have entered or left the node's view.
    All,
}

/// Receives effects, for one node or for all of them (`None`).
pub(crate) type Notify<'a> = &'a mut dyn FnMut(Option<NodeId>, Effect);

#[derive(Default)]
pub(crate) struct Interest {
    pods: HashMap<Name, PodRecord>,
    policies: HashMap<Name, Policy>,
    /// ClusterNetworkPolicies are in the namespace [`CLUSTER`].
    namespaces: HashMap<String, Namespace>,
    nodes: HashMap<NodeId, NodeInterest>,
    groups: GroupIndex,
    /// The pods that have an address in their status. The last one owns it.
    claims: HashMap<IpAddr, Vec<Name>>,
    /// The namespaces of each EgressAddress. Any node may become their gateway.
    egress: HashMap<String, Vec<String>>,
}

/// The nodes that need each group, with the number of their policies that have it. Groups are
/// indexed by their namespace; `None` has those that select namespaces by labels.
#[derive(Default)]
struct GroupIndex(HashMap<Option<String>, BTreeMap<Arc<PodGroup>, HashMap<NodeId, usize>>>);

impl GroupIndex {
    fn of(
        &self,
        namespace: Option<&str>,
    ) -> impl Iterator<Item = (&Arc<PodGroup>, &HashMap<NodeId, usize>)> {
        self.0
            .get(&namespace.map(str::to_owned))
            .into_iter()
            .flatten()
    }

    /// A policy with these groups has come to a node.
    fn add(&mut self, groups: &Groups, node: NodeId) {
        for group in groups {
            let index = self
                .0
                .entry(group.namespace().map(str::to_owned))
                .or_default();
            *index
                .entry(Arc::clone(group))
                .or_default()
                .entry(node)
                .or_default() += 1;
        }
    }

    /// A policy with these groups has left a node.
    fn remove(&mut self, groups: &Groups, node: NodeId, notify: Notify<'_>) {
        for group in groups {
            let key = group.namespace().map(str::to_owned);
            let Some(index) = self.0.get_mut(&key) else {
                continue;
            };
            let Some(nodes) = index.get_mut(group) else {
                continue;
            };
            if decrement(nodes, &node) {
                notify(Some(node), Effect::Left(Arc::clone(group)));
            }
            if nodes.is_empty() && index.remove(group).is_some() && index.is_empty() {
                self.0.remove(&key);
            }
        }
    }
}

struct Policy {
    record: PolicyRecord,
    groups: Groups,
    /// The number of selected pods on each node.
    nodes: HashMap<NodeId, usize>,
}

#[derive(Default)]
struct Namespace {
    /// `None` if the object does not exist.
    labels: Option<Labels>,
    /// Pods by their labels, so that a selector is matched once for all replicas.
    pods: HashMap<Arc<Labels>, HashSet<Name>>,
    policies: HashSet<Name>,
    /// The ClusterNetworkPolicies whose subject has it.
    cluster_policies: HashSet<Name>,
    /// The groups of its policies, with the number of policies that have each.
    groups: HashMap<Arc<PodGroup>, usize>,
    /// The number of EgressAddresses that name it.
    egress: usize,
}

#[derive(Default)]
struct NodeInterest {
    pods: HashSet<Name>,
    policies: HashSet<Name>,
}

impl Interest {
    pub(crate) fn pod(&self, name: &ObjectName) -> Option<&PodRecord> {
        self.pods.get(name)
    }

    /// The pod that has an address. A tombstone's address may already be an unknown pod's.
    pub(crate) fn pod_at(&self, address: IpAddr) -> Option<&Name> {
        self.claimant(address).filter(|name| !is_tombstone(name))
    }

    /// A pod, unless a later one has taken its address.
    pub(crate) fn peer(&self, name: &ObjectName) -> Option<&PodRecord> {
        let (name, pod) = self.pods.get_key_value(name)?;
        self.is_peer(name, pod).then_some(pod)
    }

    /// Whether nodes isolate the pods of a namespace that they do not know. Any pod may be a peer
    /// that a ClusterNetworkPolicy denies, and would escape that if it outlives its tombstone.
    pub(crate) fn has_policies(&self, namespace: &str) -> bool {
        [namespace, CLUSTER].iter().any(|name| {
            self.namespaces
                .get(*name)
                .is_some_and(|it| !it.policies.is_empty())
        })
    }

    /// `None` if the Namespace does not exist.
    pub(crate) fn namespace_labels(&self, namespace: &str) -> Option<&Labels> {
        self.namespaces.get(namespace)?.labels.as_ref()
    }

    /// The policies of a namespace, or with an empty one those of the cluster.
    pub(crate) fn policies_in(&self, namespace: &str) -> impl Iterator<Item = (&Name, &Encoded)> {
        let names = self
            .namespaces
            .get(namespace)
            .into_iter()
            .flat_map(|namespace| &namespace.policies);
        names.filter_map(|name| Some((name, &self.policies.get(name)?.record.entry)))
    }

    /// The nodes that have pods of a namespace.
    pub(crate) fn nodes_in(&self, namespace: &str) -> HashSet<NodeId> {
        self.nodes_of(&PodGroup::of_namespace(namespace), namespace)
            .collect()
    }

    /// A node's own pods and its policies.
    pub(crate) fn own(
        &self,
        node: NodeId,
    ) -> (impl Iterator<Item = &Name>, impl Iterator<Item = &Name>) {
        let own = self.nodes.get(&node);
        (
            own.into_iter().flat_map(|own| &own.pods),
            own.into_iter().flat_map(|own| &own.policies),
        )
    }

    /// The groups of pods that a node needs.
    pub(crate) fn groups_of(&self, node: NodeId) -> Groups {
        let peers = self
            .own(node)
            .1
            .filter_map(|name| self.policies.get(name))
            .flat_map(|policy| &policy.groups);
        let egress = self
            .egress
            .values()
            .flatten()
            .map(|namespace| Arc::new(PodGroup::of_namespace(namespace)));
        peers.cloned().chain(egress).collect()
    }

    /// The pods with a group's labels.
    pub(crate) fn members<'a>(&'a self, group: &'a PodGroup) -> impl Iterator<Item = &'a Name> {
        let own = group.namespace().and_then(|name| self.namespaces.get(name));
        let all = group
            .namespace()
            .is_none()
            .then_some(&self.namespaces)
            .into_iter()
            .flatten();
        let selected = all
            .filter(|(name, _)| self.is_in_scope(group, name))
            .map(|(_, namespace)| namespace);
        let pods = own
            .into_iter()
            .chain(selected)
            .flat_map(|namespace| &namespace.pods);
        pods.filter(|(labels, _)| group.has_pod(labels))
            .flat_map(|(_, pods)| pods)
    }

    /// A pod's entry, if a node with these groups is to have it.
    pub(crate) fn pod_for(&self, node: NodeId, groups: &Groups, name: &Name) -> Option<&Encoded> {
        let pod = self.pods.get(name)?;
        let has = |group: &Arc<PodGroup>| {
            self.is_in_scope(group, &name.namespace) && group.has_pod(&pod.labels)
        };
        (pod.node == Some(node) || (self.is_peer(name, pod) && groups.iter().any(has)))
            .then_some(&pod.entry)
    }

    /// The entry of a member of one of a node's groups, if the node is to have it.
    pub(crate) fn member_entry(&self, name: &Name) -> Option<&Encoded> {
        self.peer(name).map(|pod| &pod.entry)
    }

    /// A policy's entry, if a node is to have it.
    pub(crate) fn policy_for(&self, node: NodeId, name: &Name) -> Option<&Encoded> {
        self.policies
            .get(name)
            .filter(|policy| policy.nodes.contains_key(&node))
            .map(|policy| &policy.record.entry)
    }

    /// The nodes with a policy in which a pod with these labels is a peer.
    pub(crate) fn peer_nodes(&self, namespace: &str, labels: &Labels) -> HashSet<NodeId> {
        let groups = self.groups.of(Some(namespace)).chain(self.groups.of(None));
        let groups =
            groups.filter(|(group, _)| group.has_pod(labels) && self.is_in_scope(group, namespace));
        groups
            .flat_map(|(_, nodes)| nodes.keys().copied())
            .collect()
    }

    pub(crate) fn set_namespace(&mut self, name: &str, labels: Option<Labels>, notify: Notify<'_>) {
        let before = self.selecting(name);
        self.ensure_namespace(name).labels = labels;
        let after = self.selecting(name);
        let changed = self
            .groups
            .of(None)
            .filter(|(group, _)| before.contains(*group) != after.contains(*group));
        changed
            .flat_map(|(_, nodes)| nodes.keys())
            .for_each(|node| notify(Some(*node), Effect::All));
        let now = self.cluster_policies_of(name);
        let former = std::mem::replace(
            &mut self.ensure_namespace(name).cluster_policies,
            now.clone(),
        );
        for policy in former.symmetric_difference(&now) {
            let Some(Policy { record, .. }) = self.policies.get(policy) else {
                continue;
            };
            let nodes: Vec<NodeId> = self.nodes_of(&record.scope.subjects, name).collect();
            nodes
                .into_iter()
                .for_each(|node| self.count_in(policy, node, now.contains(policy), notify));
        }
        self.prune(name);
    }

    pub(crate) fn set_egress(
        &mut self,
        name: &str,
        namespaces: Vec<String>,
        notify: Notify<'_>,
    ) -> bool {
        if self
            .egress
            .get(name)
            .map_or(namespaces.is_empty(), |former| *former == namespaces)
        {
            return false;
        }
        namespaces
            .iter()
            .for_each(|namespace| self.ensure_namespace(namespace).egress += 1);
        for namespace in self.egress.remove(name).unwrap_or_default() {
            self.namespaces
                .entry(namespace.clone())
                .and_modify(|namespace| namespace.egress -= 1);
            self.prune(&namespace);
        }
        self.egress
            .extend((!namespaces.is_empty()).then(|| (name.to_owned(), namespaces)));
        notify(None, Effect::All);
        true
    }

    /// Returns whether the pod's entry has changed.
    pub(crate) fn set_pod(
        &mut self,
        name: ObjectName,
        mut new: Option<PodRecord>,
        notify: Notify<'_>,
    ) -> bool {
        let id = |pod: &PodRecord| (pod.entry.hash, pod.uid);
        if self.pods.get(&name).map(id) == new.as_ref().map(id) {
            return false;
        }
        let (name, old) = self
            .pods
            .remove_entry(&name)
            .map_or_else(|| (name.into(), None), |(it, old)| (it, Some(old)));
        self.ensure_namespace(&name.namespace);
        let place = |pod: &PodRecord| (pod.node, Arc::clone(&pod.labels));
        if old.as_ref().map(place) != new.as_ref().map(place) {
            // Added first, so that a policy that selects both versions stays with the node.
            new.iter()
                .for_each(|pod| self.count(&name, pod, true, notify));
            old.iter()
                .for_each(|pod| self.count(&name, pod, false, notify));
        }
        old.iter().for_each(|pod| self.unlist(&name, pod));
        new.iter_mut().for_each(|pod| self.list(&name, pod));
        self.claim(&name, old.as_ref(), new.as_ref(), notify);
        old.iter()
            .chain(&new)
            .for_each(|pod| self.notify_pod(&name, pod, notify));
        self.prune(&name.namespace);
        self.pods.extend(new.map(|pod| (name, pod)));
        true
    }

    /// Returns the namespaces for which [`Self::has_policies`] has changed, or `None` if the
    /// policy's entry has not.
    pub(crate) fn set_policy(
        &mut self,
        name: ObjectName,
        new: Option<PolicyRecord>,
        notify: Notify<'_>,
    ) -> Option<Vec<String>> {
        let id = |record: &PolicyRecord| (record.entry.hash, record.subject_nodes.clone());
        if self.policies.get(&name).map(|policy| id(&policy.record)) == new.as_ref().map(id) {
            return None;
        }
        let name = Name::new(name);
        let namespaces = match name.is_cluster_scoped() {
            true => self
                .namespaces
                .keys()
                .filter(|it| *it != CLUSTER)
                .cloned()
                .collect(),
            false => vec![name.namespace.clone()],
        };
        self.ensure_namespace(&name.namespace);
        let had_policies: Vec<bool> = namespaces.iter().map(|it| self.has_policies(it)).collect();
        let old = self.policies.remove(&name);
        old.iter()
            .for_each(|old| self.remove_policy(&name, old, notify));
        new.into_iter()
            .for_each(|record| self.add_policy(&name, record, &namespaces, notify));
        // Last, so that a node keeps the groups of both versions.
        if let Some(Policy { groups, nodes, .. }) = &old {
            nodes
                .keys()
                .for_each(|node| self.groups.remove(groups, *node, notify));
        }
        self.prune(&name.namespace);
        let changed = namespaces
            .into_iter()
            .zip(had_policies)
            .filter(|(it, had)| self.has_policies(it) != *had);
        Some(changed.map(|(namespace, _)| namespace).collect())
    }

    /// `namespaces` are those whose pods it may select.
    fn add_policy(
        &mut self,
        name: &Name,
        mut record: PolicyRecord,
        namespaces: &[String],
        notify: Notify<'_>,
    ) {
        let namespace = self.ensure_namespace(&name.namespace);
        namespace.policies.insert(Arc::clone(name));
        let mut groups = Groups::new();
        for group in std::mem::take(&mut record.scope.peers) {
            let has_room = namespace.groups.len() < NAMESPACE_GROUPS_MAX
                || namespace.groups.contains_key(&group);
            let group = Arc::new(if has_room && group.cost() <= GROUP_COST_MAX {
                group
            } else {
                group.widened()
            });
            if groups.insert(Arc::clone(&group)) {
                *namespace.groups.entry(group).or_default() += 1;
            }
        }
        let mut nodes: HashMap<NodeId, usize> =
            record.subject_nodes.iter().map(|&node| (node, 1)).collect();
        for namespace in namespaces {
            if !self.is_in_scope(&record.scope.subjects, namespace) {
                continue;
            }
            self.nodes_of(&record.scope.subjects, namespace)
                .for_each(|node| *nodes.entry(node).or_default() += 1);
            if name.is_cluster_scoped() {
                self.ensure_namespace(namespace)
                    .cluster_policies
                    .insert(Arc::clone(name));
            }
        }
        for &node in nodes.keys() {
            self.nodes
                .entry(node)
                .or_default()
                .policies
                .insert(Arc::clone(name));
            self.groups.add(&groups, node);
            notify(Some(node), Effect::Policy(Arc::clone(name)));
        }
        self.policies.insert(
            Arc::clone(name),
            Policy {
                record,
                groups,
                nodes,
            },
        );
    }

    fn remove_policy(&mut self, name: &Name, policy: &Policy, notify: Notify<'_>) {
        for &node in policy.nodes.keys() {
            self.nodes
                .entry(node)
                .and_modify(|own| drop(own.policies.take(name)));
            notify(Some(node), Effect::Policy(Arc::clone(name)));
        }
        if name.is_cluster_scoped() {
            self.namespaces
                .values_mut()
                .for_each(|namespace| drop(namespace.cluster_policies.take(name)));
        }
        let namespace = self.ensure_namespace(&name.namespace);
        namespace.policies.remove(name);
        for group in &policy.groups {
            decrement(&mut namespace.groups, group);
        }
    }

    /// Counts a pod, or stops counting it, in the policies that select it.
    fn count(&mut self, name: &Name, pod: &PodRecord, is_added: bool, notify: Notify<'_>) {
        let (Some(node), Some(namespace)) = (pod.node, self.namespaces.get(&name.namespace)) else {
            return;
        };
        let selects = |policy: &Policy| policy.record.scope.subjects.has_pod(&pod.labels);
        let selecting = namespace
            .policies
            .iter()
            .chain(&namespace.cluster_policies)
            .filter(|name| self.policies.get(*name).is_some_and(selects));
        for name in selecting.cloned().collect::<Vec<_>>() {
            self.count_in(&name, node, is_added, notify);
        }
    }

    /// Counts a pod of a node in a policy, or stops counting it.
    fn count_in(&mut self, name: &Name, node: NodeId, is_added: bool, notify: Notify<'_>) {
        let Some(Policy { nodes, groups, .. }) = self.policies.get_mut(name) else {
            return;
        };
        let own = &mut self.nodes.entry(node).or_default().policies;
        let is_changed = if is_added {
            *nodes.entry(node).or_default() += 1;
            own.insert(Arc::clone(name))
        } else {
            decrement(nodes, &node) && own.remove(name)
        };
        match (is_changed, is_added) {
            (false, _) => return,
            (true, true) => self.groups.add(groups, node),
            (true, false) => self.groups.remove(groups, node, notify),
        }
        notify(Some(node), Effect::Policy(Arc::clone(name)));
    }

    /// The node of each pod in a namespace that has the labels of a group.
    fn nodes_of<'a>(
        &'a self,
        group: &'a PodGroup,
        namespace: &str,
    ) -> impl Iterator<Item = NodeId> + use<'a> {
        let pods = self
            .namespaces
            .get(namespace)
            .into_iter()
            .flat_map(|namespace| &namespace.pods);
        let selected = pods
            .filter(|(labels, _)| group.has_pod(labels))
            .flat_map(|(_, pods)| pods);
        selected.filter_map(|pod| self.pods.get(pod)?.node)
    }

    fn ensure_namespace(&mut self, name: &str) -> &mut Namespace {
        let new = (!self.namespaces.contains_key(name)).then(|| self.cluster_policies_of(name));
        let namespace = || Namespace {
            cluster_policies: new.unwrap_or_default(),
            ..Namespace::default()
        };
        self.namespaces
            .entry(name.to_owned())
            .or_insert_with(namespace)
    }

    /// The ClusterNetworkPolicies whose subject has a namespace.
    fn cluster_policies_of(&self, namespace: &str) -> HashSet<Name> {
        let all = self
            .namespaces
            .get(CLUSTER)
            .into_iter()
            .flat_map(|cluster| &cluster.policies);
        let has = |policy: &Policy| self.is_in_scope(&policy.record.scope.subjects, namespace);
        all.filter(|name| self.policies.get(*name).is_some_and(has))
            .cloned()
            .collect()
    }

    /// Adds a pod to its namespace and its node. Replicas share their labels.
    fn list(&mut self, name: &Name, pod: &mut PodRecord) {
        let namespace = self.ensure_namespace(&name.namespace);
        let replicas = namespace.pods.entry(Arc::clone(&pod.labels));
        pod.labels = Arc::clone(replicas.key());
        replicas.or_default().insert(Arc::clone(name));
        if let Some(node) = pod.node {
            self.nodes
                .entry(node)
                .or_default()
                .pods
                .insert(Arc::clone(name));
        }
    }

    fn unlist(&mut self, name: &Name, pod: &PodRecord) {
        if let Some(Namespace { pods, .. }) = self.namespaces.get_mut(&name.namespace)
            && pods
                .get_mut(&pod.labels)
                .is_some_and(|replicas| replicas.remove(name) && replicas.is_empty())
        {
            pods.remove(&pod.labels);
        }
        if let Some(node) = pod.node
            && self.nodes.get_mut(&node).is_some_and(|own| {
                own.pods.remove(name);
                own.pods.is_empty() && own.policies.is_empty()
            })
        {
            self.nodes.remove(&node);
        }
    }

    /// Updates the claims to addresses, and notifies of the other pods that gain or lose one.
    fn claim(
        &mut self,
        name: &Name,
        old: Option<&PodRecord>,
        new: Option<&PodRecord>,
        notify: Notify<'_>,
    ) {
        let [old, new] = [old, new].map(|pod| pod.map_or(&[][..], |pod| &pod.addresses));
        for address in old
            .iter()
            .chain(new)
            .filter(|address| old.contains(address) != new.contains(address))
        {
            let claims = self.claims.entry(*address).or_default();
            claims.retain(|other| other != name);
            let other = claims.last().cloned();
            claims.extend(new.contains(address).then(|| Arc::clone(name)));
            if claims.is_empty() {
                self.claims.remove(address);
            }
            if let Some((other, pod)) = other.and_then(|other| self.pods.get_key_value(&other)) {
                self.notify_pod(other, pod, notify);
            }
        }
    }

    fn notify_pod(&self, name: &Name, pod: &PodRecord, notify: Notify<'_>) {
        pod.node
            .into_iter()
            .for_each(|node| notify(Some(node), Effect::Pod(Arc::clone(name))));
        if pod.addresses.is_empty() && !pod.has_host_ports {
            return;
        }
        if self
            .namespaces
            .get(&name.namespace)
            .is_some_and(|namespace| namespace.egress > 0)
        {
            return notify(None, Effect::Pod(Arc::clone(name)));
        }
        for node in self.peer_nodes(&name.namespace, &pod.labels) {
            notify(Some(node), Effect::Pod(Arc::clone(name)));
        }
    }

    /// A pod whose address a later pod has taken is no peer. Otherwise the later pod would have its
    /// permissions on nodes that do not know the later one.
    fn is_peer(&self, name: &Name, pod: &PodRecord) -> bool {
        (!pod.addresses.is_empty() || pod.has_host_ports)
            && pod
                .addresses
                .iter()
                .all(|address| self.claimant(*address) == Some(name))
    }

    fn claimant(&self, address: IpAddr) -> Option<&Name> {
        self.claims.get(&address)?.last()
    }

    fn is_in_scope(&self, group: &PodGroup, namespace: &str) -> bool {
        static NONE: LazyLock<Labels> = LazyLock::new(Labels::new);
        match self.namespace_labels(namespace) {
            Some(labels) if labels.contains_key(NAMESPACE_NAME) => {
                group.has_namespace(namespace, labels)
            }
            // Nodes assume this label.
            labels => {
                let mut labels = labels.unwrap_or(&NONE).clone();
                labels.insert(NAMESPACE_NAME.to_owned(), namespace.to_owned());
                group.has_namespace(namespace, &labels)
            }
        }
    }

    /// The groups that select a namespace by its labels. None if it has no pods.
    fn selecting(&self, name: &str) -> Groups {
        let has_pods = self
            .namespaces
            .get(name)
            .is_some_and(|namespace| !namespace.pods.is_empty());
        let groups = self
            .groups
            .of(None)
            .take_while(|_| has_pods)
            .map(|(group, _)| group);
        groups
            .filter(|group| self.is_in_scope(group, name))
            .cloned()
            .collect()
    }

    fn prune(&mut self, namespace: &str) {
        let is_unused =
            |it: &Namespace| it.labels.is_none() && it.pods.is_empty() && it.policies.is_empty();
        if self
            .namespaces
            .get(namespace)
            .is_some_and(|it| is_unused(it) && it.egress == 0)
        {
            self.namespaces.remove(namespace);
        }
    }
}

/// Lowers a count, and removes it at zero. Returns whether it was removed.
pub(crate) fn decrement<K: Hash + Eq>(counts: &mut HashMap<K, usize>, key: &K) -> bool {
    let Some(count) = counts.get_mut(key) else {
        return false;
    };
    *count -= 1;
    *count == 0 && counts.remove(key).is_some()
}
