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
            // First, because the new group's members are these blocks, or this domain's id.
            self.change_blocks(key, Self::reference_block);
            if let GroupKey::Domain(pattern) = key {
                let id = self.allocate_id(&domain_text(pattern));
                self.tables.set_domain(pattern, Some(id));
            }
            self.groups.insert(key.clone(), self.new_group(key));
        }

        if let Some(group) = self.groups.get_mut(key) {
            *group.users.entry(policy.clone()).or_default() += 1;
        }
    }

    /// Removes a policy's use of a group.
    pub(super) fn release_group(&mut self, key: &GroupKey, policy: &ObjectName) {
        let Some(group) = self.groups.get_mut(key) else {
            return;
        };
        if let Some(count) = group.users.get_mut(policy) {
            *count -= 1;
            if *count == 0 {
                group.users.remove(policy);
            }
        }

        if group.users.is_empty() {
            self.groups.remove(key);
            self.change_blocks(key, Self::release_block);
            // The group's blocks may have been the last use of the namespace's id.
            self.drop_namespace_if_unused(&policy.namespace);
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
        let Some(entry) = self.identities.get(&identity) else {
            return;
        };
        let Some(namespace) = self.namespaces.get(&entry.key.namespace) else {
            return;
        };

        let mut changed = Vec::new();
        for (key, group) in &mut self.groups {
            if key.has_identity(&entry.key, &namespace.labels)
                && group.set_identity(&entry.key.namespace, identity, true)
            {
                changed.extend(group.users.keys().cloned());
            }
        }
        self.mark_users(changed, identity);
    }

    /// Removes a namespace, or one of its identities, from all groups.
    pub(super) fn remove_from_groups(&mut self, namespace: &str, id: u32) {
        let mut changed = Vec::new();
        for group in self.groups.values_mut() {
            if group.set_identity(namespace, id, false) {
                changed.extend(group.users.keys().cloned());
            }
        }
        self.mark_users(changed, id);
    }

    /// Updates the groups after the labels of a namespace have changed.
    pub(super) fn update_namespace_groups(&mut self, name: &str) {
        let Some(namespace) = self.namespaces.get(name) else {
            return;
        };

        let mut changed: Vec<(u32, Vec<ObjectName>)> = Vec::new();
        for (key, group) in &mut self.groups {
            let mut set = |id: u32, is_member: bool| {
                // The namespace's own id is no identity, and must not be listed as one.
                let is_changed = if is_member && id == namespace.id {
                    group.members.insert(id)
                } else {
                    group.set_identity(name, id, is_member)
                };
                if is_changed {
                    changed.push((id, group.users.keys().cloned().collect()));
                }
            };
            match key {
                GroupKey::Namespace(_) | GroupKey::Namespaces(_) => {
                    set(namespace.id, key.has_namespace(name, &namespace.labels));
                }
                GroupKey::Pods { .. } => {
                    for id in &namespace.identities {
                        let Some(entry) = self.identities.get(id) else {
                            continue;
                        };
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

    /// Updates the groups of the namespaces whose address blocks have changed. Doing so for each
    /// block would multiply a tenant's blocks by its policies.
    pub(super) fn update_block_groups(&mut self) {
        for namespace in std::mem::take(&mut self.stale_blocks) {
            let Some(id) = self.namespaces.get(&namespace).map(|entry| entry.id) else {
                continue;
            };

            let mut users = BTreeSet::new();
            for key in self.block_groups(&namespace).cloned().collect::<Vec<_>>() {
                let members = self.blocks_in(Some(id), &key);
                if let Some(group) = self.groups.get_mut(&key)
                    && group.members != members
                {
                    group.members = members;
                    users.extend(group.users.keys().cloned());
                }
            }

            let selected = self
                .subjects
                .iter()
                .filter(|(_, subject)| !subject.policies.is_disjoint(&users));
            self.dirty
                .extend(selected.map(|(&subject, _)| (subject, Dirty::All)));
            self.uncounted.extend(users);
        }
    }

    /// The groups of address blocks in the policies of a namespace.
    pub(super) fn block_groups(&self, name: &str) -> impl Iterator<Item = &GroupKey> {
        // Keys sort by namespace first, and this is the smallest one in it.
        let first = GroupKey::Block {
            namespace: name.to_owned(),
            cidr: IpNet::default(),
            except: Vec::new(),
        };
        let later = self.groups.range(first..).map(|(key, _)| key);
        later.take_while(
            move |key| matches!(key, GroupKey::Block { namespace, .. } if namespace == name),
        )
    }

    fn new_group(&self, key: &GroupKey) -> Group {
        let mut group = Group::default();
        group.members = match key {
            GroupKey::Namespace(_) | GroupKey::Namespaces(_) => {
                let found = self
                    .namespaces
                    .iter()
                    .filter(|(name, entry)| key.has_namespace(name, &entry.labels));
                found.map(|(_, entry)| entry.id).collect()
            }
            GroupKey::Pods { scope, pods } => {
                let is_selected = |id: &u32| {
                    let identity = self.identities.get(id);
                    identity.is_some_and(|entry| pods.matches(&entry.key.labels))
                };
                for (name, entry) in &self.namespaces {
                    if !scope.has(name, &entry.labels) {
                        continue;
                    }
                    let identities = entry.identities.iter().copied();
                    let found: BTreeSet<u32> = identities.filter(is_selected).collect();
                    if !found.is_empty() {
                        group.identities.insert(name.clone(), found);
                    }
                }
                group.identities.values().flatten().copied().collect()
            }
            GroupKey::Domain(pattern) => {
                let id = self.tables.state.domains.get(pattern);
                id.copied().into_iter().collect()
            }
            GroupKey::Block { namespace, .. } if namespace.is_empty() => self.blocks_in(None, key),
            // Left to `update_block_groups`.
            GroupKey::Block { .. } => BTreeSet::new(),
        };
        group
    }

    fn blocks_in(&self, namespace: Option<u32>, key: &GroupKey) -> BTreeSet<u32> {
        let GroupKey::Block { cidr, .. } = key else {
            return BTreeSet::new();
        };
        // The blocks inside a network sort directly after it.
        let first = Block {
            namespace,
            net: *cidr,
        };
        let later = self.blocks.range(first..);
        let inside = later
            .take_while(|(block, _)| block.namespace == namespace && cidr.contains(&block.net));
        inside
            .filter(|(block, _)| key.has_block(&block.net))
            .map(|(_, entry)| entry.id)
            .collect()
    }

    /// Calls `change` for each address block that a group needs, with the name of its namespace.
    fn change_blocks(&mut self, key: &GroupKey, change: fn(&mut Self, Block, &str)) {
        let GroupKey::Block {
            namespace: name, ..
        } = key
        else {
            return;
        };
        let namespace = (!name.is_empty()).then(|| self.ensure_namespace(name));
        if namespace.is_some() {
            self.stale_blocks.insert(name.clone());
        }
        for net in key.blocks() {
            change(self, Block { namespace, net }, name);
        }
    }

    fn reference_block(&mut self, block: Block, namespace: &str) {
        if let Some(entry) = self.blocks.get_mut(&block) {
            entry.groups += 1;
            return;
        }

        let id = self.allocate_id(&block_text(block.net, namespace));
        self.blocks.insert(block, BlockEntry { id, groups: 1 });
        self.tables.set_block(block, Some(id));
        self.change_groups_of(block, id, |members| members.insert(id));
    }

    fn release_block(&mut self, block: Block, namespace: &str) {
        let Some(entry) = self.blocks.get_mut(&block) else {
            return;
        };
        entry.groups -= 1;
        if entry.groups > 0 {
            return;
        }

        let id = entry.id;
        self.blocks.remove(&block);
        self.tables.set_block(block, None);
        self.change_groups_of(block, id, |members| members.remove(&id));
        self.release_id(id, &block_text(block.net, namespace));
    }

    /// Changes the members of the cluster's groups that have a block. `change` returns whether it
    /// did.
    fn change_groups_of(
        &mut self,
        block: Block,
        id: u32,
        change: impl Fn(&mut BTreeSet<u32>) -> bool,
    ) {
        // A namespace's groups are left to `update_block_groups`.
        if block.namespace.is_some() {
            return;
        }

        // Only a group whose CIDR is the block or one of its supernets can have it.
        let mut changed = Vec::new();
        for net in std::iter::successors(Some(block.net), IpNet::supernet) {
            let first = GroupKey::Block {
                namespace: String::new(),
                cidr: net,
                except: Vec::new(),
            };
            let has_cidr = |key: &GroupKey| match key {
                GroupKey::Block {
                    namespace, cidr, ..
                } => namespace.is_empty() && *cidr == net,
                _ => false,
            };
            let later = self.groups.range_mut(first..);
            for (key, group) in later.take_while(|(key, _)| has_cidr(key)) {
                if key.has_block(&block.net) && change(&mut group.members) {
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

        for (&subject, entry) in &self.subjects {
            if entry.policies.is_disjoint(&policies) {
                continue;
            }
            let dirty = self
                .dirty
                .entry(subject)
                .or_insert_with(|| Dirty::Peers(BTreeSet::new()));
            // `Dirty::All` includes the peer already.
            if let Dirty::Peers(peers) = dirty {
                peers.insert(peer);
            }
        }
        self.uncounted.extend(policies);
    }
}

fn block_text(net: IpNet, namespace: &str) -> String {
    if namespace.is_empty() {
        format!("network {net}")
    } else {
        format!("block {net} of {namespace}")
    }
}

fn domain_text(pattern: &str) -> String {
    shorten(format!("domain {pattern}"))
}
