//! Requests to extension servers: webhooks, and API servers behind an APIService.
//!
//! [`ExtensionClients`] keeps connections to all of them. A server that is a Service is reached at
//! a ready endpoint, which is chosen for each request.

mod connector;
mod endpoint;
mod error;
mod webhook_server;

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::uri::{PathAndQuery, Scheme};
use http::{HeaderValue, Method, Request, Response, StatusCode, Uri, header};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use hyper_util::client::legacy::Client;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use parking_lot::Mutex;
use rustls::client::ResolvesClientCert;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tracing::{Instrument as _, trace_span};

use self::connector::Connector;
use self::endpoint::Endpoints;
use crate::cache::Cache;
use crate::response::{self, Body, JSON};

pub(crate) use self::endpoint::Missing;
pub(crate) use self::error::{CallError, system_text};
pub(crate) use self::webhook_server::WebhookServer;

/// The number of servers to which connections are kept.
const SERVERS_MAX: usize = 500;

const IDLE_TIMEOUT: Duration = Duration::from_secs(90);

/// The interval and timeout of HTTP/2 pings.
const KEEP_ALIVE: Duration = Duration::from_secs(30);

/// How many endpoints a call tries before it fails.
const ATTEMPTS_MAX: usize = 3;

/// The maximum response size, in bytes.
const ANSWER_LEN_MAX: usize = 128 << 20;

/// The address of an extension server.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Address {
    /// `https://host:port/path`
    Url(String),
    /// A port of a Service. `path` is empty or starts with a slash.
    Service {
        namespace: String,
        name: String,
        port: u16,
        path: String,
    },
}

/// Which certificates of a server are accepted.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Trust {
    /// Certificates signed by a CA in this PEM bundle. An empty bundle means the system's CAs.
    Bundle(Vec<u8>),
    /// Any (`insecureSkipTLSVerify`).
    Any,
}

/// An extension server.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct ExtensionServer {
    pub address: Address,
    pub trust: Trust,
}

/// The default port of a `clientConfig.service`.
const DEFAULT_PORT: u16 = 443;

/// Both kinds of webhooks have this type, in modules of their own.
macro_rules! from_client_config {
    ($($module:ident)::+) => {
        impl From<&$($module)::+::WebhookClientConfig> for ExtensionServer {
            fn from(config: &$($module)::+::WebhookClientConfig) -> Self {
                let address = match &config.service {
                    Some(service) => Address::Service {
                        namespace: service.namespace.clone(),
                        name: service.name.clone(),
                        port: service.port.and_then(|port| u16::try_from(port).ok()).unwrap_or(DEFAULT_PORT),
                        path: service.path.clone().unwrap_or_default(),
                    },
                    None => Address::Url(config.url.clone().unwrap_or_default()),
                };
                let bundle = config.ca_bundle.as_ref().map(|bundle| bundle.0.clone()).unwrap_or_default();
                Self { address, trust: Trust::Bundle(bundle) }
            }
        }
    };
}
from_client_config!(k8s_openapi::api::admissionregistration::v1);
from_client_config!(k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1);

impl ExtensionServer {
    /// The URL as error messages show it, with the Service's name as host.
    pub(crate) fn url(&self) -> String {
        match &self.address {
            Address::Url(url) => url.clone(),
            Address::Service { port, path, .. } => {
                format!("https://{}:{port}{path}", self.server_name())
            }
        }
    }

    /// The name that the server's certificate must have. Empty if the URL has none.
    fn server_name(&self) -> String {
        match &self.address {
            Address::Url(url) => url
                .parse::<Uri>()
                .ok()
                .and_then(|url| url.host().map(str::to_owned)),
            Address::Service {
                namespace, name, ..
            } => Some(format!("{name}.{namespace}.svc")),
        }
        .unwrap_or_default()
    }
}

/// Which versions of HTTP a request may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Http {
    /// HTTP/1.1, whose connections can be upgraded, and whose requests name the Service as host.
    V1,
    /// HTTP/2 if the server has it.
    V1OrV2,
}

