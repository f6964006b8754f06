//! The revision in each node's kernel: from its stream at this server, or from another server's
//! report.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use skep_netreport::server::{Lag, NodeLag, NodeState};
use skep_netstream::v1::Partial;
use tokio::time::Instant;

use crate::interest::NodeId;
use crate::peers::{BEHIND_MAX, Report};
use crate::state::State;

/// Nodes that a message names.
const NAMED_MAX: usize = 5;
/// A node counts as connected to another server for this long after a report that has it.
const REPORT_TTL: Duration = Duration::from_secs(6);

/// The facts about a Node that are not in its entry.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NodeRecord {
    pub(crate) is_ready: bool,
    /// Whether it declares that it acknowledges revisions.
    pub(crate) has_feature: bool,
    /// Whether its kubelet is Skep's.
    pub(crate) is_skep: bool,
}

pub(crate) struct Progress {
    pub(crate) name: String,
    pub(crate) record: NodeRecord,
    /// The last revision that is known to have been in force.
    pub(crate) known: u64,
    /// A later one from another server's report.
    pub(crate) partial: Option<Partial>,
    /// The age of the oldest change in its last acknowledgement.
    pub(crate) lag: Option<Duration>,
    /// When another server last reported the node.
    reported: Option<Instant>,
}

impl Progress {
    pub(crate) fn new(name: String, record: NodeRecord) -> Self {
        Self {
            name,
            record,
            known: 0,
            partial: None,
            lag: None,
            reported: None,
        }
    }

    /// Whether pods wait for the node.
    fn is_live(&self) -> bool {
        self.record.is_ready && self.record.has_feature
    }
}

impl State {
    /// The revision that is in force on a node.
    pub(crate) fn in_force(&self, node: NodeId) -> u64 {
        let here = self
            .followers
            .get(&node)
            .map_or(0, |follower| follower.in_force(&self.log, self.revision));
        here.max(self.nodes.get(&node).map_or(0, |progress| progress.known))
    }

    /// The same for the objects of the namespace with this hash, or with `None` for all.
    pub(crate) fn in_force_for(&self, node: NodeId, namespace: Option<u64>) -> u64 {
        self.in_force(node)
            .max(self.partial(node).revision_for(namespace))
    }

    /// The revision that is in force on all these nodes, except for some namespaces.
    pub(crate) fn plan_partial(&self, nodes: impl Iterator<Item = NodeId>) -> Partial {
        nodes
            .map(|node| self.partial(node))
            .fold(Partial::whole(self.revision), Partial::and)
    }

    fn partial(&self, node: NodeId) -> Partial {
        let partial = match self.followers.get(&node) {
            Some(follower) => follower.partial(&self.log, self.revision),
            None => self
                .nodes
                .get(&node)
                .and_then(|progress| progress.partial.clone()),
        };
        let whole = self.in_force(node);
        partial
            .filter(|partial| partial.revision > whole)
            .unwrap_or_else(|| Partial::whole(whole))
    }

    /// The nodes that pods wait for.
    pub(crate) fn live(&self) -> impl Iterator<Item = NodeId> {
        self.nodes
            .iter()
            .filter(|(_, progress)| progress.is_live())
            .map(|(node, _)| *node)
    }

    pub(crate) fn is_live(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(Progress::is_live)
    }

    /// The revision that is in force on all live nodes.
    pub(crate) fn plan_floor(&self) -> u64 {
        self.live()
            .map(|node| self.in_force(node))
            .min()
            .unwrap_or(self.revision)
    }

    /// A sentence that names those of `nodes` that do not have `revision`. `None` if all have it.
    pub(crate) fn late(
        &self,
        nodes: impl Iterator<Item = NodeId>,
        revision: u64,
    ) -> Option<String> {
        let late: HashSet<NodeId> = nodes
            .filter(|node| self.in_force(*node) < revision)
            .collect();
        let mut names: Vec<&str> = late
            .iter()
            .filter_map(|node| Some(self.nodes.get(node)?.name.as_str()))
            .collect();
        names.sort_unstable();
        let list = names[..names.len().min(NAMED_MAX)].join(", ");
        let subject = match names.len() {
            0 => return None,
            1 => format!("node {list} has"),
            2..=NAMED_MAX => format!("nodes {list} have"),
            count => format!("nodes {list} and {} more have", count - NAMED_MAX),
        };
        Some(format!("{subject} not acknowledged revision {revision}"))
    }

