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

/// A claim in the quota of the ClusterNetworkPolicies, or in that of the NetworkPolicies.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Claim {
    is_cluster: bool,
    name: ObjectName,
}

/// How a policy's rules use one peer.
#[derive(Default)]
struct PeerUse {
    ports: u64,
    count: u64,
}

impl Charge {
    /// The rows of one namespace's subjects for the identities of a namespace.
    fn between(&self, subjects: &str, peers: &str) -> u64 {
        self.subjects
            .get(subjects)
            .zip(self.identities.get(peers))
            .map_or(0, |(len, rows)| len.saturating_mul(*rows))
    }

    /// Like [`Self::between`], but 0 unless the policy is in this mode.
    fn between_in_mode(&self, subjects: &str, peers: &str, is_audit: bool) -> u64 {
        if self.is_audit == is_audit {
            self.between(subjects, peers)
        } else {
            0
        }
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

    /// Sets the size of a claim. Returns the claims whose decision may have changed.
    fn set(&mut self, claim: Claim, rows: u64) -> Vec<Claim> {
        let is_cluster = claim.is_cluster;
        let moved = self.of_kind(is_cluster).set(&claim.name, rows);
        let others = moved.into_iter().map(|other| Claim {
            is_cluster,
            name: ObjectName::clone(&other),
        });
        others.chain([claim]).collect()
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
        let len = policy.as_ref().map_or(0, peers_len);
        for other in self.peer_quota.of(name).set(name, len) {
            // `policies` has only the closed form of a parked policy.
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
                // Ignoring the policy instead would leave its pods open.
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
            changed.extend(self.claim_own_rows(&name, &old, &new));
            foreign.extend(self.claim_foreign_rows(&name, &old, &new));
            if !new.subjects.is_empty() {
                self.charged.insert(name, new);
            }
        }

        // Decisions are applied last, because a later claim can reverse them.
        for claim in foreign {
            self.admit_peers(claim.is_cluster, &claim.name);
        }
        for claim in changed {
            self.admit_policy(claim.is_cluster, &claim.name);
        }
    }

    /// Updates a policy's claims in `row_quota`: one for each namespace of its subjects.
    fn claim_own_rows(&mut self, policy: &ObjectName, old: &Charge, new: &Charge) -> Vec<Claim> {
        let mut changed = Vec::new();
        for own in keys_of_both(&old.subjects, &new.subjects) {
            let claim = Claim {
                is_cluster: policy.is_cluster_scoped(),
                name: ObjectName::new(own, &policy.name),
            };
            changed.extend(self.row_quota.set(claim, new.own(own)));
        }
        changed
    }

    /// Updates a policy's part of the claims in `foreign_quota`.
    fn claim_foreign_rows(
        &mut self,
        policy: &ObjectName,
        old: &Charge,
        new: &Charge,
    ) -> Vec<Claim> {
        let all = keys_of_both(&old.identities, &new.identities);
        let mut differing = all.clone();
        differing.retain(|peers| old.identities.get(*peers) != new.identities.get(*peers));

        let mut changed = Vec::new();
        for own in keys_of_both(&old.subjects, &new.subjects) {
            // With the same subjects, only the namespaces whose identities differ need an update.
            let is_alike =
                old.subjects.get(own) == new.subjects.get(own) && old.is_audit == new.is_audit;
            let namespaces = if is_alike { &differing } else { &all };

            for &peers in namespaces.iter().filter(|peers| **peers != own) {
                // A policy that changes its mode moves its rows from one claim to the other.
                for is_audit in BTreeSet::from([old.is_audit, new.is_audit]) {
                    let name = ObjectName::new(account(own, is_audit), peers);
                    // Policies share the claim, so only this one's part is replaced.
                    let total = self.foreign_quota.of(policy).size(&name);
                    let rows = total
                        .saturating_sub(old.between_in_mode(own, peers, is_audit))
                        .saturating_add(new.between_in_mode(own, peers, is_audit));

                    let claim = Claim {
                        is_cluster: policy.is_cluster_scoped(),
                        name,
                    };
                    changed.extend(self.foreign_quota.set(claim, rows));
                }
            }
        }
        changed
    }

    /// Applies the decision on a claim in `row_quota`.
    fn admit_policy(&mut self, is_cluster: bool, claim: &ObjectName) {
        // The claim has the subjects' namespace, which a ClusterNetworkPolicy's name lacks.
        let name = ObjectName::new(if is_cluster { "" } else { &claim.namespace }, &claim.name);
        let refusal = self.row_quota.of(&name).refusal(claim);
        let Some(PolicyEntry { closed_in, .. }) = self.policies.get_mut(&name) else {
            return;
        };
        let is_changed = match refusal {
            Some(_) => closed_in.insert(claim.namespace.clone()),
            None => closed_in.remove(&claim.namespace),
        };
        if !is_changed {
            return;
        }

        for (&id, subject) in &self.subjects {
            if subject.policies.contains(&name) {
                self.dirty.insert(id, Dirty::All);
            }
        }
        if let Some(refusal) = refusal {
            let what = format!(
                "pods of namespace {} on this node times peers times ports",
                claim.namespace
            );
            self.refuse(&name, Cause::LocalLimit, &what, refusal);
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
        if !refused.is_empty() {
            all.insert(own.clone(), refused);
        }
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

        // The Event goes to the policy that needs the most of these rows.
        let is_alike = |name: &ObjectName, charge: &Charge| {
            name.is_cluster_scoped() == is_cluster && charge.is_audit == is_audit
        };
        let policies = self.charged.iter().filter(|(name, it)| is_alike(name, it));
        let largest = policies.max_by_key(|(_, charge)| charge.between(own, peers));
        let Some((refusal, (name, _))) = refusal.zip(largest) else {
            return;
        };

        let (kind, what) = if is_cluster {
            let what = format!("for namespace {own} and its peers in {peers}, {refusal}");
            ("ClusterNetworkPolicy", what)
        } else {
            // A tenant may not learn about other namespaces.
            let what = "the peers in another namespace need too many rows";
            ("NetworkPolicy", what.to_owned())
        };
        let cause = Cause::LocalLimit(format!(
            "{what}; on this node, rules that select these peers by pod labels or named ports \
             fail closed for them"
        ));
        let problem = Problem::limit(kind, name, "spec.ingress and spec.egress", cause);
        self.tables.delta.problems.push(problem);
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

        // A policy without local subjects has no rows.
        if charge.subjects.is_empty() {
            return charge;
        }
        let Some(entry) = self.policies.get(name) else {
            return charge;
        };
        charge.is_audit = entry.policy.is_audit;

        let mut uses = BTreeMap::<&Peer, PeerUse>::new();
        for rule in entry.policy.ingress.iter().chain(&entry.policy.egress) {
            for (peers, ports) in [
                (&rule.peers, rule.blocks.len()),
                (&rule.named_peers, rule.named.len()),
            ] {
                for peer in peers {
                    let sum = uses.entry(peer).or_default();
                    sum.ports += ports as u64;
                    sum.count += 1;
                }
            }
        }

        for (peer, PeerUse { ports, count }) in uses {
            let group = self.group_of(peer);
            for (namespace, ids) in group.iter().flat_map(|group| &group.identities) {
                *charge.identities.entry(namespace.clone()).or_default() +=
                    ports * ids.len() as u64;
            }
            charge.other += match peer {
                // Its rows are counted above, but each use takes time even without members.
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
        let problem = Problem::limit(kind, name, "spec.ingress and spec.egress", cause);
        self.problem(vec![problem]);
    }
}

fn keys_of_both<'a>(
    old: &'a BTreeMap<String, u64>,
    new: &'a BTreeMap<String, u64>,
) -> BTreeSet<&'a String> {
    old.keys().chain(new.keys()).collect()
}

/// The namespace of a claim in `foreign_quota`.
fn account(namespace: &str, is_audit: bool) -> String {
    [namespace, if is_audit { AUDIT_SUFFIX } else { "" }].concat()
}

/// The cost of keeping a policy's groups up to date.
fn peers_len(policy: &Policy) -> u64 {
    let len = |key: &GroupKey| match key {
        GroupKey::Domain(_) => DOMAIN_PEERS,
        // Tenants cannot write such a policy, so its selectors have no surcharge.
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
    let of_groups: usize = groups.iter().map(|key| len(key).max(1)).sum();

    // Rules and repeated peers need no group, but still take time to compile.
    let rules = policy.ingress.iter().chain(&policy.egress);
    let parts: usize = rules.map(|rule| 1 + rule.peers.len()).sum();
    let of_others = parts.saturating_sub(groups.len()) / 4;
    (of_groups + of_others) as u64
}
