//! Blocking calls to the Kubernetes API, with objects as JSON.

use std::net::Ipv4Addr;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use http::{Method, Request, header};
use kube::Client;
use serde_json::Value;
use skep_guard::stopping;
use tokio::runtime::Runtime;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Objects that are created at once.
const CONCURRENCY: usize = 16;

pub(super) struct Api {
    client: Client,
    runtime: Runtime,
    /// The server's URL.
    pub(super) server: String,
    /// The timeout of each wait.
    pub(super) timeout: Duration,
}

impl Api {
    /// Without a kubeconfig and a context, uses what kubectl would, or the pod's service account.
    pub(super) fn connect(
        kubeconfig: Option<&Path>,
        context: Option<String>,
        timeout: Duration,
    ) -> Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let connect = async {
            let config = skep_kubeconfig::infer(kubeconfig, context)?;
            anyhow::Ok((
                config.cluster_url.to_string(),
                skep_kubeconfig::client(config)?,
            ))
        };
        let (server, client) = runtime.block_on(connect).context("read the kubeconfig")?;
        Ok(Self {
            client,
            runtime,
            server,
            timeout,
        })
    }

    /// A `PATCH` is a JSON merge patch.
    pub(super) fn send(&self, method: Method, path: &str, body: Option<&Value>) -> Result<Value> {
        Ok(serde_json::from_str(
            &self.runtime.block_on(self.request(method, path, body))?,
        )?)
    }

    pub(super) fn text(&self, path: &str) -> Result<String> {
        self.runtime.block_on(self.request(Method::GET, path, None))
    }

    pub(super) fn list(&self, path: &str) -> Result<Vec<Value>> {
        Ok(self.send(Method::GET, path, None)?["items"]
            .as_array()
            .cloned()
            .unwrap_or_default())
    }

    pub(super) fn create(&self, namespace: &str, object: &Value) -> Result<Value> {
        self.send(Method::POST, &collection(namespace, object), Some(object))
    }

    /// Returns the cluster IP.
    pub(super) fn create_service(&self, namespace: &str, service: &Value) -> Result<Ipv4Addr> {
        let created = self
            .create(namespace, service)
            .context("create a Service with an IPv4 address")?;
        created["spec"]["clusterIP"]
            .as_str()
            .unwrap_or_default()
            .parse()
            .context("the Service has no cluster IP")
    }

    pub(super) fn create_all(
        &self,
        namespace: &str,
        objects: impl IntoIterator<Item = Value>,
    ) -> Result<()> {
        let create = async |object: Value| {
            ensure!(!stopping(), "interrupted");
            self.request(Method::POST, &collection(namespace, &object), Some(&object))
                .await
                .map(drop)
        };
        self.runtime.block_on(
            stream::iter(objects)
                .map(Ok)
                .try_for_each_concurrent(CONCURRENCY, create),
        )
    }

    /// Reads an object until a condition holds, and returns it. A signal ends the wait.
    pub(super) fn wait(
        &self,
        what: &str,
        path: &str,
        holds: impl Fn(&Value) -> Result<bool>,
    ) -> Result<Value> {
        let began = Instant::now();
        loop {
            ensure!(!stopping(), "interrupted");
            let object = self.send(Method::GET, path, None)?;
            if holds(&object)? {
                return Ok(object);
            }
            let status = &object["status"];
            ensure!(
                began.elapsed() < self.timeout,
                "timed out waiting for {what} (--timeout); its status: {status}"
            );
            sleep(POLL_INTERVAL);
        }
    }

    /// Deletes an object if it exists, and waits until it is gone, even after a signal.
    pub(super) fn delete(&self, path: &str) -> Result<()> {
        let began = Instant::now();
        let mut method = Method::DELETE;
        loop {
            let Err(error) = self.send(std::mem::replace(&mut method, Method::GET), path, None)
            else {
                ensure!(
                    began.elapsed() < self.timeout,
                    "it is still being deleted (--timeout)"
                );
                sleep(POLL_INTERVAL);
                continue;
            };
            match error.downcast_ref() {
                Some(kube::Error::Api(status)) if status.code == 404 => return Ok(()),
                // Some servers refuse to delete a namespace that is already terminating.
                Some(kube::Error::Api(status)) if status.code == 409 => {}
                _ => return Err(error),
            }
        }
    }

    async fn request(&self, method: Method, path: &str, body: Option<&Value>) -> Result<String> {
        let what = format!("{method} {path}");
        let kind = if method == Method::PATCH {
            "application/merge-patch+json"
        } else {
            "application/json"
        };
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header(header::CONTENT_TYPE, kind);
        let request = request.body(body.map(Value::to_string).unwrap_or_default().into_bytes())?;
        match tokio::time::timeout(REQUEST_TIMEOUT, self.client.request_text(request)).await {
            Ok(answer) => answer.context(what),
            Err(_) => bail!("{what}: {} did not answer", self.server),
        }
    }
}

/// The path of an object's collection. The plurals of the kinds that are used here are regular.
pub(super) fn collection(namespace: &str, object: &Value) -> String {
    let [version, kind] =
        ["apiVersion", "kind"].map(|field| object[field].as_str().unwrap_or_default());
    let root = if version == "v1" { "api" } else { "apis" };
    format!(
        "/{root}/{version}/namespaces/{namespace}/{}s",
        kind.to_lowercase()
    )
}
