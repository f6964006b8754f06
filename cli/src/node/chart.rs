//! The chart's pre-delete hook. It wakes the workloads that sleep, returns the nodes to kube-proxy,
//! and then has each pod of the DaemonSet clean its node (ADR 348). It can be repeated after a
//! failure.

mod suspension;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Node, NodeCondition, Pod};
use kube::api::{DeleteParams, ListParams, Patch, PatchParams};
use kube::{Api, Client, ResourceExt as _};
use serde_json::{Value, json};
use skep_netmodel::election::{ADDRESS_PREFIX, HEARTBEAT_PREFIX};
use skep_netmodel::sleep::report::LEASE_PREFIX;
use skep_noded::{
    Handover, NETWORK_READY_REASON, PROXY_CONDITION, ProxyState, SERVING_LABEL, SWITCH_LABEL, Serve,
};

/// The variable that turns a daemon into one that cleans its node.
pub(super) const REMOVE: &str = "SKEP_REMOVE";
const DAEMON_SET: &str = "skep-network";
/// The time for pods of kube-proxy or Skep to start on all nodes.
const START_TIMEOUT: Duration = Duration::from_secs(120);
/// How long scale to zero is suspended, besides the drain. It covers the Job's other waits, and
/// Helm's removal of the controller.
const SUSPENSION: Duration = Duration::from_mins(15);
const INTERVAL: Duration = Duration::from_secs(2);

/// `handover` is `None` for the mode network.
pub(super) async fn uninstall(client: Client, handover: Option<Handover>) -> Result<()> {
    // This comes first, so that a refusal wakes no workload.
    ensure!(
        handover.is_none_or(|it| it.serve != Serve::Always),
        "refusing to uninstall: Skep is the only proxy: run helm rollback, install kube-proxy, and set mode=observe"
    );

    let drain_timeout = handover.map_or(Duration::ZERO, |it| it.drain_timeout);
    if !suspension::begin(&client, drain_timeout.saturating_add(SUSPENSION)).await? {
        return remove(client, handover).await;
    }

    let removed = async {
        let remaining = async || suspension::remaining(&client).await;
        wait(
            "Services that scale to zero to wake",
            START_TIMEOUT,
            remaining,
        )
        .await
        .context("refusing to uninstall")?;
        remove(client.clone(), handover).await
    };
    let removed = removed.await;
    if removed.is_err() {
        suspension::end(&client).await;
    }
    removed
}

async fn remove(client: Client, handover: Option<Handover>) -> Result<()> {
    let nodes = Api::<Node>::all(client.clone());
    if let Some(handover) = handover {
        hand_back(&nodes, handover)
            .await
            .context("refusing to uninstall")?;
    }
    clean_nodes(&client, &nodes).await?;
    if handover.is_none() {
        forget_network(&nodes).await?;
    }
    delete_leases(client).await?;
    for node in list(&nodes).await? {
        if !is_up(&node) {
            tracing::warn!(
                node = node.name_any(),
                "node is unreachable and was not cleaned; reboot it before it is used"
            );
        }
        if condition(&node, PROXY_CONDITION).is_some() {
            let conditions = json!([{"type": PROXY_CONDITION, "$patch": "delete"}]);
            let patch = json!({
                "metadata": {"labels": {SERVING_LABEL: null}},
                "status": {"conditions": conditions},
            });
            nodes
                .patch_status(
                    &node.name_any(),
                    &PatchParams::default(),
                    &Patch::Strategic(patch),
                )
                .await?;
        }
    }
    Ok(())
}

async fn hand_back(nodes: &Api<Node>, handover: Handover) -> Result<()> {
    let in_state = async |states: &[ProxyState]| {
        let reason = |node: &Node| condition(node, PROXY_CONDITION)?.reason.clone();
        let is_in = |node: &&Node| {
            is_up(node)
                && states
                    .iter()
                    .any(|it| reason(node).as_deref() == Some(it.reason()))
        };
        anyhow::Ok(BTreeSet::from_iter(
            list(nodes)
                .await?
                .iter()
                .filter(is_in)
                .map(|node| node.name_any()),
        ))
    };
    let (key, value) = SWITCH_LABEL;
    let switched = nodes
        .list(&ListParams::default().labels(&format!("{key}={value}")))
        .await
        .context("list nodes")?;
    let label = async |value: Value| {
        for node in &switched {
            let patch = Patch::Merge(json!({"metadata": {"labels": {key: value}}}));
            nodes
                .patch(&node.name_any(), &PatchParams::default(), &patch)
                .await
                .context("label a node")?;
        }
        anyhow::Ok(())
    };
    label(Value::Null).await?;
    let serving = [
        ProxyState::TakingOver,
        ProxyState::Serving,
        ProxyState::Alongside,
        ProxyState::HandingBack,
    ];
    if let Err(error) = wait("kube-proxy to take over", START_TIMEOUT, async || {
        in_state(&serving).await
    })
    .await
    {
        label(value.into()).await?;
        return Err(error);
    }
    let timeout = handover.drain_timeout.saturating_add(START_TIMEOUT);
    wait("connections to drain", timeout, async || {
        in_state(&[ProxyState::Draining]).await
    })
    .await
}

