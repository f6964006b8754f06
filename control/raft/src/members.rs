//! Cluster membership and membership changes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use openraft::async_runtime::WatchReceiver as _;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::{BasicNode, ChangeMembers};
use skep_clock::InstantExt as _;
use skep_store::StoreError;
use tokio::time::{Instant, timeout};

use crate::config::{Metrics, Response};
use crate::message::{Change, Done, Failure, Order, Request};
use crate::running::{REQUEST_TIMEOUT, Running};
use crate::{NodeId, Store};

/// The maximum lag, in entries, at which a new member is promoted to voter.
const LAG_MAX: u64 = 64;
/// How often a member with a full disk resigns. The other members' disks may be full too.
const RESIGN_INTERVAL: Duration = Duration::from_secs(15);

/// A member of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// The member's ID.
    pub id: NodeId,
    /// The peer address, as `host:port`.
    pub address: String,
    /// Whether the member votes. A new member does once it has caught up.
    pub is_voter: bool,
    /// Whether the member is the leader, as far as the queried member knows.
    pub is_leader: bool,
    /// The index of the last applied entry. `None` if the member is unreachable.
    pub applied: Option<u64>,
}

impl Store {
    /// Lists the known members, sorted by ID. Works without a leader.
    ///
    /// # Errors
    /// [`StoreError::Stopped`] after shutdown, [`StoreError::Failed`] if the store has failed.
    pub async fn members(&self) -> Result<Vec<Member>, StoreError> {
        let running = self.running()?;
        let metrics = running.metrics(Metrics::clone);
        let voters: BTreeSet<NodeId> = metrics.membership_config.voter_ids().collect();
        let running = &running;
        let voters = &voters;
        let leader = metrics.current_leader;
        let members = metrics
            .membership_config
            .nodes()
            .map(|(id, node)| async move {
                Member {
                    id: *id,
                    address: node.addr.clone(),
                    is_voter: voters.contains(id),
                    is_leader: leader == Some(*id),
                    applied: running.applied(*id).await,
                }
            });
        Ok(join_all(members).await)
    }

    /// Adds a member that listens at `host:port`. The member is promoted to voter once it has
    /// caught up. For an existing member, updates the address.
    ///
    /// The ID must be new: a member that has lost its disk must rejoin under another ID, because it
    /// no longer knows how it voted.
    ///
    /// # Errors
    /// [`StoreError::Unavailable`] if the cluster has no leader or no quorum.
    pub async fn add_member(&self, id: NodeId, address: &str) -> Result<(), StoreError> {
        self.change(Change::Add(id, address.to_owned())).await
    }

    /// Removes a member, which may be unreachable. A leader first transfers leadership. To replace
    /// a member, add the new one first, and wait until it votes.
    ///
    /// # Errors
    /// [`StoreError::Invalid`] if the remaining voters would have no quorum,
    /// [`StoreError::Unavailable`] if the cluster has no leader or no quorum.
    pub async fn remove_member(&self, id: NodeId) -> Result<(), StoreError> {
        self.change(Change::Remove(id)).await
    }

    /// Transfers leadership. `None` chooses the member with the most up-to-date log.
    ///
    /// # Errors
    /// [`StoreError::Invalid`] for a non-voter, [`StoreError::Unavailable`] on timeout.
    pub async fn transfer_leadership(&self, to: Option<NodeId>) -> Result<(), StoreError> {
        self.change(Change::HandOver(to)).await
    }

    async fn change(&self, change: Change) -> Result<(), StoreError> {
        let running = self.running()?;
        match change {
            // A member never applies its own removal.
            Change::Remove(id) if id == running.node_id => {
                running.ask_leader(Order::Change(change)).await.map(|_| ())
            }
            change => {
                let done = running.ask_leader(Order::Change(change)).await?;
                running.catch_up(done.index).await?;
                running.wait_for_membership(done.index).await
            }
        }
    }
}

/// Reconciles the membership: see [`reconcile`]. A leader with a full disk rejects the writes of
/// all members, so it transfers leadership.
pub(crate) async fn run(running: Arc<Running>) {
    let mut may_resign = Instant::now();
    loop {
        tokio::time::sleep(running.timing.heartbeat).await;
        if running.leads()
            && !running.is_alone()
            && may_resign <= Instant::now()
            && running.space.is_disk_short()
        {
            tracing::warn!(
                dir = %running.space.dir().display(),
                "disk nearly full; transferring leadership"
            );
            if let Err(error) = running.hand_over(None).await {
                tracing::warn!(?error, "failed to transfer leadership");
            }
            may_resign = Instant::now().plus(RESIGN_INTERVAL);
        }
        if let Err(error) = reconcile(&running).await {
            tracing::debug!(?error, "failed to reconcile store membership; will retry");
        }
    }
}

