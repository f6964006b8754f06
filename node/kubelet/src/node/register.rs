//! Registration: creates the Node, or adopts an existing one.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, NodeSpec, NodeStatus, Taint};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::{Api, Patch, PatchParams, PostParams};
use serde_json::json;

use super::MachineInfo;
use super::status::addresses;
use crate::Options;

const RETRY_MIN: Duration = Duration::from_millis(100);
const RETRY_MAX: Duration = Duration::from_secs(7);

/// The pod CIDR of this node belongs to another node.
#[derive(Debug, thiserror::Error)]
#[error(
    "another node now has the pod CIDR {range} of node {node}: restart the node to get a new one"
)]
pub struct PodCidrTaken {
    node: String,
    range: String,
}

/// Retries until the Node is registered, and returns it.
///
/// # Errors
/// The pod CIDR in the options belongs to another node.
pub(crate) async fn run(
    client: &kube::Client,
    options: &Options,
    machine: &MachineInfo,
) -> Result<Node, PodCidrTaken> {
    let api = Api::<Node>::all(client.clone());
    let mut retry = RETRY_MIN;
    loop {
        match register(&api, options, machine).await {
            Ok(node) => return Ok(node),
            Err(kube::Error::Api(status))
                if is_pod_cidr_taken(&status) && !options.pod_cidrs.is_empty() =>
            {
                return Err(PodCidrTaken {
                    node: options.node_name.clone(),
                    range: options.pod_cidrs.join(","),
                });
            }
            Err(error) => {
                tracing::info!(
                    node = options.node_name,
                    %error,
                    "failed to register the Node; retrying"
                );
            }
        }
        tokio::time::sleep(retry).await;
        retry = retry.saturating_mul(2).min(RETRY_MAX);
    }
}

fn is_pod_cidr_taken(status: &kube::core::Status) -> bool {
    let causes = status.details.iter().flat_map(|details| &details.causes);
    status.code == 422
        && causes
            .into_iter()
            .any(|cause| cause.field.starts_with("spec.podCIDRs"))
}

async fn register(
    api: &Api<Node>,
    options: &Options,
    machine: &MachineInfo,
) -> Result<Node, kube::Error> {
    match api.get_opt(&options.node_name).await? {
        Some(node) => adopt(api, node, options, machine).await,
        None => {
            api.create(&PostParams::default(), &node(options, machine))
                .await
        }
    }
}

fn labels(options: &Options, machine: &MachineInfo) -> BTreeMap<String, String> {
    let mut labels = options.labels.clone();
    for (key, value) in [
        ("kubernetes.io/hostname", options.node_name.as_str()),
        ("kubernetes.io/os", "linux"),
        ("kubernetes.io/arch", machine.arch),
        ("beta.kubernetes.io/os", "linux"),
        ("beta.kubernetes.io/arch", machine.arch),
    ] {
        labels.insert(key.to_owned(), value.to_owned());
    }
    labels
}

/// The addresses that a cloud provider must keep as the node's internal ones.
fn annotations(options: &Options) -> Option<BTreeMap<String, String>> {
    let own: Vec<String> = options.node_ips().iter().map(ToString::to_string).collect();
    options.cloud.as_ref().map(|_| {
        [(
            "alpha.kubernetes.io/provided-node-ip".to_owned(),
            own.join(","),
        )]
        .into()
    })
}

fn node(options: &Options, machine: &MachineInfo) -> Node {
    let mut taints = options.register_taints.clone();
    taints.extend(options.cloud.as_ref().map(|_| Taint {
        key: "node.cloudprovider.kubernetes.io/uninitialized".to_owned(),
        value: Some("true".to_owned()),
        effect: "NoSchedule".to_owned(),
        time_added: None,
    }));
    Node {
        metadata: ObjectMeta {
            name: Some(options.node_name.clone()),
            labels: Some(labels(options, machine)),
            annotations: annotations(options),
            ..ObjectMeta::default()
        },
        spec: Some(NodeSpec {
            pod_cidr: options.pod_cidrs.first().cloned(),
            pod_cidrs: Some(options.pod_cidrs.clone()).filter(|cidrs| !cidrs.is_empty()),
            taints: Some(taints).filter(|taints| !taints.is_empty()),
            provider_id: options
                .cloud
                .as_ref()
                .and_then(|cloud| cloud.provider_id.clone()),
            ..NodeSpec::default()
        }),
        // Set from the start: other components connect to these addresses, and the node's
        // certificate is issued for them.
        status: Some(NodeStatus {
            addresses: Some(addresses(options)),
            ..NodeStatus::default()
        }),
    }
}

/// Updates the labels of an existing Node, and keeps everything else that others have set.
async fn adopt(
    api: &Api<Node>,
    current: Node,
    options: &Options,
    machine: &MachineInfo,
) -> Result<Node, kube::Error> {
    let wanted = labels(options, machine);
    let own = current.metadata.labels.clone().unwrap_or_default();
    let mut patch = json!({});
    if wanted
        .iter()
        .any(|(key, value)| own.get(key) != Some(value))
    {
        patch["metadata"] = json!({"labels": wanted});
    }
    for (key, value) in annotations(options).into_iter().flatten() {
        if current
            .metadata
            .annotations
            .as_ref()
            .and_then(|it| it.get(&key))
            != Some(&value)
        {
            patch["metadata"]["annotations"][key] = value.into();
        }
    }
    let has_cidr = current
        .spec
        .as_ref()
        .is_some_and(|spec| spec.pod_cidr.is_some());
    if !has_cidr && !options.pod_cidrs.is_empty() {
        patch["spec"] =
            json!({"podCIDR": options.pod_cidrs.first(), "podCIDRs": options.pod_cidrs});
    }
    if patch == json!({}) {
        return Ok(current);
    }
    api.patch(
        &options.node_name,
        &PatchParams::default(),
        &Patch::Merge(patch),
    )
    .await
}
