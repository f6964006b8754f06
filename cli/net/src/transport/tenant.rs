//! Asks about one namespace through `pods/network`, for users without `nodes/proxy` (ADR 347).

use anyhow::{Context as _, Result, ensure};
use kube::Client;
use serde_json::{Value, json};

use super::api::answered;

/// Whether the user may get `nodes/proxy` of a node. An empty name stands for all nodes.
pub(crate) async fn can_read_node(client: &Client, node: &str) -> Result<bool> {
    let attributes =
        json!({"verb": "get", "resource": "nodes", "subresource": "proxy", "name": node});
    let review = json!({
        "apiVersion": "authorization.k8s.io/v1",
        "kind": "SelfSubjectAccessReview",
        "spec": {"resourceAttributes": attributes},
    });
    let request = http::Request::post("/apis/authorization.k8s.io/v1/selfsubjectaccessreviews")
        .header(http::header::CONTENT_TYPE, "application/json")
        .body(review.to_string().into_bytes())?;

    let review: Value = answered(client.request(request))
        .await
        .context("ask the API server")?;
    Ok(review["status"]["allowed"] == true)
}

pub(crate) fn path(namespace: &str) -> String {
    format!("/api/v1/namespaces/{namespace}/pods/-/network")
}

/// The nodes that have pods of the namespace.
pub(crate) async fn node_names(client: &Client, namespace: &str) -> Result<Vec<String>> {
    let names =
        answered(client.request(http::Request::get(path(namespace)).body(Vec::new())?)).await;
    let names: Vec<String> = names.with_context(|| {
        format!(
            "cannot inspect namespace {namespace} (see -n; the chart skep-network requires \
             pods/exec)"
        )
    })?;
    ensure!(
        !names.is_empty(),
        "no node to ask: namespace {namespace} has no scheduled pods"
    );
    Ok(names)
}