/// Publishes this member's address if it has changed. The leader also finishes a voter change that
/// another leader began, and promotes learners that have caught up.
async fn reconcile(running: &Running) -> Result<(), Failure> {
    let metrics = running.metrics(Metrics::clone);
    let membership = metrics.membership_config.membership();
    let advertised = running.peers.as_ref().map(|peers| &peers.advertise);
    if let (Some(node), Some(advertised)) = (membership.get_node(&running.node_id), advertised)
        && node.addr != *advertised
    {
        let moved = Change::Move(running.node_id, advertised.clone());
        running
            .ask_leader(Order::Change(moved))
            .await
            .map_err(Failure::Final)?;
    }
    if !metrics.state.is_leader() {
        return Ok(());
    }
    let mut voters = BTreeSet::new();
    for id in membership.non_write_voter_ids() {
        // Promoting an unreachable member could cost the cluster its quorum.
        if lag(&metrics, id).is_some_and(|lag| lag <= LAG_MAX)
            && running.applied(id).await.is_some()
        {
            voters.insert(id);
        }
    }
    if !voters.is_empty() || membership.get_joint_config().len() > 1 {
        tracing::info!(added = ?voters, "changing store voters");
        running
            .change_membership(ChangeMembers::AddVoterIds(voters))
            .await?;
    }
    Ok(())
}

/// How many entries a member is behind the leader. `None` if the leader does not know.
fn lag(metrics: &Metrics, id: NodeId) -> Option<u64> {
    let matched = (*metrics.replication.as_ref()?.get(&id)?)?;
    Some(metrics.last_log_index?.saturating_sub(matched.index))
}

impl Running {
    /// The last entry that a member has applied.
    async fn applied(&self, id: NodeId) -> Option<u64> {
        if id == self.node_id {
            return Some(self.state.tip().borrow().index);
        }
        timeout(self.timing.election.start, self.call(id, &Request::Applied))
            .await
            .ok()?
            .ok()
    }

    /// Waits until Raft's metrics, from which members are read, have the membership of this log
    /// index. openraft 0.10 can apply an entry and respond before it updates them.
    async fn wait_for_membership(&self, index: u64) -> Result<(), StoreError> {
        let is_current = |metrics: &Metrics| {
            metrics.membership_config.log_id().map_or(0, |id| id.index) >= index
        };
        let current = self
            .raft
            .wait(Some(REQUEST_TIMEOUT))
            .metrics(is_current, "the new membership")
            .await;
        current
            .map(|_| ())
            .map_err(|error| StoreError::Unavailable {
                reason: error.to_string(),
            })
    }

    /// Changes the membership. Only the leader can.
    pub(crate) async fn change(&self, change: Change) -> Result<Done, Failure> {
        let metrics = self.metrics(Metrics::clone);
        let membership = metrics.membership_config.membership();
        let done = Done {
            index: metrics.membership_config.log_id().map_or(0, |id| id.index),
            response: Response::None,
        };
        let is_member = |id: &NodeId| membership.get_node(id).is_some();
        let (id, changes) = match change {
            Change::HandOver(to) => return self.hand_over(to).await.map(|()| done),
            Change::Move(id, _) if !is_member(&id) => return Ok(done),
            Change::Remove(id) if !is_member(&id) => return Ok(done),
            Change::Add(id, address) | Change::Move(id, address) => {
                if membership
                    .get_node(&id)
                    .is_some_and(|node| node.addr == address)
                {
                    return Ok(done);
                }
                (
                    id,
                    ChangeMembers::SetNodes(BTreeMap::from([(id, BasicNode::new(address))])),
                )
            }
            Change::Remove(id)
                if membership
                    .non_write_voter_ids()
                    .any(|learner| learner == id) =>
            {
                (id, ChangeMembers::RemoveNodes(BTreeSet::from([id])))
            }
            Change::Remove(id) if membership.voter_ids().eq([id]) => {
                return Err(Failure::Final(StoreError::Invalid {
                    reason: format!("member {id} is the only voter"),
                }));
            }
            Change::Remove(id) if !self.has_majority_without(id, membership.voter_ids()).await => {
                let reason = format!(
                    "removing member {id} would lose quorum: remove the unreachable members first"
                );
                return Err(Failure::Final(StoreError::Invalid { reason }));
            }
            Change::Remove(id) if id == self.node_id => {
                self.hand_over(None).await?;
                return Err(Failure::Retry("leadership has changed".to_owned()));
            }
            Change::Remove(id) => (id, ChangeMembers::RemoveVoters(BTreeSet::from([id]))),
        };
        tracing::info!(member = id, ?changes, "changing store membership");
        self.change_membership(changes).await
    }

