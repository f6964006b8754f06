//! Queries another node through the API server.

use std::time::Duration;

use anyhow::{Context as _, Result};
use futures::{AsyncBufRead, AsyncBufReadExt as _, AsyncReadExt as _, StreamExt as _};
use kube::Client;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use skep_inspect::v1;

use super::flows::Batches;
use super::tenant;
use super::timeout::timeout_or;
use crate::name::is_name;

/// Maximum number of events that are printed at once.
const BATCH_MAX: usize = 1024;
/// Timeout for requests to other nodes.
const NODE_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for the node that the user named, whose tables may be large.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// The size of a node's response that `skep net` reads through the API server. A larger one is an
/// error.
#[doc(alias = "limit")]
const RESPONSE_BYTES_MAX: u64 = 1 << 30;
/// The size of a flow event that `skep net` reads. A larger one ends the node's stream.
#[doc(alias = "limit")]
const EVENT_BYTES_MAX: u64 = 1 << 20;
const RETRIES: u32 = 15;

/// A node whose kubelet API is reached through the API server (`nodes/proxy`).
#[derive(Clone)]
pub(crate) struct RemoteNode {
    client: Client,
    name: String,
    /// The namespace of a user who has only `pods/network`.
    pub(crate) tenant: Option<String>,
}

impl RemoteNode {
    pub(crate) fn new(client: Client, name: &str, tenant: Option<String>) -> Self {
        Self {
            client,
            name: name.to_owned(),
            tenant,
        }
    }

    /// Returns the JSON for a noun.
    ///
    /// # Errors
    /// The node is unreachable, or the user has no access to `nodes/proxy`.
    pub(crate) async fn text(&self, noun: &str, query: &[(&str, &str)]) -> Result<String> {
        let read = async {
            let mut body = Box::pin(self.open(noun, query).await?).take(RESPONSE_BYTES_MAX);
            let mut text = String::new();
            body.read_to_string(&mut text).await?;
            // `take` truncates silently.
            anyhow::ensure!(body.limit() > 0, "the response is too large");
            anyhow::Ok(text)
        };
        let answer = tokio::time::timeout(timeout_or(RESPONSE_TIMEOUT), read).await;
        answer
            .ok()
            .with_context(|| format!("node {} is not responding", self.name))?
            .with_context(|| format!("get {noun} from node {}", self.name))
    }

    /// Asks the node to change something, and returns its short answer.
    ///
    /// # Errors
    /// The node is unreachable, or the user may not create `nodes/proxy`.
    pub(crate) async fn post(&self, noun: &str, query: &[(&str, &str)]) -> Result<String> {
        anyhow::ensure!(
            self.tenant.is_none(),
            "this command requires the permission to create nodes/proxy"
        );
        let mut request = self.request(noun, query)?;
        let mut text = String::new();
        *request.method_mut() = http::Method::POST;
        let read = async {
            anyhow::Ok(
                Box::pin(self.client.request_stream(request).await?)
                    .take(1_024)
                    .read_to_string(&mut text)
                    .await?,
            )
        };

        let answer = tokio::time::timeout(timeout_or(NODE_TIMEOUT), read).await;
        answer
            .ok()
            .with_context(|| format!("node {} is not responding", self.name))??;
        Ok(text)
    }

    /// Follows the node's flows until the stream is dropped.
    ///
    /// # Errors
    /// As for [`RemoteNode::text`], or the node has no such pod or Service.
    pub(crate) async fn watch_flows(&self, wanted: &v1::WatchFlowsRequest) -> Result<Batches> {
        let port = wanted.port.to_string();
        let since = wanted.since_s.to_string();
        let query = [
            ("pod", &wanted.pod),
            ("service", &wanted.service),
            ("port", &port),
            ("verdict", &wanted.verdict),
            ("since_s", &since),
        ];
        let query = query.map(|(name, value)| (name, value.as_str()));
        let timeout = if self.tenant.is_some() {
            RESPONSE_TIMEOUT
        } else {
            NODE_TIMEOUT
        };

        let lines = tokio::time::timeout(timeout_or(timeout), self.open("flows", &query)).await;
        let lines = lines
            .ok()
            .with_context(|| format!("node {} is not responding", self.name))?;
        let lines = lines.with_context(|| format!("get flows from node {}", self.name))?;
        let lines = futures::stream::try_unfold(Box::pin(lines), next_line);
        let event = |line: Result<String>| Ok(serde_json::from_str(&line?)?);
        Ok(lines
            .map(event)
            .ready_chunks(BATCH_MAX)
            .map(|batch| batch.into_iter().collect())
            .boxed())
    }

    /// Starts a response. A tenant's request is repeated while the node is busy.
    async fn open(&self, noun: &str, query: &[(&str, &str)]) -> Result<impl AsyncBufRead + use<>> {
        let mut retries = if self.tenant.is_some() { RETRIES } else { 0 };
        loop {
            match self.client.request_stream(self.request(noun, query)?).await {
                Err(kube::Error::Api(status)) if status.code == 429 && retries > 0 => retries -= 1,
                // Another kubelet's answer to an unknown path, unlike Skep's 404 for an unknown
                // noun.
                Err(kube::Error::Api(status))
                    if status.code == 404 && status.message.contains("page not found") =>
                {
                    anyhow::bail!(
                        "the node does not run Skep: install the chart skep-network, or get access to its pods"
                    );
                }
                answer => return Ok(answer?),
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }

    fn request(&self, noun: &str, query: &[(&str, &str)]) -> Result<http::Request<Vec<u8>>> {
        // Another node may have chosen the name, and the request has the user's credentials.
        anyhow::ensure!(is_name(&self.name), "invalid node name {:?}", self.name);
        let encode = |text| utf8_percent_encode(text, NON_ALPHANUMERIC);
        let query: Vec<String> = query
            .iter()
            .map(|(name, value)| format!("{name}={}", encode(value)))
            .collect();
        let node = &self.name;
        let query = query.join("&");
        let path = match &self.tenant {
            Some(namespace) => format!(
                "{}?node={node}&noun={noun}&{query}",
                tenant::path(namespace)
            ),
            None => format!("/api/v1/nodes/{node}/proxy/skep/net/{noun}?{query}"),
        };

        http::Request::get(path)
            .body(Vec::new())
            .context("the node's name is not valid")
    }
}

async fn next_line<R: AsyncBufRead + Unpin>(body: R) -> Result<Option<(String, R)>> {
    let mut body = body.take(EVENT_BYTES_MAX);
    let mut line = String::new();
    body.read_line(&mut line).await?;
    anyhow::ensure!(body.limit() > 0, "a flow event is too large");
    Ok((!line.is_empty()).then(|| (line, body.into_inner())))
}
