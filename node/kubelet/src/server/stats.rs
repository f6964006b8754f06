//! Handlers for node and pod stats, which `crate::stats` collects, and for health checks.

use axum::Json;
use axum::extract::State;
use axum::response::IntoResponse;
use http::StatusCode;
use http::header::CONTENT_TYPE;
use serde_json::Value;
use skep_telemetry::Component;

use super::{Rejection, Server};
use crate::stats;

const TEXT: [(http::HeaderName, &str); 1] = [(CONTENT_TYPE, skep_telemetry::CONTENT_TYPE)];

pub(super) async fn summary(State(server): State<Server>) -> Result<Json<Value>, Rejection> {
    stats::summary(&server.context, server.pods.pods())
        .await
        .map(Json)
        .map_err(failed)
}

pub(super) async fn resources(
    State(server): State<Server>,
) -> Result<impl IntoResponse, Rejection> {
    let metrics = stats::resource_metrics(&server.context, server.pods.pods()).await;
    metrics.map(|metrics| (TEXT, metrics)).map_err(failed)
}

pub(super) async fn containers(
    State(server): State<Server>,
) -> Result<impl IntoResponse, Rejection> {
    let metrics = stats::cadvisor_metrics(&server.context, server.pods.pods()).await;
    metrics.map(|metrics| (TEXT, metrics)).map_err(failed)
}

pub(super) async fn kubelet(State(server): State<Server>) -> Result<impl IntoResponse, Rejection> {
    let metrics = stats::kubelet_metrics(&server.context, server.pods.pods()).await;
    metrics.map(|metrics| (TEXT, metrics)).map_err(failed)
}

pub(super) async fn probes(State(server): State<Server>) -> impl IntoResponse {
    (
        TEXT,
        server.context.probe_counts.metrics(&server.pods.pods()),
    )
}

pub(super) async fn health(State(server): State<Server>) -> Result<&'static str, Rejection> {
    let report = "[+]ping ok\n[-]syncloop failed: reason withheld\nhealthz check failed\n";
    if check_health(&server) {
        Ok("ok")
    } else {
        Err(super::internal(report))
    }
}

/// Runs the health checks itself, because nothing else may probe this process.
pub(super) async fn slis(State(server): State<Server>) -> impl IntoResponse {
    check_health(&server);
    (TEXT, Component::Node.slis())
}

fn check_health(server: &Server) -> bool {
    let is_healthy = server.pods.is_healthy();
    Component::Node.observe_health("healthz", "ping", true);
    Component::Node.observe_health("healthz", "syncloop", is_healthy);
    is_healthy
}

fn failed(error: skep_cri::Error) -> Rejection {
    (StatusCode::INTERNAL_SERVER_ERROR, crate::chain(error))
}
