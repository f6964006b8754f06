//! Policy limits. The rules of a policy that exceeds one fail closed.

use std::collections::{BTreeMap, BTreeSet};

use super::{Dirty, PolicyEntry, PolicyModel, groups_of};
use crate::policy::group::{GroupKey, Peer};
use crate::policy::parse::{Policy, PolicyRule};
use crate::{Cause, ObjectName, Problem, Quota, Refusal};

/// The peers of the NetworkPolicies of one namespace. Each `except` of an `ipBlock` counts as a
/// peer. Beyond the limit, the largest policies allow nothing and get an Event.
#[doc(alias = "limit")]
pub(crate) const NAMESPACE_POLICY_PEERS_MAX: u64 = 1 << 13;
/// The peers of the NetworkPolicies of all namespaces. Beyond the limit, the largest policies allow
/// nothing and get an Event.
#[doc(alias = "limit")]
const NODE_POLICY_PEERS_MAX: u64 = 1 << 18;
/// The rows that the NetworkPolicies of one namespace have on a node: selected identities on the
/// node, times the identities, namespaces and address blocks that peers match, times ports. A port
/// range takes up to 30 rows. Beyond the limit, the largest policies allow nothing on that node and
/// get an Event. A pod with a policy in audit mode has each row twice, which is not counted.
#[doc(alias = "limit")]
pub(crate) const NAMESPACE_POLICY_ROWS_MAX: u64 = 1 << 19;
/// The rows that the NetworkPolicies of all namespaces have on a node. Beyond the limit, the
/// largest policies allow nothing on that node and get an Event.
#[doc(alias = "limit")]
const NODE_POLICY_ROWS_MAX: u64 = 1 << 22;

/// The peers of all ClusterNetworkPolicies on a node. Each network and each address of a selected
/// node counts as a peer, and a domain name as 16. Beyond the limit, the largest policies fail
/// closed and get an Event.
#[doc(alias = "limit")]
const CLUSTER_POLICY_PEERS_MAX: u64 = 1 << 18;
/// With it, the names before and after a change fit into the map `DOMAINS` together.
const DOMAIN_PEERS: usize = 16;
/// The rows that ClusterNetworkPolicies have on a node for the pods of one namespace, counted like
/// those of NetworkPolicies. Beyond the limit, the largest policies fail closed for these pods and
/// get an Event.
#[doc(alias = "limit")]
pub(crate) const CLUSTER_POLICY_NAMESPACE_ROWS_MAX: u64 = 1 << 20;
/// The rows that ClusterNetworkPolicies have on a node. Beyond the limit, they fail closed for the
/// namespaces that need the most.
#[doc(alias = "limit")]
const CLUSTER_POLICY_ROWS_MAX: u64 = 1 << 22;

/// ClusterNetworkPolicies have a quota of their own, so that no NetworkPolicy can displace them.
#[derive(Debug)]
pub(super) struct Quotas {
    namespaces: Quota,
    cluster: Quota,
}

impl Quotas {
    pub(super) fn of_peers() -> Self {
        let namespaces = Quota::new(NAMESPACE_POLICY_PEERS_MAX, NODE_POLICY_PEERS_MAX);
        Self { namespaces, cluster: Quota::new(u64::MAX, CLUSTER_POLICY_PEERS_MAX) }
    }

    pub(super) fn of_rows() -> Self {
        let namespaces = Quota::new(NAMESPACE_POLICY_ROWS_MAX, NODE_POLICY_ROWS_MAX);
        Self { namespaces, cluster: Quota::new(CLUSTER_POLICY_NAMESPACE_ROWS_MAX, CLUSTER_POLICY_ROWS_MAX) }
    }

    fn of(&mut self, policy: &ObjectName) -> &mut Quota {
        if policy.is_cluster_scoped() { &mut self.cluster } else { &mut self.namespaces }
    }
}

impl PolicyModel {
    /// Sets or removes a policy, and updates the policies that the change admits or displaces.
    pub(super) fn admit(&mut self, name: &ObjectName, policy: Option<Policy>) {
        for other in self.peer_quota.of(name).set(name, policy.as_ref().map_or(0, peers_len)) {
            let parked = self.parked.remove(&*other);
            let policy = parked.or_else(|| self.policies.get(&*other).map(|entry| entry.policy.clone()));
            self.place(&other, policy);
        }
        self.parked.remove(name);
        self.place(name, policy);
        self.compile();
    }

