//! Heartbeats and elections. openraft has both, but members of Skep 0.2 do not know its pre-vote,
//! and its timeouts are not reproducible in simulations. Without a pre-vote, a member that was
//! partitioned would return with a higher term and depose the leader. A member first asks whether a
//! majority would vote for it (pre-vote, section 9.6 of Ongaro's Raft thesis). Members that still
//! hear from the leader refuse.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt};
use openraft::async_runtime::WatchReceiver as _;
use openraft::storage::RaftLogStorage;
use parking_lot::Mutex;
use skep_clock::fraction;
use skep_telemetry::{Component, Counter, Labels};
use tokio::time::Instant;

use crate::NodeId;
use crate::config::{LogId, Timing};
use crate::log::Log;
use crate::message::Request;
use crate::running::Running;

/// Uses etcd's metric name, so that existing alerts work.
static CHANGES: LazyLock<Counter> = LazyLock::new(|| {
    let help = "Number of store leader changes seen";
    Component::ApiServer
        .registry()
        .counters("etcd_server_leader_changes_seen", help)
        .get_or_create(&Labels::new())
        .clone()
});

/// When this member last heard from a leader, or took part in an election.
pub(crate) struct Contact(Mutex<Instant>);

impl Contact {
    pub(crate) fn new() -> Contact {
        Contact(Mutex::new(Instant::now()))
    }

    pub(crate) fn touch(&self) {
        *self.0.lock() = Instant::now();
    }

    pub(crate) fn age(&self) -> Duration {
        self.0.lock().elapsed()
    }
}

/// Sends heartbeats while this member is the leader, and starts an election on timeout.
pub(crate) async fn run(running: Arc<Running>) {
    let Timing { heartbeat, .. } = running.timing;
    let mut leader = None;
    let mut attempts = 0;
    let mut election_timeout = election_timeout(&running, attempts);
    loop {
        let rest = election_timeout.saturating_sub(running.contact.age());
        tokio::time::sleep(if rest.is_zero() {
            heartbeat
        } else {
            rest.min(heartbeat)
        })
        .await;
        let (is_leader, now, voters) = {
            let metrics = running.raft.metrics();
            let metrics = metrics.borrow_watched();
            let voters = metrics
                .membership_config
                .membership()
                .get_joint_config()
                .clone();
            (metrics.state.is_leader(), metrics.current_leader, voters)
        };
        if now.is_some() && leader != now {
            CHANGES.inc();
            leader = now;
        }
        // An error means that Raft has stopped, which also ends this task.
        let _stopped = if is_leader {
            running.raft.trigger().heartbeat().await
        } else if running.contact.age() >= election_timeout
            && wins_pre_vote(&running, &voters).await
        {
            tracing::info!(
                member = running.node_id,
                "no heartbeat from the leader; starting an election"
            );
            attempts += 1;
            election_timeout = self::election_timeout(&running, attempts);
            running.contact.touch();
            running.raft.trigger().elect(false).await
        } else {
            Ok(())
        };
    }
}

/// The election timeout. The hash spreads it over members and attempts, and keeps simulations
/// deterministic.
fn election_timeout(running: &Running, attempt: u64) -> Duration {
    let mut hasher = DefaultHasher::new();
    (running.node_id, attempt).hash(&mut hasher);
    let election = &running.timing.election;
    let span = election.end.saturating_sub(election.start);
    election
        .start
        .saturating_add(fraction(span, (hasher.finish() % 1024) as u32, 1024))
}

/// Runs a pre-vote among the other voters. A non-voter runs none.
async fn wins_pre_vote(running: &Running, voters: &[BTreeSet<NodeId>]) -> bool {
    if !voters
        .iter()
        .any(|config| config.contains(&running.node_id))
    {
        return false;
    }
    let Ok(last_log_id) = last_log_id(running).await else {
        return false;
    };
    let request = Request::PreVote(last_log_id);
    let time_limit = fraction(running.timing.election.start, 1, 2);
    let others: BTreeSet<NodeId> = voters
        .iter()
        .flatten()
        .copied()
        .filter(|id| *id != running.node_id)
        .collect();
    let ask = |id| {
        let request = &request;
        async move {
            let answer = tokio::time::timeout(time_limit, running.call::<bool>(id, request)).await;
            matches!(answer, Ok(Ok(true))).then_some(id)
        }
    };
    let mut answers: FuturesUnordered<_> = others.into_iter().map(ask).collect();
    let mut granted = BTreeSet::from([running.node_id]);
    while !is_majority(&granted, voters) {
        let Some(answer) = answers.next().await else {
            return false;
        };
        granted.extend(answer);
    }
    true
}

/// Whether a group is a majority of each voter set. A joint configuration has two sets.
fn is_majority(group: &BTreeSet<NodeId>, voters: &[BTreeSet<NodeId>]) -> bool {
    voters
        .iter()
        .all(|config| config.intersection(group).count() > config.len() / 2)
}

/// Whether this member would vote for a candidate whose log ends with `last`.
pub(crate) async fn would_vote(running: &Running, last: Option<LogId>) -> io::Result<bool> {
    // A leader counts as live only while it hears from a majority.
    let acknowledged = running.metrics(|it| {
        it.last_quorum_acked
            .map(|at| openraft::Instant::elapsed(&*at))
    });
    let heard = running
        .contact
        .age()
        .min(acknowledged.unwrap_or(Duration::MAX));
    Ok(heard >= running.timing.lease() && last >= last_log_id(running).await?)
}

async fn last_log_id(running: &Running) -> io::Result<Option<LogId>> {
    Ok(Log::new(running.state.db().clone())
        .get_log_state()
        .await?
        .last_log_id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn joint_configurations_need_two_majorities() {
        let set = |ids: &[NodeId]| ids.iter().copied().collect::<BTreeSet<_>>();
        assert!(is_majority(&set(&[1]), &[set(&[1])]));
        assert!(!is_majority(&set(&[1]), &[set(&[1, 2])]));
        assert!(is_majority(&set(&[1, 3]), &[set(&[1, 2, 3])]));
        let joint = [set(&[1, 2, 3]), set(&[3, 4, 5])];
        assert!(!is_majority(&set(&[1, 2, 4]), &joint));
        assert!(is_majority(&set(&[1, 3, 4]), &joint));
    }
}
