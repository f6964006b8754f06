//! A member of Skep's own store for etcd's clients.
//!
//! Users and roles are missing: who has a client certificate of the store's CA may do everything.

mod cluster;
mod kv;
mod lease;
mod maintenance;
mod watch;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use axum::routing::{any, get};
use hyper_util::service::TowerToHyperService;
use skep_https::ServerTls;
use skep_https::{Limits, within_file_limit};
use skep_store::{Replica, StoreError};
use tokio::net::{TcpListener, UnixListener};
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::service::Routes;

pub(crate) use self::kv::range_of;
use crate::etcdserverpb::ResponseHeader;
use crate::etcdserverpb::cluster_server::ClusterServer;
use crate::etcdserverpb::kv_server::KvServer;
use crate::etcdserverpb::lease_server::LeaseServer;
use crate::etcdserverpb::maintenance_server::MaintenanceServer;
use crate::etcdserverpb::watch_server::WatchServer;

/// The version of etcd whose behaviour this follows. Clients decide by it what they use.
pub const ETCD_VERSION: &str = "3.5.30";

/// One request of an etcd client. A larger one is refused.
#[doc(alias = "limit")]
const REQUEST_BYTES_MAX: usize = 4 << 20;

/// What the services share.
#[derive(Clone)]
struct Front {
    store: Arc<dyn Replica>,
    cluster_id: u64,
    member_id: u64,
    /// Where clients reach this member.
    url: Arc<str>,
    /// Where snapshots are written before they are sent.
    scratch: Arc<PathBuf>,
    dispatcher: watch::SharedDispatcher,
}

impl Front {
    fn header(&self, revision: u64) -> Option<ResponseHeader> {
        let (cluster_id, member_id, raft_term) = (self.cluster_id, self.member_id, self.store.term());
        Some(ResponseHeader { cluster_id, member_id, revision: revision.cast_signed(), raft_term })
    }

    /// A header with this member's newest revision.
    fn current(&self) -> Option<ResponseHeader> {
        self.header(self.store.revision())
    }
}

/// Connections to the store's etcd API, and at most 1/16 of the limit of open files. Further ones
/// are closed after 30 to 60 seconds.
#[doc(alias = "limit")]
const CONNECTIONS_MAX: usize = 10_000;

/// etcd's API for a store. Clones share it.
#[derive(Clone)]
pub struct Server {
    router: axum::Router,
}

impl Server {
    /// `url` is where clients reach this member, and `scratch` a directory with space for a
    /// snapshot.
    ///
    /// # Errors
    /// The store cannot be used.
    pub async fn new(store: Arc<dyn Replica>, url: &str, scratch: PathBuf) -> Result<Server, StoreError> {
        store.found().await?;
        let status = store.status().await?;
        let (cluster_id, member_id) = (status.cluster_id, status.id);
        let (url, scratch, dispatcher) = (url.into(), Arc::new(scratch), watch::SharedDispatcher::default());
        let front = Front { store, cluster_id, member_id, url, scratch, dispatcher };
        Ok(Server { router: router(front) })
    }

    /// Serves until `stop`. `tls` must demand client certificates: who connects may do everything.
    pub async fn serve(&self, listener: TcpListener, tls: impl Into<ServerTls>, stop: CancellationToken) {
        let service = TowerToHyperService::new(self.router.clone());
        let limits = Limits::new("etcd connections", within_file_limit(CONNECTIONS_MAX, 16));
        skep_https::serve(listener, tls, Limits { trusts_certificates: true, ..limits }, stop, move |_| {
            service.clone()
        })
        .await;
    }

    /// Serves on a socket of this machine until `stop`, without TLS. Who can open it may do
    /// everything.
    ///
    /// # Errors
    /// The listener failed.
    pub async fn serve_socket(&self, listener: UnixListener, stop: CancellationToken) -> io::Result<()> {
        let serving = axum::serve(listener, self.router.clone()).into_future();
        stop.run_until_cancelled(serving).await.unwrap_or(Ok(()))
    }
}

fn router(front: Front) -> axum::Router {
    let routes = Routes::new(KvServer::new(front.clone()).max_decoding_message_size(REQUEST_BYTES_MAX))
        .add_service(WatchServer::new(front.clone()))
        .add_service(LeaseServer::new(front.clone()))
        .add_service(ClusterServer::new(front.clone()))
        .add_service(MaintenanceServer::new(front.clone()));
    let no_users = || async {
        let text = "etcdserver: users and roles are not supported: who has a client certificate may do everything";
        Status::unimplemented(text).into_http::<axum::body::Body>()
    };
    let health = || async move {
        match front.store.read_index().await {
            Ok(_) => (http::StatusCode::OK, r#"{"health":"true","reason":""}"#.to_owned()),
            Err(error) => {
                let reason = error.to_string().replace(['"', '\\'], "'");
                (http::StatusCode::SERVICE_UNAVAILABLE, format!(r#"{{"health":"false","reason":"{reason}"}}"#))
            }
        }
    };
    let version = format!(r#"{{"etcdserver":"{ETCD_VERSION}","etcdcluster":"{}.0"}}"#, &ETCD_VERSION[..3]);
    routes
        .into_axum_router()
        .route("/etcdserverpb.Auth/{method}", any(no_users))
        .route("/health", get(health))
        .route("/version", get(|| async { version }))
}
