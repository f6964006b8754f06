//! The proxy's health endpoints, as in kube-proxy (`pkg/proxy/healthcheck`): `/healthz` says
//! whether this node should get new connections, and `/livez` whether the daemon works.

use std::future::ready;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::{Context as _, Result};
use axum::Router;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use futures::StreamExt as _;
use hyper_util::service::TowerToHyperService;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;
use kube::runtime::watcher::Event;
use skep_informer::Events;
use skep_telemetry::{CONTENT_TYPE, Component};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

/// kube-proxy's addresses: for load balancer health checks, and for `/proxyMode` on the node.
const ADDRESSES: [SocketAddr; 2] = [SocketAddr::new(IpAddr::V6(Ipv6Addr::UNSPECIFIED), 10256), LOCAL];

/// kube-proxy's metrics address.
const LOCAL: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 10249);

/// The taint with which the cluster autoscaler marks nodes that it will remove.
const TO_BE_DELETED: &str = "ToBeDeletedByClusterAutoscaler";

/// Whether load balancers should send new connections to a node.
pub(crate) fn is_eligible(node: &Node) -> bool {
    let taints = node.spec.as_ref().and_then(|spec| spec.taints.as_deref()).unwrap_or_default();
    node.metadata.deletion_timestamp.is_none() && taints.iter().all(|taint| taint.key != TO_BE_DELETED)
}

/// Whether the kernel's tables match the API server, and since when.
#[derive(Default)]
pub(crate) struct ProxyHealth {
    /// Whether the first full write has succeeded.
    written: AtomicBool,
    /// Whether the last write failed.
    failed: AtomicBool,
    /// Whether the node is about to be removed.
    leaving: AtomicBool,
    updated: Mutex<Option<Timestamp>>,
}

impl ProxyHealth {
    /// A write succeeded: the kernel's tables are up to date.
    pub(crate) fn synced(&self) {
        self.written.store(true, Ordering::Relaxed);
        self.failed.store(false, Ordering::Relaxed);
        *self.updated.lock().unwrap_or_else(PoisonError::into_inner) = Some(Timestamp::now());
    }

    /// A write failed.
    pub(crate) fn sync_failed(&self) {
        self.failed.store(true, Ordering::Relaxed);
    }

    /// Whether load balancers should send new connections to the node.
    pub(crate) fn set_eligible(&self, eligible: bool) {
        self.leaving.store(!eligible, Ordering::Relaxed);
    }
}

/// Serves at kube-proxy's addresses until `stop`, for the named node. An address that is in use,
/// for example by kube-proxy, is skipped.
pub(crate) async fn run(name: String, nodes: Events<Node>, state: Arc<ProxyHealth>, stop: CancellationToken) {
    let follow = nodes.for_each(|event| {
        if let Event::Apply(node) | Event::InitApply(node) = event
            && node.metadata.name.as_ref() == Some(&name)
        {
            state.set_eligible(is_eligible(&node));
        }
        ready(())
    });
    let serve = ADDRESSES.map(|address| serve_if_free(address, Arc::clone(&state), stop.clone()));
    tokio::select! {
        // Open connections need no answer any more.
        () = stop.cancelled() => {}
        _ = futures::future::join(follow, futures::future::join_all(serve)) => {}
    }
}

/// Serves locally, with metrics, until `stop`. An address in use is not an error.
pub(crate) async fn serve_locally(state: Arc<ProxyHealth>, stop: CancellationToken) {
    serve_if_free(LOCAL, state, stop).await;
}

async fn serve_if_free(address: SocketAddr, state: Arc<ProxyHealth>, stop: CancellationToken) {
    if let Err(error) = serve(address, state, stop).await {
        tracing::warn!(error = format!("{error:#}"), "failed to serve the proxy's health endpoint");
    }
}

