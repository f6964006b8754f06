//! Outgoing Raft RPCs.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::OptionalSend;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError};
use openraft::network::{Backoff, RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, VoteRequest, VoteResponse,
};
use serde::de::DeserializeOwned;

use crate::NodeId;
use crate::config::{Config, Snapshot, Vote};
use crate::db::blocking;
use crate::message::{Appended, Chunk, Received, Request};
use crate::transport::{Peers, TransportError};

const CHUNK_BYTES: u64 = 1 << 20;
/// The timeout for a snapshot chunk. The last one includes verification and installation.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(600);

/// Connects Raft to its peers.
pub(crate) struct Network {
    pub(crate) peers: Option<Peers>,
    /// The backoff after a peer was unreachable.
    pub(crate) pause: Duration,
}

/// The client for one peer.
pub(crate) struct Peer {
    id: NodeId,
    address: String,
    peers: Option<Peers>,
    pause: Duration,
    /// Whether the last request got a response. Changes are logged.
    is_reachable: bool,
}

impl RaftNetworkFactory<Config> for Network {
    type Network = Peer;

    async fn new_client(&mut self, target: NodeId, node: &openraft::BasicNode) -> Peer {
        Peer {
            id: target,
            address: node.addr.clone(),
            peers: self.peers.clone(),
            pause: self.pause,
            is_reachable: true,
        }
    }
}

type Answer<T> = Result<T, RPCError<Config>>;
type Unreachable = openraft::errors::Unreachable<Config>;

impl Peer {
    /// openraft 0.10 leaves timeouts to the network. Without one, a lost request would stop the
    /// replication to its member, and keep the database open after a shutdown.
    async fn call<T: DeserializeOwned>(
        &mut self,
        request: &Request,
        timeout: Duration,
    ) -> Result<T, Unreachable> {
        let answer = match &self.peers {
            Some(peers) => {
                tokio::time::timeout(timeout, peers.call(self.id, &self.address, request))
                    .await
                    .unwrap_or_else(|_| {
                        Err(TransportError::Lost(format!(
                            "no response within {timeout:?}"
                        )))
                    })
            }
            None => Err(TransportError::NotSent(
                "this store has no other members".to_owned(),
            )),
        };
        match &answer {
            Ok(_) if !self.is_reachable => {
                tracing::info!(member = self.id, "store member is reachable again");
            }
            Err(error) if self.is_reachable => {
                tracing::warn!(
                    member = self.id,
                    address = self.address,
                    %error,
                    "store member is unreachable"
                );
            }
            _ => {}
        }
        self.is_reachable = answer.is_ok();
        answer.map_err(|error| Unreachable::new(&error))
    }

    /// Sends a snapshot. The peer reports how much it has, so an interrupted transfer resumes.
    async fn send(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
    ) -> Result<SnapshotResponse<Config>, Unreachable> {
        let file = Arc::new(snapshot.snapshot);
        let size = file
            .metadata()
            .map_err(|error| Unreachable::new(&error))?
            .len();
        let mut offset = 0;
        let mut data = Bytes::new();
        loop {
            let chunk = Chunk {
                vote,
                last_log_id: snapshot.meta.last_log_id,
                size,
                offset,
                data,
            };
            let received: Received = self.call(&Request::Snapshot(chunk), CHUNK_TIMEOUT).await?;
            if received.is_installed || received.vote > vote {
                return Ok(SnapshotResponse::new(received.vote));
            }
            offset = received.len;
            let file = Arc::clone(&file);
            let len = CHUNK_BYTES.min(size.saturating_sub(offset));
            let read = blocking(move || read_at(&file, offset, len))
                .await
                .flatten();
            data = read.map_err(|error| Unreachable::new(&error))?;
        }
    }
}

fn read_at(file: &File, offset: u64, len: u64) -> io::Result<Bytes> {
    let mut data = vec![0; usize::try_from(len).map_err(io::Error::other)?];
    file.read_exact_at(&mut data, offset)?;
    Ok(data.into())
}

impl RaftNetworkV2<Config> for Peer {
    type SnapshotData = File;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Config>,
        option: RPCOption,
    ) -> Answer<AppendResult<Config>> {
        let previous = request.prev_log_id;
        let last = request.last_log_id();
        let appended: Appended = self
            .call(&Request::Append(request), option.hard_ttl())
            .await?;
        Ok(appended
            .into_result(previous, last)
            .ok_or_else(|| Unreachable::from_string("conflict before the first entry"))?)
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Config>,
        option: RPCOption,
    ) -> Answer<VoteResponse<Config>> {
        Ok(self
            .call(
                &Request::Vote(request.vote, request.last_log_id),
                option.hard_ttl(),
            )
            .await?)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Config>, StreamingError<Config>> {
        tokio::select! {
            biased;
            closed = cancel => Err(closed.into()),
            sent = self.send(vote, snapshot) => Ok(sent?),
        }
    }

    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::repeat(self.pause)))
    }
}
