//! Policy limits. The rules of a policy that exceeds one fail closed.

use std::collections::{BTreeMap, BTreeSet};

use super::{Dirty, PolicyEntry, PolicyModel, groups_of};
use crate::policy::group::{GroupKey, Peer, Scope};
use crate::policy::parse::Policy;
use crate::{Cause, ObjectName, Problem, Quota, Refusal, Tier};

/// The peers of the NetworkPolicies of one namespace on a node. An `ipBlock` with `except` counts
/// as 32, plus one for each network. Selectors count once for each requirement, or 8 times with a
/// `namespaceSelector`. Four rules or repeated peers count as one. Beyond the limit, the largest
/// policies allow nothing and get an Event.
#[doc(alias = "limit")]
pub(crate) const NAMESPACE_POLICY_PEERS_MAX: u64 = 1 << 13;
/// Only blocks with exceptions can be many and each contain all other blocks.
pub(crate) const EXCEPT_PEERS: usize = 32;
/// Such a selector is matched against the pods of all namespaces.
pub(crate) const NAMESPACE_SELECTOR_PEERS: usize = 8;
/// The peers of the NetworkPolicies of all namespaces. Beyond the limit, the largest policies allow
/// nothing and get an Event.
#[doc(alias = "limit")]
const NODE_POLICY_PEERS_MAX: u64 = 1 << 18;
/// The rows that the NetworkPolicies of one namespace have on a node: selected identities on the
/// node, times the identities, namespaces and address blocks that peers match, times ports. A port
/// range takes up to 30 rows. Beyond the limit, the largest policies allow nothing on that node and
/// get an Event. A pod with a policy in audit mode has each row twice, which is not counted. The
/// identities of other namespaces have a separate quota of the same size. Beyond that, the
/// namespaces that need the most rows match no pod selector, and a policy gets an Event.
#[doc(alias = "limit")]
pub(crate) const NAMESPACE_POLICY_ROWS_MAX: u64 = 1 << 16;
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
/// get an Event. If the identities of other namespaces exceed it, the rules fail closed only for
/// the peers in the namespaces that need the most.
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

/// Follows the subjects' namespace in the claims of policies in audit mode, which must not cost
/// enforced policies their peers.
const AUDIT_SUFFIX: &str = "/audit";

/// An upper bound of a policy's rows, and of the time to build them.
#[derive(Debug, Default)]
pub(super) struct Charge {
    /// The number of its subjects in each namespace.
    subjects: BTreeMap<String, u64>,
    /// The rows of one subject for the identities of each namespace.
    identities: BTreeMap<String, u64>,
    /// The other rows of one subject.
    other: u64,
    is_audit: bool,
}

impl Charge {
    /// The rows of one namespace's subjects for the identities of a namespace.
    fn between(&self, subjects: &str, peers: &str) -> u64 {
        self.subjects
            .get(subjects)
            .zip(self.identities.get(peers))
            .map_or(0, |(len, rows)| len.saturating_mul(*rows))
    }

    /// The rows of one namespace's subjects that no other tenant can add to.
    fn own(&self, namespace: &str) -> u64 {
        let other = self
            .subjects
            .get(namespace)
            .map_or(0, |len| len.saturating_mul(self.other));
        other.saturating_add(self.between(namespace, namespace))
    }
}

impl Quotas {
    pub(super) fn of_peers() -> Self {
        let namespaces = Quota::new(NAMESPACE_POLICY_PEERS_MAX, NODE_POLICY_PEERS_MAX);
        Self {
            namespaces,
            cluster: Quota::new(u64::MAX, CLUSTER_POLICY_PEERS_MAX),
        }
    }

    pub(super) fn of_rows() -> Self {
        let namespaces = Quota::new(NAMESPACE_POLICY_ROWS_MAX, NODE_POLICY_ROWS_MAX);
        Self {
            namespaces,
            cluster: Quota::new(CLUSTER_POLICY_NAMESPACE_ROWS_MAX, CLUSTER_POLICY_ROWS_MAX),
        }
    }

    fn of(&mut self, policy: &ObjectName) -> &mut Quota {
        self.of_kind(policy.is_cluster_scoped())
    }

    fn of_kind(&mut self, is_cluster: bool) -> &mut Quota {
        if is_cluster {
            &mut self.cluster
        } else {
            &mut self.namespaces
        }
    }
}

