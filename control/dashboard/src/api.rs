//! Requests to the API, as the user of a page.

use std::time::Duration;

use bytes::Bytes;
use http::{Method, Request, Response, StatusCode, Uri, header};
use http_body_util::{BodyExt, Full};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use skep_apiserver::{Body, Caller};
use tokio_util::sync::CancellationToken;

use crate::kind::{Kind, NODES};
use crate::table::Table;

const JSON: &str = "application/json";
const DISCOVERY: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";
const METADATA: &str = "application/json;as=PartialObjectMetadataList;v=v1;g=meta.k8s.io";
const TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io";

/// The timeout for requests to a node.
const NODE_TIMEOUT: Duration = Duration::from_secs(10);
/// The client's name in managed fields and the audit log.
const USER_AGENT: &str = "skep-dashboard";

/// The API for one user.
#[derive(Clone)]
pub(crate) struct Api(Caller);

/// A failed API request.
#[derive(Clone, Debug)]
pub(crate) struct ApiError {
    pub code: StatusCode,
    /// The message of the `Status`.
    pub message: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Status {
    message: String,
}

impl ApiError {
    pub(crate) fn new(code: StatusCode, message: impl ToString) -> Self {
        Self {
            code,
            message: message.to_string(),
        }
    }
}

pub(crate) fn full(content: impl Into<Bytes>) -> Body {
    Full::new(content.into())
        .map_err(|never| match never {})
        .boxed_unsync()
}

impl Api {
    pub(crate) fn new(caller: Caller) -> Self {
        Self(caller)
    }

    /// Reads JSON.
    pub(crate) async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, ApiError> {
        self.json(Method::GET, path, JSON, (JSON, Bytes::new()))
            .await
    }

    /// Reads a list as the table that `kubectl get` prints.
    pub(crate) async fn table(&self, path: &str) -> Result<Table, ApiError> {
        self.json(Method::GET, path, TABLE, (JSON, Bytes::new()))
            .await
    }

    /// Reads a page of a list, undecoded. One of more than `bytes_max` fails with 413.
    pub(crate) async fn page(
        &self,
        path: &str,
        is_metadata_only: bool,
        bytes_max: usize,
    ) -> Result<Vec<u8>, ApiError> {
        let accept = if is_metadata_only { METADATA } else { JSON };
        let request = self.send(Method::GET, path, accept, (JSON, Bytes::new()));
        let mut body = request.await?;

        let mut page = Vec::new();
        while let Some(frame) = body.frame().await {
            let data = frame.map_err(internal)?.into_data().unwrap_or_default();
            if page.len() + data.len() > bytes_max {
                let code = StatusCode::PAYLOAD_TOO_LARGE;
                return Err(ApiError::new(code, "the list is too long"));
            }
            page.extend_from_slice(&data);
        }
        Ok(page)
    }

    /// Reads which resources the API has below `/api` or `/apis`.
    pub(crate) async fn discover(&self, path: &str) -> Result<Value, ApiError> {
        self.json(Method::GET, path, DISCOVERY, (JSON, Bytes::new()))
            .await
    }

    pub(crate) async fn create(&self, path: &str, object: &Value) -> Result<Value, ApiError> {
        self.json(Method::POST, path, JSON, (JSON, object.to_string().into()))
            .await
    }

    /// Changes the fields that `patch` has (RFC 7396).
    pub(crate) async fn patch(&self, path: &str, patch: &Value) -> Result<Value, ApiError> {
        self.json(
            Method::PATCH,
            path,
            JSON,
            ("application/merge-patch+json", patch.to_string().into()),
        )
        .await
    }

    pub(crate) async fn replace(&self, path: &str, yaml: String) -> Result<Value, ApiError> {
        self.json(Method::PUT, path, JSON, ("application/yaml", yaml.into()))
            .await
    }

    pub(crate) async fn delete(&self, path: &str) -> Result<Value, ApiError> {
        self.json(Method::DELETE, path, JSON, (JSON, Bytes::new()))
            .await
    }

