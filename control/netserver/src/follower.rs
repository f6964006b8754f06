//! A node's stream at this server: what it was sent, what it is owed, and what it has acknowledged.

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use skep_netmodel::is_tombstone;
use skep_netstream::Key;
use skep_netstream::v1::{Commit, FollowRequest, Hashes, Kind, Partial};
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::interest::{Effect, Groups, Interest, Name, NodeId};
use crate::log::{Delta, Log, deletion};

/// Changed pods and policies that a server remembers for a node that does not read. Beyond this,
/// the node gets all its pods and policies again.
#[doc(alias = "limit")]
const CHANGED_MAX: usize = 4_096;
/// Unacknowledged updates whose times are kept. Later ones count as part of the last.
const IN_FLIGHT_MAX: usize = 16;
/// The most recently woken Services that are remembered for a node.
const WOKEN_MAX: usize = 64;

pub(crate) struct Follower {
    /// Distinguishes the node's streams.
    pub(crate) serial: u64,
    /// Notified when the node is owed a private entry.
    pub(crate) wake: Arc<Notify>,
    /// Notified when connections on the node may be waiting for the next update.
    pub(crate) urgent: Arc<Notify>,
    /// The keys of the Services that the node has asked to wake, oldest first.
    woken: VecDeque<u64>,
    /// The node's first request, until the first update.
    hello: Option<FollowRequest>,
    accepts_patches: bool,
    /// The revisions of the last update and of the last acknowledgement.
    sent: u64,
    acked: u64,
    /// A later revision that the node has acknowledged for most namespaces.
    partial: Option<Partial>,
    /// The groups whose members the node has. `None` if it needs all private entries.
    groups: Option<Groups>,
    /// Whether it has pods of groups that are no longer in `groups`.
    has_left: bool,
    pods: HashSet<Name>,
    policies: HashSet<Name>,
    /// When the server saw the oldest private change that is not sent.
    since: Option<Instant>,
    /// The revision of each unacknowledged update, and when the server saw its oldest change.
    in_flight: VecDeque<(u64, Instant)>,
    /// Ends the stream when the follower is removed.
    _end: DropGuard,
}

impl Follower {
    pub(crate) fn new(serial: u64, hello: FollowRequest, end: CancellationToken) -> Self {
        let (wake, has_left, pods, policies, in_flight) = Default::default();
        let accepts_patches = hello.accepts_patches;
        let hello = Some(FollowRequest {
            partial: None,
            ..hello
        });
        let _end = end.drop_guard();
        Self {
            serial,
            wake,
            urgent: Arc::default(),
            woken: VecDeque::new(),
            hello,
            accepts_patches,
            sent: 0,
            acked: 0,
            partial: None,
            groups: None,
            has_left,
            pods,
            policies,
            since: None,
            in_flight,
            _end,
        }
    }

    pub(crate) fn notify(&mut self, effect: Effect, now: Instant) {
        match effect {
            _ if self.groups.is_none() => {}
            Effect::Pod(name) => drop(self.pods.replace(name)),
            Effect::Policy(name) => drop(self.policies.replace(name)),
            Effect::Left(group) => {
                self.has_left |= self.groups.as_mut().is_some_and(|all| all.remove(&group));
            }
            Effect::All => self.groups = None,
        }
        if self.groups.is_none() || self.pods.len() + self.policies.len() > CHANGED_MAX {
            (self.groups, self.pods, self.policies) = Default::default();
        }
        self.since.get_or_insert(now);
        self.wake.notify_one();
    }

    pub(crate) fn record_wake(&mut self, service: u64) {
        self.woken.retain(|it| *it != service);
        if self.woken.len() == WOKEN_MAX {
            self.woken.pop_front();
        }
        self.woken.push_back(service);
    }

    /// Makes the next update urgent if the node has asked to wake this Service.
    pub(crate) fn notify_ready(&self, service: u64) {
        if self.woken.contains(&service) {
            self.urgent.notify_one();
        }
    }

    /// The revision that is in force on the node, when the server is at `revision`.
    pub(crate) fn in_force(&self, log: &Log, revision: u64) -> u64 {
        if self.is_owed(log) || self.acked < self.sent {
            self.acked
        } else {
            revision
        }
    }

    /// The same for the namespaces that are not behind, if the node has named some.
    pub(crate) fn partial(&self, log: &Log, revision: u64) -> Option<Partial> {
        let partial = self.partial.clone()?;
        Some(if self.is_owed(log) || partial.revision < self.sent {
            partial
        } else {
            Partial {
                revision,
                ..partial
            }
        })
    }

    pub(crate) fn set_partial(&mut self, partial: Option<Partial>) {
        self.partial = partial.map(|partial| Partial::whole(self.sent).and(partial));
    }

    /// Whether the next update has to find the members of groups.
    pub(crate) fn needs_selectors(&self) -> bool {
        self.groups.is_none() || !self.policies.is_empty()
    }

