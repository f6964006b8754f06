//! An S3 destination. Requests use presigned URLs, each on its own connection.

use std::fmt;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt;
use http::Uri;
use http::header::{CONTENT_LENGTH, HOST};
use http_body::Frame;
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Empty, StreamBody};
use hyper_util::rt::TokioIo;
use rustls_pki_types::ServerName;
use rusty_s3::{Credentials, S3Action, UrlStyle};
use skep_outbound::{Connector, Stream};
use tokio_rustls::TlsConnector;
use tokio_util::io::ReaderStream;
use url::Url;

const SIGNED_FOR: Duration = Duration::from_secs(3600);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Uploads may take as long as their URLs are valid.
const REQUEST_TIMEOUT: Duration = SIGNED_FOR;

type Body = BoxBody<Bytes, io::Error>;

/// A bucket, and the prefix of the names in it.
#[derive(Clone)]
pub struct Bucket {
    bucket: rusty_s3::Bucket,
    credentials: Credentials,
    prefix: String,
}

impl fmt::Display for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "s3://{}/{}", self.bucket.name(), self.prefix)
    }
}

/// Omits the credentials.
impl fmt::Debug for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl Bucket {
    /// `place` is `BUCKET/PREFIX`.
    pub(crate) fn from_env(
        place: &str,
        variable: impl Fn(&str) -> Option<String>,
    ) -> Result<Bucket, String> {
        let (name, prefix) = place.split_once('/').unwrap_or((place, ""));
        let needed =
            |name: &str| variable(name).ok_or_else(|| format!("set {name} for s3://{place}"));
        let key = needed("AWS_ACCESS_KEY_ID")?;
        let secret = needed("AWS_SECRET_ACCESS_KEY")?;
        let credentials = match variable("AWS_SESSION_TOKEN") {
            Some(token) => Credentials::new_with_token(key, secret, token),
            None => Credentials::new(key, secret),
        };
        let region = variable("AWS_REGION").or_else(|| variable("AWS_DEFAULT_REGION"));
        let region = region.unwrap_or_else(|| "us-east-1".to_owned());
        // Other servers rarely support virtual-hosted buckets.
        let (endpoint, style) = match variable("AWS_ENDPOINT_URL") {
            Some(endpoint) => (endpoint, UrlStyle::Path),
            None => (
                format!("https://s3.{region}.amazonaws.com"),
                UrlStyle::VirtualHost,
            ),
        };
        let endpoint: Url = endpoint
            .parse()
            .map_err(|error| format!("AWS_ENDPOINT_URL: {error}"))?;
        let bucket = rusty_s3::Bucket::new(endpoint, style, name.to_owned(), region)
            .map_err(|e| e.to_string())?;
        let prefix = prefix.trim_matches('/');
        let prefix = if prefix.is_empty() {
            String::new()
        } else {
            format!("{prefix}/")
        };
        Ok(Bucket {
            bucket,
            credentials,
            prefix,
        })
    }

    pub(crate) async fn names(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        let mut token = None;
        loop {
            let mut list = self.bucket.list_objects_v2(Some(&self.credentials));
            list.with_prefix(self.prefix.as_str());
            list.with_delimiter("/");
            if let Some(token) = token {
                list.with_continuation_token(token);
            }
            let answer = send("GET", &list.sign(SIGNED_FOR), 0, empty()).await?;
            let answer =
                rusty_s3::actions::ListObjectsV2::parse_response(&String::from_utf8_lossy(&answer));
            let answer = answer
                .map_err(|error| io::Error::other(format!("invalid list response: {error}")))?;
            names.extend(
                answer
                    .contents
                    .iter()
                    .filter_map(|o| o.key.strip_prefix(&self.prefix).map(str::to_owned)),
            );
            token = answer.next_continuation_token;
            if token.is_none() {
                return Ok(names);
            }
        }
    }

    /// A single request, for which Amazon's limit is 5 GiB.
    pub(crate) async fn put(&self, name: &str, path: &Path) -> io::Result<()> {
        let file = tokio::fs::File::open(path).await?;
        let len = file.metadata().await?.len();
        let body = StreamBody::new(ReaderStream::with_capacity(file, 1 << 18).map_ok(Frame::data));
        let url = self
            .bucket
            .put_object(Some(&self.credentials), &self.key(name))
            .sign(SIGNED_FOR);
        send("PUT", &url, len, BoxBody::new(body)).await.map(|_| ())
    }

    pub(crate) async fn remove(&self, name: &str) -> io::Result<()> {
        let url = self
            .bucket
            .delete_object(Some(&self.credentials), &self.key(name))
            .sign(SIGNED_FOR);
        send("DELETE", &url, 0, empty()).await.map(|_| ())
    }

    fn key(&self, name: &str) -> String {
        format!("{}{name}", self.prefix)
    }
}

fn empty() -> Body {
    Empty::new().map_err(|never| match never {}).boxed()
}

async fn connect(url: &Uri) -> io::Result<Box<dyn Stream>> {
    let host = url
        .host()
        .unwrap_or_default()
        .trim_matches(['[', ']'])
        .to_owned();
    let stream = Connector::default().connect(url).await?;
    if url.scheme_str() != Some("https") {
        return Ok(stream);
    }
    let tls = skep_https::client(&[], None).map_err(io::Error::other)?;
    let name = ServerName::try_from(host).map_err(io::Error::other)?;
    Ok(Box::new(
        TlsConnector::from(Arc::new(tls))
            .connect(name, stream)
            .await?,
    ))
}

/// Sends a request and returns the response body.
async fn send(method: &str, url: &Url, len: u64, body: Body) -> io::Result<Bytes> {
    let absolute: Uri = url.as_str().parse().map_err(io::Error::other)?;
    let stream = tokio::time::timeout(CONNECT_TIMEOUT, connect(&absolute)).await??;
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
        .await
        .map_err(io::Error::other)?;
    let connection = tokio_util::task::AbortOnDropHandle::new(tokio::spawn(connection));
    let target = &url[url::Position::BeforePath..url::Position::AfterQuery];
    let host = &url[url::Position::BeforeHost..url::Position::AfterPort];
    let request = http::Request::builder()
        .method(method)
        .uri(target)
        .header(HOST, host)
        .header(CONTENT_LENGTH, len);
    let mut request = request.body(body).map_err(io::Error::other)?;
    if Connector::default().prepare(&absolute, request.headers_mut()) {
        *request.uri_mut() = absolute;
    }
    let exchange = async {
        let answer = sender
            .send_request(request)
            .await
            .map_err(io::Error::other)?;
        let status = answer.status();
        let body = answer
            .into_body()
            .collect()
            .await
            .map_err(io::Error::other)?
            .to_bytes();
        if status.is_success() {
            return Ok(body);
        }
        Err(io::Error::other(format!(
            "server returned {status}: {}",
            String::from_utf8_lossy(&body)
        )))
    };
    let answer = tokio::time::timeout(REQUEST_TIMEOUT, exchange).await?;
    drop(connection);
    answer
}