impl PolicyModel {
    /// Sets or removes a policy, and updates the policies that the change admits or displaces.
    pub(super) fn admit(&mut self, name: &ObjectName, policy: Option<Policy>) {
        for other in self
            .peer_quota
            .of(name)
            .set(name, policy.as_ref().map_or(0, peers_len))
        {
            let parked = self.parked.remove(&*other);
            let policy =
                parked.or_else(|| self.policies.get(&*other).map(|entry| entry.policy.clone()));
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
        let mut foreign = BTreeSet::new();
        for name in std::mem::take(&mut self.uncounted) {
            let old = self.charged.remove(&name).unwrap_or_default();
            let new = self.charge_of(&name);
            let all: BTreeSet<&String> =
                old.identities.keys().chain(new.identities.keys()).collect();
            let differing = all
                .iter()
                .copied()
                .filter(|it| old.identities.get(*it) != new.identities.get(*it));
            let differing: BTreeSet<&String> = differing.collect();
            let set = |quota: &mut Quota, claim: ObjectName, rows| {
                let moved = quota
                    .set(&claim, rows)
                    .into_iter()
                    .map(|other| ObjectName::clone(&other));
                moved
                    .chain([claim])
                    .map(|claim| (name.is_cluster_scoped(), claim))
            };
            for own in old
                .subjects
                .keys()
                .chain(new.subjects.keys())
                .collect::<BTreeSet<_>>()
            {
                changed.extend(set(
                    self.row_quota.of(&name),
                    ObjectName::new(own, &name.name),
                    new.own(own),
                ));
                let is_alike =
                    (old.subjects.get(own), old.is_audit) == (new.subjects.get(own), new.is_audit);
                for &peers in if is_alike { &differing } else { &all }
                    .iter()
                    .filter(|peers| **peers != own)
                {
                    for is_audit in BTreeSet::from([old.is_audit, new.is_audit]) {
                        let rows = |it: &Charge| {
                            if it.is_audit == is_audit {
                                it.between(own, peers)
                            } else {
                                0
                            }
                        };
                        let quota = self.foreign_quota.of(&name);
                        let claim = ObjectName::new(account(own, is_audit), peers);
                        let others = quota.size(&claim).saturating_sub(rows(&old));
                        foreign.extend(set(quota, claim, others.saturating_add(rows(&new))));
                    }
                }
            }
            self.charged
                .extend((!new.subjects.is_empty()).then_some((name, new)));
        }
        foreign
            .into_iter()
            .for_each(|(is_cluster, claim)| self.admit_peers(is_cluster, &claim));
        for (is_cluster, claim) in changed {
            let name = ObjectName::new(if is_cluster { "" } else { &claim.namespace }, &claim.name);
            let refusal = self.row_quota.of(&name).refusal(&claim);
            let Some(PolicyEntry { closed_in, .. }) = self.policies.get_mut(&name) else {
                continue;
            };
            let is_changed = match refusal {
                Some(_) => closed_in.insert(claim.namespace.clone()),
                None => closed_in.remove(&claim.namespace),
            };
            if !is_changed {
                continue;
            }
            let selected = self
                .subjects
                .iter()
                .filter(|(_, subject)| subject.policies.contains(&name));
            self.dirty
                .extend(selected.map(|(&subject, _)| (subject, Dirty::All)));
            if let Some(refusal) = refusal {
                let what = format!(
                    "pods of namespace {} on this node times peers times ports",
                    claim.namespace
                );
                self.refuse(&name, Cause::LocalLimit, &what, refusal);
            }
        }
    }

    /// The namespaces whose identities get no rows for the subjects of a namespace.
    pub(super) fn refused_peers(
        &self,
        is_cluster: bool,
        is_audit: bool,
        namespace: &str,
    ) -> Option<&BTreeSet<String>> {
        let all = &self.refused_peers[usize::from(is_cluster)];
        if is_audit {
            all.get(&account(namespace, true))
        } else {
            all.get(namespace)
        }
    }

    /// The ids of the namespaces that the cluster's policies refuse for a subject.
    pub(super) fn refused_ids(&self, subject: u32) -> Vec<u32> {
        let refused = |is_audit| self.refused_peers(true, is_audit, self.namespace_of(subject)?);
        let names = [false, true].into_iter().filter_map(refused).flatten();
        names
            .filter_map(|name| self.namespaces.get(name))
            .map(|entry| entry.id)
            .collect()
    }

    /// Applies the decision on a claim in `foreign_quota`.
    fn admit_peers(&mut self, is_cluster: bool, claim: &ObjectName) {
        let ObjectName {
            namespace: own,
            name: peers,
        } = claim;
        let all = &mut self.refused_peers[usize::from(is_cluster)];
        let refusal = self.foreign_quota.of_kind(is_cluster).refusal(claim);
        let mut refused = all.remove(own).unwrap_or_default();
        let is_changed = if refusal.is_some() {
            refused.insert(peers.clone())
        } else {
            refused.remove(peers)
        };
        all.extend((!refused.is_empty()).then(|| (own.clone(), refused)));
        if !is_changed {
            return;
        }
        let is_audit = own.ends_with(AUDIT_SUFFIX);
        let own = own.trim_end_matches(AUDIT_SUFFIX);
        let subjects = self
            .subjects
            .keys()
            .filter(|id| self.namespace_of(**id) == Some(own));
        self.dirty
            .extend(subjects.map(|id| (*id, Dirty::All)).collect::<Vec<_>>());
        let policies = self
            .charged
            .iter()
            .filter(|(name, it)| (name.is_cluster_scoped(), it.is_audit) == (is_cluster, is_audit));
        if let Some((refusal, (name, _))) =
            refusal.zip(policies.max_by_key(|(_, charge)| charge.between(own, peers)))
        {
            // A tenant may not learn about other namespaces.
            let (kind, what) = match is_cluster {
                true => (
                    "ClusterNetworkPolicy",
                    format!("for namespace {own} and its peers in {peers}, {refusal}"),
                ),
                false => (
                    "NetworkPolicy",
                    "the peers in another namespace need too many rows".to_owned(),
                ),
            };
            let cause = Cause::LocalLimit(format!(
                "{what}; on this node, rules that select these peers by pod labels or named ports fail closed for them"
            ));
            self.tables.delta.problems.push(Problem::limit(
                kind,
                name,
                "spec.ingress and spec.egress",
                cause,
            ));
        }
    }

    fn charge_of(&self, name: &ObjectName) -> Charge {
        let mut charge = Charge::default();
        let selected = self
            .subjects
            .iter()
            .filter(|(_, subject)| subject.policies.contains(name));
        for namespace in selected.filter_map(|(id, _)| self.namespace_of(*id)) {
            *charge.subjects.entry(namespace.to_owned()).or_default() += 1;
        }
        let Some(entry) = self
            .policies
            .get(name)
            .filter(|_| !charge.subjects.is_empty())
        else {
            return charge;
        };
        charge.is_audit = entry.policy.is_audit;
        // The ports of each distinct peer, and the number of its uses.
        let mut uses = BTreeMap::<&Peer, (u64, u64)>::new();
        for rule in entry.policy.ingress.iter().chain(&entry.policy.egress) {
            for (peers, ports) in [
                (&rule.peers, rule.blocks.len()),
                (&rule.named_peers, rule.named.len()),
            ] {
                for peer in peers {
                    let sum = uses.entry(peer).or_default();
                    *sum = (sum.0 + ports as u64, sum.1 + 1);
                }
            }
        }
        for (peer, (ports, count)) in uses {
            let group = self.group_of(peer);
            for (namespace, ids) in group.iter().flat_map(|group| &group.identities) {
                *charge.identities.entry(namespace.clone()).or_default() +=
                    ports * ids.len() as u64;
            }
            charge.other += match peer {
                Peer::Group(GroupKey::Pods { .. }) => count,
                _ => ports * group.map_or(1, |group| group.members.len().max(1)) as u64,
            };
        }
        charge
    }

    fn refuse(
        &mut self,
        name: &ObjectName,
        cause: fn(String) -> Cause,
        what: &str,
        refusal: Refusal,
    ) {
        let (kind, effect) = match name.is_cluster_scoped() {
            true => (
                "ClusterNetworkPolicy",
                "its Accept rules match nothing, and the others deny everything",
            ),
            false => (
                "NetworkPolicy",
                "the policy isolates its pods and allows nothing",
            ),
        };
        let cause = cause(format!("for {what}, {refusal}; {effect}"));
        self.problem(vec![Problem::limit(
            kind,
            name,
            "spec.ingress and spec.egress",
            cause,
        )]);
    }
}

/// The namespace of a claim in `foreign_quota`.
fn account(namespace: &str, is_audit: bool) -> String {
    [namespace, if is_audit { AUDIT_SUFFIX } else { "" }].concat()
}

/// The cost of keeping a policy's groups up to date.
fn peers_len(policy: &Policy) -> u64 {
    let len = |key: &GroupKey| match key {
        GroupKey::Domain(_) => DOMAIN_PEERS,
        _ if policy.tier != Tier::NetworkPolicy => key.blocks().len(),
        GroupKey::Block { except, .. } => {
            key.blocks().len() + if except.is_empty() { 0 } else { EXCEPT_PEERS }
        }
        GroupKey::Namespaces(selector) => selector.cost() * NAMESPACE_SELECTOR_PEERS,
        GroupKey::Pods {
            scope: Scope::Selected(selector),
            pods,
        } => (selector.cost() + pods.cost()) * NAMESPACE_SELECTOR_PEERS,
        GroupKey::Pods { pods, .. } => pods.cost(),
        GroupKey::Namespace(_) => 1,
    };
    let groups: BTreeSet<GroupKey> = groups_of(policy).into_iter().collect();
    let parts: usize = policy
        .ingress
        .iter()
        .chain(&policy.egress)
        .map(|rule| 1 + rule.peers.len())
        .sum();
    (groups.iter().map(|key| len(key).max(1)).sum::<usize>()
        + parts.saturating_sub(groups.len()) / 4) as u64
}
