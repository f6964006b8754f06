//! The client of the API server, and the requests that several commands share.

use std::fmt::Debug;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::core::v1::Node;
use kube::api::{Api, ListParams};
use kube::{Client, Resource, ResourceExt};
use serde::de::DeserializeOwned;

const API_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns a client for the given kubeconfig, or for the one that kubectl uses.
pub(crate) fn client(kubeconfig: Option<&Path>, context: Option<String>) -> Result<Client> {
    let mut config = skep_kubeconfig::infer(kubeconfig, context)?;
    // There may be no flows for a long time.
    config.read_timeout = None;
    // A node that is down yields a 503, which the client would retry for minutes.
    config.default_retry = false;
    Ok(skep_kubeconfig::client(config)?)
}

/// Adds a timeout to a request, because the client has none.
pub(crate) async fn answered<T>(request: impl Future<Output = kube::Result<T>>) -> Result<T> {
    Ok(tokio::time::timeout(API_TIMEOUT, request)
        .await
        .ok()
        .context("the API server is not responding")??)
}

/// The names of the nodes that match a label selector.
pub(crate) async fn node_names(client: &Client, selector: Option<&str>) -> Result<Vec<String>> {
    let params = ListParams::default().labels(selector.unwrap_or_default());
    let nodes = answered(Api::<Node>::all(client.clone()).list_metadata(&params))
        .await
        .context("list the nodes")?;
    Ok(nodes.items.iter().map(ResourceExt::name_any).collect())
}

/// The objects of a namespace, or of all namespaces, that match a label selector.
pub(crate) async fn list<K>(
    client: &Client,
    namespace: Option<&str>,
    selector: &str,
) -> Result<Vec<K>>
where
    K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>
        + Clone
        + DeserializeOwned
        + Debug,
{
    let api: Api<K> = namespace.map_or_else(
        || Api::all(client.clone()),
        |name| Api::namespaced(client.clone(), name),
    );
    let listed = answered(api.list(&ListParams::default().labels(selector))).await;
    Ok(listed
        .with_context(|| format!("list {}", K::plural(&())))?
        .items)
}
