//! The `Maintenance` service: status, alarms, checksums and snapshots.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt};
use parking_lot::Mutex;
use skep_store::{Position, Record, ReplicaStatus, StoreError};
use tokio::io::AsyncReadExt;
use tonic::{Request, Response, Status};

use super::{ETCD_VERSION, Frontend};
use crate::convert::error_status;
use crate::etcdserverpb::maintenance_server::Maintenance;
use crate::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmResponse, AlarmType, DefragmentRequest, DefragmentResponse,
    HashKvRequest, HashKvResponse, HashRequest, HashResponse, MoveLeaderRequest,
    MoveLeaderResponse, SnapshotRequest, SnapshotResponse, StatusRequest, StatusResponse,
};
use crate::snapshot::{self, Crc32c};

const CHUNK_LEN: usize = 1 << 20;

#[tonic::async_trait]
impl Maintenance for Frontend {
    /// The only alarm is raised and cleared automatically.
    async fn alarm(&self, _: Request<AlarmRequest>) -> Result<Response<AlarmResponse>, Status> {
        let status = self
            .store
            .status()
            .await
            .map_err(|error| error_status(&error))?;
        let alarm = status.no_space.map(|_| AlarmMember {
            member_id: self.member_id,
            alarm: AlarmType::Nospace.into(),
        });
        Ok(Response::new(AlarmResponse {
            header: self.current(),
            alarms: alarm.into_iter().collect(),
        }))
    }

    async fn status(&self, _: Request<StatusRequest>) -> Result<Response<StatusResponse>, Status> {
        let status = self
            .store
            .status()
            .await
            .map_err(|error| error_status(&error))?;
        let alarm = |why: StoreError| format!("memberID:{} alarm:NOSPACE ({why})", self.member_id);
        let ReplicaStatus {
            id, term, members, ..
        } = status;
        Ok(Response::new(StatusResponse {
            header: self.current(),
            version: ETCD_VERSION.to_owned(),
            db_size: status.size_bytes.cast_signed(),
            db_size_in_use: status.used_bytes.cast_signed(),
            db_size_quota: status.quota_bytes.cast_signed(),
            leader: status.leader.unwrap_or_default(),
            raft_index: status.log_index,
            raft_term: term,
            raft_applied_index: status.applied_index,
            errors: status.no_space.map(alarm).into_iter().collect(),
            is_learner: members
                .iter()
                .any(|member| member.id == id && member.is_learner),
            storage_version: String::new(),
        }))
    }

    async fn defragment(
        &self,
        _: Request<DefragmentRequest>,
    ) -> Result<Response<DefragmentResponse>, Status> {
        self.store
            .defragment()
            .await
            .map_err(|error| error_status(&error))?;
        Ok(Response::new(DefragmentResponse {
            header: self.current(),
        }))
    }

    async fn hash(&self, _: Request<HashRequest>) -> Result<Response<HashResponse>, Status> {
        let found = self.checksum(0).await?;
        Ok(Response::new(HashResponse {
            header: found.header,
            hash: found.hash,
        }))
    }

    async fn hash_kv(
        &self,
        request: Request<HashKvRequest>,
    ) -> Result<Response<HashKvResponse>, Status> {
        let revision = u64::try_from(request.into_inner().revision).unwrap_or_default();
        self.checksum(revision).await.map(Response::new)
    }

    async fn move_leader(
        &self,
        request: Request<MoveLeaderRequest>,
    ) -> Result<Response<MoveLeaderResponse>, Status> {
        let to = request.into_inner().target_id;
        self.store
            .transfer_leadership(to)
            .await
            .map_err(|error| error_status(&error))?;
        Ok(Response::new(MoveLeaderResponse {
            header: self.current(),
        }))
    }

    type SnapshotStream = BoxStream<'static, Result<SnapshotResponse, Status>>;

