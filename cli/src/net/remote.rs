//! Another node, by way of the API server.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::future::join_all;
use futures::{AsyncBufReadExt as _, StreamExt as _};
use k8s_openapi::api::core::v1::Node;
use kube::api::{Api, ListParams};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Client, Config, ResourceExt};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::de::DeserializeOwned;
use skep_observe::v1;

use super::flows::Batches;

/// Events that are printed at once.
const BATCH_MAX: usize = 1024;
/// How long another node has for its answer.
pub(super) const PATIENCE: Duration = Duration::from_secs(10);
/// How long the node that the user named has: its tables may be large.
const ANSWER_MAX: Duration = Duration::from_secs(60);

/// A node whose kubelet API the API server forwards requests to (`nodes/proxy`).
pub(super) struct RemoteNode {
    client: Client,
    name: String,
}

impl RemoteNode {
    /// The node with this name. Without a file, the kubeconfig is the one that kubectl uses.
    ///
    /// # Errors
    /// There is no valid kubeconfig.
    pub(super) async fn new(kubeconfig: Option<&Path>, name: &str) -> Result<Self> {
        Ok(Self { client: client(kubeconfig).await?, name: name.to_owned() })
    }

    /// The rows of `skep net NOUN list` there.
    ///
    /// # Errors
    /// The node does not answer, or the user may not use its `proxy`.
    pub(super) async fn get<T: DeserializeOwned>(&self, noun: &str) -> Result<T> {
        serde_json::from_str(&self.text(noun, &[]).await?).with_context(|| format!("decode the answer for {noun}"))
    }

    /// As [`RemoteNode::get`], as text and with parameters.
    ///
    /// # Errors
    /// As for [`RemoteNode::get`].
    pub(super) async fn text(&self, noun: &str, query: &[(&str, &str)]) -> Result<String> {
        let answer = tokio::time::timeout(ANSWER_MAX, self.client.request_text(self.request(noun, query)?)).await;
        answer
            .ok()
            .with_context(|| format!("node {} does not answer", self.name))?
            .with_context(|| format!("ask node {} for its {noun}", self.name))
    }

    /// Follows the node's flows until the stream is dropped.
    ///
    /// # Errors
    /// As for [`RemoteNode::get`], or it has no such pod or Service.
    pub(super) async fn watch_flows(&self, wanted: &v1::WatchFlowsRequest) -> Result<Batches> {
        let port = wanted.port.to_string();
        let query = [("pod", &wanted.pod), ("service", &wanted.service), ("port", &port), ("verdict", &wanted.verdict)];
        let request = self.request("flows", &query.map(|(name, value)| (name, value.as_str())))?;
        let lines = tokio::time::timeout(PATIENCE, self.client.request_stream(request)).await;
        let lines = lines.ok().with_context(|| format!("node {} does not answer", self.name))?;
        let lines = lines.with_context(|| format!("ask node {} for its flows", self.name))?.lines();
        let event = |line: std::io::Result<String>| Ok(serde_json::from_str(&line?)?);
        Ok(lines.map(event).ready_chunks(BATCH_MAX).map(|batch| batch.into_iter().collect()).boxed())
    }

    /// Follows the flows of all nodes. Those that do not answer are reported.
    ///
    /// # Errors
    /// The nodes cannot be listed, or none answers.
    pub(super) async fn flows_of_all(
        kubeconfig: Option<&Path>,
        wanted: &v1::WatchFlowsRequest,
    ) -> Result<Vec<(String, Batches)>> {
        let followed = Self::flows_of_others(kubeconfig, "", wanted).await?;
        ensure!(!followed.is_empty(), "no node shows its flows");
        Ok(followed)
    }

    /// As [`RemoteNode::flows_of_all`], without those of one node, which the cluster must have. An
    /// empty name is none.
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

/// A client of the cluster that a kubeconfig is for: the given one, or the one that kubectl uses.
async fn client(kubeconfig: Option<&Path>) -> Result<Client> {
    let mut config = match kubeconfig {
        Some(path) => {
            let file = Kubeconfig::read_from(path).with_context(|| format!("read {}", path.display()))?;
            Config::from_custom_kubeconfig(file, &KubeConfigOptions::default()).await?
        }
        None => Config::infer().await.context("find the cluster: set KUBECONFIG, or give --kubeconfig")?,
    };
    // There may be no flows for a long time.
    config.read_timeout = None;
    // A node that is down is a 503, which the client would repeat for minutes.
    config.default_retry = false;
    Ok(Client::try_from(config)?)
}
