//! Asks about one namespace through `pods/network`, for users without `nodes/proxy` (ADR 347).

use anyhow::{Context as _, Result, ensure};
use kube::Client;
use serde_json::{Value, json};

use super::context::Context;
use super::object::is_name;
use super::remote::answered;

impl Context {
    /// Remembers the namespace of the first argument that has one.
    pub(super) fn note_namespace(&self, argument: &str) {
        let namespace = match self.object(argument) {
            Some(object) => Some(object.namespace),
            None => argument
                .split_once('/')
                .map(|(namespace, _)| namespace.to_owned()),
        };
        // An address with a prefix length has dots or colons.
        if let Some(namespace) = namespace.filter(|it| is_name(it) && !it.contains('.')) {
            self.argument_namespace.get_or_init(|| namespace);
        }
    }

    /// The namespace to ask about, or `None` if the user may read the whole node. An empty name
    /// stands for all nodes.
    pub(super) async fn tenant(&self, node: &str) -> Result<Option<String>> {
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
        let review: Value = answered(self.client()?.request(request))
            .await
            .context("ask the API server")?;
        if review["status"]["allowed"] == true {
            return Ok(None);
        }
        ensure!(
            !self.is_all_namespaces(),
            "-A requires the permission to get nodes/proxy: pass -n NAMESPACE"
        );
        self.argument_namespace
            .get()
            .cloned()
            .map_or_else(|| self.api_namespace(), Ok)
            .map(Some)
    }
}

pub(super) fn path(namespace: &str) -> String {
    format!("/api/v1/namespaces/{namespace}/pods/-/network")
}

/// The nodes that have pods of the namespace.
pub(super) async fn node_names(client: &Client, namespace: &str) -> Result<Vec<String>> {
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
