//! The dashboard of a made-up cluster without nodes, to look at and to measure:
//! `cargo run -p skep-dashboard --example showcase -- 10000` makes 10,000 pods, and prints an
//! address and a token.

#![allow(clippy::arithmetic_side_effects)]

use std::net::{Ipv4Addr, TcpListener};
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use futures::{StreamExt, TryStreamExt, stream};
use jiff::{SignedDuration, Timestamp};
use kube::Client;
use serde_json::{Value, json};
use skep_apiserver::{ApiServer, Options};
use skep_dashboard::Dashboard;
use skep_raft::Store;
use skep_registry::Registry;
use tokio_util::sync::CancellationToken;

const NODES: usize = 6;
const NAMESPACES: [&str; 4] = ["shop", "billing", "search", "monitoring"];
const APPLICATIONS: [&str; 7] = ["web", "api", "queue", "cart", "indexer", "mailer", "cache"];

#[tokio::main]
async fn main() -> Result<()> {
    let pods = std::env::args()
        .nth(1)
        .map_or(Ok(150), |count| count.parse())
        .context("the number of pods")?;
    let dir = tempfile::tempdir()?;
    let store = Store::open(skep_raft::Options::new(dir.path(), 1)).await?;
    let options = Options {
        disabled_admission: vec!["ServiceAccount".to_owned()],
        ..Options::new()
    };
    let api = ApiServer::start(options, Arc::new(Registry::builtin()), store).await?;
    let client = api.client("showcase", &["system:masters"]);
    let stop = CancellationToken::new();
    let dashboard = Dashboard::start(&client, &stop);
    fill(&client, pods).await?;

    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    println!(
        "https://{}/ui/\n{}",
        listener.local_addr()?,
        token(&client).await?
    );
    api.with_site(Arc::new(dashboard))
        .serve(listener, tls()?, stop)
        .await?;
    Ok(())
}

fn tls() -> Result<Arc<rustls::ServerConfig>> {
    let rcgen::CertifiedKey { cert, signing_key } =
        rcgen::generate_simple_self_signed(["localhost".to_owned()])?;
    let key = rustls_pki_types::PrivatePkcs8KeyDer::from(signing_key.serialize_der());
    let config = rustls::ServerConfig::builder_with_provider(Arc::new(skep_tls::provider()));
    let config = config
        .with_safe_default_protocol_versions()?
        .with_no_client_auth();
    Ok(Arc::new(
        config.with_single_cert(vec![cert.der().clone()], key.into())?,
    ))
}

async fn send(client: &Client, method: &str, path: &str, object: &Value) -> Result<Value> {
    let kind = if method == "PATCH" {
        "application/merge-patch+json"
    } else {
        "application/json"
    };
    let request = http::Request::builder()
        .method(method)
        .uri(path)
        .header("content-type", kind);
    client
        .request(request.body(object.to_string().into_bytes())?)
        .await
        .with_context(|| format!("{method} {path}"))
}

/// A token for an administrator.
async fn token(client: &Client) -> Result<String> {
    let account =
        json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "admin"}});
    send(
        client,
        "POST",
        "/api/v1/namespaces/default/serviceaccounts",
        &account,
    )
    .await?;
    let binding = json!({
        "apiVersion": "rbac.authorization.k8s.io/v1",
        "kind": "ClusterRoleBinding",
        "metadata": {"name": "showcase"},
        "roleRef": {
            "apiGroup": "rbac.authorization.k8s.io",
            "kind": "ClusterRole",
            "name": "cluster-admin",
        },
        "subjects": [{"kind": "ServiceAccount", "name": "admin", "namespace": "default"}],
    });
    send(
        client,
        "POST",
        "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings",
        &binding,
    )
    .await?;
    let request =
        json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": {}});
    let answer = send(
        client,
        "POST",
        "/api/v1/namespaces/default/serviceaccounts/admin/token",
        &request,
    )
    .await?;
    Ok(answer["status"]["token"]
        .as_str()
        .context("no token")?
        .to_owned())
}

async fn fill(client: &Client, pods: usize) -> Result<()> {
    ensure!(pods < 1_000_000, "too many pods");
    for number in 1..=NODES {
        let name = format!("node-{number}");
        let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}});
        send(client, "POST", "/api/v1/nodes", &node).await?;
        let ready = if number == NODES {
            ("Unknown", "NodeStatusUnknown")
        } else {
            ("True", "KubeletReady")
        };
        let status = json!({
            "conditions": [{
                "type": "Ready",
                "status": ready.0,
                "reason": ready.1,
                "lastTransitionTime": ago(900),
                "message": if number == NODES {
                    "Kubelet stopped posting node status."
                } else { "" },
            }],
            "addresses": [{"type": "InternalIP", "address": format!("192.0.2.{number}")}],
            "nodeInfo": {
                "kubeletVersion": "v1.36.2",
                "kernelVersion": "6.12.0",
                "osImage": "Debian GNU/Linux 13",
                "containerRuntimeVersion": "containerd://1.7.24",
                "architecture": "amd64",
                "operatingSystem": "linux",
                "machineID": "",
                "systemUUID": "",
                "bootID": "",
                "kubeProxyVersion": "",
            },
        });
        send(
            client,
            "PATCH",
            &format!("/api/v1/nodes/{name}/status"),
            &json!({"status": status}),
        )
        .await?;
    }
    for namespace in NAMESPACES {
        let object =
            json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": namespace}});
        send(client, "POST", "/api/v1/namespaces", &object).await?;
        for application in APPLICATIONS {
            workload(
                client,
                namespace,
                application,
                pods / NAMESPACES.len() / APPLICATIONS.len(),
            )
            .await?;
        }
    }
    stream::iter((0..pods).map(|number| pod(client, number)))
        .buffer_unordered(16)
        .try_collect::<Vec<()>>()
        .await?;
    Ok(())
}

