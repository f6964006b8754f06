//! Requests to the kubelet API of nodes. Nodes require this server's client certificate.

use std::fmt::Display;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use rustls_pki_types::ServerName;
use serde_json::Value;
use skep_https::Subject;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tracing::{Instrument as _, trace_span};

use super::Context;
use crate::object::{Cached, Served};
use crate::response::status::ApiError;
use crate::response::{self, Body, BoxError};
use crate::storage::Target;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// The timeout for reading a text response from a kubelet.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum size of such a response, in bytes.
const TEXT_LEN_MAX: usize = 16 << 20;

/// An HTTPS client with a certificate that nodes trust.
#[derive(Clone)]
pub(crate) struct KubeletClient {
    connector: TlsConnector,
}

impl KubeletClient {
    pub(crate) fn new(tls: Arc<rustls::ClientConfig>) -> Self {
        Self {
            connector: TlsConnector::from(tls),
        }
    }

    /// Reads a text response from a kubelet. The error is for logs.
    pub(crate) async fn read(
        &self,
        nodes: &Served,
        node: &Cached,
        path: &str,
    ) -> Result<String, String> {
        let address =
            endpoint(&Target::of(nodes, &node.key), node).map_err(|error| error.to_string())?;
        let read = async {
            let mut request = Request::new(response::full(""));
            *request.uri_mut() = path.parse()?;
            request
                .headers_mut()
                .insert(header::HOST, HeaderValue::from_str(&address.to_string())?);
            let answer = self.send(&node.key, address, request).await?;
            if answer.status() != StatusCode::OK {
                return Err(BoxError::from(format!(
                    "kubelet returned {}",
                    answer.status()
                )));
            }
            let body = Limited::new(answer.into_body(), TEXT_LEN_MAX)
                .collect()
                .await?
                .to_bytes();
            Ok(String::from_utf8(body.into())?)
        };
        match tokio::time::timeout(READ_TIMEOUT, read).await {
            Ok(read) => read.map_err(|error| error.to_string()),
            Err(_) => Err(format!("request to {address} timed out")),
        }
    }

    /// A node chooses its own address, so the certificate must also have its name.
    async fn send(
        &self,
        name: &str,
        address: SocketAddr,
        mut request: Request<Body>,
    ) -> Result<Response<Incoming>, BoxError> {
        let span = trace_span!(
            "node",
            otel.kind = "client",
            otel.name = %format_args!("{} node", request.method()),
            server.address = %address,
            url.path = request.uri().path(),
        );
        skep_telemetry::send_span(&span, request.headers_mut());
        let connect = async {
            let stream = TcpStream::connect(address).await?;
            skep_streaming::prepare(&stream);
            self.connector
                .connect(ServerName::from(address.ip()), stream)
                .await
        };
        let answer = async {
            let connected = tokio::time::timeout(CONNECT_TIMEOUT, connect).await;
            let stream = connected.map_err(|_| format!("dial tcp {address}: i/o timeout"))??;
            let certificate = stream
                .get_ref()
                .1
                .peer_certificates()
                .and_then(<[_]>::first);
            let user = certificate
                .and_then(Subject::of)
                .map(|subject| subject.user)
                .unwrap_or_default();
            if user.strip_prefix("system:node:") != Some(name) {
                return Err(
                    format!("the server at {address} is {user:?}, not the node {name:?}").into(),
                );
            }
            Ok::<_, BoxError>(skep_streaming::send(stream, request).await?)
        };
        answer.instrument(span).await
    }
}

/// The kubelet API of one node.
pub(super) struct Kubelet<'a> {
    client: &'a KubeletClient,
    name: String,
    address: SocketAddr,
}

