//! Compiles policies to rows.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use super::{Dirty, PolicyModel, Subject};
use crate::policy::group::Peer;
use crate::policy::parse::{Policy, PolicyRule};
use crate::policy::{Direction, Enforcement, Ports, Row, RowKey, Rule, Tier};
use crate::{ANY_POD, ANYONE, ObjectName};

/// Each changed peer costs a pass over all rules. With more of them, one full pass is cheaper.
const SINGLE_PEERS: usize = 16;

impl PolicyModel {
    /// Updates the rows of every changed identity.
    pub(super) fn compile(&mut self) {
        if self.is_relisting {
            return;
        }
        self.admit_rows();
        for (subject, dirty) in std::mem::take(&mut self.dirty) {
            match dirty {
                Dirty::Peers(peers) if peers.len() <= SINGLE_PEERS => {
                    peers.into_iter().for_each(|peer| self.compile_rows(subject, Some(peer)));
                }
                Dirty::All | Dirty::Peers(_) => self.compile_rows(subject, None),
            }
            self.compile_enforcement(subject);
        }
    }

    /// The rows of an identity, or only those with one peer.
    fn compile_rows(&mut self, subject: u32, only: Option<u32>) {
        let wanted = self.wanted(subject, only);
        let held: Vec<RowKey> = match only {
            None => self.held(subject, Direction::Ingress, 0, Direction::Egress, u32::MAX),
            Some(peer) => {
                let mut held = self.held(subject, Direction::Ingress, peer, Direction::Ingress, peer);
                held.extend(self.held(subject, Direction::Egress, peer, Direction::Egress, peer));
                held
            }
        };
        for key in held {
            if !wanted.contains_key(&key) {
                self.tables.set_row(key, None);
            }
        }
        for (key, row) in wanted {
            self.tables.set_row(key, Some(row));
        }
    }

    fn held(&self, subject: u32, from: Direction, first: u32, to: Direction, last: u32) -> Vec<RowKey> {
        let low = RowKey { subject, direction: from, peer: first, ports: Ports { proto: 0, port: 0, bits: 0 } };
        let high =
            RowKey { subject, direction: to, peer: last, ports: Ports { proto: 255, port: u16::MAX, bits: 255 } };
        let range = (Bound::Included(low), Bound::Included(high));
        self.tables.state.rows.range(range).map(|(key, _)| *key).collect()
    }

    fn wanted(&self, subject: u32, only: Option<u32>) -> BTreeMap<RowKey, Row> {
        let mut rows = BTreeMap::<RowKey, Row>::new();
        let Some((held, identity)) = self.subjects.get(&subject).zip(self.identities.get(&subject)) else {
            return rows;
        };
        for direction in [Direction::Ingress, Direction::Egress] {
            let mut add =
                |peer, ports, rule| rows.entry(RowKey { subject, direction, peer, ports }).or_default().add(rule);
            let is_isolated = self.isolating(held, direction).next().is_some();
            // Also without any policy: the endpoint's flags are set before its rows are committed.
            if !is_isolated && only.is_none() {
                add(ANYONE, Ports::ANY, Rule::DEFAULT);
            }
            let entries = held.policies.iter().filter_map(|name| self.policies.get(name));
            for entry in entries.filter(|entry| !is_isolated || entry.policy.tier != Tier::Baseline) {
                let closed = entry.closed_in.contains(&identity.key.namespace).then(|| entry.policy.closed());
                let Policy { tier, priority, ingress, egress, .. } = closed.as_ref().unwrap_or(&entry.policy);
                for (index, rule) in if direction == Direction::Ingress { ingress } else { egress }.iter().enumerate() {
                    let index = u16::try_from(index).unwrap_or(u16::MAX);
                    let own = Rule { policy: entry.id, tier: *tier, priority: *priority, index, action: rule.action };
                    if !rule.blocks.is_empty() {
                        self.each_peer(&rule.peers, only, |peer| {
                            rule.blocks.iter().for_each(|&ports| add(peer, ports, own));
                        });
                    }
                    self.each_named(rule, direction, subject, only, |peer, ports| add(peer, ports, own));
                }
            }
        }
        inherit(&mut rows);
        rows
    }

    /// The named ports of a rule. For ingress, the selected pods define their numbers, and for
    /// egress the peers do.
    fn each_named(
        &self,
        rule: &PolicyRule,
        direction: Direction,
        subject: u32,
        only: Option<u32>,
        mut add: impl FnMut(u32, Ports),
    ) {
        for (name, proto) in &rule.named {
            let wanted = (name.clone(), *proto);
            self.each_peer(&rule.named_peers, only, |peer| {
                let of = if direction == Direction::Ingress { subject } else { peer };
                let number = self.identities.get(&of).and_then(|entry| entry.key.ports.get(&wanted));
                if let Some(&port) = number {
                    add(peer, Ports { proto: *proto, port, bits: 16 });
                }
            });
        }
    }

    fn each_peer(&self, peers: &[Peer], only: Option<u32>, mut visit: impl FnMut(u32)) {
        let nobody = BTreeSet::new();
        for peer in peers {
            let (fixed, members) = match peer {
                Peer::Anyone => (Some(ANYONE), &nobody),
                Peer::AnyPod => (Some(ANY_POD), &nobody),
                Peer::Group(key) => (None, self.groups.get(key).map_or(&nobody, |group| &group.members)),
            };
            match only {
                None => fixed.into_iter().chain(members.iter().copied()).for_each(&mut visit),
                Some(id) if fixed == Some(id) || members.contains(&id) => visit(id),
                Some(_) => {}
            }
        }
    }

    /// The directions in which policies select an identity, for all its endpoints.
    fn compile_enforcement(&mut self, subject: u32) {
        let enforced = self.subjects.get(&subject).map(|held| self.enforcement_of(held)).unwrap_or_default();
        if let Some(held) = self.subjects.get_mut(&subject)
            && held.enforced != enforced
        {
            held.enforced = enforced;
            self.refresh_endpoints_of(subject);
        }
    }

    fn enforcement_of(&self, subject: &Subject) -> Enforcement {
        let each =
            subject.policies.iter().filter_map(|name| self.policies.get(name)).map(|entry| entry.policy.enforced);
        each.fold(Enforcement::default(), Enforcement::or)
    }

    /// The policies that select an identity.
    pub(super) fn policies_for(&self, identity: u32) -> BTreeSet<ObjectName> {
        let Some(entry) = self.identities.get(&identity) else { return BTreeSet::new() };
        let candidates = ["", &entry.key.namespace].into_iter().flat_map(|namespace| {
            let all = self.policies.range(ObjectName::new(namespace, "")..);
            all.take_while(move |(name, _)| name.namespace == namespace)
        });
        candidates.filter(|(_, held)| self.selects(&held.policy, identity)).map(|(name, _)| name.clone()).collect()
    }
}

/// Adds to each row the rules of the rows with the same peer whose ports contain its own, because
/// the kernel finds only the narrowest. Those sort before it.
fn inherit(rows: &mut BTreeMap<RowKey, Row>) {
    let mut wider: Vec<(RowKey, Row)> = Vec::new();
    for (key, row) in rows {
        let contains = |wide: &RowKey| {
            (wide.direction, wide.peer) == (key.direction, key.peer)
                && wide.ports.contains(key.ports.proto, key.ports.port)
        };
        while wider.pop_if(|(wide, _)| !contains(wide)).is_some() {}
        wider.last().into_iter().flat_map(|(_, wide)| wide.rules()).for_each(|rule| row.add(rule));
        wider.push((*key, *row));
    }
}
