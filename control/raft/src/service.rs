//! The server side of the peer protocol.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt};
use openraft::raft::{AppendEntriesRequest, VoteRequest, VoteResponse};
use skep_store::{StoreError, Urgency};
use tokio::sync::Mutex;

use crate::config::{Config, LogId, Snapshot};
use crate::db::{blocking, decode, encode};
use crate::election::would_vote;
use crate::message::{Appended, Chunk, Done, Failure, Order, Received, Request, unknown};
use crate::running::Running;
use crate::snapshot::Snapshots;
use crate::space::SpaceUse;
use crate::transport::{Handler, TransportError};

/// Serves peer requests.
#[derive(Clone)]
pub(crate) struct Service {
    running: Arc<Running>,
    snapshots: Arc<Snapshots>,
    receiving: Arc<Mutex<Option<Receiving>>>,
}

/// A snapshot being received from the leader.
struct Receiving {
    last_log_id: Option<LogId>,
    file: File,
    len: u64,
}

impl Service {
    pub(crate) fn new(running: Arc<Running>, snapshots: Arc<Snapshots>) -> Service {
        Service {
            running,
            snapshots,
            receiving: Arc::default(),
        }
    }

    async fn answer(&self, request: Bytes) -> Result<Bytes, TransportError> {
        let running = &self.running;
        let answer = match decode::<Request>(&request).map_err(failed)? {
            Request::Append(request) => encode(&self.append(request).await?),
            Request::Vote(vote, last_log_id) => {
                encode(&self.vote(VoteRequest::new(vote, last_log_id)).await?)
            }
            Request::PreVote(last_log_id) => {
                encode(&would_vote(running, last_log_id).await.map_err(failed)?)
            }
            Request::Snapshot(chunk) => encode(&self.receive(chunk).await?),
            Request::Campaign => {
                running.contact.touch();
                running.raft.trigger().elect(false).await.map_err(failed)?;
                encode(&())
            }
            Request::Applied => encode(&running.state.tip().borrow().index),
            Request::Lead(order) => encode(&self.lead(order).await),
        };
        Ok(answer.into())
    }

    async fn append(
        &self,
        request: AppendEntriesRequest<Config>,
    ) -> Result<Appended, TransportError> {
        // A failed log write would stop this member, so fall behind instead.
        if !request.entries.is_empty() {
            self.running.space.check(SpaceUse::Free).map_err(failed)?;
        }
        let is_current = request.vote >= self.running.metrics(|it| it.vote);
        if is_current {
            self.running.contact.touch();
        }
        let last = request.last_log_id();
        let response = Appended::of(
            self.running
                .raft
                .append_entries(request)
                .await
                .map_err(failed)?,
            last,
        );
        if is_current {
            self.running.contact.touch();
        }
        Ok(response)
    }

    async fn vote(
        &self,
        mut request: VoteRequest<Config>,
    ) -> Result<VoteResponse<Config>, TransportError> {
        let last_log_id = request.last_log_id;
        // A leader gives way to an up-to-date candidate despite its lease, on which no read relies.
        // The candidate has won a pre-vote, or this leader has asked it to campaign.
        request.leadership_transfer_from = self
            .running
            .metrics(|it| it.state.is_leader().then_some(it.vote));
        let response = self.running.raft.vote(request).await.map_err(failed)?;
        // Do not compete with an up-to-date candidate, even if this member cannot vote yet.
        if response.last_log_id <= last_log_id {
            self.running.contact.touch();
        }
        Ok(response)
    }

    /// Stores a snapshot chunk, and installs the snapshot when it is complete. The sender may give
    /// up and retry at any point.
    async fn receive(&self, chunk: Chunk) -> Result<Received, TransportError> {
        let raft = &self.running.raft;
        let mut receiving = self.receiving.lock().await;
        let vote = self.running.metrics(|it| it.vote);
        if vote > chunk.vote || self.has(chunk.last_log_id) {
            return Ok(Received {
                vote,
                len: 0,
                is_installed: vote <= chunk.vote,
            });
        }
        self.running.contact.touch();
        let current = match &mut *receiving {
            Some(current) if current.last_log_id == chunk.last_log_id => current,
            other => {
                let file =
                    raft.with_state_machine(|machine| machine.begin_receiving_snapshot().boxed());
                let file = file.await.map_err(failed)?.map_err(failed)?;
                // This request waited for an installation whose sender had given up.
                if self.has(chunk.last_log_id) {
                    return Ok(Received {
                        vote,
                        len: 0,
                        is_installed: true,
                    });
                }
                other.insert(Receiving {
                    last_log_id: chunk.last_log_id,
                    file,
                    len: 0,
                })
            }
        };
        if chunk.offset == current.len && !chunk.data.is_empty() {
            let wanted = SpaceUse::Grow(chunk.data.len() as u64, Urgency::Ordinary);
            self.running.space.check(wanted).map_err(failed)?;
            let file = current.file.try_clone().map_err(failed)?;
            let offset = chunk.offset;
            let len = chunk.data.len();
            blocking(move || file.write_all_at(&chunk.data, offset))
                .await
                .flatten()
                .map_err(failed)?;
            current.len += len as u64;
        }
        if current.len < chunk.size {
            return Ok(Received {
                vote,
                len: current.len,
                is_installed: false,
            });
        }
        let file = current.file.try_clone().map_err(failed)?;
        let snapshots = Arc::clone(&self.snapshots);
        let meta = match blocking(move || snapshots.received()).await.flatten() {
            Ok(meta) => meta,
            Err(error) => {
                *receiving = None;
                return Err(failed(error));
            }
        };
        tracing::info!(
            index = meta.last_log_id.map(|id| id.index),
            bytes = chunk.size,
            "installing a snapshot from the leader"
        );
        let snapshot = Snapshot {
            meta,
            snapshot: file,
        };
        let response = raft
            .install_full_snapshot(chunk.vote, snapshot)
            .await
            .map_err(failed)?;
        *receiving = None;
        Ok(Received {
            vote: response.vote,
            len: chunk.size,
            is_installed: true,
        })
    }

    /// Whether this member has applied an entry.
    fn has(&self, log_id: Option<LogId>) -> bool {
        self.running.state.tip().borrow().index >= log_id.map_or(0, |log_id| log_id.index)
    }

    /// Executes a peer's order. An error that is final here may be retryable for the peer.
    async fn lead(&self, order: Order) -> Result<Done, Failure> {
        self.running
            .execute(order)
            .await
            .map_err(|failure| match failure {
                Failure::Final(StoreError::Stopped) => {
                    Failure::Retry("the leader is shutting down".to_owned())
                }
                Failure::Final(StoreError::Failed { reason }) => Failure::Final(unknown(reason)),
                // Paths are encoded as UTF-8.
                Failure::Final(StoreError::DiskFull {
                    dir,
                    bytes_free,
                    bytes_needed,
                }) => {
                    let dir = dir.to_string_lossy().into_owned().into();
                    Failure::Final(StoreError::DiskFull {
                        dir,
                        bytes_free,
                        bytes_needed,
                    })
                }
                failure => failure,
            })
    }
}

impl Handler for Service {
    fn handle(&self, request: Bytes) -> BoxFuture<'static, Result<Bytes, TransportError>> {
        let service = self.clone();
        async move { service.answer(request).await }.boxed()
    }
}

/// The request arrived, so it may have had an effect.
fn failed(error: impl std::fmt::Display) -> TransportError {
    TransportError::Lost(error.to_string())
}
