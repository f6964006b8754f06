//! The pods of the test: a server on each node that lives for the whole run, and a Deployment whose
//! pods and Services are replaced all the time.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use k8s_openapi::api::core::v1::{Pod, Service};
use kube::api::{DeleteParams, ListParams, PostParams};
use kube::{Api, Client, ResourceExt as _};
use rand::RngExt as _;
use serde_json::{Value, json};

use crate::report::Check;
use crate::run::{HOSTS, Run};

pub(crate) const PORT: u16 = 8080;
const CHURN_INTERVAL: Duration = Duration::from_secs(2);
const CHURN_TIMEOUT: Duration = Duration::from_secs(5);
const CHURN_SELECTOR: &str = "app=churn";

/// The name of a host's long-lived pod, and of its Service.
pub(crate) fn server(host: usize) -> String {
    format!("echo-{}", host + 1)
}

/// Creates the long-lived pods, their Services and a NetworkPolicy, and waits for the pods.
pub(crate) fn create_servers(run: &Run) -> Result<()> {
    // The policy sends all connections through connection tracking.
    let mut objects = vec![json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "echo"},
        "spec": {"podSelector": {}, "ingress": [{"ports": [{"port": PORT}]}]},
    })];
    for (host, node) in run.nodes.iter().cycle().take(HOSTS).enumerate() {
        let name = server(host);
        objects.push(service(&name, &name));
        objects.push(json!({
            "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": name}},
            "spec": {
                "nodeName": node,
                // Neither a full disk nor an unreachable node may evict it.
                "priorityClassName": "system-node-critical",
                "tolerations": [{"operator": "Exists"}],
                "containers": [{"name": "echo", "image": "skep-echo:v1", "args": ["serve", "--pod", name]}],
            },
        }));
    }
    apply(run, &objects)?;
    run.eventually("the pods", || {
        kubectl(
            run,
            &[
                "wait",
                "--for=condition=Ready",
                "pods",
                "--all",
                "--timeout=5s",
            ],
        )
    })?;
    run.eventually("three voters", || {
        let servers = run.fleet().skep(&["server", "list"])?;
        ensure!(!servers.contains("learner"), "{servers}");
        Ok(())
    })
}

pub(crate) fn create_churn(run: &Run) -> Result<()> {
    let labels = json!({"app": "churn"});
    let pod = json!({
        "terminationGracePeriodSeconds": 1,
        "containers": [{
            "name": "echo",
            "image": "skep-echo:v1",
            "args": ["serve", "--drain-ms=0"],
            "volumeMounts": [
                {"name": "memory", "mountPath": "/memory"},
                {"name": "disk", "mountPath": "/disk"},
            ],
        }],
        "volumes": [
            {"name": "memory", "emptyDir": {"medium": "Memory"}},
            {"name": "disk", "emptyDir": {}},
        ],
    });
    let deployment = json!({
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": "churn", "labels": labels},
        "spec": {
            "replicas": HOSTS,
            "selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": pod},
        },
    });
    apply(run, &[deployment])
}

/// Replaces a pod and a Service at intervals, until the load ends.
pub(crate) async fn churn(run: Arc<Run>) {
    let mut rng = run.rng("churn");
    while !run.load_ended.is_set() {
        tokio::time::sleep(CHURN_INTERVAL).await;
        if let Some(client) = run.client(rng.random_range(0..HOSTS)) {
            let _unavailable =
                tokio::time::timeout(CHURN_TIMEOUT, churn_once(&run, client, rng.random())).await;
        }
    }
}

