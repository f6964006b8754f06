//! Node selectors, and eviction by taints.

use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::api::scheduling::v1::PriorityClass;
use kube::api::{Patch, PatchParams, PostParams};
use kube::{Api, Client};
use serde_json::{Value, json};
use skep_codec::from_value;

use crate::cluster::{Cluster, eventually};

pub(crate) fn pods(client: &Client) -> Api<Pod> {
    Api::default_namespaced(client.clone())
}

pub(crate) async fn create(client: &Client, name: &str, spec: Value) {
    let mut pod =
        json!({"metadata": {"name": name}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    for (key, value) in spec.as_object().unwrap() {
        pod["spec"][key] = value.clone();
    }
    pods(client)
        .create(&PostParams::default(), &from_value(pod).unwrap())
        .await
        .unwrap();
}

async fn patch(client: &Client, node: &str, patch: Value) {
    let nodes: Api<Node> = Api::all(client.clone());
    nodes
        .patch(node, &PatchParams::default(), &Patch::Merge(patch))
        .await
        .unwrap();
}

/// The node that a pod is bound to.
pub(crate) async fn place(client: &Client, name: &str) -> Option<String> {
    pods(client)
        .get(name)
        .await
        .unwrap()
        .spec
        .and_then(|spec| spec.node_name)
}

/// `[sig-scheduling] SchedulerPredicates [Serial] validates that NodeSelector is respected if
/// matching`, `[sig-scheduling] SchedulerPredicates [Serial] validates that NodeSelector is
/// respected if not matching`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pod_goes_where_its_selector_says() {
    let cluster = Cluster::start().await;
    let client = cluster.client();
    cluster.add_node("other", "8").await;
    create(
        &client,
        "picky",
        json!({"nodeSelector": {"colour": "blue"}}),
    )
    .await;
    eventually("the pod says why it waits", async || {
        let status = pods(&client)
            .get("picky")
            .await
            .unwrap()
            .status
            .unwrap_or_default();
        let why = "0/2 nodes are available: 2 node(s) didn't match Pod's node affinity/selector.";
        let remark =
            "preemption: 0/2 nodes are available: 2 Preemption is not helpful for scheduling.";
        let mut messages = status
            .conditions
            .iter()
            .flatten()
            .filter_map(|condition| condition.message.as_deref());
        messages.any(|message| message.starts_with(why) && message.ends_with(remark))
    })
    .await;
    assert_eq!(place(&client, "picky").await, None);
    patch(
        &client,
        "other",
        json!({"metadata": {"labels": {"colour": "blue"}}}),
    )
    .await;
    eventually("it is bound", async || {
        place(&client, "picky").await.as_deref() == Some("other")
    })
    .await;
    cluster.stop().await;
}

/// `[sig-node] NoExecuteTaintManager Multiple Pods [Serial] evicts pods with minTolerationSeconds
/// [Disruptive]`, `[sig-node] NoExecuteTaintManager Single Pod [Serial] removing taint cancels
/// eviction [Disruptive]`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pods_leave_a_tainted_node_when_their_toleration_expires() {
    let cluster = Cluster::start().await;
    let client = cluster.client();
    cluster.add_node("other", "8").await;
    let tolerates = |seconds: i64| {
        json!([{
            "key": "gone",
            "operator": "Exists",
            "effect": "NoExecute",
            "tolerationSeconds": seconds,
        }])
    };
    // `spared` would be evicted before `later` if the removal of the taint did not cancel it.
    for (name, node, seconds) in [
        ("soon", "small", 1),
        ("spared", "other", 10),
        ("later", "small", 12),
    ] {
        let selector =
            json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": [node]}]});
        let required = json!({
            "requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [selector]},
        });
        create(
            &client,
            name,
            json!({"tolerations": tolerates(seconds), "affinity": {"nodeAffinity": required}}),
        )
        .await;
        eventually("the pod is bound", async || {
            place(&client, name).await.as_deref() == Some(node)
        })
        .await;
    }
    let taint =
        json!({"spec": {"taints": [{"key": "gone", "value": "yes", "effect": "NoExecute"}]}});
    patch(&client, "other", taint.clone()).await;
    patch(&client, "other", json!({"spec": {"taints": null}})).await;
    let began = Instant::now();
    patch(&client, "small", taint).await;
    let gone = async |name: &str| {
        eventually(&format!("{name} is gone"), async || {
            pods(&client).get_opt(name).await.unwrap().is_none()
        })
        .await;
    };
    gone("soon").await;
    gone("later").await;
    // The API stores whole seconds.
    assert!(
        began.elapsed() >= Duration::from_secs(11),
        "{:?}",
        began.elapsed()
    );
    assert!(
        pods(&client)
            .get("spared")
            .await
            .unwrap()
            .metadata
            .deletion_timestamp
            .is_none()
    );
    cluster.stop().await;
}

/// `[sig-scheduling] SchedulerPreemption [Serial] validates basic preemption works`,
/// `[sig-scheduling] SchedulerPreemption [Serial] validates pod disruption condition is added to
/// the preempted pod`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_higher_priority_pod_preempts_another() {
    let cluster = Cluster::start().await;
    let client = cluster.client();
    let class = from_value(json!({"metadata": {"name": "high"}, "value": 1000})).unwrap();
    Api::<PriorityClass>::all(client.clone())
        .create(&PostParams::default(), &class)
        .await
        .unwrap();
    let containers = json!([{"name": "c", "image": "i", "resources": {"requests": {"cpu": "5"}}}]);
    create(&client, "low", json!({"containers": containers})).await;
    eventually("the first pod runs", async || {
        let status = pods(&client)
            .get("low")
            .await
            .unwrap()
            .status
            .unwrap_or_default();
        status.phase.as_deref() == Some("Running")
    })
    .await;
    let hold = Patch::Merge(json!({"metadata": {"finalizers": ["example.com/look"]}}));
    pods(&client)
        .patch("low", &PatchParams::default(), &hold)
        .await
        .unwrap();

    create(
        &client,
        "high",
        json!({"containers": containers, "priorityClassName": "high"}),
    )
    .await;
    eventually("the first pod ends", async || {
        pods(&client)
            .get("low")
            .await
            .unwrap()
            .metadata
            .deletion_timestamp
            .is_some()
    })
    .await;
    let conditions = pods(&client)
        .get("low")
        .await
        .unwrap()
        .status
        .unwrap()
        .conditions
        .unwrap();
    let disrupted = conditions
        .iter()
        .find(|condition| condition.type_ == "DisruptionTarget")
        .unwrap();
    assert_eq!(disrupted.reason.as_deref(), Some("PreemptionByScheduler"));
    assert!(
        conditions
            .iter()
            .any(|condition| condition.type_ == "Ready"),
        "the others stay: {conditions:?}"
    );
    eventually("the other says where it will go", async || {
        let status = pods(&client)
            .get("high")
            .await
            .unwrap()
            .status
            .unwrap_or_default();
        status.nominated_node_name.as_deref() == Some("small")
    })
    .await;
    let release = Patch::Merge(json!({"metadata": {"finalizers": null}}));
    pods(&client)
        .patch("low", &PatchParams::default(), &release)
        .await
        .unwrap();
    eventually("it is there", async || {
        place(&client, "high").await.as_deref() == Some("small")
    })
    .await;
    cluster.stop().await;
}
