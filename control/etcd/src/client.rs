//! A store backed by an external etcd.

mod connect;
mod watch;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt};
use futures::stream::{BoxStream, StreamExt};
use skep_store::{
    Range, RangeResult, Revision, Statistics, Storage, StoreError, Txn, TxnResult, WatchBatch,
};
use tokio::sync::{mpsc, oneshot};

use self::connect::{Endpoints, kv};
use crate::convert::{revision, status_error};
use crate::etcdserverpb::{CompactionRequest, RangeRequest, ResponseHeader};

pub use self::connect::{ClientOptions, Credentials, EndpointError, connect};

/// etcd's default request size limit.
const REQUEST_BYTES_MAX: usize = 3 << 19;
/// Readers that wait for a revision.
const READERS_MAX: usize = 1024;
const RETRY: Duration = Duration::from_secs(1);

/// A store backed by an external etcd, with the same keys as the embedded store.
#[derive(Clone)]
pub struct Client {
    endpoints: Arc<Endpoints>,
    readers: mpsc::Sender<oneshot::Sender<Result<Revision, StoreError>>>,
}

impl Client {
    /// A client that connects lazily. Must be called in a tokio runtime.
    ///
    /// # Errors
    /// [`EndpointError`] if an endpoint is malformed.
    pub fn new(options: &ClientOptions) -> Result<Client, EndpointError> {
        let endpoints = Arc::new(Endpoints::new(options)?);
        let (readers, waiting) = mpsc::channel(READERS_MAX);
        tokio::spawn(read_revisions(Arc::clone(&endpoints), waiting));
        Ok(Client { endpoints, readers })
    }

    /// Waits until etcd responds, without a timeout.
    pub async fn ready(&self) {
        while let Err(error) = self.read_index().await {
            tracing::warn!(%error, endpoints = %self.endpoints, "waiting for the store");
            tokio::time::sleep(RETRY).await;
        }
    }
}

impl Storage for Client {
    fn txn(&self, txn: Txn) -> BoxFuture<'_, Result<TxnResult, StoreError>> {
        async {
            txn.check()?;
            let bytes = txn.bytes();
            let request = crate::etcdserverpb::TxnRequest::from(txn);
            let send = |channel| {
                let request = request.clone();
                async move { kv(channel).txn(request).await }
            };
            let response = self
                .endpoints
                .call(false, send)
                .await
                .map_err(|error| match error {
                    StoreError::TooLarge { .. } => StoreError::TooLarge {
                        bytes,
                        bytes_max: REQUEST_BYTES_MAX,
                    },
                    error => error,
                });
            response.map(Into::into)
        }
        .boxed()
    }

    fn range(&self, range: Range) -> BoxFuture<'_, Result<RangeResult, StoreError>> {
        async {
            let revision = range.revision;
            let request = RangeRequest::from(range);
            let send = |channel| {
                let request = request.clone();
                async move { kv(channel).range(request).await }
            };
            match self.endpoints.call(true, send).await {
                Ok(response) => Ok(response.into()),
                Err(StoreError::FutureRevision { .. }) => Err(StoreError::FutureRevision {
                    revision,
                    current: self.read_index().await?,
                }),
                Err(error) => Err(error),
            }
        }
        .boxed()
    }

    fn read_index(&self) -> BoxFuture<'_, Result<Revision, StoreError>> {
        async {
            let (reply, result) = oneshot::channel();
            // The task ends only with this client.
            self.readers
                .send(reply)
                .await
                .map_err(|_| StoreError::Stopped)?;
            result.await.map_err(|_| StoreError::Stopped)?
        }
        .boxed()
    }

    fn watch(
        &self,
        start: Bytes,
        end: Option<Bytes>,
        from: Revision,
    ) -> BoxStream<'static, Result<WatchBatch, StoreError>> {
        watch::watch(Arc::clone(&self.endpoints), start, end, from).boxed()
    }

    fn compact(&self, revision: Revision) -> BoxFuture<'_, Result<(), StoreError>> {
        async move {
            let request = CompactionRequest {
                revision: revision.cast_signed(),
                physical: false,
            };
            self.endpoints
                .call(
                    true,
                    |channel| async move { kv(channel).compact(request).await },
                )
                .await
                .map(|_| ())
        }
        .boxed()
    }

    /// None: etcd has its own metrics.
    fn statistics(&self) -> Option<Statistics> {
        None
    }
}

/// Reads the revision once for all readers that queued during the previous read. Each thus gets a
/// revision that was read after it asked.
async fn read_revisions(
    endpoints: Arc<Endpoints>,
    mut waiting: mpsc::Receiver<oneshot::Sender<Result<Revision, StoreError>>>,
) {
    let mut replies = Vec::new();
    while waiting.recv_many(&mut replies, READERS_MAX).await > 0 {
        let result = endpoints
            .header()
            .await
            .map(|header| revision(Some(&header)));
        for reply in replies.drain(..) {
            // The reader may have gone.
            let _ = reply.send(result.clone());
        }
    }
}

impl Endpoints {
    /// The header of a linearizable read.
    async fn header(&self) -> Result<ResponseHeader, StoreError> {
        let request = RangeRequest {
            key: Bytes::from_static(b"\0"),
            count_only: true,
            ..RangeRequest::default()
        };
        let send = |channel| {
            let request = request.clone();
            async move { kv(channel).range(request).await }
        };
        self.call(true, send)
            .await
            .map(|response| response.header.unwrap_or_default())
    }

    /// Sends a request to the endpoint that responded last, and fails over to the others. A request
    /// that may have arrived is retried only if it is `repeatable`.
    async fn call<T, F>(
        &self,
        repeatable: bool,
        send: impl Fn(tonic::transport::Channel) -> F,
    ) -> Result<T, StoreError>
    where
        F: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    {
        let mut left = self.len();
        loop {
            let (at, channel) = self.current();
            let status = match tokio::time::timeout(connect::REQUEST_TIMEOUT, send(channel)).await {
                Ok(Ok(response)) => return Ok(response.into_inner()),
                Ok(Err(status)) => status,
                Err(_) => tonic::Status::deadline_exceeded("request timed out"),
            };
            let error = status_error(&status);
            if !matches!(error, StoreError::Unavailable { .. }) {
                return Err(error);
            }
            self.leave(at);
            left -= 1;
            if left == 0 || !(repeatable || connect::was_not_sent(&status)) {
                return Err(error);
            }
        }
    }
}