    fn place(&mut self, name: &ObjectName, policy: Option<Policy>) {
        match (policy, self.peer_quota.of(name).refusal(name)) {
            (Some(policy), Some(refusal)) => {
                self.refuse(name, Cause::Limit, "peers and address blocks", refusal);
                self.set_policy(name, Some(policy.closed()));
                self.parked.insert(name.clone(), policy);
            }
            (policy, _) => self.set_policy(name, policy),
        }
    }

    /// Counts the rows of the policies whose pods or peers have changed, before any row is built.
    pub(super) fn admit_rows(&mut self) {
        let mut changed = BTreeSet::new();
        for name in std::mem::take(&mut self.uncounted) {
            for (namespace, rows) in self.rows_by_namespace(&name) {
                let claim = ObjectName::new(namespace, &name.name);
                let moved = self.row_quota.of(&name).set(&claim, rows);
                let claims = moved.iter().map(|other| ObjectName::clone(other)).chain([claim]);
                changed.extend(claims.map(|claim| (name.is_cluster_scoped(), claim)));
            }
        }
        for (is_cluster, claim) in changed {
            let name = ObjectName::new(if is_cluster { "" } else { &claim.namespace }, &claim.name);
            let refusal = self.row_quota.of(&name).refusal(&claim);
            let Some(PolicyEntry { closed_in, .. }) = self.policies.get_mut(&name) else { continue };
            let is_changed = match refusal {
                Some(_) => closed_in.insert(claim.namespace.clone()),
                None => closed_in.remove(&claim.namespace),
            };
            if !is_changed {
                continue;
            }
            let selected = self.subjects.iter().filter(|(_, subject)| subject.policies.contains(&name));
            self.dirty.extend(selected.map(|(&subject, _)| (subject, Dirty::All)));
            if let Some(refusal) = refusal {
                let what = format!("pods of namespace {} on this node times peers times ports", claim.namespace);
                self.refuse(&name, Cause::LocalLimit, &what, refusal);
            }
        }
    }

    /// The rows of a policy by the namespace of their subjects, with 0 where it had some before.
    fn rows_by_namespace(&mut self, name: &ObjectName) -> BTreeMap<String, u64> {
        let mut rows: BTreeMap<String, u64> =
            self.charged.remove(name).into_iter().flatten().map(|it| (it, 0)).collect();
        let selected = self.subjects.iter().filter(|(_, subject)| subject.policies.contains(name));
        let (mut each, mut namespaces) = (None, BTreeSet::new());
        for namespace in selected.filter_map(|(id, _)| self.namespace_of(*id)) {
            let sum = rows.entry(namespace.to_owned()).or_default();
            *sum = sum.saturating_add(*each.get_or_insert_with(|| self.rows_len(name)));
            namespaces.insert(namespace.to_owned());
        }
        self.charged.extend((!namespaces.is_empty()).then(|| (name.clone(), namespaces)));
        rows
    }

    /// An upper bound of a policy's rows for one subject, and of the time to build them.
    fn rows_len(&self, name: &ObjectName) -> u64 {
        let Some(entry) = self.policies.get(name) else { return 0 };
        let members = |peer: &Peer| match peer {
            Peer::Group(key) => self.groups.get(key).map_or(1, |group| group.members.len().max(1)),
            Peer::Anyone | Peer::AnyPod | Peer::UnknownPod => 1,
        };
        let product = |peers: &[Peer], ports: usize| match ports {
            0 => 0,
            _ => peers.iter().map(members).sum::<usize>().saturating_mul(ports),
        };
        let rows = |rule: &PolicyRule| {
            product(&rule.peers, rule.blocks.len()).saturating_add(product(&rule.named_peers, rule.named.len()))
        };
        let rules = entry.policy.ingress.iter().chain(&entry.policy.egress);
        rules.map(rows).fold(0, usize::saturating_add) as u64
    }

    fn refuse(&mut self, name: &ObjectName, cause: fn(String) -> Cause, what: &str, refusal: Refusal) {
        let (kind, effect) = match name.is_cluster_scoped() {
            true => ("ClusterNetworkPolicy", "its Accept rules match nothing, and the others deny everything"),
            false => ("NetworkPolicy", "the policy isolates its pods and allows nothing"),
        };
        let cause = cause(format!("for {what}, {refusal}; {effect}"));
        self.problem(vec![Problem::limit(kind, name, "spec.ingress and spec.egress", cause)]);
    }
}

fn peers_len(policy: &Policy) -> u64 {
    let groups: BTreeSet<GroupKey> = groups_of(policy).into_iter().collect();
    let len = |key: &GroupKey| if let GroupKey::Domain(_) = key { DOMAIN_PEERS } else { key.blocks().len().max(1) };
    groups.iter().map(|key| len(key) as u64).sum()
}
