//! A server with its own store in a temporary directory. With `SKEP_API_ETCD`, a directory with the
//! `etcd` binary, each has an etcd instead.

use std::sync::Arc;
use std::time::Duration;

use http::Request;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{Api, ObjectMeta};
use serde_json::Value;
use skep_apiserver::{ApiServer, Options};
use skep_raft::Store;
use skep_registry::Registry;
use skep_store::Storage;
use skep_testkit::Etcd;

/// The timeout of all waits.
pub(crate) const SOON: Duration = Duration::from_secs(60);

pub(crate) struct Server {
    pub(crate) api: ApiServer,
    pub(crate) store: Arc<dyn Storage>,
    _dir: tempfile::TempDir,
    _etcd: Option<Etcd>,
}

/// An empty store in a directory, or on an etcd.
pub(crate) async fn open(dir: &std::path::Path) -> (Arc<dyn Storage>, Option<Etcd>) {
    let Some(programs) = std::env::var_os("SKEP_API_ETCD") else {
        return (
            Arc::new(Store::open(skep_raft::Options::new(dir, 1)).await.unwrap()),
            None,
        );
    };
    let etcd = Etcd::start(programs.as_ref()).unwrap();
    let options = skep_etcd::ClientOptions {
        endpoints: vec![etcd.endpoint()],
        ..Default::default()
    };
    (
        Arc::new(skep_etcd::Client::new(&options).unwrap()),
        Some(etcd),
    )
}

/// Upstream's limits. No controller creates service accounts here, so most tests turn off that
/// plugin.
pub(crate) fn options(disabled: &[&str]) -> Options {
    Options {
        advertise: Some("192.0.2.1:6443".parse().unwrap()),
        disabled_admission: disabled.iter().map(|plugin| (*plugin).to_owned()).collect(),
        ..Options::new()
    }
}

impl Server {
    pub(crate) async fn start() -> Self {
        Self::start_with(options(&["ServiceAccount"])).await
    }

    /// Starts a server that refuses requests without credentials.
    pub(crate) async fn start_closed() -> Self {
        Self::start_with(Options {
            anonymous_auth: false,
            ..options(&["ServiceAccount"])
        })
        .await
    }

    /// Starts a server that presents a client certificate to extension API servers.
    pub(crate) async fn start_with_proxy(
        identity: Arc<dyn rustls::client::ResolvesClientCert>,
    ) -> Self {
        Self::start_with(Options {
            proxy_identity: Some(identity),
            ..options(&["ServiceAccount"])
        })
        .await
    }

    pub(crate) async fn start_with(options: Options) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let (store, _etcd) = open(dir.path()).await;
        let api = ApiServer::start(options, Arc::new(Registry::builtin()), store.clone())
            .await
            .unwrap();
        Self {
            api,
            store,
            _dir: dir,
            _etcd,
        }
    }

    /// Starts another server on the same store, as after a restart, with all admission plugins.
    pub(crate) async fn restarted(&self) -> ApiServer {
        ApiServer::start(
            options(&[]),
            Arc::new(Registry::builtin()),
            self.store.clone(),
        )
        .await
        .unwrap()
    }

    /// Starts another server on the same store with other options.
    pub(crate) async fn restarted_with(&self, options: Options) -> ApiServer {
        ApiServer::start(options, Arc::new(Registry::builtin()), self.store.clone())
            .await
            .unwrap()
    }

    pub(crate) fn client(&self) -> kube::Client {
        self.api.client("system:kube-test", &["system:masters"])
    }

    pub(crate) fn config_maps(&self) -> Api<ConfigMap> {
        Api::default_namespaced(self.client())
    }

    /// Sends a raw request. Returns the body whatever the status.
    pub(crate) async fn raw(
        &self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &str,
    ) -> (u16, String) {
        let (parts, body) = self.bytes(method, path, headers, body).await;
        (parts.status.as_u16(), String::from_utf8(body).unwrap())
    }

    /// Sends a raw request. Returns all of the response.
    pub(crate) async fn bytes(
        &self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &str,
    ) -> (http::response::Parts, Vec<u8>) {
        let mut request = Request::builder().method(method).uri(path);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let request = request
            .body(kube::client::Body::from(body.as_bytes().to_vec()))
            .unwrap();
        let (parts, body) = self.client().send(request).await.unwrap().into_parts();
        (parts, body.collect_bytes().await.unwrap().to_vec())
    }

    pub(crate) async fn json(&self, method: &str, path: &str, body: &Value) -> (u16, Value) {
        let text = if body.is_null() {
            String::new()
        } else {
            body.to_string()
        };
        let (code, body) = self
            .raw(method, path, &[("content-type", "application/json")], &text)
            .await;
        (code, serde_json::from_str(&body).unwrap())
    }

    /// The status code of a request without a body.
    pub(crate) async fn code(&self, method: &str, path: &str) -> u16 {
        self.json(method, path, &Value::Null).await.0
    }

    /// Creates an object, which must succeed.
    pub(crate) async fn create(&self, path: &str, body: &Value) -> Value {
        let (code, created) = self.json("POST", path, body).await;
        assert_eq!(code, 201, "{created}");
        created
    }

    /// The warnings in a response.
    pub(crate) async fn warnings(
        &self,
        method: &str,
        path: &str,
        kind: &str,
        body: &Value,
    ) -> (u16, Vec<String>) {
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header("content-type", kind);
        let request = request
            .body(kube::client::Body::from(body.to_string().into_bytes()))
            .unwrap();
        let answer = self.client().send(request).await.unwrap();
        let text = |value: &http::HeaderValue| {
            value
                .to_str()
                .unwrap()
                .strip_prefix("299 - ")
                .unwrap()
                .to_owned()
        };
        let texts = answer.headers().get_all("warning").iter().map(text);
        let texts = texts
            .map(|quoted| serde_json::from_str(&quoted).unwrap())
            .collect();
        (answer.status().as_u16(), texts)
    }

    pub(crate) async fn patch(&self, path: &str, kind: &str, body: &Value) -> (u16, Value) {
        let (code, body) = self
            .raw("PATCH", path, &[("content-type", kind)], &body.to_string())
            .await;
        (code, serde_json::from_str(&body).unwrap())
    }
}

pub(crate) fn config_map(name: &str, value: &str) -> ConfigMap {
    ConfigMap {
        metadata: ObjectMeta {
            name: Some(name.to_owned()),
            ..ObjectMeta::default()
        },
        data: Some([("key".to_owned(), value.to_owned())].into()),
        ..ConfigMap::default()
    }
}

/// Sets the fields of `more` in an object.
pub(crate) fn extend(object: &mut Value, more: &Value) {
    object
        .as_object_mut()
        .unwrap()
        .extend(more.as_object().unwrap().clone());
}

/// The status of a refused request.
pub(crate) fn refusal<T: std::fmt::Debug>(result: kube::Result<T>) -> kube::core::Status {
    match result {
        Err(kube::Error::Api(status)) => *status,
        other => panic!("expected a status, got {other:?}"),
    }
}

/// The code and the message of a refused request.
pub(crate) fn refused<T: std::fmt::Debug>(result: kube::Result<T>) -> (u16, String) {
    let status = refusal(result);
    (status.code, status.message)
}

/// Waits until a condition holds.
pub(crate) async fn eventually(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    let all = async {
        while !holds().await {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    assert!(
        tokio::time::timeout(SOON, all).await.is_ok(),
        "timed out: {what}"
    );
}
