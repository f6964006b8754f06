//! HTTP requests of probes and hooks. They follow redirects on the same host only, and check no
//! certificates.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use bytes::Bytes;
use http::header::LOCATION;
use http_body_util::{BodyExt as _, Collected, Empty, Limited};
use hyper_util::rt::TokioIo;
use k8s_openapi::api::core::v1::{Container, HTTPGetAction};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

use super::run::PROBE_OUTPUT_BYTES_MAX;

const REDIRECTS_MAX: usize = 10;

/// Formats a connection error as Go does.
pub(super) fn dial_error(host: &str, port: u16, error: &io::Error) -> String {
    let text = error.to_string();
    match text.split_once(" (os error") {
        Some((text, _)) => format!("dial tcp {host}:{port}: connect: {}", text.to_lowercase()),
        None => format!("dial tcp {host}:{port}: {text}"),
    }
}

/// Why a request got no response.
#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("http: server gave HTTP response to HTTPS client")]
    NotTls,
    #[error("{0}")]
    Other(String),
}

impl Error {
    fn of_handshake(error: io::Error) -> Self {
        match error.get_ref().and_then(|inner| inner.downcast_ref()) {
            Some(rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType)) => {
                Self::NotTls
            }
            _ => Self::Other(crate::chain(error)),
        }
    }
}

/// An HTTP response.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Answer {
    pub(crate) code: u16,
    /// The body of a redirect that was not followed.
    pub(crate) redirect: Option<String>,
}

/// One request.
#[derive(Debug, Clone)]
pub(crate) struct HttpTarget {
    https: bool,
    host: String,
    port: u16,
    path: String,
    headers: Vec<(String, String)>,
    /// The product in `User-Agent`.
    agent: &'static str,
}

impl HttpTarget {
    /// The request of an `httpGet`. `ip` is the pod's address.
    pub(crate) fn of(
        get: &HTTPGetAction,
        container: &Container,
        ip: Option<IpAddr>,
    ) -> Result<Self, String> {
        let own = get.host.clone().filter(|host| !host.is_empty());
        let host = own
            .or_else(|| ip.map(|ip| ip.to_string()))
            .ok_or("the pod has no address")?;
        let path = get.path.as_deref().unwrap_or_default();
        let headers = get
            .http_headers
            .iter()
            .flatten()
            .map(|header| (header.name.clone(), header.value.clone()));
        Ok(Self {
            https: get
                .scheme
                .as_deref()
                .is_some_and(|scheme| scheme.eq_ignore_ascii_case("https")),
            host,
            port: port_of(&get.port, container)?,
            path: if path.starts_with('/') {
                path.to_owned()
            } else {
                format!("/{path}")
            },
            headers: headers.collect(),
            agent: "kube-probe",
        })
    }

    /// Sends a probe's request and follows redirects.
    pub(crate) async fn get(&self, timeout: Duration) -> Result<Answer, String> {
        match tokio::time::timeout(timeout, self.follow()).await {
            Ok(answer) => answer.map_err(|error| self.failure(&error)),
            Err(_) => Err(self.failure(
                &"context deadline exceeded (Client.Timeout exceeded while awaiting headers)",
            )),
        }
    }

    /// Sends a hook's request, without a timeout. If an HTTPS hook reaches an HTTP server, it is
    /// sent again without TLS and credentials, as in `pkg/kubelet/lifecycle`. Returns a warning
    /// about that.
    pub(crate) async fn call_hook(mut self) -> Result<Option<String>, String> {
        self.agent = "kube-lifecycle";
        let Err(error) = self.follow().await else {
            return Ok(None);
        };
        let failure = self.failure(&error);
        if !matches!(error, Error::NotTls) {
            return Err(failure);
        }
        self.https = false;
        self.headers
            .retain(|(name, _)| !name.eq_ignore_ascii_case("authorization"));
        self.follow().await.map_err(|_| failure)?;
        let Self { host, port, .. } = self;
        Ok(Some(format!(
            "request to HTTPS lifecycle hook {host}:{port} got HTTP response, retry with HTTP succeeded"
        )))
    }

