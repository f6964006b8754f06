//! Compiles policies to rows.

use std::collections::{BTreeMap, BTreeSet};

use super::{Dirty, PolicyModel, Subject};
use crate::identity::{FAILSAFE, NODE, UNKNOWN_POD};
use crate::policy::failsafe::failsafe;
use crate::policy::group::{Group, GroupKey, Peer};
use crate::policy::parse::{Policy, PolicyRule};
use crate::policy::{Action, Direction, Enforcement, Ports, Row, RowKey, Rule, Tier};
use crate::{ANY_POD, ANYONE, ObjectName};

/// Each changed peer costs a pass over all groups. With more of them, one full pass is cheaper.
const SINGLE_PEERS: usize = 16;

/// The directions, and whether the rows include the policies in audit mode.
const TABLES: [(Direction, bool); 4] = [
    (Direction::Ingress, false),
    (Direction::Ingress, true),
    (Direction::Egress, false),
    (Direction::Egress, true),
];

/// A peer, and the policies that may have rules for it; `None` for all.
type Only<'a> = (u32, Option<&'a BTreeSet<ObjectName>>);

/// The peers that get rows.
#[derive(Clone, Copy, Default)]
struct Filter<'a> {
    /// `None` for all.
    only: Option<u32>,
    /// The namespaces whose identities exceed their quota.
    refused: Option<&'a BTreeSet<String>>,
}

impl PolicyModel {
    /// Updates the rows of every changed identity.
    pub(super) fn compile(&mut self) {
        if self.is_in_batch {
            return;
        }
        self.update_block_groups();
        self.admit_rows();
        self.compile_node();
        let mut users = BTreeMap::new();
        for (subject, dirty) in std::mem::take(&mut self.dirty) {
            match dirty {
                Dirty::Peers(peers) if peers.len() <= SINGLE_PEERS => {
                    for peer in peers {
                        let users = users.entry(peer).or_insert_with(|| self.users_of(peer));
                        self.compile_rows(subject, Some((peer, users.as_ref())));
                    }
                    // The Deny for a refused namespace depends on all its identities.
                    self.refused_ids(subject)
                        .into_iter()
                        .for_each(|id| self.compile_rows(subject, Some((id, None))));
                }
                Dirty::All | Dirty::Peers(_) => self.compile_rows(subject, None),
            }
            self.compile_host_ports(subject);
            self.compile_enforcement(subject);
        }
    }

    /// The node has names and rows only while a policy selects it.
    fn compile_node(&mut self) {
        let Some(node) = self
            .subjects
            .get(&NODE)
            .filter(|_| self.dirty.contains_key(&NODE))
        else {
            return;
        };
        let is_selected = !node.policies.is_empty();
        let enforced = self.enforcement_of(node);
        if !is_selected {
            self.subjects.remove(&NODE);
        }
        self.tables.set_node(enforced);
        for (id, text) in [(NODE, "this node"), (FAILSAFE, "policy failsafe")] {
            self.tables
                .set_name(id, is_selected.then(|| text.to_owned()));
        }
    }

    /// The policies with a group that has a peer. `None` for a wildcard, which is in no group.
    fn users_of(&self, peer: u32) -> Option<BTreeSet<ObjectName>> {
        let groups = self
            .groups
            .values()
            .filter(|group| group.members.contains(&peer));
        (peer > UNKNOWN_POD).then(|| {
            groups
                .flat_map(|group| group.users.keys().cloned())
                .collect()
        })
    }

    /// The peers of the rules that differ between two versions of a policy. Stops when there are
    /// enough to have all rows compiled.
    pub(super) fn changed_peers(&self, old: &Policy, new: &Policy) -> BTreeSet<u32> {
        let mut peers = BTreeSet::new();
        for (old, new) in [(&old.ingress, &new.ingress), (&old.egress, &new.egress)] {
            let pairs = (0..old.len().max(new.len())).map(|index| [old.get(index), new.get(index)]);
            for rule in pairs.filter(|[old, new]| old != new).flatten().flatten() {
                for peer in rule.peers.iter().chain(&rule.named_peers) {
                    self.each_peer(std::slice::from_ref(peer), Filter::default(), |peer| {
                        peers.extend([peer]);
                    });
                    if peers.len() > SINGLE_PEERS {
                        return peers.into_iter().take(SINGLE_PEERS + 1).collect();
                    }
                }
            }
        }
        peers
    }

