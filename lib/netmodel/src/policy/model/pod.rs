//! Pods, with their identities and addresses, and the endpoints of this node.

use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;

use super::{Dirty, IdentityEntry, ON_OTHER_NODE, PodEntry, PolicyModel, Subject};
use crate::identity::{Identity, shorten};
use crate::policy::{Enforcement, PeerIds};
use crate::tombstone::{is_tombstone, pod_of};
use crate::{ObjectName, Problem};

impl PolicyModel {
    /// Adds or updates a Pod or a [tombstone](crate::tombstone_name). Pods with `hostNetwork`, and
    /// those that have ended, have no address of their own.
    pub fn upsert_pod(&mut self, pod: &Pod) {
        let meta = &pod.metadata;
        let (Some(namespace), Some(name)) = (&meta.namespace, &meta.name) else {
            return;
        };
        let name = ObjectName::new(namespace, name);
        let on_host = pod
            .spec
            .as_ref()
            .is_some_and(|spec| spec.host_network == Some(true));
        let phase = pod
            .status
            .as_ref()
            .and_then(|status| status.phase.as_deref());
        if on_host || matches!(phase, Some("Succeeded" | "Failed")) {
            self.drop_pod(&name);
        } else {
            let addresses = self.addresses_of(pod, &name);
            let is_remote = meta
                .annotations
                .as_ref()
                .is_some_and(|all| all.contains_key(ON_OTHER_NODE));
            self.set_pod(name, Identity::of(namespace, pod), addresses, is_remote);
        }
        self.compile();
    }

    /// Removes a Pod.
    pub fn remove_pod(&mut self, namespace: &str, name: &str) {
        self.drop_pod(&ObjectName::new(namespace, name));
        self.compile();
    }

    /// Records that a pod of this node got an address. Its status shows it only when the pod runs.
    pub fn attach(&mut self, address: IpAddr, namespace: &str, name: &str) {
        let owner = self.sandbox_owner(address, ObjectName::new(namespace, name));
        self.attach_to(address, &owner);
    }

    /// Records that a pod of this node released an address.
    pub fn detach(&mut self, address: IpAddr) {
        self.detach_address(address);
        self.compile();
    }

    /// The identity of a pod, unless it is on another node.
    pub(super) fn local_identity(&self, pod: &ObjectName) -> Option<u32> {
        self.pods
            .get(pod)
            .filter(|entry| !entry.is_remote)
            .map(|entry| entry.identity)
    }

    /// The pod or tombstone that owns an address by its status.
    pub(super) fn claimant(&self, address: IpAddr) -> Option<&ObjectName> {
        self.owners.get(&address)?.last()
    }

    fn attach_to(&mut self, address: IpAddr, pod: &ObjectName) {
        self.detach_address(address);
        self.attached.insert(address, pod.clone());
        if let Some(identity) = self.local_identity(pod) {
            self.add_subject(identity);
        }
        self.claim(address, pod);
        self.compile();
        self.refresh_endpoint(address);
    }

    /// Whose identity the sandbox at an address has: that of `pod`, or of a tombstone of that name.
    /// A replacement may have the name too, so the address in the status tells them apart.
    fn sandbox_owner(&self, address: IpAddr, pod: ObjectName) -> ObjectName {
        let has_address = |name: &ObjectName| {
            let entry = self.pods.get(name);
            entry.is_some_and(|it| !it.is_remote && it.addresses.contains(&address))
        };
        if has_address(&pod) {
            return pod;
        }

        let mut claimants = self.owners.get(&address).into_iter().flatten();
        let tombstone = claimants.find(|name| pod_of(name) == pod && has_address(name));
        tombstone.cloned().unwrap_or(pod)
    }