    fn failure(&self, error: &dyn std::fmt::Display) -> String {
        let scheme = if self.https { "https" } else { "http" };
        format!(
            "Get \"{scheme}://{}:{}{}\": {error}",
            self.host, self.port, self.path
        )
    }

    async fn follow(&self) -> Result<Answer, Error> {
        let mut target = self.clone();
        for _ in 0..REDIRECTS_MAX {
            let (answer, location) = target.exchange().await?;
            match location.and_then(|location| target.redirected(&location)) {
                Some(next) => target = next,
                None => return Ok(answer),
            }
        }
        Err(Error::Other(format!(
            "stopped after {REDIRECTS_MAX} redirects"
        )))
    }

    /// The request after a redirect. `None` if it would go to another host.
    fn redirected(&self, location: &str) -> Option<Self> {
        let mut next = self.clone();
        if location.contains("://") {
            let uri: http::Uri = location.parse().ok()?;
            if uri.host()?.trim_matches(['[', ']']) != self.host {
                return None;
            }
            next.https = uri.scheme_str() == Some("https");
            next.port = uri.port_u16().unwrap_or(if next.https { 443 } else { 80 });
            next.path = uri
                .path_and_query()
                .map_or_else(|| "/".to_owned(), ToString::to_string);
        } else if location.starts_with("//") {
            return None;
        } else if location.starts_with('/') {
            location.clone_into(&mut next.path);
        } else {
            let path = self.path.split('?').next().unwrap_or_default();
            let directory = path.rsplit_once('/').map_or("", |(directory, _)| directory);
            next.path = format!("{directory}/{location}");
        }
        Some(next)
    }

    /// Sends this request only. Also returns the redirect location.
    async fn exchange(&self) -> Result<(Answer, Option<String>), Error> {
        let stream = TcpStream::connect((self.host.as_str(), self.port)).await;
        let stream =
            stream.map_err(|error| Error::Other(dial_error(&self.host, self.port, &error)))?;
        if !self.https {
            return self.send(stream).await.map_err(Error::Other);
        }
        let connector = tokio_rustls::TlsConnector::from(skep_https::insecure_client());
        let name = ServerName::try_from(self.host.clone())
            .map_err(|error| Error::Other(error.to_string()))?;
        self.send(
            connector
                .connect(name, stream)
                .await
                .map_err(Error::of_handshake)?,
        )
        .await
        .map_err(Error::Other)
    }

    async fn send(
        &self,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    ) -> Result<(Answer, Option<String>), String> {
        let handshake = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await;
        let (mut sender, connection) = handshake.map_err(crate::chain)?;
        let request = self.request()?;
        let answer = async move {
            let answer = sender.send_request(request).await.map_err(crate::chain)?;
            let code = answer.status().as_u16();
            if !answer.status().is_redirection() {
                return Ok((
                    Answer {
                        code,
                        redirect: None,
                    },
                    None,
                ));
            }
            let location = answer
                .headers()
                .get(LOCATION)
                .and_then(|location| location.to_str().ok());
            let location = location.map(str::to_owned);
            let body = Limited::new(answer.into_body(), PROBE_OUTPUT_BYTES_MAX)
                .collect()
                .await;
            let body = body.map(Collected::to_bytes).unwrap_or_default();
            Ok((
                Answer {
                    code,
                    redirect: Some(String::from_utf8_lossy(&body).into_owned()),
                },
                location,
            ))
        };
        drive(connection, answer).await
    }

    fn request(&self) -> Result<http::Request<Empty<Bytes>>, String> {
        let named = |name: &str| {
            self.headers
                .iter()
                .any(|(it, _)| it.eq_ignore_ascii_case(name))
        };
        let mut request = http::Request::get(&self.path);
        if !named("host") {
            request = request.header("Host", format!("{}:{}", self.host, self.port));
        }
        if !named("user-agent") {
            request = request.header("User-Agent", format!("{}/1.37", self.agent));
        }
        if !named("accept") {
            request = request.header("Accept", "*/*");
        }
        request = request.header("Connection", "close");
        for (name, value) in self
            .headers
            .iter()
            .filter(|(name, value)| !(name.eq_ignore_ascii_case("accept") && value.is_empty()))
        {
            request = request.header(name, value);
        }
        request
            .body(Empty::new())
            .map_err(|error| error.to_string())
    }
}