impl<'a> Kubelet<'a> {
    /// Finds a node by name.
    pub(super) async fn of_node(
        context: &Context<'a>,
        name: &str,
    ) -> Result<Kubelet<'a>, ApiError> {
        let (Some(client), Some(nodes)) = (context.kubelet, context.nodes) else {
            return Err(ApiError::unavailable(
                "this server has no credentials for nodes",
            ));
        };
        let node = Target {
            served: nodes.clone(),
            namespace: None,
            name: name.to_owned(),
        };
        let address = endpoint(&node, &*context.writer.storage.current(&node).await?)?;
        Ok(Kubelet {
            client,
            name: node.name,
            address,
        })
    }

    /// Finds the node of a pod.
    pub(super) async fn of_pod(
        context: &Context<'a>,
        name: &str,
        pod: &Value,
    ) -> Result<Kubelet<'a>, ApiError> {
        match pod.pointer("/spec/nodeName").and_then(Value::as_str) {
            Some(node) if !node.is_empty() => Self::of_node(context, node).await,
            _ => Err(ApiError::bad_request(format!(
                "pod {name} does not have a host assigned"
            ))),
        }
    }

    pub(super) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Sends a request for a path and query.
    pub(super) async fn request(
        &self,
        method: Method,
        path: &str,
        headers: HeaderMap,
        body: Body,
    ) -> Result<Response<Incoming>, BoxError> {
        let mut request = Request::new(body);
        *request.method_mut() = method;
        *request.uri_mut() = path.parse()?;
        *request.headers_mut() = headers;
        request.headers_mut().insert(
            header::HOST,
            HeaderValue::from_str(&self.address.to_string())?,
        );
        self.send(request).await
    }

    /// Sends a request unchanged.
    pub(super) async fn send(
        &self,
        request: Request<Body>,
    ) -> Result<Response<Incoming>, BoxError> {
        self.client.send(&self.name, self.address, request).await
    }

    /// The error for a request without a response.
    pub(super) fn unreachable(&self, method: &str, path: &str, why: &dyn Display) -> ApiError {
        ApiError::internal(&format!(
            "{method} \"https://{}{path}\": {why}",
            self.address
        ))
    }
}

/// The requested container, or the pod's only one.
pub(super) fn container(
    name: &str,
    pod: &Value,
    requested: Option<&str>,
) -> Result<String, ApiError> {
    let names = |field: &str| -> Vec<&str> {
        let list = pod
            .pointer(field)
            .and_then(Value::as_array)
            .map(Vec::as_slice)
            .unwrap_or_default();
        list.iter()
            .filter_map(|c| c.get("name").and_then(Value::as_str))
            .collect()
    };
    let containers = names("/spec/containers");
    let all = [
        names("/spec/initContainers"),
        containers.clone(),
        names("/spec/ephemeralContainers"),
    ]
    .concat();
    match (requested, containers.as_slice()) {
        (Some(requested), _) if all.contains(&requested) => Ok(requested.to_owned()),
        (Some(requested), _) => Err(ApiError::bad_request(format!(
            "container {requested} is not valid for pod {name}"
        ))),
        (None, [only]) => Ok((*only).to_owned()),
        (None, []) => Err(ApiError::bad_request(format!(
            "a container name must be specified for pod {name}"
        ))),
        (None, _) => {
            let names = all.join(" ");
            let message = format!(
                "a container name must be specified for pod {name}, choose one of: [{names}]"
            );
            Err(ApiError::bad_request(message))
        }
    }
}

/// The address at which the node's kubelet API listens.
fn endpoint(node: &Target, object: &Cached) -> Result<SocketAddr, ApiError> {
    let value = object.value();
    let addresses = value
        .pointer("/status/addresses")
        .and_then(Value::as_array)
        .map(Vec::as_slice)
        .unwrap_or_default();
    let internal = addresses
        .iter()
        .find(|a| a.get("type").and_then(Value::as_str) == Some("InternalIP"));
    let address = internal
        .and_then(|a| a.get("address"))
        .and_then(Value::as_str);
    let address = address.and_then(|a| a.parse::<IpAddr>().ok());
    let port = value
        .pointer("/status/daemonEndpoints/kubeletEndpoint/Port")
        .and_then(Value::as_u64);
    match (
        address,
        port.and_then(|p| u16::try_from(p).ok()).filter(|p| *p > 0),
    ) {
        (Some(address), Some(port)) => Ok(SocketAddr::new(address, port)),
        _ => Err(ApiError::internal(&format!(
            "node \"{}\" has no InternalIP or no kubelet port in its status",
            node.name
        ))),
    }
}
