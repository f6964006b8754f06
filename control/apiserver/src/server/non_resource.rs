//! Paths that are not resources: discovery, OpenAPI, version, health.

mod metrics;

use std::sync::Arc;
use std::time::Duration;

use http::{HeaderValue, Method, Response, StatusCode, header};
use serde_json::{Value, json};
use skep_registry::Registry;
use skep_telemetry::{CONTENT_TYPE, Component};

use crate::aggregation::{self, Aggregator, Remote};
use crate::discovery::{self, openapi, version};
use crate::request::Call;
use crate::request::negotiate::{Form, Output};
use crate::resource::encoder;
use crate::response::status::ApiError;
use crate::response::{self, Body};
use crate::server::Inner;

/// The timeout of the store's health check.
const STORE_TIMEOUT: Duration = Duration::from_secs(2);

/// Names of readiness checks, and whether they pass.
type Checks = Vec<(&'static str, bool)>;

pub(crate) async fn handle(
    server: &Inner,
    segments: &[String],
    call: Call,
) -> Result<Response<Body>, ApiError> {
    if call.method != Method::GET && call.method != Method::HEAD {
        return Err(ApiError::method_not_allowed());
    }
    let address = server
        .advertise
        .map(|address| address.to_string())
        .unwrap_or_default();
    if let Some(document) = server.tokens.accounts.document(segments, &address) {
        return Ok(identity_document(document));
    }
    let segments: Vec<&str> = segments.iter().map(String::as_str).collect();
    if let ["api" | "apis" | "openapi", ..] = segments.as_slice() {
        // Another server may have just installed a resource. If the store is down, serve stale
        // data.
        let _ = tokio::time::timeout(STORE_TIMEOUT, server.writer.storage.catch_up()).await;
    }
    match segments.as_slice() {
        ["openapi", ..] => openapi(server, segments, call).await,
        ["metrics"] => Ok(metrics::exposition(&server.writer.storage, call.component).await),
        ["metrics", "slis"] => Ok(slis(server, call.component).await),
        // The store is no part of liveness, but monitors ask for it here too.
        ["livez", "etcd"] => health(
            "livez",
            &["etcd"],
            &checks(server, call.component, "readyz").await,
            &call,
        ),
        [kind @ ("livez" | "readyz" | "healthz"), rest @ ..] => health(
            kind,
            rest,
            &checks(server, call.component, kind).await,
            &call,
        ),
        _ => discover(
            &server.registry(),
            &server.aggregator,
            &address,
            &segments,
            &call,
        ),
    }
}

/// Discovery and the version.
fn discover(
    registry: &Registry,
    aggregator: &Aggregator,
    server_address: &str,
    segments: &[&str],
    call: &Call,
) -> Result<Response<Body>, ApiError> {
    let output = Output::of(&call.headers, &call.query)?;
    let remotes = aggregator.remotes.all();
    let found = match segments {
        [] => Some(json!({"paths": paths(registry, &remotes)})),
        [root @ ("api" | "apis")] if output.form == Form::Discovery => {
            let value = discovery::aggregated(registry, aggregator, *root == "api");
            return Ok(openapi::tagged(
                &value,
                document(&value, output),
                &call.headers,
            ));
        }
        ["api"] => Some(discovery::core_versions(server_address)),
        ["apis"] => Some(discovery::group_list(registry, &remotes)),
        ["api", version] => discovery::resource_list(registry, "", version),
        ["apis", group] => discovery::group(registry, &remotes, group),
        ["apis", group, version] if !group.is_empty() => {
            discovery::resource_list(registry, group, version)
        }
        ["version"] => Some(version::info()),
        _ => None,
    };
    let plain = Output {
        form: Form::Object,
        ..output
    };
    found
        .map(|value| document(&value, plain))
        .ok_or_else(ApiError::no_such_path)
}

/// Runs on a blocking thread, because making a document takes a while.
async fn openapi(
    server: &Inner,
    segments: Vec<&str>,
    call: Call,
) -> Result<Response<Body>, ApiError> {
    if let ["openapi", "v3", "apis", group, version] = segments.as_slice()
        && let Some(remote) = server.aggregator.remotes.find(group, version)
    {
        return aggregation::document_of_v3(&server.aggregator, &remote, call.raw_query.as_deref())
            .await;
    }
    let remotes = server.aggregator.openapi();
    let segments: Vec<String> = segments.into_iter().map(str::to_owned).collect();
    let documents = Arc::clone(&server.documents);
    let registry = server.registry();
    let Call { headers, query, .. } = call;
    let made = tokio::task::spawn_blocking(move || {
        documents.answer(&registry, &remotes, &segments, &headers, &query)
    });
    made.await.map_err(|error| ApiError::internal(&error))?
}

/// The results of the checks of an endpoint.
async fn checks(server: &Inner, component: Component, kind: &str) -> Checks {
    if kind == "livez" || component != Component::ApiServer {
        return vec![("ping", true)];
    }
    let ready = tokio::time::timeout(STORE_TIMEOUT, server.writer.storage.store.read_index()).await;
    let caught_up = server.writer.storage.cache.revision(crate::cache::MAIN) > 0;
    let keys = server.writer.storage.store.is_healthy();
    let mut checks = vec![
        ("ping", true),
        ("store", matches!(ready, Ok(Ok(_)))),
        ("watch-cache", caught_up),
        ("kms-providers", keys),
    ];
    if let overrides @ [_, ..] = &server.writer.storage.overrides[..] {
        let all = futures::future::try_join_all(overrides.iter().map(|store| store.read_index()));
        checks.push((
            "store-overrides",
            matches!(tokio::time::timeout(STORE_TIMEOUT, all).await, Ok(Ok(_))),
        ));
    }
    checks
}

/// `/metrics/slis`. It runs the checks itself, because no kubelet probes this process.
async fn slis(server: &Inner, component: Component) -> Response<Body> {
    let live = checks(server, component, "livez").await;
    let ready = checks(server, component, "readyz").await;
    for (kind, checks) in [("livez", &live), ("readyz", &ready), ("healthz", &ready)] {
        checks
            .iter()
            .for_each(|(name, ok)| component.observe_health(kind, name, *ok));
    }
    response::with_type(
        StatusCode::OK,
        CONTENT_TYPE,
        response::full(component.slis()),
    )
}

/// An OpenID document, with which others verify tokens. Clients may cache it for an hour.
fn identity_document((kind, value): (&'static str, Value)) -> Response<Body> {
    let mut response = response::with_type(StatusCode::OK, kind, response::full(value.to_string()));
    response.headers_mut().insert(
        header::CACHE_CONTROL,
        HeaderValue::from_static("public, max-age=3600"),
    );
    response
}

fn document(value: &Value, output: Output) -> Response<Body> {
    encoder::render(StatusCode::OK, value, output)
}

fn paths(registry: &Registry, remotes: &[Arc<Remote>]) -> Vec<String> {
    let mut paths = vec!["/api".to_owned(), "/apis".to_owned()];
    for (group, versions) in discovery::groups(registry, remotes) {
        if !group.is_empty() {
            paths.push(format!("/apis/{group}"));
        }
        for version in versions {
            paths.push(if group.is_empty() {
                format!("/api/{version}")
            } else {
                format!("/apis/{group}/{version}")
            });
        }
    }
    paths.extend(
        [
            "/.well-known/openid-configuration",
            "/healthz",
            "/livez",
            "/metrics",
            "/metrics/slis",
            "/openapi/v2",
            "/openapi/v3",
            "/openid/v1/jwks",
            "/readyz",
            "/version",
        ]
        .map(str::to_owned),
    );
    paths.sort();
    paths
}

/// Whether a path is a health check.
pub(crate) fn is_health(path: &str) -> bool {
    matches!(path.split('/').nth(1), Some("livez" | "readyz" | "healthz"))
}

/// Returns `ok`, or one line for each check if `?verbose` is set or a check fails. A path below the
/// endpoint selects a single check.
fn health(
    kind: &str,
    rest: &[&str],
    checks: &Checks,
    call: &Call,
) -> Result<Response<Body>, ApiError> {
    let is_excluded = |name: &str| {
        call.query
            .all("exclude")
            .any(|excluded| excluded.trim() == name)
    };
    let selected: Vec<(&str, bool)> = match rest {
        [] => checks
            .iter()
            .copied()
            .filter(|(name, _)| !is_excluded(name))
            .collect(),
        // Monitors ask for the store and the cache by upstream's names.
        ["etcd" | "etcd-readiness"] => checks
            .iter()
            .copied()
            .filter(|(known, _)| *known == "store")
            .collect(),
        ["informer-sync"] => checks
            .iter()
            .copied()
            .filter(|(known, _)| *known == "watch-cache")
            .collect(),
        [name] => checks
            .iter()
            .copied()
            .filter(|(known, _)| known == name)
            .collect(),
        _ => return Err(ApiError::no_such_path()),
    };
    if selected.is_empty() {
        return Err(ApiError::no_such_path());
    }
    selected
        .iter()
        .for_each(|(name, ok)| call.component.observe_health(kind, name, *ok));
    let healthy = selected.iter().all(|(_, ok)| *ok);
    let code = if healthy {
        StatusCode::OK
    } else {
        StatusCode::INTERNAL_SERVER_ERROR
    };
    if healthy && !call.query.verbose() {
        return Ok(response::text(code, "ok"));
    }
    let mut lines = String::new();
    for (name, ok) in selected {
        lines.push_str(&match ok {
            true => format!("[+]{name} ok\n"),
            false => format!("[-]{name} failed: reason withheld\n"),
        });
    }
    lines.push_str(&format!(
        "{kind} check {}\n",
        if healthy { "passed" } else { "failed" }
    ));
    Ok(response::text(code, lines))
}
