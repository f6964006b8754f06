//! Serves a member of Skep's store to etcd clients.
//!
//! Users and roles are not supported: a client certificate from the store's CA grants full access.

mod cluster;
mod kv;
mod lease;
mod maintenance;
mod watch;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use axum::routing::{any, get};
use futures::future::BoxFuture;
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

/// The etcd version that this server emulates. Clients use it to detect features.
pub const ETCD_VERSION: &str = "3.5.30";

/// The size of one request from an etcd client. A larger one is rejected.
#[doc(alias = "limit")]
const REQUEST_BYTES_MAX: usize = 4 << 20;

/// The state that the services share.
#[derive(Clone)]
struct Frontend {
    store: Arc<dyn Replica>,
    cluster_id: u64,
    member_id: u64,
    /// This member's client URL.
    url: Arc<str>,
    /// The directory for snapshots before they are sent.
    scratch: Arc<PathBuf>,
    dispatcher: watch::SharedDispatcher,
}

impl Frontend {
    fn header(&self, revision: u64) -> Option<ResponseHeader> {
        let cluster_id = self.cluster_id;
        let member_id = self.member_id;
        let raft_term = self.store.term();
        Some(ResponseHeader {
            cluster_id,
            member_id,
            revision: revision.cast_signed(),
            raft_term,
        })
    }

    /// A header with this member's newest revision.
    fn current(&self) -> Option<ResponseHeader> {
        self.header(self.store.revision())
    }
}

/// Connections to the store's etcd API, and at most 1/16 of the open file limit. Further ones are
/// closed after 30 to 60 seconds.
#[doc(alias = "limit")]
const CONNECTIONS_MAX: usize = 10_000;

/// etcd's API for a store. Clones share it.
#[derive(Clone)]
pub struct Server {
    router: axum::Router,
}

impl Server {
    /// `url` is this member's client URL, and `scratch` a directory with space for a snapshot.
    ///
    /// # Errors
    /// The [`StoreError`] of setting the cluster ID or reading the store's status.
    pub async fn new(
        store: Arc<dyn Replica>,
        url: &str,
        scratch: PathBuf,
    ) -> Result<Server, StoreError> {
        store.found().await?;
        let status = store.status().await?;
        let cluster_id = status.cluster_id;
        let member_id = status.id;
        let url = url.into();
        let scratch = Arc::new(scratch);
        let dispatcher = watch::SharedDispatcher::default();
        let frontend = Frontend {
            store,
            cluster_id,
            member_id,
            url,
            scratch,
            dispatcher,
        };
        Ok(Server {
            router: router(frontend),
        })
    }

    /// Serves until `stop`. `tls` must require client certificates: every client has full access.
    #[inline(never)]
    pub fn serve(
        &self,
        listener: TcpListener,
        tls: ServerTls,
        stop: CancellationToken,
    ) -> BoxFuture<'static, ()> {
        let service = TowerToHyperService::new(self.router.clone());
        let limits = Limits::new("etcd connections", within_file_limit(CONNECTIONS_MAX, 16));
        let limits = Limits {
            trusts_certificates: true,
            ..limits
        };
        // Boxed, so that it is compiled in this crate (ADR 361).
        Box::pin(skep_https::serve(listener, tls, limits, stop, move |_| {
            service.clone()
        }))
    }

    /// Serves on a Unix socket until `stop`, without TLS. Anyone who can open it has full access.
    ///
    /// # Errors
    /// The listener's I/O error.
    pub async fn serve_socket(
        &self,
        listener: UnixListener,
        stop: CancellationToken,
    ) -> io::Result<()> {
        let serving = axum::serve(listener, self.router.clone()).into_future();
        stop.run_until_cancelled(serving).await.unwrap_or(Ok(()))
    }
}

fn router(frontend: Frontend) -> axum::Router {
    let routes =
        Routes::new(KvServer::new(frontend.clone()).max_decoding_message_size(REQUEST_BYTES_MAX))
            .add_service(WatchServer::new(frontend.clone()))
            .add_service(LeaseServer::new(frontend.clone()))
            .add_service(ClusterServer::new(frontend.clone()))
            .add_service(MaintenanceServer::new(frontend.clone()));
    let no_users = || async {
        let text = "etcdserver: users and roles are not supported: a client certificate grants full access";
        Status::unimplemented(text).into_http::<axum::body::Body>()
    };
    let health = || async move {
        match frontend.store.read_index().await {
            Ok(_) => (
                http::StatusCode::OK,
                r#"{"health":"true","reason":""}"#.to_owned(),
            ),
            Err(error) => {
                let reason = error.to_string().replace(['"', '\\'], "'");
                (
                    http::StatusCode::SERVICE_UNAVAILABLE,
                    format!(r#"{{"health":"false","reason":"{reason}"}}"#),
                )
            }
        }
    };
    let version = format!(
        r#"{{"etcdserver":"{ETCD_VERSION}","etcdcluster":"{}.0"}}"#,
        &ETCD_VERSION[..3]
    );
    routes
        .into_axum_router()
        .route("/etcdserverpb.Auth/{method}", any(no_users))
        .route("/health", get(health))
        .route("/version", get(|| async { version }))
}