/// Drives a connection until the response arrives.
pub(super) async fn drive<T>(connection: impl Future, answer: impl Future<Output = T>) -> T {
    let mut connection = std::pin::pin!(connection);
    let mut answer = std::pin::pin!(answer);
    tokio::select! {
        answer = &mut answer => return answer,
        _ = &mut connection => {}
    }
    // The response may have arrived before the connection closed.
    answer.await
}

/// A port by its number, or by its name in the container's ports.
pub(super) fn port_of(port: &IntOrString, container: &Container) -> Result<u16, String> {
    let number = match port {
        IntOrString::Int(number) => Some(*number),
        IntOrString::String(name) => container
            .ports
            .iter()
            .flatten()
            .find(|port| port.name.as_deref() == Some(name))
            .map(|port| port.container_port)
            .or_else(|| name.parse().ok()),
    };
    let number = number.ok_or_else(|| format!("couldn't find port: {port:?}"))?;
    u16::try_from(number)
        .ok()
        .filter(|port| *port > 0)
        .ok_or_else(|| format!("invalid port number: {number}"))
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::routing::get;
    use http::StatusCode;

    use super::*;

    #[tokio::test]
    async fn refused_connections_read_as_upstream() {
        // Nothing listens on the discard port of this address.
        let refused = TcpStream::connect(("127.0.0.99", 9)).await.unwrap_err();
        assert_eq!(
            dial_error("127.0.0.99", 9, &refused),
            "dial tcp 127.0.0.99:9: connect: connection refused"
        );
    }

    #[tokio::test]
    async fn only_hooks_fall_back_to_http() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let (sender, mut requests) = tokio::sync::mpsc::channel(1);
        let record = get(async move |headers: http::HeaderMap| sender.send(headers).await.unwrap());
        let server =
            tokio::spawn(axum::serve(listener, Router::new().route("/", record)).into_future());
        let action = serde_json::json!({
            "scheme": "HTTPS",
            "port": port,
            "httpHeaders": [{"name": "Authorization", "value": "a"}],
        });
        let action = skep_codec::from_value(action).unwrap();
        let target =
            HttpTarget::of(&action, &Container::default(), Some([127, 0, 0, 1].into())).unwrap();
        let error = target.get(Duration::from_secs(60)).await.unwrap_err();
        assert!(
            error.ends_with("server gave HTTP response to HTTPS client"),
            "{error}"
        );
        assert!(target.call_hook().await.unwrap().is_some());
        assert_eq!(requests.recv().await.unwrap().get("authorization"), None);
        server.abort();
    }

    #[tokio::test]
    async fn redirects_are_followed_on_the_same_host() {
        let redirect = |to: &str| {
            let to = to.to_owned();
            get(|| async { (StatusCode::FOUND, [(LOCATION, to)], "elsewhere") })
        };
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let router = Router::new()
            .route("/a/path", redirect("next?x=1"))
            .route(
                "/a/next",
                redirect(&format!("http://127.0.0.1:{port}/sick")),
            )
            .route("/sick", get(|| async { StatusCode::INTERNAL_SERVER_ERROR }))
            .route("/away", redirect("http://192.0.2.1/"))
            .route("/loop", redirect("/loop"));
        let server = tokio::spawn(axum::serve(listener, router).into_future());
        let ask = async |path: &str| {
            let action = HTTPGetAction {
                path: Some(path.to_owned()),
                port: IntOrString::Int(port.into()),
                ..Default::default()
            };
            let target =
                HttpTarget::of(&action, &Container::default(), Some([127, 0, 0, 1].into()))
                    .unwrap();
            target.get(Duration::from_secs(10)).await
        };
        assert_eq!(
            ask("/a/path").await,
            Ok(Answer {
                code: 500,
                redirect: None
            })
        );
        assert_eq!(
            ask("/away").await,
            Ok(Answer {
                code: 302,
                redirect: Some("elsewhere".to_owned())
            })
        );
        assert!(
            ask("/loop")
                .await
                .unwrap_err()
                .ends_with("stopped after 10 redirects")
        );
        server.abort();
    }
}
