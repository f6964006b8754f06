//! The network's state at one revision, and the nodes that follow it. No I/O.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use skep_netmodel::{ObjectName, is_tombstone};
use skep_netstream::v1::{Commit, Entry, FollowRequest, Kind, Partial};
use skep_netstream::{Key, Tombstones, hash, namespace_value};
use tokio::time::Instant;

use crate::cluster_policies::ClusterPolicies;
use crate::departed::Departed;
use crate::follower::Follower;
use crate::history::History;
use crate::interest::{Effect, Interest, NodeId, PodRecord};
use crate::log::Log;
use crate::progress::Progress;
use crate::record::{Encoded, Object, Record};
use crate::services::{Services, service_key};

#[derive(Default)]
pub(crate) struct State {
    /// All changes up to this revision are applied. 0 before the initial list.
    pub(crate) revision: u64,
    /// The revision of the last change of an entry.
    pub(crate) changed: u64,
    /// The revision that was in force on all live nodes at the last evaluation.
    pub(crate) floor: u64,
    /// The same, except for the namespaces that some are behind with.
    pub(crate) partial_floor: Partial,
    pub(crate) log: Log,
    pub(crate) interest: Interest,
    pub(crate) cluster_policies: ClusterPolicies,
    pub(crate) departed: Departed,
    /// When the tombstones among the pods of `interest` end.
    pub(crate) tombstones: Tombstones,
    pub(crate) services: Services,
    pub(crate) history: History,
    pub(crate) nodes: HashMap<NodeId, Progress>,
    pub(crate) followers: HashMap<NodeId, Follower>,
    /// The names of the API servers' own Leases.
    pub(crate) servers: HashSet<String>,
    /// The names of the Leases with reports, and when each last changed.
    pub(crate) reports: HashMap<String, Instant>,
}

impl State {
    /// Applies the changes up to `revision`.
    pub(crate) fn apply(&mut self, records: Vec<Record>, revision: u64, now: Instant) {
        let is_initial = self.revision == 0;
        for record in records {
            // Nodes have been told that they have everything up to `self.revision`.
            let at = record.revision.max(self.revision + 1);
            if self.apply_one(record, (at, revision), now) {
                self.changed = self.changed.max(at);
            }
        }
        // No timer is needed, because the servers' Leases keep the revisions coming.
        for name in self.tombstones.expire(now) {
            if self.set_pod(name, None, now) {
                self.changed = revision;
            }
        }
        self.revision = revision;
        if is_initial {
            // Deletions from before the list are unknown.
            (self.log.floor, self.changed) = (revision, revision);
        }
    }

    /// The next update of a node's stream `serial`, if the node is owed one.
    pub(crate) fn flush(&mut self, node: NodeId, serial: u64) -> Option<(Vec<Bytes>, Commit)> {
        let follower = self
            .followers
            .get_mut(&node)
            .filter(|follower| follower.serial == serial)?;
        follower.flush(node, (&self.log, &self.interest), self.revision)
    }

    /// Records an acknowledgement. Returns the age of the oldest change that it covers.
    pub(crate) fn ack(
        &mut self,
        node: NodeId,
        serial: u64,
        ack: FollowRequest,
        now: Instant,
    ) -> Option<Duration> {
        let follower = self
            .followers
            .get_mut(&node)
            .filter(|follower| follower.serial == serial)?;
        follower.set_partial(ack.partial);
        let lag = follower.ack(ack.revision, now)?;
        self.nodes
            .entry(node)
            .and_modify(|progress| progress.lag = Some(lag));
        Some(lag)
    }

    /// Replaces a node's stream. The node may have rebooted, so nothing is known of its kernel.
    pub(crate) fn connect(&mut self, node: NodeId, follower: Follower) {
        self.followers.insert(node, follower);
        self.nodes
            .entry(node)
            .and_modify(|progress| (progress.known, progress.partial) = (0, None));
    }

    pub(crate) fn disconnect(&mut self, node: NodeId, serial: u64) {
        if self
            .followers
            .get(&node)
            .is_some_and(|follower| follower.serial == serial)
        {
            let known = self.in_force(node);
            self.nodes
                .entry(node)
                .and_modify(|progress| progress.known = known);
            self.followers.remove(&node);
        }
    }

    /// Records that connections on a node wait for a Service's first ready endpoint.
    pub(crate) fn record_wake(&mut self, node: NodeId, namespace: &str, service: &str) {
        self.followers
            .entry(node)
            .and_modify(|it| it.record_wake(service_key(namespace, service)));
    }

    /// Whether another server may need this one's report.
    pub(crate) fn has_peers(&self) -> bool {
        self.servers.len() > 1 || self.reports.len() > 1
    }

