//! The kubelet's HTTPS API: container and node logs, exec, attach, port-forward, the pod list,
//! stats, volumes, and the routes of other node components. Clients need a certificate that the TLS
//! settings accept, and permission for their request (`access`).

mod access;
mod configz;
mod journal;
mod logs;
mod merged_logs;
mod node_logs;
mod remote_command;
mod stats;
mod stream;
mod tunnel;
mod volumes;

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{MatchedPath, Request, State};
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{any, get, post, put};
use axum::{Extension, Json, Router};
use http::StatusCode;
use hyper_util::service::TowerToHyperService;
use rustls_pki_types::CertificateDer;
use skep_https::{
    ISSUED_CERTIFICATES_PATH, Limits, Quota, REVOKED_SELECTOR, Subject, within_file_limit,
};
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::CancellationToken;
use tracing::field::Empty;
use tracing::{Instrument as _, trace_span};

use crate::context::SharedContext;
use crate::pod::PodWorkers;

/// Connections to the kubelet API, and at most 1/16 of the limit of open files. A quarter of the
/// authenticated ones is reserved for the control plane. Requests on further ones get 429.
#[doc(alias = "limit")]
const CONNECTIONS_MAX: usize = 8_192;

/// Concurrent token reviews of the kubelet API. Further requests wait, so that unauthenticated
/// clients cannot use up the node's share of the API server.
#[doc(alias = "limit")]
const TOKEN_REVIEWS_MAX: usize = 16;

/// The state of the handlers.
#[derive(Clone)]
struct Server {
    context: SharedContext,
    pods: PodWorkers,
    requests: Quota,
    token_reviews: Arc<Semaphore>,
    /// Ends all streams.
    stop: CancellationToken,
}

/// The response to a rejected request.
type Rejection = (StatusCode, String);

fn bad(text: String) -> Rejection {
    (StatusCode::BAD_REQUEST, text)
}

fn internal(text: &str) -> Rejection {
    (StatusCode::INTERNAL_SERVER_ERROR, text.to_owned())
}

/// Serves until `stop`.
pub(crate) async fn run(
    listener: TcpListener,
    tls: skep_https::ServerTls,
    context: SharedContext,
    pods: PodWorkers,
    stop: CancellationToken,
) {
    let requests = Quota::new(
        "kubelet requests",
        within_file_limit(skep_shares::KUBELET_REQUESTS.total, 16),
        skep_shares::KUBELET_REQUESTS.owner,
    );
    let token_reviews = Arc::new(Semaphore::new(TOKEN_REVIEWS_MAX));
    let client = context.client.clone();
    let (sender, revoked) = watch::channel(None);
    let router = router(Server {
        context,
        pods,
        requests,
        token_reviews,
        stop: stop.clone(),
    });
    let service = move |certificate: Option<&CertificateDer<'_>>| {
        TowerToHyperService::new(match certificate.and_then(Subject::of) {
            Some(subject) => router.clone().layer(Extension(Arc::new(subject))),
            None => router.clone(),
        })
    };
    let limits = Limits::new(
        "kubelet connections",
        within_file_limit(CONNECTIONS_MAX, 16),
    );
    let limits = Limits {
        drain_timeout: Duration::ZERO,
        revoked: Some(revoked),
        ..limits
    };
    tokio::select! {
        () = skep_https::serve(listener, tls, limits, stop, service) => {}
        () = skep_informer::follow_names(client, (ISSUED_CERTIFICATES_PATH, REVOKED_SELECTOR), &sender) => {}
    }
}

fn router(server: Server) -> Router {
    Router::new()
        .route("/healthz", get(stats::health))
        .route("/healthz/{check}", get(stats::one_check))
        .route("/pods", get(pods))
        .route("/pods/", get(pods))
        .route("/configz", get(configz::get))
        .route("/stats/summary", get(stats::summary))
        // Datadog's agent asks with a slash.
        .route("/stats/summary/", get(stats::summary))
        .route("/metrics", get(stats::kubelet))
        .route("/metrics/cadvisor", get(stats::containers))
        .route("/metrics/probes", get(stats::probes))
        .route("/metrics/resource", get(stats::resources))
        .route("/metrics/slis", get(stats::slis))
        .route(
            "/containerLogs/{namespace}/{pod}/{container}",
            get(logs::get),
        )
        .route("/skep/logs", get(merged_logs::get))
        .route("/logs/", get(node_logs::list))
        .route("/logs/{*path}", get(node_logs::get))
        .route("/exec/{namespace}/{pod}/{container}", any(stream::exec))
        .route(
            "/exec/{namespace}/{pod}/{uid}/{container}",
            any(stream::exec),
        )
        .route("/attach/{namespace}/{pod}/{container}", any(stream::attach))
        .route(
            "/attach/{namespace}/{pod}/{uid}/{container}",
            any(stream::attach),
        )
        .route("/portForward/{namespace}/{pod}", any(stream::port_forward))
        .route(
            "/portForward/{namespace}/{pod}/{uid}",
            any(stream::port_forward),
        )
        .route("/run/{namespace}/{pod}/{container}", post(stream::run))
        .route(
            "/run/{namespace}/{pod}/{uid}/{container}",
            post(stream::run),
        )
        .route(
            "/volumes/{driver}/{name}",
            put(volumes::create).delete(volumes::delete),
        )
        .route("/volumes/{driver}/{name}/size", put(volumes::expand))
        .with_state(server.clone())
        .merge(server.context.options.routes.clone())
        .layer(from_fn(trace))
        .layer(from_fn_with_state(server, access::check))
}

/// Creates a span per request if tracing is enabled. Only authorized requests get here.
async fn trace(request: Request, next: Next) -> Response {
    let span = trace_span!(
        "request",
        otel.kind = "server",
        otel.name = %format_args!(
            "{} {}",
            request.method(),
            request.extensions().get::<MatchedPath>().map_or("", MatchedPath::as_str)
        ),
        http.response.status_code = Empty,
        url.path = request.uri().path(),
    );
    if span.is_disabled() {
        return next.run(request).await;
    }
    skep_telemetry::receive_span(&span, request.headers(), true);
    let answer = next.run(request).instrument(span.clone()).await;
    span.record("http.response.status_code", answer.status().as_u16());
    answer
}

async fn pods(State(server): State<Server>) -> impl IntoResponse {
    let items: Vec<_> = server.pods.pods();
    Json(serde_json::json!({"kind": "PodList", "apiVersion": "v1", "metadata": {}, "items": items}))
}