/// Checks that every node still starts pods and that no long-lived pod has restarted. Then deletes
/// what [`create_churn`] and [`churn`] created.
pub(crate) fn remove_churn(run: &Run) -> Result<()> {
    let available = [
        "wait",
        "--for=jsonpath={.status.availableReplicas}=3",
        "deployment/churn",
        "--timeout=5s",
    ];
    run.eventually("the Deployment to be available", || {
        kubectl(run, &available)
    })?;
    let last = |node: &String| {
        json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {
                "name": format!("last-{node}"),
                "labels": {"app": "churn", "last": ""},
            },
            "spec": {
                "nodeSelector": {"kubernetes.io/hostname": node},
                "terminationGracePeriodSeconds": 1,
                "priorityClassName": "system-node-critical",
                "containers": [{
                    "name": "echo",
                    "image": "skep-echo:v1",
                    "args": ["serve", "--drain-ms=0"],
                }],
            },
        })
    };
    apply(run, &run.nodes.iter().map(last).collect::<Vec<_>>())?;
    let ready = [
        "wait",
        "--for=condition=Ready",
        "pods",
        "--selector=last",
        "--timeout=5s",
    ];
    run.eventually("a new pod on each node", || kubectl(run, &ready))?;
    for name in (0..HOSTS).map(server) {
        let get = [
            "get",
            "pod",
            &name,
            "-o",
            "jsonpath={.status.phase} {.status.containerStatuses[0].restartCount}",
        ];
        let status = run.eventually("a pod's status", || kubectl(run, &get))?;
        if status != "Running 0" {
            run.violation(
                Check::Connections,
                format!("phase and restarts of pod {name}: {status}"),
            );
        }
    }
    let delete = [
        "delete",
        "deployments,services,pods",
        "--selector",
        CHURN_SELECTOR,
        "--wait=false",
    ];
    run.eventually("the deletion of the churn", || kubectl(run, &delete))
        .map(drop)
}

pub(crate) fn kubectl(run: &Run, args: &[&str]) -> Result<String> {
    run.fleet()
        .kubectl(&[args, &["--request-timeout=30s"]].concat())
}

async fn churn_once(run: &Run, client: Client, choice: u32) -> Result<()> {
    let selector = ListParams::default().labels(CHURN_SELECTOR);
    let pods: Api<Pod> = Api::default_namespaced(client.clone());
    let mut listed = pods.list(&selector).await?.items;
    listed.retain(|pod| pod.metadata.deletion_timestamp.is_none());
    for (index, pod) in listed.iter().enumerate() {
        let phase = pod
            .status
            .as_ref()
            .and_then(|status| status.phase.as_deref());
        // Most victims are running. Some are still being set up.
        let is_victim = index == choice as usize % listed.len()
            && (phase == Some("Running") || choice < u32::MAX / 4);
        if is_victim || matches!(phase, Some("Failed" | "Succeeded")) {
            pods.delete(&pod.name_any(), &DeleteParams::default())
                .await?;
            let mut tally = run.tally();
            tally.deleted_pods += 1;
            tally.deleted_running_pods += u32::from(phase == Some("Running"));
        }
    }
    let services: Api<Service> = Api::default_namespaced(client);
    match services.list(&selector).await?.items.first() {
        Some(old) => drop(
            services
                .delete(&old.name_any(), &DeleteParams::default())
                .await?,
        ),
        None => {
            let new = skep_codec::from_value(service(&format!("churn-{choice}"), "churn"))?;
            services.create(&PostParams::default(), &new).await?;
            run.tally().created_services += 1;
        }
    }
    Ok(())
}

fn service(name: &str, app: &str) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Service",
        "metadata": {
            "name": name, "labels": {"app": app},
            "annotations": {"service.skep.io/port-ranges": format!("{PORT}=50000-59999")},
        },
        "spec": {"type": "NodePort", "selector": {"app": app}, "ports": [{"port": PORT}]},
    })
}

pub(crate) fn apply(run: &Run, objects: &[Value]) -> Result<()> {
    apply_with(run, objects, &[])
}

pub(crate) fn apply_with(run: &Run, objects: &[Value], flags: &[&str]) -> Result<()> {
    run.eventually("kubectl apply", || try_apply(run, objects, flags))
}

pub(crate) fn try_apply(run: &Run, objects: &[Value], flags: &[&str]) -> Result<()> {
    let path = run
        .fleet()
        .log_path("faults")
        .with_file_name("manifest.json");
    std::fs::write(
        &path,
        json!({"apiVersion": "v1", "kind": "List", "items": objects}).to_string(),
    )?;
    let apply = [
        "apply",
        "--validate=false",
        "-f",
        path.to_str().context("the path of the manifest")?,
    ];
    kubectl(run, &[&apply, flags].concat()).map(drop)
}
