//! The state of the whole proxy, and of each part.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use parking_lot::Mutex;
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
use crate::limiter::Limiter;
use crate::names::Names;
use crate::spool::Spools;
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
    pub(crate) spools: Spools,
    pub(crate) access_log: AccessLog,
    requests: Quota,
    requests_max: usize,
}

/// The state of one version of a part. All requests read `route`, so it comes first.
#[repr(C)]
pub(crate) struct State {
    pub(crate) route: Arc<Route>,
    /// Differs from that of all other versions and parts.
    pub(crate) id: u64,
    pub(crate) edge: Arc<Edge>,
    pub(crate) tls: Configs,
    pub(crate) passwords: Passwords,
}

/// The state of a part that outlives its changes. The fields that all requests use come first.
#[derive(Default)]
#[repr(C)]
pub(crate) struct Route {
    requests: AtomicUsize,
    namespace_requests: Arc<Count>,
    pub(crate) counters: Counters,
    /// `KIND/NAMESPACE/NAME`, with the kind in lower case.
    pub(crate) name: String,
    pub(crate) namespace: String,
    pub(crate) limiter: Limiter,
    pub(crate) mirrors: Arc<Count>,
}

/// The number of requests, connections or mirrors in progress.
#[derive(Default)]
pub(crate) struct Count(AtomicUsize);

/// One of a [`Count`], until it is dropped.
pub(crate) struct Counted(Arc<Count>);

/// The slot of one request or forwarded connection, which is released on drop.
pub(crate) struct Admission {
    _source: Permit,
    route: Arc<Route>,
}

/// Which limit on requests in progress was reached.
pub(crate) enum Overload {
    /// The limit of the client, or of the whole proxy.
    Source(Refusal),
    /// The limit of the route, or of its namespace.
    Route,
}

impl Proxy {
    pub(crate) fn new() -> std::io::Result<Self> {
        let connections_max = within_file_limit(CONNECTIONS_MAX, 4);
        let requests_max = within_file_limit(REQUESTS_MAX, 4);
        let workers = worker::start_all(requests_max)?;
        Ok(Self {
            tables: Tables::new(workers.len()),
            routes: Mutex::default(),
            unmatched: Arc::default(),
            endpoints: Endpoints::default(),
            workers,
            names: Names::new(),
            connections: Connections::public(
                "ingress connections",
                connections_max,
                &CancellationToken::new(),
            ),
            open: TaskTracker::new(),
            mirrors: FairPool::new(skep_shares::MIRRORS),
            spools: Spools::new(),
            access_log: AccessLog::default(),
            requests: Quota::public("ingress requests", requests_max),
            requests_max,
        })
    }

    /// Admits a request. The limits keep one client, or one backend that hangs, from using all
    /// slots.
    pub(crate) fn admit(
        &self,
        client: std::net::IpAddr,
        route: &Arc<Route>,
    ) -> Result<Admission, Overload> {
        let source = self
            .requests
            .take(&Account::Source(client.into()), 1)
            .map_err(Overload::Source)?;
        let [own, shared] = route
            .in_progress()
            .map(|count| count.fetch_add(1, Ordering::Relaxed));

        // Created before the check, so that dropping it undoes the increments.
        let admission = Admission {
            _source: source,
            route: Arc::clone(route),
        };

        if own >= self.requests_max / 2 || shared >= self.requests_max / 4 * 3 {
            skep_https::count_refusal("ingress requests", "route");
            return Err(Overload::Route);
        }
        Ok(admission)
    }

    /// Expires idle state.
    pub(crate) fn sweep(&self) {
        for worker in &self.workers {
            worker.pool.sweep();
        }
        self.names.sweep();
        for route in self.routes.lock().values() {
            route.limiter.sweep();
        }
    }
}

impl State {
    pub(crate) fn new(part: &Part, route: Arc<Route>) -> Self {
        static NEXT_ID: AtomicU64 = AtomicU64::new(1);
        let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        let edge = Arc::new(part.frontend.edge.clone());
        Self {
            id,
            route,
            edge,
            tls: Configs::new(part),
            passwords: Passwords::default(),
        }
    }
}

impl Route {
    /// The name of the part's Secret begins with the kind. `object` is `namespace/name`.
    pub(crate) fn new(secret: &str, object: &str, namespace_requests: Arc<Count>) -> Self {
        let name = format!("{}/{object}", secret.split('-').next().unwrap_or_default());
        let namespace = object.split('/').next().unwrap_or_default().to_owned();
        Self {
            name,
            namespace,
            namespace_requests,
            ..Self::default()
        }
    }

    /// The counters of requests in progress: the route's, and its namespace's.
    fn in_progress(&self) -> [&AtomicUsize; 2] {
        [&self.requests, &self.namespace_requests.0]
    }
}

impl Drop for Admission {
    fn drop(&mut self) {
        for count in self.route.in_progress() {
            count.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

impl Count {
    pub(crate) fn get(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }

    /// Increments the count, unless it has reached `max`.
    pub(crate) fn take(self: &Arc<Self>, max: usize) -> Option<Counted> {
        let previous = self.0.fetch_add(1, Ordering::Relaxed);
        let counted = Counted(Arc::clone(self));
        (previous < max).then_some(counted)
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Ordering::Relaxed);
    }
}
