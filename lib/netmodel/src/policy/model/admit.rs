//! Policy limits. A policy that exceeds one still isolates its pods, but allows nothing.

use std::collections::BTreeSet;

use super::{Dirty, PolicyModel, groups_of};
use crate::policy::group::{GroupKey, Peer};
use crate::policy::parse::{Policy, PolicyRule};
use crate::{Cause, ObjectName, Problem, Refusal};

/// The peers of the NetworkPolicies of one namespace. Each `except` of an `ipBlock` counts as a
/// peer. Beyond the limit, the largest policies allow nothing and get an Event.
#[doc(alias = "limit")]
pub(crate) const NAMESPACE_POLICY_PEERS_MAX: u64 = 1 << 13;
/// The peers of the NetworkPolicies of all namespaces. Beyond the limit, the largest policies allow
/// nothing and get an Event.
#[doc(alias = "limit")]
pub(super) const NODE_POLICY_PEERS_MAX: u64 = 1 << 18;
/// The rows that the NetworkPolicies of one namespace have on a node: selected identities on the
/// node, times the identities, namespaces and address blocks that peers match, times ports. A port
/// range takes up to 30 rows. Beyond the limit, the largest policies allow nothing on that node and
/// get an Event.
#[doc(alias = "limit")]
pub(crate) const NAMESPACE_POLICY_ROWS_MAX: u64 = 1 << 19;
/// The rows that the NetworkPolicies of all namespaces have on a node. Beyond the limit, the
/// largest policies allow nothing on that node and get an Event.
#[doc(alias = "limit")]
pub(super) const NODE_POLICY_ROWS_MAX: u64 = 1 << 22;

impl PolicyModel {
    /// Sets or removes a policy, and updates the policies that the change admits or displaces.
    pub(super) fn admit(&mut self, name: &ObjectName, policy: Option<Policy>) {
        for other in self.peer_quota.set(name, policy.as_ref().map_or(0, peers_len)) {
            let parked = self.parked.remove(&*other);
            let policy = parked.or_else(|| self.policies.get(&*other).map(|entry| entry.policy.clone()));
            self.place(&other, policy);
        }
        self.parked.remove(name);
        self.place(name, policy);
        self.compile();
    }

    fn place(&mut self, name: &ObjectName, policy: Option<Policy>) {
        match (policy, self.peer_quota.refusal(name)) {
            (Some(policy), Some(refusal)) => {
                self.refuse(name, Cause::Limit, "peers and ipBlock exceptions", refusal);
                let (pods, enforced) = (policy.pods.clone(), policy.enforced);
                self.set_policy(name, Some(Policy { pods, enforced, ingress: Vec::new(), egress: Vec::new() }));
                self.parked.insert(name.clone(), policy);
            }
            (policy, _) => self.set_policy(name, policy),
        }
    }

    /// Counts the rows of the policies whose pods or peers have changed, before any row is built.
    pub(super) fn admit_rows(&mut self) {
        let mut changed = std::mem::take(&mut self.uncounted);
        for name in changed.clone() {
            let rows = self.rows_len(&name);
            changed.extend(self.row_quota.set(&name, rows).iter().map(|other| ObjectName::clone(other)));
        }
        for name in changed {
            let refusal = self.row_quota.refusal(&name);
            let Some(entry) = self.policies.get_mut(&name) else { continue };
            if std::mem::replace(&mut entry.has_rows, refusal.is_none()) == refusal.is_none() {
                continue;
            }
            let selected = self.subjects.iter().filter(|(_, subject)| subject.policies.contains(&name));
            self.dirty.extend(selected.map(|(&subject, _)| (subject, Dirty::All)));
            if let Some(refusal) = refusal {
                self.refuse(&name, Cause::LocalLimit, "pods on this node times peers times ports", refusal);
            }
        }
    }

    /// An upper bound of the rows of a policy, and of the time to build them.
    fn rows_len(&self, name: &ObjectName) -> u64 {
        let subjects = self.subjects.values().filter(|subject| subject.policies.contains(name)).count();
        let Some(entry) = self.policies.get(name).filter(|_| subjects > 0) else { return 0 };
        let members = |peer: &Peer| match peer {
            Peer::Group(key) => self.groups.get(key).map_or(1, |group| group.members.len().max(1)),
            Peer::Anyone | Peer::AnyPod => 1,
        };
        let product = |peers: &[Peer], ports: usize| match ports {
            0 => 0,
            _ => peers.iter().map(members).sum::<usize>().saturating_mul(ports),
        };
        let rows = |rule: &PolicyRule| {
            product(&rule.peers, rule.blocks.len()).saturating_add(product(&rule.named_peers, rule.named.len()))
        };
        let rules = entry.policy.ingress.iter().chain(&entry.policy.egress);
        rules.map(rows).fold(0, usize::saturating_add).saturating_mul(subjects) as u64
    }

    fn refuse(&mut self, name: &ObjectName, cause: fn(String) -> Cause, what: &str, refusal: Refusal) {
        let cause = cause(format!("for {what}, {refusal}; the policy isolates its pods and allows nothing"));
        self.problem(vec![Problem::limit("NetworkPolicy", name, "spec.ingress and spec.egress", cause)]);
    }
}

fn peers_len(policy: &Policy) -> u64 {
    let groups: BTreeSet<GroupKey> = groups_of(policy).into_iter().collect();
    groups.iter().map(|key| key.blocks().count().max(1) as u64).sum()
}