    /// The rows of an identity, or only those with one peer.
    fn compile_rows(&mut self, subject: u32, only: Option<Only<'_>>) {
        let wanted = self.wanted(subject, only);
        let (first, last) = only.map_or((0, u32::MAX), |(peer, _)| (peer, peer));
        for (direction, is_audit) in TABLES {
            let key = |peer, ports| RowKey {
                subject,
                direction,
                is_audit,
                peer,
                ports,
            };
            let range = key(first, Ports::ANY)
                ..=key(
                    last,
                    Ports {
                        proto: u8::MAX,
                        port: u16::MAX,
                        bits: u8::MAX,
                    },
                );
            let current = self.tables.state.rows.range(range).map(|(key, _)| *key);
            for key in current
                .filter(|key| !wanted.contains_key(key))
                .collect::<Vec<_>>()
            {
                self.tables.set_row(key, None);
            }
        }
        for (key, row) in wanted {
            self.tables.set_row(key, Some(row));
        }
    }

    fn wanted(&self, subject: u32, only: Option<Only<'_>>) -> BTreeMap<RowKey, Row> {
        let mut rows = BTreeMap::<RowKey, Row>::new();
        let Some((current, namespace)) =
            self.subjects.get(&subject).zip(self.namespace_of(subject))
        else {
            return rows;
        };
        let (only, users) = only.unzip();
        let selecting: Vec<_> = current
            .policies
            .iter()
            .filter_map(|name| self.policies.get_key_value(name))
            .collect();
        for (direction, is_audit) in TABLES {
            let applies =
                |policy: &Policy| policy.enforced.is(direction) && (is_audit || !policy.is_audit);
            let entries = selecting
                .iter()
                .copied()
                .filter(|(_, entry)| applies(&entry.policy));
            if is_audit && !entries.clone().any(|(_, entry)| entry.policy.is_audit) {
                continue;
            }
            let key = |peer, ports| RowKey {
                subject,
                direction,
                is_audit,
                peer,
                ports,
            };
            let mut add = |peer, ports, rule| rows.entry(key(peer, ports)).or_default().add(rule);
            let isolating = entries
                .clone()
                .map(|(_, entry)| entry)
                .find(|it| it.policy.tier == Tier::NetworkPolicy);
            let default = match isolating {
                // Also without any policy: the endpoint's flags are set before its rows are
                // committed.
                None => Some(Rule::DEFAULT),
                // Programs audit only if they find a row for any peer.
                Some(entry) => is_audit.then_some(Rule {
                    policy: entry.id,
                    ..Rule::ISOLATED
                }),
            };
            if let Some(rule) = default.filter(|_| only.is_none_or(|peer| peer == ANYONE)) {
                add(ANYONE, Ports::ANY, rule);
            }
            if subject == NODE && only.is_none_or(|peer| peer == ANYONE) {
                let more = selecting
                    .iter()
                    .flat_map(|(_, entry)| &entry.policy.failsafe);
                let rule = Rule {
                    policy: FAILSAFE,
                    tier: Tier::Admin,
                    priority: 0,
                    index: 0,
                    action: Action::Accept,
                };
                failsafe(direction, &self.failsafe, more.copied())
                    .for_each(|ports| add(ANYONE, ports, rule));
            }
            let entries = entries
                .filter(|(name, _)| users.flatten().is_none_or(|users| users.contains(*name)));
            for (name, entry) in
                entries.filter(|(_, it)| isolating.is_none() || it.policy.tier != Tier::Baseline)
            {
                let filter = Filter {
                    only,
                    refused: self.refused_peers(
                        name.is_cluster_scoped(),
                        entry.policy.is_audit,
                        namespace,
                    ),
                };
                let closed = entry
                    .closed_in
                    .contains(namespace)
                    .then(|| entry.policy.closed());
                let Policy {
                    tier,
                    priority,
                    ingress,
                    egress,
                    ..
                } = closed.as_ref().unwrap_or(&entry.policy);
                for (index, rule) in if direction == Direction::Ingress {
                    ingress
                } else {
                    egress
                }
                .iter()
                .enumerate()
                {
                    let index = u16::try_from(index).unwrap_or(u16::MAX);
                    let own = Rule {
                        policy: entry.id,
                        tier: *tier,
                        priority: *priority,
                        index,
                        action: rule.action,
                    };
                    if !rule.blocks.is_empty() {
                        self.each_peer(&rule.peers, filter, |peer| {
                            rule.blocks.iter().for_each(|&ports| add(peer, ports, own));
                        });
                    }
                    self.each_named(rule, direction, subject, filter, |peer, ports| {
                        add(peer, ports, own);
                    });
                    self.each_refused(rule, filter, |peer| {
                        add(
                            peer,
                            Ports::ANY,
                            Rule {
                                action: Action::Deny,
                                ..own
                            },
                        );
                    });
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
        filter: Filter<'_>,
        mut add: impl FnMut(u32, Ports),
    ) {
        self.each_peer(&rule.named_peers, filter, |peer| {
            let of = if direction == Direction::Ingress {
                subject
            } else {
                peer
            };
            if of == UNKNOWN_POD {
                rule.named
                    .iter()
                    .for_each(|(_, proto)| add(peer, Ports::all_of(*proto)));
            }
            let Some(entry) = self.identities.get(&of) else {
                return;
            };
            for (named, &port) in rule
                .named
                .iter()
                .filter_map(|named| entry.key.ports.get_key_value(named))
            {
                add(
                    peer,
                    Ports {
                        proto: named.1,
                        port,
                        bits: 16,
                    },
                );
            }
        });
    }

    /// The ids of the refused namespaces for which a rule fails closed by denying everything.
    fn each_refused(&self, rule: &PolicyRule, filter: Filter<'_>, mut visit: impl FnMut(u32)) {
        let Some(refused) = filter.refused.filter(|_| rule.action != Action::Accept) else {
            return;
        };
        for group in rule
            .peers
            .iter()
            .chain(&rule.named_peers)
            .filter_map(|peer| self.group_of(peer))
        {
            let matched = refused
                .iter()
                .filter(|name| group.identities.contains_key(*name));
            let ids = matched
                .filter_map(|name| self.namespaces.get(name))
                .map(|entry| entry.id);
            ids.filter(|id| filter.only.is_none_or(|only| only == *id))
                .for_each(&mut visit);
        }
    }

    pub(super) fn group_of(&self, peer: &Peer) -> Option<&Group> {
        if let Peer::Group(key) = peer {
            self.groups.get(key)
        } else {
            None
        }
    }

    fn each_peer(
        &self,
        peers: &[Peer],
        Filter { only, refused }: Filter<'_>,
        mut visit: impl FnMut(u32),
    ) {
        if only.and_then(|id| Some(refused?.contains(self.namespace_of(id)?))) == Some(true) {
            return;
        }
        let nobody = BTreeSet::new();
        for peer in peers {
            if let (Some(refused), None, Peer::Group(GroupKey::Pods { .. })) = (refused, only, peer)
            {
                let all = self
                    .group_of(peer)
                    .into_iter()
                    .flat_map(|group| &group.identities);
                all.filter(|(name, _)| !refused.contains(*name))
                    .flat_map(|(_, ids)| ids)
                    .for_each(|id| visit(*id));
                continue;
            }
            let (fixed, members) = match peer {
                Peer::Anyone => (Some(ANYONE), &nobody),
                Peer::AnyPod => (Some(ANY_POD), &nobody),
                Peer::UnknownPod => (Some(UNKNOWN_POD), &nobody),
                Peer::Group(key) => (
                    None,
                    self.groups.get(key).map_or(&nobody, |group| &group.members),
                ),
            };
            match only {
                None => fixed
                    .into_iter()
                    .chain(members.iter().copied())
                    .for_each(&mut visit),
                Some(id) if fixed == Some(id) || members.contains(&id) => visit(id),
                Some(_) => {}
            }
        }
    }

    /// The directions in which policies select an identity, for all its endpoints.
    fn compile_enforcement(&mut self, subject: u32) {
        let enforced = self
            .subjects
            .get(&subject)
            .map(|subject| self.enforcement_of(subject))
            .unwrap_or_default();
        if let Some(entry) = self.subjects.get_mut(&subject)
            && entry.enforced != enforced
        {
            entry.enforced = enforced;
            self.refresh_endpoints_of(subject);
        }
    }

    fn enforcement_of(&self, subject: &Subject) -> Enforcement {
        let each = subject
            .policies
            .iter()
            .filter_map(|name| self.policies.get(name))
            .map(|entry| entry.policy.enforced);
        each.fold(Enforcement::default(), Enforcement::or)
    }

    /// The policies that select an identity.
    pub(super) fn policies_for(&self, identity: u32) -> BTreeSet<ObjectName> {
        let Some(entry) = self.identities.get(&identity) else {
            return BTreeSet::new();
        };
        let candidates = ["", &entry.key.namespace]
            .into_iter()
            .flat_map(|namespace| {
                let all = self.policies.range(ObjectName::new(namespace, "")..);
                all.take_while(move |(name, _)| name.namespace == namespace)
            });
        candidates
            .filter(|(_, it)| self.selects(&it.policy, identity))
            .map(|(name, _)| name.clone())
            .collect()
    }
}

/// Adds to each row the rules of the rows with the same peer whose ports contain its own, because
/// the kernel finds only the narrowest. Those sort before it.
fn inherit(rows: &mut BTreeMap<RowKey, Row>) {
    let mut wider: Vec<(RowKey, Row)> = Vec::new();
    for (key, row) in rows {
        let contains = |wide: &RowKey| {
            RowKey {
                ports: key.ports,
                ..*wide
            } == *key
                && wide.ports.contains(key.ports.proto, key.ports.port)
        };
        while wider.pop_if(|(wide, _)| !contains(wide)).is_some() {}
        wider
            .last()
            .into_iter()
            .flat_map(|(_, wide)| wide.rules())
            .for_each(|rule| row.add(rule));
        wider.push((*key, *row));
    }
}