/// Listens and answers until `stop`.
///
/// # Errors
/// The address cannot be bound.
pub(crate) async fn serve(address: SocketAddr, state: Arc<ProxyHealth>, stop: CancellationToken) -> Result<()> {
    let listener = listen(address).await.with_context(|| format!("listen on {address} for health checks"))?;
    let mut router = router(state);
    // As in kube-proxy, metrics are served only locally.
    if address.ip().is_loopback() {
        router = router.route("/metrics", get(metrics));
    }
    skep_https::serve_health(listener, stop, TowerToHyperService::new(router)).await;
    Ok(())
}

/// `[::]` becomes `0.0.0.0` if the kernel has no IPv6.
async fn listen(address: SocketAddr) -> std::io::Result<TcpListener> {
    match TcpListener::bind(address).await {
        Err(error)
            if address.ip() == Ipv6Addr::UNSPECIFIED && error.raw_os_error() == Some(nix::libc::EAFNOSUPPORT) =>
        {
            TcpListener::bind((Ipv4Addr::UNSPECIFIED, address.port())).await
        }
        bound => bound,
    }
}

fn router(state: Arc<ProxyHealth>) -> Router {
    let mode = get(|| async { "ebpf" });
    Router::new()
        .route("/healthz", get(healthz))
        .route("/livez", get(livez))
        .route("/proxyMode", mode)
        .with_state(state)
}

async fn metrics() -> Response {
    let made = tokio::task::spawn_blocking(|| Component::Node.metrics()).await;
    made.map_or_else(
        |_| StatusCode::INTERNAL_SERVER_ERROR.into_response(),
        |text| ([(header::CONTENT_TYPE, CONTENT_TYPE)], text).into_response(),
    )
}

async fn healthz(State(state): State<Arc<ProxyHealth>>) -> Response {
    let wanted = !state.leaving.load(Ordering::Relaxed) && state.written.load(Ordering::Relaxed);
    answer(&state, wanted)
}

async fn livez(State(state): State<Arc<ProxyHealth>>) -> Response {
    answer(&state, true)
}

/// The answer has kube-proxy's format, which load balancers know.
fn answer(state: &ProxyHealth, wanted: bool) -> Response {
    let (failed, eligible) = (state.failed.load(Ordering::Relaxed), !state.leaving.load(Ordering::Relaxed));
    let status = if wanted && !failed { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    let headers = [(header::CONTENT_TYPE, "application/json"), (header::X_CONTENT_TYPE_OPTIONS, "nosniff")];
    let updated = *state.updated.lock().unwrap_or_else(PoisonError::into_inner);
    let text = |time: Option<Timestamp>| time.map(|time| time.to_string()).unwrap_or_default();
    let (updated, now) = (text(updated), text(Some(Timestamp::now())));
    let body = format!("{{\"lastUpdated\": \"{updated}\",\"currentTime\": \"{now}\", \"nodeEligible\": {eligible}}}");
    (status, headers, body).into_response()
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt as _;
    use tower::ServiceExt as _;

    use super::*;

    async fn ask(state: &Arc<ProxyHealth>, path: &str) -> (u16, serde_json::Value) {
        let request = axum::http::Request::get(path).body(axum::body::Body::empty()).unwrap();
        let response = router(Arc::clone(state)).oneshot(request).await.unwrap();
        let status = response.status().as_u16();
        let body = response.into_body().collect().await.unwrap().to_bytes();
        (status, serde_json::from_slice(&body).unwrap())
    }

    #[tokio::test]
    async fn a_node_being_removed_is_live_but_unhealthy() {
        let state = Arc::new(ProxyHealth::default());
        let (status, body) = ask(&state, "/healthz").await;
        assert_eq!((status, &body["lastUpdated"]), (503, &"".into()), "nothing is written yet");
        assert_eq!(ask(&state, "/livez").await.0, 200);
        state.synced();
        let (status, body) = ask(&state, "/healthz").await;
        assert_eq!((status, &body["nodeEligible"]), (200, &true.into()));
        state.set_eligible(false);
        assert_eq!(ask(&state, "/healthz").await.0, 503);
        let (status, body) = ask(&state, "/livez").await;
        assert_eq!((status, &body["nodeEligible"]), (200, &false.into()));
        state.sync_failed();
        assert_eq!(ask(&state, "/livez").await.0, 503);
    }
}