    /// When the server saw the oldest change that the node has not acknowledged.
    pub(crate) fn behind_since(&self, log: &Log) -> Option<Instant> {
        let shared = log.first_after(self.sent).filter(|_| self.hello.is_none());
        self.in_flight
            .front()
            .map(|(_, since)| *since)
            .into_iter()
            .chain(shared)
            .chain(self.since)
            .min()
    }

    /// Records an acknowledgement. Returns the age of the oldest change that it covers.
    pub(crate) fn ack(&mut self, revision: u64, now: Instant) -> Option<Duration> {
        self.acked = revision.min(self.sent);
        let covered = self
            .in_flight
            .partition_point(|(sent, _)| *sent <= self.acked);
        self.in_flight
            .drain(..covered)
            .next()
            .map(|(_, since)| now - since)
    }

    /// The entries and the commit of the next update, if the node is owed one.
    pub(crate) fn flush(
        &mut self,
        node: NodeId,
        (log, interest): (&Log, &Interest),
        revision: u64,
    ) -> Option<(Vec<Bytes>, Commit)> {
        if !self.is_owed(log) {
            return None;
        }
        let Delta {
            mut entries,
            retain: retain_shared,
            since,
        } = match self.hello.take() {
            Some(hello) if hello.digest == log.digest => Delta::default(),
            // A later revision than the server's is from before a restore of the store.
            Some(hello) if hello.revision > revision => Delta {
                since: None,
                ..log.since(0, false)
            },
            Some(hello) => Delta {
                since: None,
                ..log.since(hello.revision, false)
            },
            None if log.head > self.sent => log.since(self.sent, self.accepts_patches),
            None => Delta::default(),
        };
        let retain_private = self.flush_private(node, interest, &mut entries);
        self.sent = revision;
        if let Some(since) = since.into_iter().chain(self.since.take()).min() {
            let merged = (self.in_flight.len() == IN_FLIGHT_MAX)
                .then(|| self.in_flight.pop_back())
                .flatten();
            self.in_flight
                .push_back((revision, merged.map_or(since, |(_, since)| since)));
        }
        Some((
            entries,
            Commit {
                revision,
                digest: log.digest,
                retain_shared,
                retain_private,
            },
        ))
    }

    fn is_owed(&self, log: &Log) -> bool {
        self.groups.is_none() || self.since.is_some() || log.head > self.sent
    }

    /// Appends the private entries. Returns the hashes to retain, if the node must drop pods that
    /// cannot be named any more.
    fn flush_private(
        &mut self,
        node: NodeId,
        interest: &Interest,
        entries: &mut Vec<Bytes>,
    ) -> Option<Hashes> {
        let mut pods = std::mem::take(&mut self.pods);
        let mut policies = std::mem::take(&mut self.policies);
        let former = self.groups.take();
        let has_left = std::mem::take(&mut self.has_left);
        let mut retain = None;
        let groups = match former {
            Some(former) if policies.is_empty() => former,
            Some(former) => {
                let groups = interest.groups_of(node);
                pods.extend(members(interest, groups.difference(&former)));
                retain = has_left.then(|| hashes(node, interest, &groups));
                groups
            }
            None => {
                let groups = interest.groups_of(node);
                let own = interest.own(node);
                pods.extend(members(interest, groups.iter()).chain(own.0.cloned()));
                policies.extend(own.1.cloned());
                retain = Some(Hashes::default());
                groups
            }
        };
        let pod_kind = |name: &Name| {
            if is_tombstone(name) {
                Kind::Tombstone
            } else {
                Kind::Pod
            }
        };
        let pods = pods
            .iter()
            .map(|name| (pod_kind(name), name, interest.pod_for(node, &groups, name)));
        let kind = |name: &Name| {
            if name.is_cluster_scoped() {
                Kind::ClusterPolicy
            } else {
                Kind::Policy
            }
        };
        let policies = policies
            .iter()
            .map(|name| (kind(name), name, interest.policy_for(node, name)));
        entries.extend(pods.chain(policies).map(|(kind, name, entry)| {
            entry.map_or_else(
                || deletion(&Key::new(kind, (**name).clone())),
                |entry| entry.bytes.clone(),
            )
        }));
        self.groups = Some(groups);
        retain
    }
}

/// The members of groups that are peers.
fn members<'a>(
    interest: &'a Interest,
    groups: impl Iterator<Item = &'a Arc<skep_netmodel::PodGroup>>,
) -> impl Iterator<Item = Name> {
    groups
        .flat_map(|group| interest.members(group))
        .filter(|name| interest.member_entry(name).is_some())
        .cloned()
}

/// The hashes of all private entries of a node.
fn hashes(node: NodeId, interest: &Interest, groups: &Groups) -> Hashes {
    let (pods, policies) = interest.own(node);
    let peers = groups
        .iter()
        .flat_map(|group| interest.members(group))
        .filter_map(|name| interest.member_entry(name));
    let pods = pods
        .filter_map(|name| interest.pod(name))
        .map(|pod| &pod.entry);
    let all = peers
        .chain(pods)
        .chain(policies.filter_map(|name| interest.policy_for(node, name)));
    Hashes {
        hashes: all
            .map(|entry| entry.hash)
            .collect::<HashSet<_>>()
            .into_iter()
            .collect(),
    }
}
