//! Leader election: some work runs only in the process that holds a Lease.
//!
//! Rules and timing follow `k8s.io/client-go/tools/leaderelection`, so upstream's components can
//! take part. A released Lease is acquired at once, and so is one that an earlier process with the
//! same identity held.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::LazyLock;
use std::task::{Context, Poll};
use std::time::Duration;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::BoxFuture;
use http::{Request, Response};
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use kube::api::{Api, ObjectMeta, PostParams};
use kube::client::Body;
use kube::runtime::{WatchStreamExt as _, watcher};
use kube::{Client, ResourceExt as _};
use skep_clock::InstantExt as _;
use skep_informer::{EventType, Recorder, reference};
use skep_telemetry::{Family, Gauge, Labels, Registry};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tower::Service;

const NAMESPACE: &str = "kube-system";

/// How long a Lease is valid after its last renewal.
const LEASE_DURATION_S: i32 = 15;

/// The holder stops its work if it could not renew the Lease for this long.
const RENEW_DEADLINE: Duration = Duration::from_secs(10);

/// The interval at which the holder renews the Lease and candidates check it.
const RETRY_PERIOD: Duration = Duration::from_secs(2);

/// The request timeout. It leaves the holder time for a retry before it must stop.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

static MASTER: LazyLock<Family<Labels, Gauge>> = LazyLock::new(|| {
    let help = "Whether this process holds a Lease: 1 for the leader, 0 for a standby";
    Registry::global().gauges("leader_election_master_status", help)
});

/// Takes part in the election for one Lease.
pub(crate) struct Candidate {
    lease: &'static str,
    /// Identifies this server in the Lease, also after a restart.
    identity: String,
    api: Api<Lease>,
    recorder: Recorder,
    /// Until when this process may act as the leader. Renewals of the Lease extend it.
    tenure: watch::Sender<Instant>,
}

/// When another process has last renewed the Lease, by this machine's clock.
#[derive(Default)]
struct Observed {
    version: Option<String>,
    at: Option<Instant>,
}

impl Candidate {
    /// `component` is the source of the events about the election.
    pub(crate) fn new(
        client: Client,
        lease: &'static str,
        component: &'static str,
        identity: String,
        stop: &CancellationToken,
    ) -> Self {
        MASTER
            .get_or_create(&vec![("name", lease.to_owned())])
            .set(0);
        let recorder = Recorder::spawn(client.clone(), component, stop.clone());
        let tenure = watch::Sender::new(Instant::now());
        Self {
            lease,
            identity,
            api: Api::namespaced(client, NAMESPACE),
            recorder,
            tenure,
        }
    }

    /// A client that can always read, but write only while this process holds the Lease. A write
    /// that the store has begun by then may still happen. Others wait longer for the Lease.
    pub(crate) fn client<S, B>(&self, service: S) -> Client
    where
        S: Service<Request<Body>, Response = Response<B>, Error = Infallible, Future: Send>
            + Send
            + 'static,
        B: http_body::Body<Data = Bytes, Error: Into<tower::BoxError>> + Send + 'static,
    {
        Client::new(
            LeaderOnly {
                inner: service,
                tenure: Tenure(self.tenure.subscribe()),
            },
            "default",
        )
    }

    /// Waits for the Lease, and then works until `stop` is cancelled, which must end `work`. If the
    /// Lease is lost, this cancels `stop` itself.
    ///
    /// # Errors
    /// The error that `work` returns.
    pub(crate) async fn lead(
        &self,
        stop: &CancellationToken,
        work: impl Future<Output = Result<()>> + Send + 'static,
    ) -> Result<()> {
        let Some(mut current) = stop.run_until_cancelled(self.acquire()).await else {
            return Ok(());
        };
        tracing::info!(
            lease = self.lease,
            identity = self.identity,
            "became leader"
        );
        self.report(&current, true);
        let mut work = AbortOnDropHandle::new(tokio::spawn(work));
        let ended = tokio::select! {
            ended = &mut work => Some(ended),
            () = self.renew(&mut current) => None,
        };
        stop.cancel();
        let ended = match ended {
            Some(ended) => ended,
            None => {
                tracing::warn!(lease = self.lease, "lost the Lease; stopping");
                work.await
            }
        };
        self.report(&current, false);
        self.release(&current).await;
        ended.with_context(|| format!("task for Lease {} panicked", self.lease))?
    }