    /// A removal needs a majority of the remaining voters, and cannot be undone once begun.
    async fn has_majority_without(
        &self,
        leaving: NodeId,
        voters: impl Iterator<Item = NodeId>,
    ) -> bool {
        let answers = join_all(
            voters
                .filter(|id| *id != leaving)
                .map(|id| self.applied(id)),
        )
        .await;
        2 * answers.iter().flatten().count() > answers.len()
    }

    async fn change_membership(
        &self,
        changes: ChangeMembers<NodeId, BasicNode>,
    ) -> Result<Done, Failure> {
        let is_leaving = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            let next = metrics
                .membership_config
                .membership()
                .get_joint_config()
                .last()
                .cloned();
            next.is_some_and(|voters| !voters.contains(&self.node_id))
        };
        if is_leaving {
            // This member was elected while it was being removed. openraft fails if a leader that
            // is not a member changes the membership.
            self.hand_over(None).await?;
            return Err(Failure::Retry("leadership has changed".to_owned()));
        }
        let _writing = self.writing.read().await;
        let Ok(changed) =
            timeout(REQUEST_TIMEOUT, self.raft.change_membership(changes, false)).await
        else {
            return Err(Failure::Retry("timed out waiting for a quorum".to_owned()));
        };
        match changed {
            Ok(written) => {
                // Otherwise the next change would be checked against the previous membership.
                self.wait_for_membership(written.log_id.index)
                    .await
                    .map_err(Failure::Final)?;
                Ok(Done {
                    index: written.log_id.index,
                    response: written.data,
                })
            }
            Err(RaftError::Fatal(fatal)) => Err(Failure::Final(StoreError::Failed {
                reason: fatal.to_string(),
            })),
            Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(
                error @ (ChangeMembershipError::EmptyMembership(_)
                | ChangeMembershipError::LearnerNotFound(_)),
            ))) => Err(Failure::Final(StoreError::Invalid {
                reason: error.to_string(),
            })),
            Err(error) => Err(Failure::Retry(error.to_string())),
        }
    }

    /// Transfers leadership. Members of Skep 0.2 do not know openraft's request for this, but an
    /// up-to-date follower that starts an election gets the leader's vote, and soon the others'.
    /// Writes are blocked meanwhile, so that a follower can catch up.
    pub(crate) async fn hand_over(&self, to: Option<NodeId>) -> Result<(), Failure> {
        let _nobody_writes = self.writing.write().await;
        let metrics = self.metrics(Metrics::clone);
        let mut others: Vec<NodeId> = metrics
            .membership_config
            .voter_ids()
            .filter(|id| *id != self.node_id)
            .collect();
        others.sort_by_key(|id| lag(&metrics, *id).unwrap_or(u64::MAX));
        match to {
            Some(to) if to == self.node_id => return Ok(()),
            Some(to) if !others.contains(&to) => {
                return Err(Failure::Final(StoreError::Invalid {
                    reason: format!("member {to} is not a voter"),
                }));
            }
            Some(to) => others = vec![to],
            None if others.is_empty() => return Ok(()),
            None => {}
        }
        let time_limit = self.timing.election.start;
        let elected = |metrics: &Metrics| {
            metrics
                .current_leader
                .is_some_and(|leader| leader != self.node_id)
        };
        for next in others {
            // The candidate can only win with the whole log.
            let has_all =
                |metrics: &Metrics| !metrics.state.is_leader() || lag(metrics, next) == Some(0);
            if self
                .raft
                .wait(Some(time_limit))
                .metrics(has_all, "the whole log")
                .await
                .is_err()
            {
                continue;
            }
            // If this fails, Raft has stopped, and the requests below fail.
            let _stopped = self.raft.trigger().heartbeat().await;
            // In a large cluster the first attempt fails, because most members have just heard from
            // this leader. The second one comes before any election timeout expires.
            for _ in 0..3 {
                let Ok(Ok(())) =
                    timeout(time_limit, self.call::<()>(next, &Request::Campaign)).await
                else {
                    break;
                };
                let pause = self.timing.lease().saturating_add(skep_clock::fraction(
                    self.timing.heartbeat,
                    1,
                    2,
                ));
                let leader = match self
                    .raft
                    .wait(Some(pause))
                    .metrics(elected, "another leader")
                    .await
                {
                    Ok(metrics) => metrics.current_leader,
                    Err(_) => continue,
                };
                tracing::info!(member = leader, "transferred store leadership");
                return match to {
                    Some(to) if leader != Some(to) => {
                        Err(Failure::Retry("another member won the election".to_owned()))
                    }
                    _ => Ok(()),
                };
            }
        }
        Err(Failure::Final(StoreError::Unavailable {
            reason: "failed to transfer leadership".to_owned(),
        }))
    }
}
