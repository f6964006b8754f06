//! Members of groups, and the identities that a change of a group affects.

use std::collections::BTreeSet;

use ipnet::IpNet;

use super::{BlockEntry, Dirty, PolicyModel};
use crate::ObjectName;
use crate::identity::shorten;
use crate::policy::Block;
use crate::policy::group::{Group, GroupKey};

impl PolicyModel {
    /// Adds a policy's use of a group.
    pub(super) fn reference_group(&mut self, key: &GroupKey, policy: &ObjectName) {
        if !self.groups.contains_key(key) {
            key.blocks().into_iter().for_each(|block| self.reference_block(block));
            if let GroupKey::Domain(pattern) = key {
                let id = self.allocate_id(&domain_text(pattern));
                self.tables.set_domain(pattern, Some(id));
            }
            let members = self.members_of(key);
            self.groups.insert(key.clone(), Group { members, ..Group::default() });
        }
        if let Some(group) = self.groups.get_mut(key) {
            *group.users.entry(policy.clone()).or_default() += 1;
        }
    }

    /// Removes a policy's use of a group.
    pub(super) fn release_group(&mut self, key: &GroupKey, policy: &ObjectName) {
        let Some(group) = self.groups.get_mut(key) else { return };
        if let Some(count) = group.users.get_mut(policy) {
            *count -= 1;
            if *count == 0 {
                group.users.remove(policy);
            }
        }
        if group.users.is_empty() {
            self.groups.remove(key);
            key.blocks().into_iter().for_each(|block| self.release_block(block));
            if let GroupKey::Domain(pattern) = key
                && let Some(&id) = self.tables.state.domains.get(pattern)
            {
                self.tables.set_domain(pattern, None);
                self.release_id(id, &domain_text(pattern));
            }
        }
    }

    /// Adds a new identity to its groups.
    pub(super) fn add_to_groups(&mut self, identity: u32) {
        let Some(entry) = self.identities.get(&identity) else { return };
        let Some(namespace) = self.namespaces.get(&entry.key.namespace) else { return };
        let mut changed = Vec::new();
        for (key, group) in &mut self.groups {
            if key.has_identity(&entry.key, &namespace.labels) && group.members.insert(identity) {
                changed.extend(group.users.keys().cloned());
            }
        }
        self.mark_users(changed, identity);
    }

    /// Removes an id from all groups.
    pub(super) fn remove_from_groups(&mut self, id: u32) {
        let mut changed = Vec::new();
        for group in self.groups.values_mut() {
            if group.members.remove(&id) {
                changed.extend(group.users.keys().cloned());
            }
        }
        self.mark_users(changed, id);
    }

    /// Updates the groups after the labels of a namespace have changed.
    pub(super) fn update_namespace_groups(&mut self, name: &str) {
        let Some(namespace) = self.namespaces.get(name) else { return };
        let mut changed: Vec<(u32, Vec<ObjectName>)> = Vec::new();
        for (key, group) in &mut self.groups {
            let mut set = |id: u32, is: bool| {
                let was = if is { !group.members.insert(id) } else { group.members.remove(&id) };
                if was != is {
                    changed.push((id, group.users.keys().cloned().collect()));
                }
            };
            match key {
                GroupKey::Namespace(_) | GroupKey::Namespaces(_) => {
                    set(namespace.id, key.has_namespace(name, &namespace.labels));
                }
                GroupKey::Pods { .. } => {
                    for id in &namespace.identities {
                        let Some(entry) = self.identities.get(id) else { continue };
                        set(*id, key.has_identity(&entry.key, &namespace.labels));
                    }
                }
                GroupKey::Block { .. } | GroupKey::Domain(_) => {}
            }
        }
        for (id, users) in changed {
            self.mark_users(users, id);
        }
    }

    fn members_of(&self, key: &GroupKey) -> BTreeSet<u32> {
        match key {
            GroupKey::Namespace(_) | GroupKey::Namespaces(_) => {
                let found = self.namespaces.iter().filter(|(name, entry)| key.has_namespace(name, &entry.labels));
                found.map(|(_, entry)| entry.id).collect()
            }
            GroupKey::Pods { .. } => {
                let is = |id: &&u32| {
                    let entry = self.identities.get(id);
                    let labels = entry.and_then(|entry| self.namespaces.get(&entry.key.namespace));
                    entry.zip(labels).is_some_and(|(entry, ns)| key.has_identity(&entry.key, &ns.labels))
                };
                self.identities.keys().filter(is).copied().collect()
            }
            GroupKey::Domain(pattern) => self.tables.state.domains.get(pattern).copied().into_iter().collect(),
            &GroupKey::Block { is_cluster, cidr, .. } => {
                let later = self.blocks.range(Block { is_cluster, net: cidr }..);
                let inside = later.take_while(|(block, _)| cidr.contains(&block.net));
                inside.filter(|(block, _)| key.has_block(block)).map(|(_, entry)| entry.id).collect()
            }
        }
    }

    fn reference_block(&mut self, block: Block) {
        if let Some(entry) = self.blocks.get_mut(&block) {
            entry.groups += 1;
            return;
        }
        let id = self.allocate_id(&block_text(block));
        self.blocks.insert(block, BlockEntry { id, groups: 1 });
        self.tables.set_block(block, Some(id));
        self.change_groups_of(block, id, |members| members.insert(id));
    }

    fn release_block(&mut self, block: Block) {
        let Some(entry) = self.blocks.get_mut(&block) else { return };
        entry.groups -= 1;
        if entry.groups > 0 {
            return;
        }
        let id = entry.id;
        self.blocks.remove(&block);
        self.tables.set_block(block, None);
        self.change_groups_of(block, id, |members| members.remove(&id));
        self.release_id(id, &block_text(block));
    }

    /// Changes the members of the groups that have a block. `change` returns whether it did.
    fn change_groups_of(&mut self, block: Block, id: u32, change: impl Fn(&mut BTreeSet<u32>) -> bool) {
        let mut changed = Vec::new();
        for net in std::iter::successors(Some(block.net), IpNet::supernet) {
            let first = GroupKey::Block { is_cluster: block.is_cluster, cidr: net, except: Vec::new() };
            let has_cidr = |key: &GroupKey| matches!(key, GroupKey::Block { cidr, .. } if *cidr == net);
            for (key, group) in self.groups.range_mut(first..).take_while(|(key, _)| has_cidr(key)) {
                if key.has_block(&block) && change(&mut group.members) {
                    changed.extend(group.users.keys().cloned());
                }
            }
        }
        self.mark_users(changed, id);
    }

    /// Marks the rows with a peer as changed, for all identities that these policies select.
    pub(super) fn mark_users(&mut self, policies: Vec<ObjectName>, peer: u32) {
        let policies: BTreeSet<ObjectName> = policies.into_iter().collect();
        if policies.is_empty() {
            return;
        }
        for (&subject, held) in &self.subjects {
            if held.policies.is_disjoint(&policies) {
                continue;
            }
            if let Dirty::Peers(peers) = self.dirty.entry(subject).or_insert_with(|| Dirty::Peers(BTreeSet::new())) {
                peers.insert(peer);
            }
        }
        self.uncounted.extend(policies);
    }
}

fn block_text(block: Block) -> String {
    format!("{} {}", if block.is_cluster { "network" } else { "block" }, block.net)
}

fn domain_text(pattern: &str) -> String {
    shorten(format!("domain {pattern}"))
}
