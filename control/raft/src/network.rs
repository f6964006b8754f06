//! Outgoing Raft RPCs.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::OptionalSend;
use openraft::error::{Fatal, RPCError, RaftError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption, RaftNetwork, RaftNetworkFactory};
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse};
use openraft::storage::Snapshot;
use serde::de::DeserializeOwned;

use crate::NodeId;
use crate::config::{Config, Vote};
use crate::db::blocking;
use crate::message::{Chunk, Received, Request};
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

type Answer<T> = Result<T, RPCError<NodeId, openraft::BasicNode, RaftError<NodeId>>>;

impl Peer {
    async fn call<T: DeserializeOwned>(&mut self, request: &Request) -> Result<T, Unreachable> {
        let answer = match &self.peers {
            Some(peers) => peers.call(self.id, &self.address, request).await,
            None => Err(TransportError::NotSent("this store has no other members".to_owned())),
        };
        match &answer {
            Ok(_) if !self.is_reachable => tracing::info!(member = self.id, "store member is reachable again"),
            Err(error) if self.is_reachable => {
                tracing::warn!(member = self.id, address = self.address, %error, "store member is unreachable");
            }
            _ => {}
        }
        self.is_reachable = answer.is_ok();
        answer.map_err(|error| Unreachable::new(&error))
    }

    /// Sends a snapshot. The peer reports how much it has, so an interrupted transfer resumes.
    async fn send(&mut self, vote: Vote, snapshot: Snapshot<Config>) -> Result<SnapshotResponse<NodeId>, Unreachable> {
        let file = Arc::new(*snapshot.snapshot);
        let size = file.metadata().map_err(|error| Unreachable::new(&error))?.len();
        let (mut offset, mut data) = (0, Bytes::new());
        loop {
            let chunk = Chunk { vote, last_log_id: snapshot.meta.last_log_id, size, offset, data };
            let sent = tokio::time::timeout(CHUNK_TIMEOUT, self.call::<Received>(&Request::Snapshot(chunk))).await;
            let received = sent.map_err(|error| Unreachable::new(&error))??;
            if received.is_installed || received.vote > vote {
                return Ok(SnapshotResponse::new(received.vote));
            }
            offset = received.len;
            let (file, len) = (Arc::clone(&file), CHUNK_BYTES.min(size.saturating_sub(offset)));
            let read = blocking(move || read_at(&file, offset, len)).await.flatten();
            data = read.map_err(|error| Unreachable::new(&error))?;
        }
    }
}

fn read_at(file: &File, offset: u64, len: u64) -> io::Result<Bytes> {
    let mut data = vec![0; usize::try_from(len).map_err(io::Error::other)?];
    file.read_exact_at(&mut data, offset)?;
    Ok(data.into())
}

impl RaftNetwork<Config> for Peer {
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Config>,
        _: RPCOption,
    ) -> Answer<AppendEntriesResponse<NodeId>> {
        Ok(self.call(&Request::Append(request)).await?)
    }

    async fn vote(&mut self, request: VoteRequest<NodeId>, _: RPCOption) -> Answer<VoteResponse<NodeId>> {
        Ok(self.call(&Request::Vote(request)).await?)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot<Config>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<NodeId>, StreamingError<Config, Fatal<NodeId>>> {
        tokio::select! {
            biased;
            closed = cancel => Err(closed.into()),
            sent = self.send(vote, snapshot) => Ok(sent?),
        }
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(self.pause))
    }
}