    /// Whether the user may do something. `namespace` is `None` for the whole cluster.
    pub(crate) async fn may(
        &self,
        verb: &str,
        kind: &Kind<'_>,
        subresource: &str,
        namespace: Option<&str>,
    ) -> bool {
        let attributes = json!({
            "verb": verb,
            "group": kind.group(),
            "resource": kind.resource,
            "subresource": subresource,
            "namespace": namespace.filter(|_| kind.namespaced).unwrap_or_default(),
        });
        let review = json!({"spec": {"resourceAttributes": attributes}});
        let answer = self
            .create(
                "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews",
                &review,
            )
            .await;
        answer.is_ok_and(|review| review["status"]["allowed"] == true)
    }

    /// The user's name.
    pub(crate) async fn user(&self) -> Result<String, ApiError> {
        let review = self
            .create(
                "/apis/authentication.k8s.io/v1/selfsubjectreviews",
                &json!({}),
            )
            .await?;
        Ok(review["status"]["userInfo"]["username"]
            .as_str()
            .unwrap_or_default()
            .to_owned())
    }

    /// Passes a request of the browser to another path. The response may be a stream, or an upgrade
    /// of the browser's connection.
    pub(crate) async fn forward(
        &self,
        mut request: Request<Body>,
        path: &str,
    ) -> Result<Response<Body>, ApiError> {
        *request.uri_mut() = uri(path)?;
        check(self.0.send(request).await).await
    }

    /// Cancelled when the server stops.
    pub(crate) fn stop_token(&self) -> CancellationToken {
        self.0.stop_token()
    }

    /// Reads a node's datapath table, as `skep net NOUN list -o json` prints it.
    pub(crate) async fn kernel<T: DeserializeOwned>(
        &self,
        node: &str,
        noun: &str,
    ) -> Result<T, ApiError> {
        let answer = tokio::time::timeout(NODE_TIMEOUT, self.get(&kernel_path(node, noun))).await;
        answer
            .map_err(|_| ApiError::new(StatusCode::GATEWAY_TIMEOUT, "The node did not respond."))?
    }

    /// Reads a stream.
    pub(crate) async fn stream(&self, path: &str) -> Result<Response<Body>, ApiError> {
        self.forward(Request::new(full("")), path).await
    }

    async fn json<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        accept: &str,
        content: (&str, Bytes),
    ) -> Result<T, ApiError> {
        let body = self.send(method, path, accept, content).await?;
        let content = body.collect().await.map_err(internal)?.to_bytes();
        serde_json::from_slice(&content).map_err(internal)
    }

    async fn send(
        &self,
        method: Method,
        path: &str,
        accept: &str,
        (kind, content): (&str, Bytes),
    ) -> Result<Body, ApiError> {
        let request = Request::builder()
            .method(method)
            .uri(uri(path)?)
            .header(header::ACCEPT, accept)
            .header(header::CONTENT_TYPE, kind)
            .header(header::USER_AGENT, USER_AGENT)
            .body(full(content))
            .map_err(internal)?;
        Ok(check(self.0.send(request).await).await?.into_body())
    }
}

pub(crate) fn internal(error: impl ToString) -> ApiError {
    ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, error)
}

pub(crate) fn kernel_path(node: &str, noun: &str) -> String {
    format!("{}/proxy/skep/net/{noun}", NODES.object_path("", node))
}

fn uri(path: &str) -> Result<Uri, ApiError> {
    path.parse()
        .map_err(|error| ApiError::new(StatusCode::BAD_REQUEST, error))
}

/// Turns the response to a refused request into an error.
async fn check(response: Response<Body>) -> Result<Response<Body>, ApiError> {
    let code = response.status();
    if code.is_success() || code == StatusCode::SWITCHING_PROTOCOLS {
        return Ok(response);
    }
    let content = response
        .into_body()
        .collect()
        .await
        .map(http_body_util::Collected::to_bytes)
        .unwrap_or_default();
    let status: Status = serde_json::from_slice(&content).unwrap_or_default();
    let message = if status.message.is_empty() {
        code.to_string()
    } else {
        status.message
    };
    Err(ApiError { code, message })
}
