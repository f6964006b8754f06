//! Finds the handler of a request.

use std::sync::Arc;
use std::time::Duration;

use http::{Response, StatusCode};
use skep_streaming::WebSocketOffer;

use super::{Answer, Next};
use crate::aggregation;
use crate::metrics::{RequestMetrics, with_webhook_wait};
use crate::object::Served;
use crate::request::info::{Path, RequestInfo, Verb};
use crate::request::{Call, input, negotiate};
use crate::resource::{self, Context, component_status, resource_metrics, review};
use crate::response::status::ApiError;
use crate::response::websocket::{self, Client};
use crate::response::{self, Body};
use crate::server::{Inner, non_resource};

/// The timeout for requests other than watches and streams, unless the client sets a shorter one.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum CRD revisions that a request tries. With an external store, a CRD may change as fast as
/// it is read.
const DEFINITIONS_MAX: usize = 20;

pub(super) fn step(server: &Inner, call: Call, _: Next) -> Answer<'_> {
    Box::pin(async move {
        let info = Arc::clone(&call.info);
        if let Some(remote) = server.aggregator.remote(&info) {
            return Box::pin(aggregation::forward(&server.aggregator, &remote, call)).await;
        }
        match &*info {
            Path::NonResource(segments) => {
                Box::pin(non_resource::handle(server, segments, call)).await
            }
            Path::Resource(info) => resource(server, info, call).await,
        }
    })
}

async fn resource(
    server: &Inner,
    info: &RequestInfo,
    mut call: Call,
) -> Result<Response<Body>, ApiError> {
    let find = || {
        Served::find(
            &server.registry(),
            &info.group,
            &info.version,
            &info.resource,
        )
    };
    let served = match find() {
        Some(served) => served,
        None => {
            // The resource may have just been installed through another server.
            server.writer.storage.catch_up().await?;
            if let Some(remote) = server.aggregator.remote(&call.info) {
                return Box::pin(aggregation::forward(&server.aggregator, &remote, call)).await;
            }
            find().ok_or_else(ApiError::no_such_path)?
        }
    };
    match &info.subresource {
        None if !served.verbs.contains(&info.verb.name()) => {
            return Err(ApiError::method_not_allowed());
        }
        Some(_) if info.is_pod_network() => {}
        // Checked before the name becomes a metric label.
        Some(name) if served.subresources.iter().all(|known| known.name() != name) => {
            return Err(ApiError::no_such_path());
        }
        _ => {}
    }
    if let Some(warning) = served.strategy.deprecation() {
        call.warnings.add(warning);
        call.annotations.add("k8s.io/deprecated", "true");
    }
    let dry_run = call.query.get("dryRun").is_some();
    let metrics = RequestMetrics::new(info, negotiate::is_apply(&call.headers), dry_run);
    let received = call.received;
    let queued = call.queued;
    let watch = info.verb == Verb::Watch;
    let readable = watch || info.subresource.as_deref() == Some("log");
    let socket = WebSocketOffer::of(&call.headers)
        .filter(|_| readable)
        .zip(call.upgrade.take_if(|_| readable));
    let stop = call.stop.clone();
    let meter = call.meter.take();
    let (answer, in_webhooks) =
        with_webhook_wait(Box::pin(handle(server, served, info, call, &metrics))).await;
    let answer = match socket {
        Some((offer, connection)) => {
            let metered = |body| match &meter {
                Some(meter) => meter.stream(body),
                None => body,
            };
            answer.and_then(|answer| {
                websocket::serve(
                    answer.map(metered),
                    Client { offer, connection },
                    watch,
                    stop,
                )
            })
        }
        None => answer,
    };
    let code = answer
        .as_ref()
        .map_or_else(ApiError::code, Response::status);
    metrics.observe(
        code,
        (!info.is_long_running()).then(|| received.elapsed()),
        queued.saturating_add(in_webhooks),
    );
    answer
}

async fn handle(
    server: &Inner,
    served: Served,
    info: &RequestInfo,
    call: Call,
    metrics: &RequestMetrics<'_>,
) -> Result<Response<Body>, ApiError> {
    let context = Context {
        writer: &server.writer,
        kubelet: server.kubelet.as_ref(),
        nodes: server.nodes.as_ref(),
        pods: server.pods.as_ref(),
        endpoints: server.endpoints.as_ref(),
        bindings: server.bindings.as_ref(),
        authorizers: &server.authorizers,
        tokens: &server.tokens,
    };
    let limit = if info.is_long_running() {
        None
    } else {
        Some(call.query.timeout()?.unwrap_or(TIMEOUT).min(TIMEOUT))
    };
    let handled = Box::pin(async {
        match served.is_stored() {
            true if served.definition.is_some() && !info.is_long_running() => {
                Box::pin(custom(&context, served, info, call)).await
            }
            true => resource::handle(&context, served, info, call).await,
            false if info.group == resource_metrics::GROUP => {
                Box::pin(resource_metrics::handle(
                    server.sampler.as_ref(),
                    &server.writer.storage,
                    served,
                    info,
                    call,
                ))
                .await
            }
            false if info.verb.is_read() => {
                Box::pin(component_status::handle(
                    &server.writer.storage,
                    served,
                    info,
                    call,
                ))
                .await
            }
            false => Box::pin(review::handle(&context, &served, info, call)).await,
        }
    });
    match limit {
        None => handled.await,
        Some(limit) => tokio::time::timeout(limit, handled).await.map_err(|_| {
            metrics.terminate(StatusCode::GATEWAY_TIMEOUT);
            ApiError::timeout("request did not complete within the allotted timeout")
        })?,
    }
}

/// Handles a request for a custom resource. If its definition changes in the meantime, the request
/// restarts with the new one: operators update their definitions while others use them.
async fn custom(
    context: &Context<'_>,
    mut served: Served,
    info: &RequestInfo,
    mut call: Call,
) -> Result<Response<Body>, ApiError> {
    let body = input::read(std::mem::replace(&mut call.body, response::full(""))).await?;
    let cache = &context.writer.storage.cache;
    for _ in 1..DEFINITIONS_MAX {
        let answer = resource::handle(context, served.clone(), info, call.copy(&body)).await;
        let changed = |error: &ApiError| {
            error.code() == StatusCode::SERVICE_UNAVAILABLE && !cache.serves(&served)
        };
        if !answer.as_ref().is_err_and(changed) {
            return answer;
        }
        let now = Served::find(
            &cache.registry(),
            &info.group,
            &info.version,
            &info.resource,
        );
        served = now.ok_or_else(ApiError::no_such_path)?;
    }
    resource::handle(context, served, info, call.copy(&body)).await
}