/// The key of a connection pool.
type Key = (String, Trust, Http);

struct Pool {
    client: Client<Connector, Body>,
    used: Instant,
}

/// Connections to extension servers.
pub(crate) struct ExtensionClients {
    endpoints: Endpoints,
    identity: Option<Arc<dyn ResolvesClientCert>>,
    /// A kubeconfig's `proxy-url`.
    proxy: Option<skep_outbound::Proxy>,
    pools: Mutex<HashMap<Key, Pool>>,
}

impl ExtensionClients {
    /// `cache` has the Services and their endpoints. `identity` is the client certificate.
    pub(crate) fn new(cache: &Arc<Cache>, identity: Option<Arc<dyn ResolvesClientCert>>) -> Self {
        Self {
            endpoints: Endpoints::new(cache),
            identity,
            proxy: None,
            pools: Mutex::default(),
        }
    }

    /// Posts a JSON document to the server's path, and decodes the response. The timeout is passed
    /// in the query, as upstream does.
    ///
    /// # Errors
    /// The server is unreachable, times out, or returns an error or an unexpected type. The
    /// messages match upstream's.
    pub(crate) async fn post<T: DeserializeOwned>(
        &self,
        server: &ExtensionServer,
        document: &impl Serialize,
        timeout: Duration,
    ) -> Result<T, CallError> {
        let mut url = server.url();
        // Upstream always includes a path.
        if !url.trim_start_matches("https://").contains('/') {
            url.push('/');
        }
        url.push(if url.contains('?') { '&' } else { '?' });
        url.push_str(&format!("timeout={}s", timeout.as_secs()));
        let failed = |reason: String| CallError::Unreachable {
            method: "Post",
            url: url.clone(),
            reason,
        };
        let uri: Uri = url
            .parse()
            .map_err(|error| failed(format!("parse {url:?}: {error}")))?;
        let document =
            Bytes::from(serde_json::to_vec(document).map_err(|error| failed(error.to_string()))?);
        let called = tokio::time::timeout(timeout, async {
            let answer = self.send_bytes(server, &uri, &document).await?;
            let (head, body) = answer.into_parts();
            let body = Limited::new(body, ANSWER_LEN_MAX)
                .collect()
                .await
                .map_err(|error| error.to_string())?;
            Ok((head.status, body.to_bytes()))
        });
        let (code, answer) = match called.await {
            Ok(called) => called.map_err(failed)?,
            Err(_) => return Err(failed("context deadline exceeded".to_owned())),
        };
        if !(StatusCode::OK..=StatusCode::PARTIAL_CONTENT).contains(&code) {
            return Err(CallError::refused(code, &answer));
        }
        skep_codec::from_slice(&answer).map_err(CallError::Malformed)
    }

    /// Tries another endpoint if a connection fails. A server that shuts down closes its
    /// connections, even with requests in flight. These are retried, because webhooks must be
    /// idempotent.
    async fn send_bytes(
        &self,
        server: &ExtensionServer,
        uri: &Uri,
        document: &Bytes,
    ) -> Result<Response<Incoming>, String> {
        let mut authorities = VecDeque::from(self.authorities(server)?);
        let mut last = String::new();
        for _ in 0..ATTEMPTS_MAX {
            let Some(authority) = authorities.pop_front() else {
                break;
            };
            let mut request = Request::new(response::full(document.clone()));
            *request.method_mut() = Method::POST;
            *request.uri_mut() = uri.clone();
            request
                .headers_mut()
                .insert(header::CONTENT_TYPE, HeaderValue::from_static(JSON));
            request.headers_mut().insert(
                header::ACCEPT,
                HeaderValue::from_static("application/json, */*"),
            );
            match self.send_to(server, &authority, request, Http::V1).await {
                Ok(answer) => return Ok(answer),
                Err(error) if error.is_connect() => last = error::reason(&error),
                Err(error) if error::is_closed(&error) => {
                    last = error::reason(&error);
                    authorities.push_back(authority);
                }
                Err(error) => return Err(error::reason(&error)),
            }
        }
        Err(last)
    }

