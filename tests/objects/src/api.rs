//! Raw requests, with unparsed status and body.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use http::header::{ACCEPT, CONTENT_TYPE};
use http::{Method, Request, StatusCode};
use kube::config::{AuthInfo, KubeConfigOptions, Kubeconfig};
use kube::{Client, Config};
use serde_json::{Value, json};

pub(crate) const JSON: &str = "application/json";
pub(crate) const MERGE_PATCH: &str = "application/merge-patch+json";
/// Timeout for any operation. It detects hangs, not slowness.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(180);

/// A client that acts as one user.
#[derive(Clone)]
pub(crate) struct Api {
    config: Config,
    client: Client,
}

pub(crate) struct Answer {
    pub(crate) status: StatusCode,
    body: Vec<u8>,
}

impl Answer {
    /// The start of the body, for messages.
    pub(crate) fn text(&self) -> String {
        String::from_utf8_lossy(&self.body)
            .chars()
            .take(600)
            .collect()
    }

    pub(crate) fn into_body(self) -> Vec<u8> {
        self.body
    }
}

impl Api {
    pub(crate) async fn open(kubeconfig: &Path) -> Result<Self> {
        let kubeconfig = Kubeconfig::read_from(kubeconfig)?;
        Self::new(Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default()).await?)
    }

    fn new(mut config: Config) -> Result<Self> {
        config.default_retry = false;
        Ok(Self {
            client: Client::try_from(config.clone())?,
            config,
        })
    }

    /// The same user on connections of its own, which belong to the current runtime.
    pub(crate) fn reconnect(&self) -> Result<Self> {
        Self::new(self.config.clone())
    }

    /// Creates a namespace and a ServiceAccount of this name, and returns a client of the latter.
    pub(crate) async fn new_user(&self, name: &str) -> Result<Self> {
        let named = json!({"metadata": {"name": name}});
        self.create("/api/v1/namespaces", &named).await?;
        let accounts = format!("/api/v1/namespaces/{name}/serviceaccounts");
        self.create(&accounts, &named).await?;
        let request = json!({"spec": {"expirationSeconds": 7 * 24 * 3600}});
        let issued = self
            .create(&format!("{accounts}/{name}/token"), &request)
            .await?;
        let token = issued["status"]["token"]
            .as_str()
            .context("the TokenRequest has no token")?;
        let mut config = self.config.clone();
        config.auth_info = AuthInfo {
            token: Some(token.into()),
            ..AuthInfo::default()
        };
        Self::new(config)
    }

    /// Gives the user from [`Api::new_user`] a ClusterRole in one namespace.
    pub(crate) async fn grant(&self, user: &str, role: &str, namespace: &str) -> Result<()> {
        let binding = json!({
            "metadata": {"name": user},
            "roleRef": {
                "apiGroup": "rbac.authorization.k8s.io",
                "kind": "ClusterRole",
                "name": role,
            },
            "subjects": [{"kind": "ServiceAccount", "namespace": user, "name": user}],
        });
        let path =
            format!("/apis/rbac.authorization.k8s.io/v1/namespaces/{namespace}/rolebindings");
        self.create(&path, &binding).await.map(drop)
    }

    pub(crate) fn client(&self) -> Client {
        self.client.clone()
    }

    /// Sends a request. `media_type` is that of the body, or without a body the accepted one.
    pub(crate) async fn send(
        &self,
        method: Method,
        path: &str,
        media_type: &str,
        body: Vec<u8>,
    ) -> Result<Answer> {
        let header = if body.is_empty() {
            ACCEPT
        } else {
            CONTENT_TYPE
        };
        let request = Request::builder()
            .method(&method)
            .uri(path)
            .header(header, media_type)
            .body(body.into())?;
        let exchange = async {
            let (head, body) = self.client.send(request).await?.into_parts();
            anyhow::Ok(Answer {
                status: head.status,
                body: body.collect_bytes().await?.into(),
            })
        };
        let answer = tokio::time::timeout(TIMEOUT, exchange)
            .await
            .context("no response in time");
        answer.flatten().with_context(|| format!("{method} {path}"))
    }

    pub(crate) async fn get(&self, path: &str) -> Result<Value> {
        self.expect_success(Method::GET, path, JSON, Vec::new())
            .await
    }

    pub(crate) async fn create(&self, path: &str, object: &Value) -> Result<Value> {
        self.expect_success(Method::POST, path, JSON, serde_json::to_vec(object)?)
            .await
    }

    pub(crate) async fn expect_success(
        &self,
        method: Method,
        path: &str,
        media_type: &str,
        body: Vec<u8>,
    ) -> Result<Value> {
        let answer = self.send(method.clone(), path, media_type, body).await?;
        ensure!(
            answer.status.is_success(),
            "{method} {path}: {}",
            answer.text()
        );
        serde_json::from_slice(&answer.body)
            .with_context(|| format!("decode the response to {method} {path}"))
    }
}

/// Polls until `holds` returns true, for at most [`TIMEOUT`].
pub(crate) async fn eventually(
    what: &str,
    mut holds: impl AsyncFnMut() -> Result<bool>,
) -> Result<()> {
    let polling = async {
        while !holds().await? {
            tokio::time::sleep(Duration::from_millis(250)).await;
        }
        Ok(())
    };
    tokio::time::timeout(TIMEOUT, polling)
        .await
        .with_context(|| format!("timed out waiting for {what}"))?
}
