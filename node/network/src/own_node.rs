//! The daemon's own Node object: what a service proxy reads from it, and how Events refer to it.

use futures::StreamExt as _;
use k8s_openapi::api::core::v1::{Node, ObjectReference};
use kube::runtime::WatchStreamExt as _;
use kube::runtime::watcher::watch_object;
use kube::{Api, Client};
use skep_netmodel::PROXY_CONDITION;
use skep_netmodel::ZONE;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::proxy_health;

/// The label with which an administrator gives a node's Services to Skep, and its value.
pub const SWITCH_LABEL: (&str, &str) = ("network.skep.io/service-proxy", "skep");
/// The label of a node that needs no kube-proxy. The daemon sets it to `true`.
pub const SERVING_LABEL: &str = "network.skep.io/serving";

/// The state of the Node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct NodeState {
    /// `None` if there is no such Node.
    pub(crate) uid: Option<String>,
    /// The value of its zone label.
    pub(crate) zone: Option<String>,
    /// The addresses in its status.
    pub(crate) addresses: Vec<std::net::IpAddr>,
    /// Whether load balancers should send new connections to it.
    pub(crate) eligible: bool,
    /// Whether it has [`SWITCH_LABEL`].
    pub(crate) is_switched: bool,
    /// Whether it has [`SERVING_LABEL`].
    pub(crate) is_serving: bool,
    /// The message of its [`PROXY_CONDITION`].
    pub(crate) message: Option<String>,
}

/// A task that watches the Node with this name until `stop`, and its state, which is `None` until
/// the API server first answers. If there is no such Node, the proxy has no zone and accepts
/// connections, since someone started it on purpose.
pub(crate) fn watch(
    client: &Client,
    name: &str,
    stop: CancellationToken,
) -> (
    impl Future<Output = ()> + use<>,
    watch::Receiver<Option<NodeState>>,
) {
    let (sender, receiver) = watch::channel(None);
    let nodes = Api::<Node>::all(client.clone());
    let name = name.to_owned();
    let task = async move {
        let mut node = std::pin::pin!(watch_object(nodes, &name).default_backoff());
        loop {
            let event = tokio::select! {
                () = stop.cancelled() => return,
                event = node.next() => event,
            };
            let now = match event {
                None => return,
                Some(Err(error)) => {
                    tracing::warn!(
                        error = &error as &dyn std::error::Error,
                        "failed to watch this node's Node object; retrying"
                    );
                    continue;
                }
                Some(Ok(node)) => node.map_or(
                    NodeState {
                        eligible: true,
                        ..NodeState::default()
                    },
                    |node| read(&node),
                ),
            };
            sender.send_if_modified(|it| {
                let changed = it.as_ref() != Some(&now);
                *it = Some(now);
                changed
            });
        }
    };
    (task, receiver)
}

/// The reference for Events about the Node. Its UID is the node's name, as in the kubelet's Events,
/// so that `kubectl describe node` finds them.
pub(crate) fn reference(name: &str) -> ObjectReference {
    ObjectReference {
        kind: Some("Node".to_owned()),
        uid: Some(name.to_owned()),
        name: Some(name.to_owned()),
        ..ObjectReference::default()
    }
}

/// Reads the state of the Node.
fn read(node: &Node) -> NodeState {
    let labels = node.metadata.labels.as_ref();
    let has = |(key, value): (&str, &str)| {
        labels
            .and_then(|labels| labels.get(key))
            .is_some_and(|it| it == value)
    };
    let mut conditions = node
        .status
        .iter()
        .flat_map(|status| status.conditions.iter().flatten());
    let addresses = node
        .status
        .iter()
        .flat_map(|status| status.addresses.iter().flatten());
    NodeState {
        uid: node.metadata.uid.clone(),
        addresses: addresses.filter_map(|it| it.address.parse().ok()).collect(),
        is_switched: has(SWITCH_LABEL),
        is_serving: has((SERVING_LABEL, "true")),
        message: conditions
            .find(|it| it.type_ == PROXY_CONDITION)
            .and_then(|it| it.message.clone()),
        zone: labels.and_then(|labels| labels.get(ZONE)).cloned(),
        eligible: proxy_health::is_eligible(node),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_is_about_to_go_takes_nothing_new() {
        let node = |json| skep_codec::from_value::<Node>(json).unwrap();
        let plain = read(&node(
            serde_json::json!({"metadata": {"labels": {"topology.kubernetes.io/zone": "a"}}}),
        ));
        assert_eq!(
            plain,
            NodeState {
                zone: Some("a".to_owned()),
                eligible: true,
                ..NodeState::default()
            }
        );
        let taint =
            serde_json::json!({"key": "ToBeDeletedByClusterAutoscaler", "effect": "NoSchedule"});
        assert!(
            !read(&node(
                serde_json::json!({"metadata": {}, "spec": {"taints": [taint]}})
            ))
            .eligible
        );
        let going = serde_json::json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}});
        assert!(!read(&node(going)).eligible);
    }
}