    /// Sends a request once. Its URI is a path and query.
    ///
    /// # Errors
    /// The connection or the request failed. The message matches upstream's.
    pub(crate) async fn send(
        &self,
        server: &ExtensionServer,
        request: Request<Body>,
        http: Http,
    ) -> Result<Response<Incoming>, String> {
        let authorities = self.authorities(server)?;
        let authority = authorities.first().map(String::as_str).unwrap_or_default();
        self.send_to(server, authority, request, http)
            .await
            .map_err(|error| error::reason(&error))
    }

    /// Why a server behind a Service cannot be called. `None` if it can.
    pub(crate) fn missing(&self, server: &ExtensionServer) -> Option<Missing> {
        match &server.address {
            Address::Url(_) => None,
            Address::Service {
                namespace,
                name,
                port,
                ..
            } => self.endpoints.of_service(namespace, name, *port).err(),
        }
    }

    /// `host:port` of each endpoint, in random order.
    fn authorities(&self, server: &ExtensionServer) -> Result<Vec<String>, String> {
        match &server.address {
            Address::Url(url) => {
                let url: Uri = url
                    .parse()
                    .map_err(|error| format!("parse {url:?}: {error}"))?;
                Ok(url
                    .authority()
                    .map(ToString::to_string)
                    .into_iter()
                    .collect())
            }
            Address::Service {
                namespace,
                name,
                port,
                ..
            } => self
                .endpoints
                .of_service(namespace, name, *port)
                .map_err(|missing| missing.reason(name, *port)),
        }
    }

    async fn send_to(
        &self,
        server: &ExtensionServer,
        authority: &str,
        mut request: Request<Body>,
        http: Http,
    ) -> Result<Response<Incoming>, hyper_util::client::legacy::Error> {
        if http == Http::V1
            && let Address::Service { port, .. } = &server.address
            && let Ok(host) = HeaderValue::from_str(&format!("{}:{port}", server.server_name()))
        {
            request.headers_mut().insert(header::HOST, host);
        }
        let path = request
            .uri()
            .path_and_query()
            .cloned()
            .unwrap_or_else(|| PathAndQuery::from_static("/"));
        let uri = Uri::builder()
            .scheme(Scheme::HTTPS)
            .authority(authority)
            .path_and_query(path);
        // An invalid authority has no connection either.
        *request.uri_mut() = uri.build().unwrap_or_default();
        let span = trace_span!(
            "extension",
            otel.kind = "client",
            otel.name = %format_args!("{} {}", request.method(), server.server_name()),
            server.address = authority,
            url.path = request.uri().path(),
        );
        skep_telemetry::send_span(&span, request.headers_mut());
        self.client(server, http)
            .request(request)
            .instrument(span)
            .await
    }

    /// The connection pool of a server. It is replaced when the CA bundle changes.
    fn client(&self, server: &ExtensionServer, http: Http) -> Client<Connector, Body> {
        let key = (server.server_name(), server.trust.clone(), http);
        let now = Instant::now();
        let mut pools = self.pools.lock();
        if let Some(pool) = pools.get_mut(&key) {
            pool.used = now;
            return pool.client.clone();
        }
        if pools.len() >= SERVERS_MAX
            && let Some(oldest) = pools
                .iter()
                .min_by_key(|(_, pool)| pool.used)
                .map(|(key, _)| key.clone())
        {
            pools.remove(&oldest);
        }
        let client = Client::builder(TokioExecutor::new())
            .timer(TokioTimer::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_TIMEOUT)
            .http2_keep_alive_interval(KEEP_ALIVE)
            .http2_keep_alive_timeout(KEEP_ALIVE)
            .build(Connector::new(
                &key.0,
                &key.1,
                self.identity.clone(),
                http,
                self.proxy.clone(),
            ));
        pools.insert(
            key,
            Pool {
                client: client.clone(),
                used: now,
            },
        );
        client
    }
}

#[cfg(test)]
mod tests;