    /// This server's nodes, for the other servers.
    pub(crate) fn plan_report(&self, now: Instant) -> Report {
        let mut revisions: Vec<(u64, NodeId)> = self
            .followers
            .iter()
            .map(|(node, it)| (it.in_force(&self.log, self.revision), *node))
            .collect();
        revisions.sort_unstable();
        let behind = revisions
            .partition_point(|(revision, _)| *revision < self.changed)
            .min(BEHIND_MAX);
        let partial = self.plan_partial(self.followers.keys().copied());
        Report {
            partial: (!partial.behind.is_empty()).then_some(partial),
            revision: revisions
                .get(behind)
                .map_or(self.revision, |(revision, _)| *revision),
            behind: revisions[..behind]
                .iter()
                .map(|(revision, node)| (*node, *revision))
                .collect(),
            nodes: revisions
                .iter()
                .map(|(_, node)| (*node, self.lag_of(*node, now)))
                .collect(),
        }
    }

    /// A report stays true, so a revision only rises by it. It counts for at most `revision`, in
    /// case it is from before a restore of the store.
    pub(crate) fn apply_report(&mut self, report: &Report, revision: u64, now: Instant) {
        let behind: HashMap<NodeId, u64> = report.behind.iter().copied().collect();
        for (node, lag) in &report.nodes {
            let Some(progress) = self.nodes.get_mut(node) else {
                continue;
            };
            let reported = behind
                .get(node)
                .map_or(report.revision, |own| *own)
                .min(revision);
            // This server's own report has the nodes that follow it.
            if !self.followers.contains_key(node) {
                (progress.lag, progress.reported) = (*lag, Some(now));
                progress.partial = report
                    .partial
                    .clone()
                    .map(|partial| Partial::whole(revision).and(partial));
            }
            progress.known = progress.known.max(reported);
        }
    }

    pub(crate) fn plan_lag(&self, now: Instant) -> Lag {
        let row = |(&node, progress): (&NodeId, &Progress)| {
            let is_connected = self.followers.contains_key(&node)
                || progress.reported.is_some_and(|at| now - at < REPORT_TTL);
            let revision = self.in_force(node);
            let state = match progress.record {
                NodeRecord {
                    has_feature: false, ..
                } => NodeState::Unsupported,
                NodeRecord {
                    is_ready: false, ..
                } => NodeState::NotReady,
                _ if !is_connected => NodeState::Disconnected,
                _ if revision < self.changed => NodeState::Behind,
                _ => NodeState::Current,
            };
            let lag = match state {
                NodeState::Current | NodeState::Behind => self.lag_of(node, now),
                NodeState::Disconnected => self.log.first_after(revision).map(|since| now - since),
                NodeState::NotReady | NodeState::Unsupported => None,
            };
            NodeLag {
                name: progress.name.clone(),
                state,
                revision,
                lag_ms: lag.map(|it| it.as_secs_f64() * 1e3),
            }
        };
        let mut nodes: Vec<NodeLag> = self.nodes.iter().map(row).collect();
        let lag = |node: &NodeLag| node.lag_ms.unwrap_or(0.0);
        nodes.sort_by(|a, b| {
            a.state
                .cmp(&b.state)
                .then(lag(b).total_cmp(&lag(a)))
                .then_with(|| a.name.cmp(&b.name))
        });
        Lag {
            revision: self.changed,
            nodes,
        }
    }

    fn lag_of(&self, node: NodeId, now: Instant) -> Option<Duration> {
        let since = self
            .followers
            .get(&node)
            .and_then(|follower| follower.behind_since(&self.log));
        since
            .map(|since| now - since)
            .or_else(|| self.nodes.get(&node)?.lag)
    }
}