    /// Moves the sandboxes at some addresses between their pods and those pods' tombstones.
    fn refresh_sandboxes<'a>(&mut self, addresses: impl IntoIterator<Item = &'a IpAddr>) {
        for &address in addresses {
            let Some(current) = self.attached.get(&address) else {
                continue;
            };
            let owner = self.sandbox_owner(address, pod_of(current));
            if owner != *current {
                self.attach_to(address, &owner);
            }
        }
    }

    fn addresses_of(&mut self, pod: &Pod, name: &ObjectName) -> Vec<IpAddr> {
        let status = pod.status.as_ref();
        let listed = status
            .into_iter()
            .flat_map(|status| status.pod_ips.iter().flatten())
            .map(|one| &one.ip);
        let mut texts: Vec<&String> = listed.collect();
        // An older kubelet reports only `podIP`.
        if texts.is_empty() {
            texts.extend(status.and_then(|status| status.pod_ip.as_ref()));
        }
        let mut addresses = Vec::new();
        let mut problems = Vec::new();
        for text in texts {
            match text.parse() {
                Ok(address) => addresses.push(address),
                Err(_) => {
                    problems.push(Problem::new("Pod", name, "status.podIPs".to_owned(), text));
                }
            }
        }
        self.problem(problems);
        addresses
    }

    fn set_pod(
        &mut self,
        name: ObjectName,
        identity: Identity,
        addresses: Vec<IpAddr>,
        is_remote: bool,
    ) {
        let was_local = self.local_identity(&name);
        let before = self
            .pods
            .get(&name)
            .map(|entry| (entry.identity, entry.addresses.clone()));
        let same = |it: &u32| {
            self.identities
                .get(it)
                .is_some_and(|entry| *entry.key == identity)
        };
        // Most updates change only the status, and keep the identity.
        let kept = before.as_ref().map(|(it, _)| *it).filter(same);
        let id = kept.unwrap_or_else(|| self.acquire_identity(identity));
        self.pods.insert(
            name.clone(),
            PodEntry {
                identity: id,
                addresses: addresses.clone(),
                is_remote,
            },
        );

        if was_local != self.local_identity(&name) {
            self.move_endpoints(&name, was_local, self.local_identity(&name));
        }

        let (old_id, old) = before.unzip();
        let old = old.unwrap_or_default();
        for address in old.iter().filter(|address| !addresses.contains(address)) {
            self.unclaim(*address, &name);
        }
        for address in &addresses {
            // A new identity must be written for the old addresses too.
            if kept.is_none() || !old.contains(address) {
                self.claim(*address, &name);
            }
        }
        self.refresh_sandboxes(old.iter().chain(&addresses));
        // Last, so that no address or endpoint refers to a released id.
        if let Some(old_id) = old_id.filter(|old| *old != id) {
            self.release_identity(old_id);
        }
    }

    fn drop_pod(&mut self, name: &ObjectName) {
        let Some(entry) = self.pods.remove(name) else {
            return;
        };
        for address in &entry.addresses {
            self.unclaim(*address, name);
        }
        self.move_endpoints(name, (!entry.is_remote).then_some(entry.identity), None);
        self.refresh_sandboxes(&entry.addresses);
        self.release_identity(entry.identity);
    }

    fn acquire_identity(&mut self, identity: Identity) -> u32 {
        if let Some(&id) = self.identity_ids.get(&identity) {
            if let Some(entry) = self.identities.get_mut(&id) {
                entry.pods += 1;
            }
            return id;
        }

        let namespace = identity.namespace.clone();
        self.ensure_namespace(&namespace);
        let text = shorten(identity.to_string());
        let id = self.allocate_id(&text);
        let key = Arc::new(identity);
        self.identity_ids.insert(Arc::clone(&key), id);
        self.identities
            .insert(id, IdentityEntry { key, text, pods: 1 });
        if let Some(entry) = self.namespaces.get_mut(&namespace) {
            entry.identities.insert(id);
        }
        self.add_to_groups(id);
        self.note_host_ports(id, true);
        id
    }

    fn release_identity(&mut self, id: u32) {
        let Some(entry) = self.identities.get_mut(&id) else {
            return;
        };
        entry.pods -= 1;
        if entry.pods > 0 {
            return;
        }

        self.note_host_ports(id, false);
        let Some(entry) = self.identities.remove(&id) else {
            return;
        };
        self.remove_from_groups(&entry.key.namespace, id);
        self.identity_ids.remove(&entry.key);
        if let Some(namespace) = self.namespaces.get_mut(&entry.key.namespace) {
            namespace.identities.remove(&id);
        }
        self.drop_namespace_if_unused(&entry.key.namespace);
        self.release_id(id, &entry.text);
    }

    /// Records a pod's claim to an address. The latest claim wins, except for addresses that this
    /// node has assigned.
    fn claim(&mut self, address: IpAddr, pod: &ObjectName) {
        let owners = self.owners.entry(address).or_default();
        owners.retain(|one| one != pod);
        // A pod may have been deleted long after it lost the address.
        let place = if is_tombstone(pod) {
            owners.partition_point(is_tombstone)
        } else {
            owners.len()
        };
        owners.insert(place, pod.clone());
        self.refresh_peer(address);
    }

    fn unclaim(&mut self, address: IpAddr, pod: &ObjectName) {
        // A status may lack an address that this node has assigned.
        if self.attached.get(&address) == Some(pod) {
            return;
        }
        if let Some(owners) = self.owners.get_mut(&address) {
            owners.retain(|one| one != pod);
            if owners.is_empty() {
                self.owners.remove(&address);
            }
        }
        self.refresh_peer(address);
    }

    fn refresh_peer(&mut self, address: IpAddr) {
        let (identity, is_deleted) = match self.attached.get(&address) {
            // While the sandbox exists, no other pod can have its address.
            Some(pod) => (self.local_identity(pod), false),
            None => {
                let claimant = self.claimant(address);
                let entry = claimant.and_then(|pod| self.pods.get(pod));
                (
                    entry.map(|it| it.identity),
                    claimant.is_some_and(is_tombstone),
                )
            }
        };
        let ids = identity.and_then(|identity| {
            let namespace = self
                .namespaces
                .get(&self.identities.get(&identity)?.key.namespace)?
                .id;
            Some(PeerIds {
                identity,
                namespace,
                is_deleted,
            })
        });
        self.tables.set_peer(address, ids);
    }

    fn detach_address(&mut self, address: IpAddr) {
        let Some(pod) = self.attached.remove(&address) else {
            return;
        };
        if let Some(identity) = self.local_identity(&pod) {
            self.remove_subject(identity);
        }
        self.tables.set_endpoint(address, None);
        self.unclaim(address, &pod);
    }

    /// Updates a pod of this node whose identity has changed.
    fn move_endpoints(&mut self, pod: &ObjectName, from: Option<u32>, to: Option<u32>) {
        let addresses: Vec<IpAddr> = self
            .attached
            .iter()
            .filter(|(_, name)| *name == pod)
            .map(|(address, _)| *address)
            .collect();
        for address in addresses {
            if let Some(to) = to {
                self.add_subject(to);
            }
            if let Some(from) = from {
                self.remove_subject(from);
            }
            // The new identity's rows must exist before the endpoint uses them.
            self.compile();
            self.refresh_peer(address);
            self.refresh_endpoint(address);
        }
    }

    fn add_subject(&mut self, identity: u32) {
        let policies = self.policies_for(identity);
        let subject = self.subjects.entry(identity).or_insert_with(|| Subject {
            policies,
            ..Subject::default()
        });
        subject.attached += 1;
        if subject.attached == 1 {
            self.uncounted.extend(subject.policies.iter().cloned());
            self.dirty.insert(identity, Dirty::All);
        }
    }

    fn remove_subject(&mut self, identity: u32) {
        let Some(subject) = self.subjects.get_mut(&identity) else {
            return;
        };
        subject.attached -= 1;
        if subject.attached == 0 {
            self.uncounted.append(&mut subject.policies);
            self.subjects.remove(&identity);
            // Compiling an identity that is no subject removes its rows.
            self.dirty.insert(identity, Dirty::All);
        }
    }

    /// As long as a pod is unknown, all its traffic is denied, unless no policy can select it.
    fn refresh_endpoint(&mut self, address: IpAddr) {
        let Some(pod) = self.attached.get(&address) else {
            return;
        };
        let subject = self
            .local_identity(pod)
            .and_then(|id| self.subjects.get(&id));
        let first = ObjectName::new(&pod.namespace, "");
        let enforced = match subject {
            Some(subject) => subject.enforced,
            None if !self.complete => Enforcement::BOTH,
            None if self
                .namespaces
                .get(&pod.namespace)
                .is_some_and(|entry| entry.has_policies) =>
            {
                Enforcement::BOTH
            }
            None if self
                .policies
                .range(first..)
                .next()
                .is_some_and(|(name, _)| name.namespace == pod.namespace) =>
            {
                Enforcement::BOTH
            }
            None => Enforcement::default(),
        };
        self.tables.set_endpoint(address, Some(enforced));
    }

    pub(super) fn refresh_endpoints(&mut self, of: impl Fn(&ObjectName) -> bool) {
        let addresses: Vec<IpAddr> = self
            .attached
            .iter()
            .filter(|(_, pod)| of(pod))
            .map(|(address, _)| *address)
            .collect();
        addresses
            .into_iter()
            .for_each(|address| self.refresh_endpoint(address));
    }

    pub(super) fn refresh_endpoints_of(&mut self, identity: u32) {
        let has = |name: &ObjectName| {
            self.pods
                .get(name)
                .is_some_and(|entry| entry.identity == identity)
        };
        let addresses: Vec<IpAddr> = self
            .attached
            .iter()
            .filter(|(_, pod)| has(pod))
            .map(|(address, _)| *address)
            .collect();
        addresses
            .into_iter()
            .for_each(|address| self.refresh_endpoint(address));
    }
}
