//! Compiles policies to rows.

use std::collections::{BTreeMap, BTreeSet};

use super::{Dirty, PolicyEntry, PolicyModel, Subject};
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

/// Comes before every rule of a NodeNetworkPolicy, whose priorities start at 1.
const FAILSAFE_RULE: Rule = Rule {
    policy: FAILSAFE,
    tier: Tier::Admin,
    priority: 0,
    index: 0,
    action: Action::Accept,
};

/// The one peer whose rows are compiled.
#[derive(Clone, Copy)]
struct Only<'a> {
    peer: u32,
    /// The policies that may have rules for it; `None` for all.
    users: Option<&'a BTreeSet<ObjectName>>,
}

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

        // In this order: the quota counts the groups' members, and decides which rows exist.
        self.update_block_groups();
        self.admit_rows();
        self.compile_node();

        // Many subjects have the same changed peer, so its users are found once.
        let mut users = BTreeMap::new();
        for (subject, dirty) in std::mem::take(&mut self.dirty) {
            match dirty {
                Dirty::Peers(peers) if peers.len() <= SINGLE_PEERS => {
                    for peer in peers {
                        let users = users.entry(peer).or_insert_with(|| self.users_of(peer));
                        let users = users.as_ref();
                        self.compile_rows(subject, Some(Only { peer, users }));
                    }
                    // The Deny for a refused namespace depends on all its identities.
                    for peer in self.refused_ids(subject) {
                        self.compile_rows(subject, Some(Only { peer, users: None }));
                    }
                }
                Dirty::All | Dirty::Peers(_) => self.compile_rows(subject, None),
            }
            self.compile_host_ports(subject);
            self.compile_enforcement(subject);
        }
    }

    /// The node has names and rows only while a policy selects it.
    fn compile_node(&mut self) {
        if !self.dirty.contains_key(&NODE) {
            return;
        }
        let Some(node) = self.subjects.get(&NODE) else {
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
        if peer <= UNKNOWN_POD {
            return None;
        }
        let groups = self
            .groups
            .values()
            .filter(|group| group.members.contains(&peer));
        let users = groups.flat_map(|group| group.users.keys().cloned());
        Some(users.collect())
    }

    /// The peers of the rules that differ between two versions of a policy. Stops when there are
    /// enough to have all rows compiled.
    pub(super) fn changed_peers(&self, old: &Policy, new: &Policy) -> BTreeSet<u32> {
        let mut peers = BTreeSet::new();
        for (old, new) in [(&old.ingress, &new.ingress), (&old.egress, &new.egress)] {
            // Rows name a rule by its index, so a rule that has moved counts as changed.
            let pairs = (0..old.len().max(new.len())).map(|index| [old.get(index), new.get(index)]);
            for rule in pairs.filter(|[old, new]| old != new).flatten().flatten() {
                for peer in rule.peers.iter().chain(&rule.named_peers) {
                    self.each_peer(std::slice::from_ref(peer), Filter::default(), |peer| {
                        peers.insert(peer);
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
        let (first, last) = only.map_or((0, u32::MAX), |only| (only.peer, only.peer));

        for (direction, is_audit) in TABLES {
            let key = |peer, ports| RowKey {
                subject,
                direction,
                is_audit,
                peer,
                ports,
            };
            let range = key(first, Ports::ANY)..=key(last, Ports::LAST);
            let current = self.tables.state.rows.range(range).map(|(key, _)| *key);
            let stale: Vec<RowKey> = current.filter(|key| !wanted.contains_key(key)).collect();
            for key in stale {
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
        let users = only.and_then(|only| only.users);
        let only = only.map(|only| only.peer);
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
            // Without a policy in audit mode, these rows would repeat the enforced ones.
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
            if only.is_none_or(|peer| peer == ANYONE) {
                if let Some(rule) = default_rule(isolating, is_audit) {
                    add(ANYONE, Ports::ANY, rule);
                }
                if subject == NODE {
                    let servers = selecting.iter().flat_map(|(_, it)| &it.policy.failsafe);
                    for ports in failsafe(direction, &self.failsafe, servers.copied()) {
                        add(ANYONE, ports, FAILSAFE_RULE);
                    }
                }
            }

            for (name, entry) in entries {
                let may_have_peer = users.is_none_or(|users| users.contains(name));
                // A NetworkPolicy decides on all traffic of the pods that it isolates.
                let is_overridden = isolating.is_some() && entry.policy.tier == Tier::Baseline;
                if !may_have_peer || is_overridden {
                    continue;
                }
                let is_cluster = name.is_cluster_scoped();
                let refused = self.refused_peers(is_cluster, entry.policy.is_audit, namespace);
                let filter = Filter { only, refused };
                let is_closed = entry.closed_in.contains(namespace);
                self.each_row(entry, is_closed, direction, subject, filter, &mut add);
            }
        }

        inherit(&mut rows);
        rows
    }

    /// The peers and ports of each rule of a policy, or of its closed form.
    fn each_row(
        &self,
        entry: &PolicyEntry,
        is_closed: bool,
        direction: Direction,
        subject: u32,
        filter: Filter<'_>,
        mut add: impl FnMut(u32, Ports, Rule),
    ) {
        let closed = is_closed.then(|| entry.policy.closed());
        let policy = closed.as_ref().unwrap_or(&entry.policy);
        let rules = match direction {
            Direction::Ingress => &policy.ingress,
            Direction::Egress => &policy.egress,
        };

        for (index, rule) in rules.iter().enumerate() {
            let own = Rule {
                policy: entry.id,
                tier: policy.tier,
                priority: policy.priority,
                index: u16::try_from(index).unwrap_or(u16::MAX),
                action: rule.action,
            };

            // A rule with only named ports is not charged for a pass over these peers.
            if !rule.blocks.is_empty() {
                self.each_peer(&rule.peers, filter, |peer| {
                    rule.blocks.iter().for_each(|&ports| add(peer, ports, own));
                });
            }
            self.each_named(rule, direction, subject, filter, |peer, ports| {
                add(peer, ports, own);
            });

            let deny = Rule {
                action: Action::Deny,
                ..own
            };
            self.each_refused(rule, filter, |peer| add(peer, Ports::ANY, deny));
        }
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
            let owner = match direction {
                Direction::Ingress => subject,
                Direction::Egress => peer,
            };
            // An unknown pod may have the name on any port, so a Deny must cover them all.
            if owner == UNKNOWN_POD {
                for (_, proto) in &rule.named {
                    add(peer, Ports::all_of(*proto));
                }
            }

            let Some(entry) = self.identities.get(&owner) else {
                return;
            };
            for named @ (_, proto) in &rule.named {
                if let Some(&port) = entry.key.ports.get(named) {
                    add(peer, Ports::single(*proto, port));
                }
            }
        });
    }

    /// The ids of the refused namespaces for which a rule fails closed by denying everything.
    fn each_refused(&self, rule: &PolicyRule, filter: Filter<'_>, mut visit: impl FnMut(u32)) {
        // An Accept rule fails closed by having no rows.
        let Some(refused) = filter.refused.filter(|_| rule.action != Action::Accept) else {
            return;
        };

        let peers = rule.peers.iter().chain(&rule.named_peers);
        for group in peers.filter_map(|peer| self.group_of(peer)) {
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

    fn each_peer(&self, peers: &[Peer], filter: Filter<'_>, mut visit: impl FnMut(u32)) {
        let Filter { only, refused } = filter;
        // The identities of a refused namespace get no rows.
        if let Some(refused) = refused
            && let Some(namespace) = only.and_then(|id| self.namespace_of(id))
            && refused.contains(namespace)
        {
            return;
        }

        let nobody = BTreeSet::new();
        for peer in peers {
            // By namespace, so that skipping a refused one costs nothing for each identity.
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
        // ClusterNetworkPolicies have the empty namespace.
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

/// The rule for traffic that no other rule matches. `isolating` is a NetworkPolicy of the subject.
fn default_rule(isolating: Option<&PolicyEntry>, is_audit: bool) -> Option<Rule> {
    match isolating {
        // Also without any policy: the endpoint's flags are set before its rows are committed.
        None => Some(Rule::DEFAULT),
        // Programs audit only if they find a row for any peer.
        Some(entry) => is_audit.then_some(Rule {
            policy: entry.id,
            ..Rule::ISOLATED
        }),
    }
}

/// Adds to each row the rules of the rows with the same peer whose ports contain its own, because
/// the kernel finds only the narrowest. Those sort before it.
fn inherit(rows: &mut BTreeMap<RowKey, Row>) {
    let mut wider: Vec<(RowKey, Row)> = Vec::new();
    for (key, row) in rows {
        let contains = |wide: &RowKey| {
            let has_same_peer = RowKey {
                ports: key.ports,
                ..*wide
            } == *key;
            has_same_peer && wide.ports.contains(key.ports.proto, key.ports.port)
        };
        while wider.pop_if(|(wide, _)| !contains(wide)).is_some() {}

        // The nearest wider row has already inherited from the others.
        if let Some((_, wide)) = wider.last() {
            wide.rules().for_each(|rule| row.add(rule));
        }
        wider.push((*key, *row));
    }
}