async fn clean_nodes(client: &Client, nodes: &Api<Node>) -> Result<()> {
    let sets = Api::<DaemonSet>::default_namespaced(client.clone());
    let pods = Api::<Pod>::default_namespaced(client.clone());
    let ours = ListParams::default().labels(&format!("app.kubernetes.io/name={DAEMON_SET}"));
    let node_of = |pod: &Pod| pod.spec.as_ref()?.node_name.clone();
    let used: BTreeSet<String> = pods
        .list(&ours)
        .await
        .context("list pods")?
        .iter()
        .filter_map(node_of)
        .collect();
    let patch = Patch::Strategic(json!({
        "spec": {
            "updateStrategy": {"rollingUpdate": {"maxUnavailable": "100%"}},
            "template": {
                "spec": {
                    "containers": [{
                        "name": "skep",
                        "env": [{"name": REMOVE, "value": "true"}],
                    }],
                },
            },
        },
    }));
    match sets
        .patch(DAEMON_SET, &PatchParams::default(), &patch)
        .await
    {
        Err(kube::Error::Api(status)) if status.code == 404 => return Ok(()),
        patched => patched.context("update the DaemonSet")?,
    };
    let dirty = async || {
        let mut all = pods.list(&ours).await?.items;
        let mut names: BTreeSet<String> = all
            .iter()
            .filter_map(node_of)
            .chain(used.iter().cloned())
            .collect();
        all.retain(has_cleaned);
        for clean in all.iter().filter_map(node_of) {
            names.remove(&clean);
        }
        let up = list(nodes)
            .await?
            .into_iter()
            .filter(is_up)
            .map(|node| node.name_any());
        Ok(up.filter(|name| names.contains(name)).collect())
    };
    wait("Skep's pods to clean up", START_TIMEOUT, dirty).await
}

/// Removes the conditions and annotations that the daemons of the mode network wrote.
async fn forget_network(nodes: &Api<Node>) -> Result<()> {
    for node in list(nodes).await? {
        let keys = node
            .annotations()
            .keys()
            .filter(|key| key.starts_with("network.skep.io/wireguard-"));
        let mut patch = json!({
            "metadata": {
                "annotations": Value::from_iter(keys.map(|key| (key.clone(), Value::Null))),
            },
        });
        if let Some(own) = condition(&node, "NetworkUnavailable")
            .filter(|it| it.reason.as_deref() == Some(NETWORK_READY_REASON))
        {
            patch["status"] = json!({"conditions": [{"type": own.type_, "$patch": "delete"}]});
        }
        nodes
            .patch_status(
                &node.name_any(),
                &PatchParams::default(),
                &Patch::Strategic(patch),
            )
            .await?;
    }
    Ok(())
}

async fn delete_leases(client: Client) -> Result<()> {
    let leases = Api::<Lease>::namespaced(client, "kube-node-lease");
    for name in leases
        .list(&ListParams::default())
        .await
        .context("list Leases")?
        .iter()
        .map(|it| it.name_any())
    {
        let prefixes = [ADDRESS_PREFIX, HEARTBEAT_PREFIX, LEASE_PREFIX];
        if prefixes.iter().any(|prefix| name.starts_with(prefix)) {
            leases
                .delete(&name, &DeleteParams::default())
                .await
                .context("delete a Lease")?;
        }
    }
    Ok(())
}

/// Waits until `pending` returns no names.
async fn wait(
    what: &str,
    timeout: Duration,
    pending: impl AsyncFn() -> Result<BTreeSet<String>>,
) -> Result<()> {
    tracing::info!("waiting for {what}");
    let began = Instant::now();
    loop {
        let why = match pending().await {
            Ok(names) if names.is_empty() => return Ok(()),
            Ok(names) => format!(
                "{} remain, such as {}",
                names.len(),
                String::from_iter(names.first().cloned())
            ),
            Err(error) => crate::describe(&error),
        };
        ensure!(
            began.elapsed() < timeout,
            "timed out waiting for {what}: {why}"
        );
        tokio::time::sleep(INTERVAL).await;
    }
}

async fn list(nodes: &Api<Node>) -> Result<Vec<Node>> {
    Ok(nodes
        .list(&ListParams::default())
        .await
        .context("list nodes")?
        .items)
}

fn has_cleaned(pod: &Pod) -> bool {
    let mut variables = pod
        .spec
        .iter()
        .flat_map(|spec| &spec.containers)
        .flat_map(|it| it.env.iter().flatten());
    let mut statuses = pod
        .status
        .iter()
        .flat_map(|status| status.container_statuses.iter().flatten());
    variables.any(|variable| variable.name == REMOVE)
        && statuses.any(|status| status.name == "skep" && status.ready)
}

/// Whether the kubelet reports. A node without a CNI plugin is up, but not ready.
fn is_up(node: &Node) -> bool {
    condition(node, "Ready").is_some_and(|ready| ready.status != "Unknown")
}

fn condition<'a>(node: &'a Node, name: &str) -> Option<&'a NodeCondition> {
    node.status
        .as_ref()?
        .conditions
        .as_ref()?
        .iter()
        .find(|condition| condition.type_ == name)
}
