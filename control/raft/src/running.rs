//! The shared state of an open store, and the routing of orders to the leader.

use std::sync::Arc;
use std::time::Duration;

use openraft::ReadPolicy;
use openraft::async_runtime::WatchReceiver as _;
use openraft::errors::{ClientWriteError, LinearizableReadError, RaftError};
use serde::de::DeserializeOwned;
use skep_clock::InstantExt as _;
use skep_store::{LeaseOp, StoreError, Urgency};
use tokio::sync::{RwLock, Semaphore, mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::NodeId;
use crate::ballast::Ballast;
use crate::config::{Command, Config, Metrics, Payload, Response, Timing};
use crate::election::Contact;
use crate::forward::Forwarded;
use crate::machine::Machine;
use crate::message::{Done, Failure, Order, Request, unknown};
use crate::propose::Proposal;
use crate::read_index::Reader;
use crate::space::{Space, SpaceUse};
use crate::state::State;
use crate::transport::{Peers, TransportError};

/// The request timeout, including elections.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// A single member waits only for its disk, which may take arbitrarily long.
const DISK_TIMEOUT: Duration = Duration::from_secs(3600);
const LATE: &str = "timed out waiting for the leader";
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Orders in flight to the leader. A connection carries 250 concurrent requests, and some must
/// remain for votes and reads.
pub(crate) const FORWARDED_MAX: usize = 200;

pub(crate) type Raft = openraft::Raft<Config, Machine>;

pub(crate) struct Running {
    pub(crate) node_id: NodeId,
    pub(crate) raft: Raft,
    pub(crate) state: Arc<State>,
    pub(crate) space: Arc<Space>,
    pub(crate) ballast: Ballast,
    pub(crate) peers: Option<Peers>,
    pub(crate) timing: Timing,
    pub(crate) contact: Contact,
    pub(crate) proposals: mpsc::Sender<Proposal>,
    pub(crate) readers: mpsc::Sender<Reader>,
    pub(crate) forwards: mpsc::Sender<Forwarded>,
    pub(crate) forwarded: Semaphore,
    /// Writers hold a shared lock. The exclusive lock blocks all writes.
    pub(crate) writing: RwLock<()>,
}

pub(crate) struct Closing {
    pub(crate) task: JoinHandle<()>,
    pub(crate) closed: oneshot::Receiver<()>,
    pub(crate) stop: CancellationToken,
}

impl Running {
    /// Reads Raft's current state.
    pub(crate) fn metrics<T>(&self, read: impl FnOnce(&Metrics) -> T) -> T {
        read(&self.raft.metrics().borrow_watched())
    }

    /// Waits until the local state includes all acknowledged writes.
    pub(crate) async fn linearize(&self) -> Result<(), StoreError> {
        if self.is_alone() {
            // Only this member acknowledges writes, and it applies them first.
            return Ok(());
        }
        let (reader, index) = oneshot::channel();
        let sent = self.readers.send(reader).await;
        match sent {
            Ok(()) => {
                self.catch_up(index.await.unwrap_or_else(|_| Err(self.ended()))?)
                    .await
            }
            Err(_) => Err(self.ended()),
        }
    }

    /// Whether this member is the leader, as far as it knows.
    pub(crate) fn leads(&self) -> bool {
        self.metrics(|it| it.state.is_leader())
    }

    /// Whether this member is the leader and the only voter.
    pub(crate) fn is_alone(&self) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.state.is_leader() && metrics.membership_config.voter_ids().eq([self.node_id])
    }

    /// The error for a proposal or a reader that was dropped.
    pub(crate) fn ended(&self) -> StoreError {
        self.state.check().err().unwrap_or(StoreError::Stopped)
    }

    /// Executes an order on the leader, and waits until the result is visible on this member. Waits
    /// for an election in progress.
    ///
    /// After [`StoreError::Unavailable`], a write may have been stored. If so, the reason says it.
    pub(crate) async fn lead(&self, order: Order) -> Result<Response, StoreError> {
        let done = self.ask_leader(order).await?;
        self.catch_up(done.index).await?;
        Ok(done.response)
    }

    /// Waits until this member has applied an entry.
    pub(crate) async fn catch_up(&self, index: u64) -> Result<(), StoreError> {
        let applied = timeout(REQUEST_TIMEOUT, self.state.wait_for(index)).await;
        let behind = || {
            Err(StoreError::Unavailable {
                reason: "timed out catching up with the leader".to_owned(),
            })
        };
        applied.unwrap_or_else(|_| behind())
    }

    /// Like [`Running::lead`], but the result may not be visible here yet.
    pub(crate) async fn ask_leader(&self, order: Order) -> Result<Done, StoreError> {
        let deadline = Instant::now().plus(if self.is_alone() {
            DISK_TIMEOUT
        } else {
            REQUEST_TIMEOUT
        });
        loop {
            let reason = match timeout_at(deadline, self.attempt(&order)).await {
                Ok(Ok(done)) => return Ok(done),
                Ok(Err(Failure::Final(error))) => return Err(error),
                Ok(Err(Failure::Retry(reason))) => reason,
                Err(_) if matches!(order, Order::Write(_)) => return Err(unknown(LATE)),
                Err(_) => {
                    return Err(StoreError::Unavailable {
                        reason: LATE.to_owned(),
                    });
                }
            };
            self.state.check()?;
            if Instant::now().plus(RETRY_INTERVAL) >= deadline {
                return Err(StoreError::Unavailable { reason });
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    async fn attempt(&self, order: &Order) -> Result<Done, Failure> {
        let leader = self.metrics(|it| it.current_leader);
        let Some(leader) = leader else {
            return Err(Failure::Retry("no leader".to_owned()));
        };
        if leader == self.node_id {
            return self.execute(order.clone()).await;
        }
        // Never closed.
        let _slot = self.forwarded.acquire().await;
        match self
            .call::<Result<Done, Failure>>(leader, &Request::Lead(order.clone()))
            .await
        {
            Ok(answer) => answer,
            Err(TransportError::Lost(reason)) if matches!(order, Order::Write(_)) => {
                Err(Failure::Final(unknown(reason)))
            }
            Err(error) => Err(Failure::Retry(format!(
                "leader {leader} is unreachable: {error}"
            ))),
        }
    }

    /// Sends a request to a member.
    pub(crate) async fn call<T: DeserializeOwned>(
        &self,
        id: NodeId,
        request: &Request,
    ) -> Result<T, TransportError> {
        let node = self
            .raft
            .metrics()
            .borrow_watched()
            .membership_config
            .membership()
            .get_node(&id)
            .cloned();
        match (&self.peers, node) {
            (Some(peers), Some(node)) => peers.call(id, &node.addr, request).await,
            _ => Err(TransportError::NotSent(format!(
                "member {id} has no address"
            ))),
        }
    }

    /// Executes an order, if this member is the leader.
    pub(crate) async fn execute(&self, order: Order) -> Result<Done, Failure> {
        match order {
            Order::Write(Command::Txns(txns)) => {
                let (reply, result) = oneshot::channel();
                let sent = self.proposals.send(Proposal { txns, reply }).await;
                match sent {
                    Ok(()) => result
                        .await
                        .unwrap_or_else(|_| Err(Failure::Final(self.ended()))),
                    Err(_) => Err(Failure::Final(self.ended())),
                }
            }
            Order::Write(command) => {
                let wanted = match command {
                    Command::Lease(LeaseOp::Grant { .. }) => {
                        SpaceUse::Grow(size_of::<LeaseOp>() as u64, Urgency::Ordinary)
                    }
                    _ => SpaceUse::Free,
                };
                self.space.check(wanted).map_err(Failure::Final)?;
                self.write(command).await
            }
            Order::ReadIndex => match self.raft.get_read_log_id(ReadPolicy::ReadIndex).await {
                Ok((read, _)) => Ok(Done {
                    index: read.log_id().index,
                    response: Response::None,
                }),
                Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => Err(
                    Failure::Retry("the leader cannot reach a quorum".to_owned()),
                ),
                Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(_))) => Err(
                    Failure::Retry("this member is no longer the leader".to_owned()),
                ),
                Err(RaftError::Fatal(fatal)) => Err(Failure::Final(StoreError::Failed {
                    reason: fatal.to_string(),
                })),
            },
            Order::Change(change) => self.change(change).await,
        }
    }

    /// Appends one entry and waits until it is applied.
    pub(crate) async fn write(&self, command: Command) -> Result<Done, Failure> {
        let _writing = self.writing.read().await;
        let (payload, logged) = Payload::new(command);
        let write_timeout = if self.is_alone() {
            DISK_TIMEOUT
        } else {
            REQUEST_TIMEOUT
        };
        match timeout(write_timeout, self.raft.client_write(payload)).await {
            Ok(Ok(written)) => Ok(Done {
                index: written.log_id.index,
                response: written.data,
            }),
            Ok(Err(RaftError::Fatal(fatal))) => Err(Failure::Final(StoreError::Failed {
                reason: fatal.to_string(),
            })),
            Ok(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_)))) if !logged.get() => {
                Err(Failure::Retry(format!(
                    "member {} is no longer the leader, or cannot reach a quorum",
                    self.node_id
                )))
            }
            Ok(Err(error)) => Err(Failure::Final(unknown(error))),
            Err(_) => Err(Failure::Final(unknown("timed out waiting for a quorum"))),
        }
    }
}