    async fn snapshot(
        &self,
        _: Request<SnapshotRequest>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        let failed = |source: std::io::Error| {
            Status::internal(format!("failed to write a snapshot: {source}"))
        };
        // The file is unnamed, so it needs no cleanup.
        let file = tempfile::tempfile_in(&*self.scratch).map_err(failed)?;
        let (file, len) = snapshot::write(&*self.store, file)
            .await
            .map_err(|error| error_status(&error))?;
        let header = self.current();
        let file = tokio::fs::File::from_std(file);
        let parts = stream::try_unfold((file, len), move |(mut file, left)| async move {
            let mut blob = vec![0; CHUNK_LEN.min(usize::try_from(left).unwrap_or(CHUNK_LEN))];
            if blob.is_empty() {
                return Ok(None);
            }
            file.read_exact(&mut blob).await.map_err(failed)?;
            let remaining_bytes = left - blob.len() as u64;
            let blob = Bytes::from(blob);
            let version = ETCD_VERSION.to_owned();
            Ok(Some((
                SnapshotResponse {
                    header,
                    remaining_bytes,
                    blob,
                    version,
                },
                (file, remaining_bytes),
            )))
        });
        Ok(Response::new(parts.boxed()))
    }
}

impl Frontend {
    /// The checksum of all versions up to a revision, equal to that of an etcd with the same
    /// history. 0 means the newest revision.
    async fn checksum(&self, revision: u64) -> Result<HashKvResponse, Status> {
        let current = self.store.revision();
        if revision > current {
            return Err(error_status(&StoreError::FutureRevision {
                revision,
                current,
            }));
        }
        let last = if revision == 0 { current } else { revision };
        let (old, compacted) = self.newest_versions(last).await?;
        if last < compacted {
            return Err(error_status(&StoreError::Compacted {
                compact_revision: compacted,
            }));
        }
        let mut start = Crc32c::default();
        start.update(b"key");
        let checksum = self.fold(last, start, move |checksum, at, record| {
            // etcd skips what the next compaction would remove, but only up to the last one.
            let key = record
                .key()
                .filter(|key| at.revision > compacted || old.get(&digest(key)) == Some(&at));
            if let Some((key, value)) = key.and_then(|_| snapshot::encode(at, record)) {
                checksum.update(&key);
                checksum.update(&value);
            }
        });
        let (checksum, after) = checksum.await?;
        if after != compacted {
            return Err(Status::unavailable(
                "etcdserver: the history was compacted concurrently, try again",
            ));
        }
        Ok(HashKvResponse {
            header: self.header(current),
            hash: checksum.finish(),
            // etcd reports this for a store that was never compacted.
            compact_revision: if compacted == 0 {
                -1
            } else {
                compacted.cast_signed()
            },
            hash_revision: last.cast_signed(),
        })
    }

    /// The position of each key's newest version at a revision, by key digest, and the last
    /// compaction.
    async fn newest_versions(&self, last: u64) -> Result<(HashMap<u64, Position>, u64), Status> {
        self.fold(last, HashMap::new(), |newest, at, record| {
            newest.extend(record.key().map(|key| (digest(key), at)));
        })
        .await
    }

    /// Passes all records up to a revision to `visit`. Returns the result and the last compaction.
    async fn fold<T: Send + 'static>(
        &self,
        last: u64,
        start: T,
        mut visit: impl FnMut(&mut T, Position, &Record) + Send + 'static,
    ) -> Result<(T, u64), Status> {
        let result = Arc::new(Mutex::new(Some(start)));
        let shared = Arc::clone(&result);
        let header = self.store.scan(Box::new(move |at, record| {
            let mut result = shared.lock();
            match result.as_mut().filter(|_| at.revision <= last) {
                Some(result) => visit(result, at, &record),
                None => return ControlFlow::Break(()),
            }
            ControlFlow::Continue(())
        }));
        let compacted = header
            .await
            .map_err(|error| error_status(&error))?
            .compact_revision;
        let result = result.lock().take();
        Ok((
            result.ok_or_else(|| Status::internal("the store scan returned no result"))?,
            compacted,
        ))
    }
}

fn digest(key: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    key.hash(&mut hasher);
    hasher.finish()
}
