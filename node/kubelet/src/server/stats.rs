//! Handlers for node and pod stats, which `crate::stats` collects, and for health checks.

use std::collections::HashMap;
use std::io::Write as _;

use axum::extract::{Path, Query, State};
use axum::response::{IntoResponse, Response};
use flate2::Compression;
use flate2::write::GzEncoder;
use http::header::{ACCEPT_ENCODING, CONTENT_ENCODING, CONTENT_TYPE};
use http::{HeaderMap, StatusCode};
use skep_telemetry::Component;

use super::{Rejection, Server};
use crate::stats;

const TEXT: [(http::HeaderName, &str); 1] = [(CONTENT_TYPE, skep_telemetry::CONTENT_TYPE)];

type Parameters = Query<HashMap<String, String>>;

pub(super) async fn summary(State(server): State<Server>, query: Parameters) -> Response {
    let is_short = query
        .get("only_cpu_and_memory")
        .is_some_and(|it| it == "true");
    let json = stats::summary(&server.context, server.pods.pods(), is_short).await;
    ([(CONTENT_TYPE, "application/json")], json).into_response()
}

pub(super) async fn resources(State(server): State<Server>, headers: HeaderMap) -> Response {
    let text = stats::resource_metrics(&server.context, server.pods.pods()).await;
    respond(&server, &headers, text).await
}

pub(super) async fn containers(State(server): State<Server>, headers: HeaderMap) -> Response {
    let text = stats::cadvisor_metrics(&server.context, server.pods.pods()).await;
    respond(&server, &headers, text).await
}

pub(super) async fn kubelet(State(server): State<Server>, headers: HeaderMap) -> Response {
    let text = stats::kubelet_metrics(&server.context, &server.pods).await;
    respond(&server, &headers, text).await
}

pub(super) async fn probes(State(server): State<Server>, headers: HeaderMap) -> Response {
    let mut text = server.context.probe_counts.metrics();
    // Scrapers take it for the start of the counters.
    let slis = Component::Node.slis();
    let lines = slis.split_inclusive('\n');
    text.extend(lines.filter(|line| line.contains("process_start_time_seconds")));
    respond(&server, &headers, text).await
}

/// Compresses metrics if the client accepts that. Those of a full node have several megabytes.
async fn respond(server: &Server, headers: &HeaderMap, text: String) -> Response {
    if !accepts_gzip(headers) {
        return (TEXT, text).into_response();
    }
    let compressed = stats::blocking(&server.context, move |_| {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        let written = encoder
            .write_all(text.as_bytes())
            .and_then(|()| encoder.finish());
        written.expect("writing to a Vec does not fail")
    });
    (TEXT, [(CONTENT_ENCODING, "gzip")], compressed.await).into_response()
}

fn accepts_gzip(headers: &HeaderMap) -> bool {
    let values = headers.get_all(ACCEPT_ENCODING).iter();
    let mut codings = values
        .filter_map(|it| it.to_str().ok())
        .flat_map(|it| it.split(','));
    codings.any(|coding| {
        let (name, quality) = coding.split_once(";q=").unwrap_or((coding, "1"));
        name.trim() == "gzip" && quality.trim().parse().is_ok_and(|it: f32| it > 0.0)
    })
}

pub(super) async fn health(
    State(server): State<Server>,
    query: Parameters,
) -> Result<&'static str, Rejection> {
    if !check_health(&server) {
        let report = "[+]ping ok\n[-]syncloop failed: reason withheld\nhealthz check failed\n";
        Err(super::internal(report))
    } else if query.contains_key("verbose") {
        Ok("[+]ping ok\n[+]syncloop ok\nhealthz check passed\n")
    } else {
        Ok("ok")
    }
}

pub(super) async fn one_check(
    State(server): State<Server>,
    Path(name): Path<String>,
) -> Result<&'static str, Rejection> {
    match name.as_str() {
        "syncloop" if !check_health(&server) => Err(super::internal("syncloop failed\n")),
        "ping" | "syncloop" => Ok("ok"),
        _ => Err((StatusCode::NOT_FOUND, "404 page not found\n".to_owned())),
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
