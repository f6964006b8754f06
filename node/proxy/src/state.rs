//! The state of the whole proxy, and of each part.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use skep_fair::FairPool;
use skep_httproute::Part;
use skep_https::{Account, Connections, Permit, Quota, Refusal, within_file_limit};
use skep_ingress_annotations::Edge;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::access_log::AccessLog;
use crate::basic_auth::Passwords;
use crate::endpoints::Endpoints;
use crate::exchange::Counters;
use crate::forward::MIRRORS;
use crate::limiter::Limiter;
use crate::names::Names;
use crate::tables::Tables;
use crate::tls::Configs;
use crate::worker::{self, Worker};

/// Client connections of an ingress proxy, for all Gateways together, and at most 1/4 of the limit
/// of open files. A new one beyond this closes an idle one, or one of the source that has the most.
#[doc(alias = "limit")]
const CONNECTIONS_MAX: usize = 50_000;
/// Requests in progress in an ingress proxy, and at most 1/4 of the limit of open files. One source
/// can have half of them, and further ones get 429. One namespace can have three quarters and one
/// route half, and further ones get 503.
#[doc(alias = "limit")]
const REQUESTS_MAX: usize = 40_000;

/// State shared by all connections.
pub(crate) struct Proxy {
    pub(crate) tables: Tables,
    /// One for each part in the table.
    pub(crate) routes: Mutex<HashMap<String, Arc<Route>>>,
    /// Counts the requests that match no rule.
    pub(crate) unmatched: Arc<Route>,
    pub(crate) endpoints: Endpoints,
    pub(crate) workers: Vec<Worker>,
    pub(crate) names: Names,
    pub(crate) connections: Connections,
    /// Has a token for each client connection and listening socket.
    pub(crate) open: TaskTracker,
    pub(crate) mirrors: FairPool,
    pub(crate) access_log: AccessLog,
    requests: Quota,
    requests_max: usize,
}

/// The state of one version of a part.
pub(crate) struct State {
    /// Differs from that of all other versions and parts.
    pub(crate) id: u64,
    pub(crate) route: Arc<Route>,
    pub(crate) edge: Arc<Edge>,
    pub(crate) tls: Configs,
    pub(crate) passwords: Passwords,
}

/// The state of a part that outlives its changes.
#[derive(Default)]
pub(crate) struct Route {
    /// `KIND/NAMESPACE/NAME`, with the kind in lower case.
    pub(crate) name: String,
    pub(crate) namespace: String,
    pub(crate) counters: Counters,
    pub(crate) limiter: Limiter,
    pub(crate) mirrors: Arc<Count>,
    requests: Arc<Count>,
    namespace_requests: Arc<Count>,
}

/// The number of things in progress.
#[derive(Default)]
pub(crate) struct Count(AtomicUsize);

/// One of a [`Count`], until it is dropped.
pub(crate) struct Counted(Arc<Count>);

/// The room for one request or forwarded connection.
pub(crate) struct Admission {
    _source: Permit,
    _route: [Counted; 2],
}

/// Why there is no room.
pub(crate) enum Crowded {
    Source(Refusal),
    Route,
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Proxy {
    pub(crate) fn new() -> std::io::Result<Self> {
        let (connections_max, requests_max) =
            (within_file_limit(CONNECTIONS_MAX, 4), within_file_limit(REQUESTS_MAX, 4));
        let workers = worker::start_all(requests_max)?;
        Ok(Self {
            tables: Tables::new(workers.len()),
            routes: Mutex::default(),
            unmatched: Arc::default(),
            endpoints: Endpoints::default(),
            workers,
            names: Names::new(),
            connections: Connections::public("ingress connections", connections_max, &CancellationToken::new()),
            open: TaskTracker::new(),
            mirrors: FairPool::new(MIRRORS),
            access_log: AccessLog::default(),
            requests: Quota::public("ingress requests", requests_max),
            requests_max,
        })
    }

    /// So that neither a client nor a backend that hangs takes the room of all others.
    pub(crate) fn admit(&self, client: std::net::IpAddr, route: &Route) -> Result<Admission, Crowded> {
        let source = self.requests.take(&Account::Source(client.into()), 1).map_err(Crowded::Source)?;
        let own = route.requests.take(self.requests_max / 2);
        let Some(counts) = own.zip(route.namespace_requests.take(self.requests_max / 4 * 3)) else {
            skep_https::count_refusal("ingress requests", "route");
            return Err(Crowded::Route);
        };
        Ok(Admission { _source: source, _route: counts.into() })
    }

    /// Expires idle state.
    pub(crate) fn sweep(&self) {
        self.workers.iter().for_each(|worker| worker.pool.sweep());
        self.names.sweep();
        lock(&self.routes).values().for_each(|route| route.limiter.sweep());
    }
}

impl State {
    pub(crate) fn new(part: &Part, route: Arc<Route>) -> Self {
        static NEXT_ID: AtomicU64 = AtomicU64::new(1);
        let (id, edge) = (NEXT_ID.fetch_add(1, Ordering::Relaxed), Arc::new(part.frontend.edge.clone()));
        Self { id, route, edge, tls: Configs::new(part), passwords: Passwords::default() }
    }
}

impl Route {
    /// The name of the part's Secret begins with the kind. `object` is `namespace/name`.
    pub(crate) fn new(secret: &str, object: &str, namespace_requests: Arc<Count>) -> Self {
        let name = format!("{}/{object}", secret.split('-').next().unwrap_or_default());
        let namespace = object.split('/').next().unwrap_or_default().to_owned();
        Self { name, namespace, namespace_requests, ..Self::default() }
    }
}

impl Count {
    pub(crate) fn get(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }

    pub(crate) fn take(self: &Arc<Self>, max: usize) -> Option<Counted> {
        let (held, counted) = (self.0.fetch_add(1, Ordering::Relaxed), Counted(Arc::clone(self)));
        (held < max).then_some(counted)
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Ordering::Relaxed);
    }
}