async fn workload(client: &Client, namespace: &str, name: &str, replicas: usize) -> Result<()> {
    let container = json!({"name": name, "image": format!("registry.example/{name}:4.2")});
    let template =
        json!({"metadata": {"labels": {"app": name}}, "spec": {"containers": [container]}});
    let deployment = json!({
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": name},
        "spec": {
            "replicas": replicas,
            "selector": {"matchLabels": {"app": name}},
            "template": template,
        },
    });
    let path = format!("/apis/apps/v1/namespaces/{namespace}/deployments");
    send(client, "POST", &path, &deployment).await?;
    let ready = if name == "mailer" {
        replicas / 2
    } else {
        replicas
    };
    let status = json!({"replicas": replicas, "updatedReplicas": replicas, "readyReplicas": ready,
        "availableReplicas": ready, "observedGeneration": 1});
    send(
        client,
        "PATCH",
        &format!("{path}/{name}/status"),
        &json!({"status": status}),
    )
    .await?;
    let service = json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"name": name},
        "spec": {
            "selector": {"app": name},
            "ports": [{"name": "http", "port": 80, "targetPort": 8080}],
        },
    });
    send(
        client,
        "POST",
        &format!("/api/v1/namespaces/{namespace}/services"),
        &service,
    )
    .await?;

    // No controller runs here, and a Service without endpoints would be shown as broken.
    let endpoints = (0..replicas.min(100)).map(|number| {
        json!({
            "addresses": [format!("10.42.0.{}", number + 1)],
            "conditions": {"ready": number < ready},
        })
    });
    let slice = json!({
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "metadata": {"name": name, "labels": {"kubernetes.io/service-name": name}},
        "addressType": "IPv4",
        "ports": [{"name": "http", "port": 8080}],
        "endpoints": Vec::from_iter(endpoints),
    });
    let path = format!("/apis/discovery.k8s.io/v1/namespaces/{namespace}/endpointslices");
    send(client, "POST", &path, &slice).await?;
    Ok(())
}

async fn pod(client: &Client, number: usize) -> Result<()> {
    let namespace = NAMESPACES[number % 4];
    let application = APPLICATIONS[number / 4 % 7];
    let name = format!("{application}-7c9d8f6b5-{number:05x}");
    let pod = json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": name, "labels": {"app": application}},
        "spec": {
            "nodeName": format!("node-{}", number % NODES + 1),
            "containers": [{
                "name": application,
                "image": format!("registry.example/{application}:4.2"),
            }],
        },
    });
    let path = format!("/api/v1/namespaces/{namespace}/pods");
    send(client, "POST", &path, &pod).await?;
    let (ready, state) = match number % 60 {
        17 => (
            "False",
            json!({
                "waiting": {
                    "reason": "CrashLoopBackOff",
                    "message": format!(
                        "back-off 5m0s restarting failed container={application} pod={name}"
                    ),
                },
            }),
        ),
        43 => ("False", json!({"waiting": {"reason": "ContainerCreating"}})),
        _ => ("True", json!({"running": {"startedAt": ago(7200)}})),
    };
    let status = json!({
        "phase": if number % 60 == 43 { "Pending" } else { "Running" },
        "podIP": format!("10.42.{}.{}", number / 250 % 250, number % 250 + 1),
        "conditions": [{"type": "Ready", "status": ready, "lastTransitionTime": ago(3600)}],
        "containerStatuses": [{
            "name": application,
            "ready": ready == "True",
            "state": state,
            "image": "",
            "imageID": "",
            "restartCount": if ready == "True" { 0 } else { 12 },
        }],
    });
    send(
        client,
        "PATCH",
        &format!("{path}/{name}/status"),
        &json!({"status": status}),
    )
    .await?;
    if number % 60 == 17 {
        let event = json!({
            "apiVersion": "v1",
            "kind": "Event",
            "metadata": {"name": format!("{name}.1")},
            "type": "Warning",
            "reason": "BackOff",
            "count": 12,
            "firstTimestamp": ago(7200),
            "lastTimestamp": ago(60),
            "message": format!(
                "Back-off restarting failed container {application} in pod {name}_{namespace}"
            ),
            "involvedObject": {
                "apiVersion": "v1",
                "kind": "Pod",
                "name": name,
                "namespace": namespace,
            },
        });
        send(
            client,
            "POST",
            &format!("/api/v1/namespaces/{namespace}/events"),
            &event,
        )
        .await?;
    }
    Ok(())
}

/// The time this many seconds ago.
fn ago(seconds: i64) -> String {
    let time = Timestamp::now() - SignedDuration::from_secs(seconds);
    time.strftime("%Y-%m-%dT%H:%M:%SZ").to_string()
}
