//! The tables over HTTP, as a part of the kubelet's API.

use axum::Router;
use axum::body::Body;
use axum::extract::{Path, Query as Parameters, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use futures::{Stream, StreamExt as _};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};

use crate::tenant::TenantService;
use crate::{InspectService, Query, v1};

/// The status and the body of an error response.
type Rejection = (StatusCode, String);

/// `GET /skep/net/NOUN`: the JSON of `skep net NOUN list -o json`. `explain` has the parameters
/// `source` and `destination`, and `flows` those of [`v1::WatchFlowsRequest`]. The caller
/// authorizes requests. `/skep/namespaces/NAMESPACE/net/NOUN` has only the rows of a namespace.
pub fn routes(service: InspectService) -> Router {
    let tenants = Router::new()
        .route(
            "/skep/namespaces/{namespace}/net/{noun}",
            get(tenant_answer),
        )
        .route("/skep/namespaces/{namespace}/net/flows", get(tenant_flows))
        .with_state(TenantService::new(service.clone()));
    Router::new()
        .route("/skep/net/{noun}", get(answer))
        .route("/skep/net/flows", get(flows))
        .route("/skep/net/dns-flush", post(flush_dns))
        .with_state(service)
        .merge::<Router>(tenants)
}

async fn answer(
    State(service): State<InspectService>,
    Path(noun): Path<String>,
    Parameters(query): Parameters<Query>,
) -> Result<Response, Rejection> {
    let text = service.get(&noun, query).await.map_err(rejection)?;
    Ok(([(header::CONTENT_TYPE, "application/json")], text).into_response())
}

async fn flush_dns(
    State(service): State<InspectService>,
    Parameters(query): Parameters<Query>,
) -> Result<String, Rejection> {
    service.flush_dns(&query).await.map_err(rejection)
}

async fn flows(
    State(service): State<InspectService>,
    Parameters(wanted): Parameters<v1::WatchFlowsRequest>,
) -> Result<Response, Rejection> {
    Ok(flow_lines(ReceiverStream::new(
        service.flows(wanted).await.map_err(rejection)?,
    )))
}

async fn tenant_answer(
    State(service): State<TenantService>,
    Path((namespace, noun)): Path<(String, String)>,
    Parameters(query): Parameters<Query>,
) -> Result<String, Rejection> {
    service
        .get(&namespace, noun, query)
        .await
        .map_err(rejection)
}

async fn tenant_flows(
    State(service): State<TenantService>,
    Path(namespace): Path<String>,
    Parameters(wanted): Parameters<v1::WatchFlowsRequest>,
) -> Result<Response, Rejection> {
    Ok(flow_lines(
        service.flows(&namespace, wanted).await.map_err(rejection)?,
    ))
}

/// Streams one JSON object per line, until the client closes the connection.
fn flow_lines(batches: impl Stream<Item = Vec<v1::FlowEvent>> + Send + 'static) -> Response {
    let lines = batches.map(|batch| {
        let mut text = Vec::new();
        for event in batch {
            serde_json::to_writer(&mut text, &event)?;
            text.push(b'\n');
        }
        Ok::<_, serde_json::Error>(text)
    });
    (
        [(header::CONTENT_TYPE, "application/x-ndjson")],
        Body::from_stream(lines),
    )
        .into_response()
}

fn rejection(status: Status) -> Rejection {
    let code = match status.code() {
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::InvalidArgument => StatusCode::BAD_REQUEST,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    };
    (code, status.message().to_owned())
}
