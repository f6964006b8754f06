//! Queries another node through the API server.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::future::join_all;
use futures::{AsyncBufReadExt as _, StreamExt as _};
use k8s_openapi::api::core::v1::Node;
use kube::api::{Api, ListParams};
use kube::{Client, ResourceExt};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::de::DeserializeOwned;
use skep_observe::v1;

use super::flows::Batches;

/// Maximum number of events that are printed at once.
const BATCH_MAX: usize = 1024;
/// Timeout for requests to other nodes.
const NODE_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for the node that the user named, whose tables may be large.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// A node whose kubelet API is reached through the API server (`nodes/proxy`).
pub(super) struct RemoteNode {
    client: Client,
    name: String,
}

impl RemoteNode {
    /// Creates a client for the named node. `kubeconfig` defaults to the one that kubectl uses.
    ///
    /// # Errors
    /// There is no valid kubeconfig.
    pub(super) async fn new(kubeconfig: Option<&Path>, name: &str) -> Result<Self> {
        Ok(Self { client: client(kubeconfig).await?, name: name.to_owned() })
    }

    /// Returns the node's rows for `skep net NOUN list`.
    ///
    /// # Errors
    /// The node is unreachable, or the user has no access to `nodes/proxy`.
    pub(super) async fn get<T: DeserializeOwned>(&self, noun: &str) -> Result<T> {
        serde_json::from_str(&self.text(noun, &[]).await?).with_context(|| format!("decode the response for {noun}"))
    }

    /// Like [`RemoteNode::get`], but takes query parameters and returns the raw text.
    ///
    /// # Errors
    /// As for [`RemoteNode::get`].
    pub(super) async fn text(&self, noun: &str, query: &[(&str, &str)]) -> Result<String> {
        let answer = tokio::time::timeout(RESPONSE_TIMEOUT, self.client.request_text(self.request(noun, query)?)).await;
        answer
            .ok()
            .with_context(|| format!("node {} is not responding", self.name))?
            .with_context(|| format!("get {noun} from node {}", self.name))
    }

    /// Follows the node's flows until the stream is dropped.
    ///
    /// # Errors
    /// As for [`RemoteNode::get`], or the node has no such pod or Service.
    pub(super) async fn watch_flows(&self, wanted: &v1::WatchFlowsRequest) -> Result<Batches> {
        let (port, since) = (wanted.port.to_string(), wanted.since_s.to_string());
        let query = [
            ("pod", &wanted.pod),
            ("service", &wanted.service),
            ("port", &port),
            ("verdict", &wanted.verdict),
            ("since_s", &since),
        ];
        let request = self.request("flows", &query.map(|(name, value)| (name, value.as_str())))?;
        let lines = tokio::time::timeout(NODE_TIMEOUT, self.client.request_stream(request)).await;
        let lines = lines.ok().with_context(|| format!("node {} is not responding", self.name))?;
        let lines = lines.with_context(|| format!("get flows from node {}", self.name))?.lines();
        let event = |line: std::io::Result<String>| Ok(serde_json::from_str(&line?)?);
        Ok(lines.map(event).ready_chunks(BATCH_MAX).map(|batch| batch.into_iter().collect()).boxed())
    }

    /// Follows the flows of all nodes, and reports those that are unreachable.
    ///
    /// # Errors
    /// The nodes cannot be listed, or none is reachable.
    pub(super) async fn flows_of_all(
        kubeconfig: Option<&Path>,
        wanted: &v1::WatchFlowsRequest,
    ) -> Result<Vec<(String, Batches)>> {
        let followed = Self::flows_of_others(kubeconfig, "", wanted).await?;
        ensure!(!followed.is_empty(), "failed to get flows from any node");
        Ok(followed)
    }

    /// Like [`RemoteNode::flows_of_all`], but excludes `own`, which must be empty or a cluster
    /// node.
    ///
    /// # Errors
    /// The nodes cannot be listed, or this one is not among them.
    pub(super) async fn flows_of_others(
        kubeconfig: Option<&Path>,
        own: &str,
        wanted: &v1::WatchFlowsRequest,
    ) -> Result<Vec<(String, Batches)>> {
        let client = client(kubeconfig).await?;
        let nodes = Api::<Node>::all(client.clone()).list(&ListParams::default()).await.context("list the nodes")?;
        let names: Vec<String> = nodes.items.iter().map(ResourceExt::name_any).collect();
        ensure!(own.is_empty() || names.iter().any(|name| name == own), "the kubeconfig is for another cluster");
        let follow = async |name: String| {
            let batches = Self { client: client.clone(), name: name.clone() }.watch_flows(wanted).await;
            Some((name, batches.inspect_err(|error| eprintln!("skep: {error:#}")).ok()?))
        };
        let followed = join_all(names.into_iter().filter(|name| name != own).map(follow)).await;
        Ok(followed.into_iter().flatten().collect())
    }

    fn request(&self, noun: &str, query: &[(&str, &str)]) -> Result<http::Request<Vec<u8>>> {
        let encode = |text| utf8_percent_encode(text, NON_ALPHANUMERIC);
        let query: Vec<String> = query.iter().map(|(name, value)| format!("{name}={}", encode(value))).collect();
        let path = format!("/api/v1/nodes/{}/proxy/skep/net/{noun}?{}", self.name, query.join("&"));
        http::Request::get(path).body(Vec::new()).context("the node's name is not valid")
    }
}

/// Returns a client for the given kubeconfig, or for the one that kubectl uses.
pub(super) async fn client(kubeconfig: Option<&Path>) -> Result<Client> {
    let mut config = skep_kubeconfig::infer(kubeconfig, None)?;
    // There may be no flows for a long time.
    config.read_timeout = None;
    // A node that is down yields a 503, which the client would retry for minutes.
    config.default_retry = false;
    Ok(skep_kubeconfig::client(config)?)
}
