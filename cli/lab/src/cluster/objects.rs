//! The objects of a run. The pods meet the Pod Security Standard `restricted`.

use std::net::Ipv4Addr;

use serde_json::{Value, json};

use crate::catalog::{FIRST_PORT, PORT};

/// The label of a run's namespace.
pub(super) const LABEL: (&str, &str) = ("app.kubernetes.io/managed-by", "skep-bench");
/// The name of the Deployment that is rolled out, and of its Service.
pub(super) const ROLLOUT: &str = "rollout";
pub(super) const ROLLOUT_REPLICAS: usize = 2;
/// The service account of all pods. Only the client has its token.
const ACCOUNT: &str = "bench";
/// 198.18.0.0/15 is reserved for benchmarks (RFC 2544).
const UNUSED: u32 = u32::from_be_bytes([198, 18, 0, 0]);
const UNUSED_LEN: u32 = 1 << 17;

/// The service account, and its permissions, in the order in which to create them.
pub(super) fn access() -> [Value; 3] {
    let version = "rbac.authorization.k8s.io/v1";
    let metadata = json!({"name": ACCOUNT});
    let rule = |group: &str, resource: &str| {
        json!({
            "apiGroups": [group],
            "resources": [resource],
            "verbs": ["get", "create", "patch", "delete"],
        })
    };
    let deployments =
        json!({"apiGroups": ["apps"], "resources": ["deployments"], "verbs": ["get", "patch"]});
    let rules = [
        rule("", "services"),
        rule("discovery.k8s.io", "endpointslices"),
        deployments,
    ];
    let role = json!({"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": ACCOUNT});
    let subjects = [json!({"kind": "ServiceAccount", "name": ACCOUNT})];
    [
        json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": metadata}),
        json!({"apiVersion": version, "kind": "Role", "metadata": metadata, "rules": rules}),
        json!({
            "apiVersion": version,
            "kind": "RoleBinding",
            "metadata": metadata,
            "roleRef": role,
            "subjects": subjects,
        }),
    ]
}

pub(super) fn server(name: &str, image: &str, node: &str) -> Value {
    let metadata = json!({"name": name, "labels": {"app": name}});
    json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": metadata,
        "spec": server_spec(image, node),
    })
}

pub(super) fn deployment(image: &str, node: &str) -> Value {
    let template =
        json!({"metadata": {"labels": {"app": ROLLOUT}}, "spec": server_spec(image, node)});
    let spec = json!({
        "replicas": ROLLOUT_REPLICAS,
        "selector": {"matchLabels": {"app": ROLLOUT}},
        "template": template,
        "strategy": {"rollingUpdate": {"maxUnavailable": 0, "maxSurge": 1}},
    });
    json!({
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": ROLLOUT},
        "spec": spec,
    })
}

pub(super) fn client(name: &str, image: &str, node: &str, job: &str) -> Value {
    let mut spec = pod_spec(image, node, &["measure", job]);
    spec["restartPolicy"] = "Never".into();
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec})
}

/// A Service for TCP and UDP to the pods of an app, or else for TCP without a selector.
pub(super) fn service(name: &str, app: Option<&str>) -> Value {
    let port = |protocol: &str| {
        json!({
            "name": protocol.to_lowercase(),
            "protocol": protocol,
            "port": PORT,
            "targetPort": FIRST_PORT,
        })
    };
    let ports: Vec<Value> = ["TCP"]
        .into_iter()
        .chain(app.map(|_| "UDP"))
        .map(port)
        .collect();
    let spec = json!({
        "ipFamilies": ["IPv4"],
        "selector": app.map(|app| json!({"app": app})),
        "ports": ports,
    });
    json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec})
}

/// The EndpointSlice of a Service without a selector.
pub(super) fn slice(
    service: &str,
    addresses: impl IntoIterator<Item = Ipv4Addr>,
    port: u16,
) -> Value {
    let endpoint = |address| json!({"addresses": [address], "conditions": {"ready": true}});
    let labels = json!({
        "kubernetes.io/service-name": service,
        "endpointslice.kubernetes.io/managed-by": LABEL.1,
    });
    json!({
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "metadata": {"name": service, "labels": labels},
        "addressType": "IPv4",
        "ports": [{"name": "tcp", "protocol": "TCP", "port": port}],
        "endpoints": addresses.into_iter().map(endpoint).collect::<Vec<_>>(),
    })
}

/// A Service that no client uses, and its EndpointSlice.
pub(super) fn filler(number: u32, endpoints: u32) -> [Value; 2] {
    let name = format!("filler-{number}");
    let address = |at| Ipv4Addr::from(UNUSED + (number * endpoints + at) % UNUSED_LEN);
    [
        service(&name, None),
        slice(&name, (0..endpoints).map(address), FIRST_PORT),
    ]
}

fn server_spec(image: &str, node: &str) -> Value {
    let mut spec = pod_spec(image, node, &["serve"]);
    spec["automountServiceAccountToken"] = false.into();
    spec["containers"][0]["readinessProbe"] =
        json!({"tcpSocket": {"port": FIRST_PORT}, "periodSeconds": 1});
    spec
}

fn pod_spec(image: &str, node: &str, args: &[&str]) -> Value {
    let container = json!({
        "name": "lab",
        "image": image,
        "command": ["/bin/skep-lab", "pod"],
        "args": args,
        "securityContext": {
            "allowPrivilegeEscalation": false,
            "capabilities": {"drop": ["ALL"]},
            "readOnlyRootFilesystem": true,
        },
    });
    json!({
        "nodeName": node, "serviceAccountName": ACCOUNT, "containers": [container],
        // With thousands of Services, their variables exceed the limit of `execve`.
        "enableServiceLinks": false,
        "securityContext": {"runAsNonRoot": true, "runAsUser": 65_532, "seccompProfile": {"type": "RuntimeDefault"}},
    })
}
