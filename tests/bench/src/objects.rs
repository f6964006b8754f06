//! The objects that the benchmarks create.

use bytes::Bytes;
use http::Method;
use serde_json::{Value, json};

pub(crate) const MAPS: &str = "/api/v1/namespaces/default/configmaps";
pub(crate) const PODS: &str = "/api/v1/namespaces/default/pods";

/// A kind of object to create, read and list.
#[derive(Clone, Copy)]
pub(crate) struct Kind {
    path: &'static str,
    body: fn(usize) -> Value,
}

impl Kind {
    pub(crate) fn one(self, number: usize) -> String {
        format!("{}/bench-{number}", self.path)
    }

    pub(crate) fn create(self, number: usize) -> (Method, String, Bytes) {
        (
            Method::POST,
            self.path.to_owned(),
            (self.body)(number).to_string().into(),
        )
    }
}

pub(crate) fn config_maps() -> Kind {
    Kind {
        path: MAPS,
        body: config_map,
    }
}

pub(crate) fn pods() -> Kind {
    Kind {
        path: PODS,
        body: pod,
    }
}

fn config_map(number: usize) -> Value {
    json!({
        "apiVersion": "v1", "kind": "ConfigMap",
        "metadata": {"name": format!("bench-{number}"), "labels": {"app": "bench"}},
        "data": {"round": "", "text": "x".repeat(256)},
    })
}

/// A pod as a Deployment creates it.
fn pod(number: usize) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {
            "name": format!("bench-{number}"),
            "labels": {"app": "bench", "pod-template-hash": "5d9c8b7f66"},
            "annotations": {"example.com/round": ""},
        },
        "spec": pod_spec(),
    })
}

/// The scheduler ignores such a pod, and so does not affect the measurement.
pub(crate) fn pod_spec() -> Value {
    let resources =
        json!({"requests": {"cpu": "100m", "memory": "64Mi"}, "limits": {"memory": "128Mi"}});
    json!({
        "schedulerName": "bench",
        "serviceAccountName": "default",
        "automountServiceAccountToken": false,
        "containers": [{
            "name": "app",
            "image": "registry.example.com/app:v1",
            "args": ["serve", "--port=8080"],
            "ports": [{"name": "http", "containerPort": 8080}],
            "env": [{
                "name": "POD",
                "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}},
            }],
            "readinessProbe": {"httpGet": {"path": "/healthz", "port": "http"}},
            "resources": resources,
        }],
    })
}