    fn report(&self, lease: &Lease, leads: bool) {
        MASTER
            .get_or_create(&vec![("name", self.lease.to_owned())])
            .set(i64::from(leads));
        let what = if leads {
            "became leader"
        } else {
            "stopped leading"
        };
        self.recorder.event(
            EventType::Normal,
            reference(lease),
            "LeaderElection",
            format!("{} {what}", self.identity),
        );
    }

    async fn acquire(&self) -> Lease {
        let selected = watcher::Config::default().fields(&format!("metadata.name={}", self.lease));
        let mut changes = pin!(watcher(self.api.clone(), selected).default_backoff());
        let mut observed = Observed::default();
        loop {
            let began = Instant::now();
            match tokio::time::timeout(REQUEST_TIMEOUT, self.try_acquire(&mut observed)).await {
                Ok(Ok(Some(lease))) => {
                    self.tenure.send_replace(began.plus(RENEW_DEADLINE));
                    return lease;
                }
                Ok(Ok(None)) => {}
                Ok(Err(error)) => {
                    tracing::debug!(
                        lease = self.lease,
                        %error,
                        "failed to acquire the Lease; retrying"
                    );
                }
                Err(_) => {
                    tracing::debug!(
                        lease = self.lease,
                        "timed out acquiring the Lease; retrying"
                    );
                }
            }
            // The holder may release the Lease at any time.
            tokio::select! {
                _ = changes.next() => {}
                () = tokio::time::sleep(RETRY_PERIOD) => {}
            }
        }
    }

    /// Acquires the Lease if it is free. `None` if another process holds it.
    async fn try_acquire(&self, observed: &mut Observed) -> kube::Result<Option<Lease>> {
        let current = self.api.get_opt(self.lease).await?;
        let spec = current
            .as_ref()
            .and_then(|lease| lease.spec.clone())
            .unwrap_or_default();
        if !self.is_free(&spec) && !observed.is_over(current.as_ref(), &spec) {
            return Ok(None);
        }
        let now = Some(MicroTime(Timestamp::now()));
        let same = spec.holder_identity.as_ref() == Some(&self.identity);
        let next = LeaseSpec {
            holder_identity: Some(self.identity.clone()),
            lease_duration_seconds: Some(LEASE_DURATION_S),
            acquire_time: spec.acquire_time.filter(|_| same).or_else(|| now.clone()),
            renew_time: now,
            lease_transitions: match &current {
                Some(_) => Some(
                    spec.lease_transitions
                        .unwrap_or(0)
                        .saturating_add(i32::from(!same)),
                ),
                None => Some(0),
            },
            ..LeaseSpec::default()
        };
        let written = match current {
            Some(current) => self.replace(&current, next).await,
            None => {
                let metadata = ObjectMeta {
                    name: Some(self.lease.to_owned()),
                    ..ObjectMeta::default()
                };
                self.api
                    .create(
                        &PostParams::default(),
                        &Lease {
                            metadata,
                            spec: Some(next),
                        },
                    )
                    .await
            }
        };
        match written {
            // Another process was faster.
            Err(kube::Error::Api(status)) if status.code == 409 => Ok(None),
            written => written.map(Some),
        }
    }

    fn is_free(&self, spec: &LeaseSpec) -> bool {
        let holder = spec.holder_identity.as_deref().unwrap_or_default();
        holder.is_empty() || holder == self.identity
    }

    /// Renews the Lease until it is lost.
    async fn renew(&self, current: &mut Lease) {
        loop {
            tokio::time::sleep(RETRY_PERIOD).await;
            let began = Instant::now();
            let end = *self.tenure.borrow();
            match tokio::time::timeout_at(
                end.min(began.plus(REQUEST_TIMEOUT)),
                self.try_renew(current),
            )
            .await
            {
                Ok(Ok(Some(lease))) => {
                    *current = lease;
                    self.tenure.send_replace(began.plus(RENEW_DEADLINE));
                    continue;
                }
                Ok(Ok(None)) => {
                    self.tenure.send_replace(began);
                    return;
                }
                Ok(Err(error)) => {
                    tracing::warn!(lease = self.lease, %error, "failed to renew the Lease");
                }
                Err(_) => tracing::warn!(
                    lease = self.lease,
                    "failed to renew the Lease: request timed out"
                ),
            }
            if Instant::now() >= end {
                return;
            }
        }
    }