    /// Returns whether an entry has changed. `latest` is the revision after all records.
    fn apply_one(
        &mut self,
        Record { name, object, .. }: Record,
        (at, latest): (u64, u64),
        now: Instant,
    ) -> bool {
        let followers = &mut self.followers;
        let notify = &mut |node, effect| notify_followers(followers, node, effect, now);
        match object {
            Object::Namespace(labels) => {
                self.interest.set_namespace(&name.name, labels, notify);
                self.set_namespace_entry(&name.name, at, now)
            }
            Object::Node(node) => {
                let (entry, record) = node.unzip();
                let id = hash(&name.name);
                let (record, peer) = record.unzip();
                let mut is_changed = false;
                for (name, policy) in self.cluster_policies.set_node(&name.name, peer) {
                    is_changed |= self
                        .interest
                        .set_policy(name, Some(policy), notify)
                        .is_some();
                }
                match record {
                    Some(record) => {
                        self.nodes
                            .entry(id)
                            .or_insert_with(|| Progress::new(name.name.clone(), record))
                            .record = record;
                    }
                    None => drop(self.nodes.remove(&id)),
                }
                self.log.set(Key::new(Kind::Node, name), entry, at, now) || is_changed
            }
            Object::Service(service, change) => {
                let (entry, selector) = service.unzip();
                self.services
                    .set_selector(&name, selector.unwrap_or_default());
                self.history.set_exists(&name, entry.is_some());
                change
                    .into_iter()
                    .for_each(|change| self.history.push(&name, change));
                self.log.set(Key::new(Kind::Service, name), entry, at, now)
            }
            Object::Slice(slice, change) => {
                let (entry, record) = slice.unzip();
                if let Some(service) = record
                    .as_ref()
                    .and_then(|new| self.services.newly_ready(&name, new))
                {
                    self.followers
                        .values()
                        .for_each(|follower| follower.notify_ready(service));
                }
                if let Some((service, change)) = self.services.set_slice(&name, record).zip(change)
                {
                    self.history.push(&service, change);
                }
                self.log.set(Key::new(Kind::Slice, name), entry, at, now)
            }
            Object::Pod(pod) => self.set_pod(name, pod, now),
            Object::DeletedPod => {
                // The tombstone comes first, so that the pod's policies stay with its node.
                if let Some((name, tombstone)) = self.add_tombstone(&name, now) {
                    self.set_pod(name, Some(tombstone), now);
                }
                self.set_pod(name, None, now)
            }
            Object::Policy(policy) => {
                let namespaces = self.interest.set_policy(name, policy, notify);
                self.set_namespace_entries(namespaces, at, now)
            }
            Object::ClusterPolicy(policy) => {
                let policy = self
                    .cluster_policies
                    .set_policy(&name, policy.map(|policy| *policy));
                let namespaces = self.interest.set_policy(name, policy, notify);
                self.set_namespace_entries(namespaces, at, now)
            }
            Object::Egress(namespaces) => self.interest.set_egress(&name.name, namespaces, notify),
            Object::ServerLease { exists } => {
                self.servers.remove(&name.name);
                self.servers.extend(exists.then_some(name.name));
                false
            }
            Object::Report(report) => {
                report
                    .iter()
                    .for_each(|report| self.apply_report(report, latest, now));
                self.reports.remove(&name.name);
                self.reports.extend(report.map(|_| (name.name, now)));
                false
            }
        }
    }

    /// Sets a pod or a tombstone. Returns whether its entry has changed.
    fn set_pod(&mut self, name: ObjectName, pod: Option<PodRecord>, now: Instant) -> bool {
        let addresses = pod.as_ref().map(|new| &new.addresses);
        let has_left =
            |old: &&PodRecord| !old.addresses.is_empty() && addresses != Some(&old.addresses);
        if let Some(old) = self.interest.pod(&name).filter(has_left)
            && !is_tombstone(&name)
        {
            self.departed.push(&name, old, now);
        }

        let notify = &mut |node, effect| notify_followers(&mut self.followers, node, effect, now);
        self.interest.set_pod(name, pod, notify)
    }

    /// The tombstone for a pod that is being deleted. A pod that has ended has no record.
    fn add_tombstone(&mut self, pod: &ObjectName, now: Instant) -> Option<(ObjectName, PodRecord)> {
        let last = self.interest.peer(pod)?;
        let entry = Entry::decode(last.entry.bytes.clone()).ok()?;
        let entry = self.tombstones.add(entry, last.uid, now)?;
        let record = PodRecord {
            entry: Encoded::of(&entry)?,
            ..last.clone()
        };
        Some((ObjectName::new(entry.namespace, entry.name), record))
    }

    /// Takes the result of [`Interest::set_policy`]. Returns whether the policy has changed.
    fn set_namespace_entries(&mut self, names: Option<Vec<String>>, at: u64, now: Instant) -> bool {
        for name in names.iter().flatten() {
            self.set_namespace_entry(name, at, now);
        }
        names.is_some()
    }

    fn set_namespace_entry(&mut self, name: &str, at: u64, now: Instant) -> bool {
        let key = Key::new(Kind::Namespace, ObjectName::new("", name));
        let labels = self.interest.namespace_labels(name);
        let value = labels.map(|labels| namespace_value(labels, self.interest.has_policies(name)));
        let entry = Encoded::of(&key.entry(value, at));
        self.log.set(key, entry, at, now)
    }
}

/// Passes an effect to the stream of one node, or to all streams.
fn notify_followers(
    followers: &mut HashMap<NodeId, Follower>,
    node: Option<NodeId>,
    effect: Effect,
    now: Instant,
) {
    if let Some(node) = node {
        followers
            .entry(node)
            .and_modify(|it| it.notify(effect, now));
        return;
    }
    for follower in followers.values_mut() {
        follower.notify(effect.clone(), now);
    }
}

#[cfg(test)]
mod tests;
