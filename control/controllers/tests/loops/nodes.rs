//! Nodes that fail or move.

use k8s_openapi::ByteString;
use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::Api;
use kube::api::{ListParams, Patch, PatchParams, PostParams};
use serde_json::{Value, json};
use skep_codec::from_value;

use crate::cluster::{Cluster, STUCK, eventually};

async fn set_ready(nodes: &Api<Node>, name: &str, status: &str) {
    let patch =
        Patch::Merge(json!({"status": {"conditions": [{"type": "Ready", "status": status}]}}));
    nodes
        .patch_status(name, &PatchParams::default(), &patch)
        .await
        .unwrap();
}

async fn patch(nodes: &Api<Node>, name: &str, patch: Value) {
    nodes
        .patch(name, &PatchParams::default(), &Patch::Merge(patch))
        .await
        .unwrap();
}

/// The nodes with a taint of this effect.
async fn tainted(nodes: &Api<Node>, effect: &str) -> String {
    let mut all = nodes.list(&ListParams::default()).await.unwrap().items;
    all.retain(|node| {
        node.spec
            .iter()
            .flat_map(|spec| spec.taints.iter().flatten())
            .any(|taint| taint.effect == effect)
    });
    all.into_iter()
        .filter_map(|node| node.metadata.name)
        .collect::<Vec<_>>()
        .join(" ")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_node_of_a_zone_loses_its_pods_at_a_time_and_none_if_all_fail() {
    let cluster = Cluster::start().await;
    let nodes: Api<Node> = Api::all(cluster.client());
    for name in ["a1", "a2", "b1"] {
        cluster.add_node(name, "1").await;
        patch(
            &nodes,
            name,
            json!({"metadata": {"labels": {"topology.kubernetes.io/zone": name[..1]}}}),
        )
        .await;
    }
    // Both taints of a node are decided in one step, so those without `NoExecute` are final.
    for (name, unschedulable, evicting) in [
        ("a1", "a1", "a1"),
        ("a2", "a1 a2", "a1"),
        ("b1", "a1 a2 b1", "a1 b1"),
    ] {
        set_ready(&nodes, name, "False").await;
        eventually("the node is tainted", async || {
            tainted(&nodes, "NoSchedule").await == unschedulable
        })
        .await;
        assert_eq!(tainted(&nodes, "NoExecute").await, evicting);
    }
    set_ready(&nodes, "small", "Unknown").await;
    for name in ["a1", "b1"] {
        // Otherwise the controller checks them only at its next interval.
        patch(
            &nodes,
            name,
            json!({"metadata": {"annotations": {"a": "b"}}}),
        )
        .await;
    }
    eventually("no node is ready, so pods stay", async || {
        tainted(&nodes, "NoExecute").await.is_empty()
    })
    .await;
    cluster.stop().await;
}

/// `[sig-storage] [Feature:NodeOutOfServiceVolumeDetach] [LinuxOnly] NonGracefulNodeShutdown`
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pods_of_a_node_that_is_out_of_service_are_removed_without_it() {
    let cluster = Cluster::start().await;
    let nodes: Api<Node> = Api::all(cluster.client());
    let pods: Api<Pod> = Api::default_namespaced(cluster.client());
    cluster.add_node("dead", "1").await;
    for (name, tolerations) in [
        ("leaves", json!([])),
        ("stays", json!([{"operator": "Exists"}])),
    ] {
        let spec = json!({
            "nodeName": "dead",
            "tolerations": tolerations,
            "containers": [{"name": "c", "image": STUCK}],
        });
        let pod = from_value(json!({"metadata": {"name": name}, "spec": spec})).unwrap();
        eventually("the pod is accepted", async || {
            pods.create(&PostParams::default(), &pod).await.is_ok()
        })
        .await;
        let runs = async || json!(pods.get(name).await.unwrap())["status"]["phase"] == "Running";
        eventually("the pod runs", runs).await;
    }
    let taint = json!({
        "key": "node.kubernetes.io/out-of-service",
        "value": "nodeshutdown",
        "effect": "NoExecute",
    });
    patch(&nodes, "dead", json!({"spec": {"taints": [taint]}})).await;
    let terminates = async || {
        pods.get("leaves")
            .await
            .unwrap()
            .metadata
            .deletion_timestamp
            .is_some()
    };
    eventually(
        "the pod is evicted, but a node that is ready must confirm its end",
        terminates,
    )
    .await;
    let conditions = pods
        .get("leaves")
        .await
        .unwrap()
        .status
        .unwrap()
        .conditions
        .unwrap();
    let disruption = conditions
        .iter()
        .find(|condition| condition.type_ == "DisruptionTarget")
        .unwrap();
    assert_eq!(disruption.reason.as_deref(), Some("DeletionByTaintManager"));

    set_ready(&nodes, "dead", "Unknown").await;
    eventually("the pod is gone", async || {
        pods.get_opt("leaves").await.unwrap().is_none()
    })
    .await;
    assert_eq!(
        pods.get("stays").await.unwrap().metadata.deletion_timestamp,
        None
    );
    cluster.stop().await;
}

/// A node's request for a serving certificate with one name or address, which also names it.
fn serving_request(node: &str, name: &str) -> CertificateSigningRequest {
    let mut params = rcgen::CertificateParams::new([name.to_owned()]).unwrap();
    params
        .distinguished_name
        .push(rcgen::DnType::OrganizationName, "system:nodes");
    params
        .distinguished_name
        .push(rcgen::DnType::CommonName, format!("system:node:{node}"));
    let pem = params
        .serialize_request(&rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap())
        .unwrap()
        .pem()
        .unwrap();
    let spec = json!({
        "signerName": "kubernetes.io/kubelet-serving",
        "usages": ["digital signature", "server auth"],
        "request": ByteString(pem.into_bytes()),
    });
    from_value(json!({"metadata": {"name": name}, "spec": spec})).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_serving_certificate_is_approved_when_its_node_gets_the_address() {
    let cluster = Cluster::start().await;
    let requests: Api<CertificateSigningRequest> = Api::all(cluster.node_client("small"));
    let request = async |name| {
        requests
            .create(&PostParams::default(), &serving_request("small", name))
            .await
            .unwrap()
    };
    let is_approved = async |name: &str| {
        let conditions = requests
            .get(name)
            .await
            .unwrap()
            .status
            .and_then(|status| status.conditions);
        conditions
            .iter()
            .flatten()
            .any(|condition| condition.type_ == "Approved")
    };
    request("192.0.2.7").await;
    request("small").await;
    eventually("the later request is approved", async || {
        is_approved("small").await
    })
    .await;
    assert!(!is_approved("192.0.2.7").await);

    let status = json!({"status": {"addresses": [{"type": "InternalIP", "address": "192.0.2.7"}]}});
    let nodes: Api<Node> = Api::all(cluster.client());
    nodes
        .patch_status("small", &PatchParams::default(), &Patch::Merge(status))
        .await
        .unwrap();
    eventually("the address is approved", async || {
        is_approved("192.0.2.7").await
    })
    .await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_has_a_limited_number_of_pending_requests() {
    let cluster = Cluster::start().await;
    let create = async |node: &str, request: CertificateSigningRequest| {
        Api::all(cluster.node_client(node))
            .create(&PostParams::default(), &request)
            .await
    };
    create("other", serving_request("other", "198.51.100.1"))
        .await
        .unwrap();
    for host in 1..=40 {
        create(
            "small",
            serving_request("small", &format!("192.0.2.{host}")),
        )
        .await
        .unwrap();
    }
    let requests: Api<CertificateSigningRequest> = Api::all(cluster.client());
    let count = async || {
        requests
            .list(&ListParams::default())
            .await
            .unwrap()
            .items
            .len()
    };
    eventually("the excess is deleted", async || count().await == 16 + 1).await;
    for kept in (25..=40)
        .map(|host| format!("192.0.2.{host}"))
        .chain(["198.51.100.1".to_owned()])
    {
        requests.get(&kept).await.unwrap();
    }

    let mut finalized = serving_request("small", "192.0.2.99");
    finalized.metadata.finalizers = Some(vec!["example.com/keep".to_owned()]);
    for client in [cluster.node_client("small"), cluster.join_token_client()] {
        let refusal = Api::all(client)
            .create(&PostParams::default(), &finalized)
            .await
            .unwrap_err()
            .to_string();
        assert!(
            refusal.contains("not allowed to set finalizers"),
            "{refusal}"
        );
    }
    requests
        .create(&PostParams::default(), &finalized)
        .await
        .unwrap();
    cluster.stop().await;
}