    /// `None` if another process holds the Lease.
    async fn try_renew(&self, current: &Lease) -> kube::Result<Option<Lease>> {
        let renewed = |lease: &Lease| LeaseSpec {
            renew_time: Some(MicroTime(Timestamp::now())),
            ..lease.spec.clone().unwrap_or_default()
        };
        match self.replace(current, renewed(current)).await {
            Err(kube::Error::Api(status)) if status.code == 409 || status.code == 404 => {}
            renewed => return renewed.map(Some),
        }
        // Another client changed the Lease, or an earlier renewal was stored after its timeout.
        let Some(now) = self.api.get_opt(self.lease).await? else {
            return Ok(None);
        };
        if now
            .spec
            .as_ref()
            .and_then(|spec| spec.holder_identity.as_ref())
            != Some(&self.identity)
        {
            return Ok(None);
        }
        self.replace(&now, renewed(&now)).await.map(Some)
    }

    async fn replace(&self, lease: &Lease, spec: LeaseSpec) -> kube::Result<Lease> {
        let next = Lease {
            metadata: lease.metadata.clone(),
            spec: Some(spec),
        };
        self.api
            .replace(self.lease, &PostParams::default(), &next)
            .await
    }

    /// Releases the Lease, so that the next process need not wait until it expires.
    async fn release(&self, current: &Lease) {
        if self.tenure.send_replace(Instant::now()) <= Instant::now() {
            return;
        }
        let now = Some(MicroTime(Timestamp::now()));
        let free = LeaseSpec {
            holder_identity: None,
            lease_duration_seconds: Some(1),
            acquire_time: now.clone(),
            renew_time: now,
            ..current.spec.clone().unwrap_or_default()
        };
        match tokio::time::timeout(RETRY_PERIOD, self.replace(current, free)).await {
            Ok(Ok(_)) => tracing::debug!(lease = self.lease, "released the Lease"),
            Ok(Err(error)) => {
                tracing::debug!(lease = self.lease, %error, "failed to release the Lease");
            }
            Err(_) => tracing::debug!(
                lease = self.lease,
                "failed to release the Lease: request timed out"
            ),
        }
    }
}

impl Observed {
    /// Whether the Lease has expired by the local clock. Other machines' clocks do not matter.
    fn is_over(&mut self, lease: Option<&Lease>, spec: &LeaseSpec) -> bool {
        let version = lease.and_then(|lease| lease.resource_version());
        if self.at.is_none() || self.version != version {
            (self.version, self.at) = (version, Some(Instant::now()));
        }
        let duration =
            u64::try_from(spec.lease_duration_seconds.unwrap_or(LEASE_DURATION_S)).unwrap_or(0);
        self.at
            .is_some_and(|at| at.elapsed() >= Duration::from_secs(duration))
    }
}

/// Until when a process may act as the leader.
#[derive(Clone)]
struct Tenure(watch::Receiver<Instant>);

impl Tenure {
    fn is_over(&self) -> bool {
        Instant::now() >= *self.0.borrow()
    }

    async fn over(&mut self) {
        while !self.is_over() {
            let end = *self.0.borrow_and_update();
            tokio::select! {
                () = tokio::time::sleep_until(end) => {}
                // Without a sender, the last value stays.
                Ok(()) = self.0.changed() => {}
            }
        }
    }
}

/// Passes on reads, and writes while the process leads.
#[derive(Clone)]
struct LeaderOnly<S> {
    inner: S,
    tenure: Tenure,
}

/// A write of a process that no longer holds its Lease.
#[derive(Debug, thiserror::Error)]
#[error("this process no longer holds the Lease that the request needs")]
struct NotLeading;

impl<S, B> Service<Request<Body>> for LeaderOnly<S>
where
    S: Service<Request<Body>, Response = Response<B>, Error = Infallible, Future: Send + 'static>,
    B: Send + 'static,
{
    type Response = Response<B>;
    type Error = NotLeading;
    type Future = BoxFuture<'static, Result<Response<B>, NotLeading>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), NotLeading>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let reads = request.method().is_safe();
        if !reads && self.tenure.is_over() {
            return Box::pin(std::future::ready(Err(NotLeading)));
        }
        let answer = self.inner.call(request);
        let mut tenure = self.tenure.clone();
        Box::pin(async move {
            let answer = tokio::select! {
                answer = answer => answer,
                () = tenure.over(), if !reads => return Err(NotLeading),
            };
            let Ok(answer) = answer;
            Ok(answer)
        })
    }
}

#[cfg(test)]
mod tests;
