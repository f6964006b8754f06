//! Watches the proxy's own Node object for what affects Services.

use futures::StreamExt as _;
use k8s_openapi::api::core::v1::Node;
use kube::runtime::WatchStreamExt as _;
use kube::runtime::watcher::watch_object;
use kube::{Api, Client};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// The state of the Node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct NodeState {
    /// The zone.
    pub(super) zone: Option<String>,
    /// The addresses in its status.
    pub(super) addresses: Vec<std::net::IpAddr>,
    /// Whether load balancers should send new connections to it.
    pub(super) eligible: bool,
    /// Whether it has the administrator's label.
    pub(super) is_switched: bool,
    /// Whether it has the daemon's label.
    pub(super) is_serving: bool,
    /// The message of the daemon's condition.
    pub(super) message: Option<String>,
}

/// A task that watches the Node with this name until `stop`, and its state, which is `None` until
/// the API server first answers. If there is no such Node, the proxy has no zone and accepts
/// connections, since someone started it on purpose.
pub(super) fn watch(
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
            let seen = tokio::select! {
                () = stop.cancelled() => return,
                seen = node.next() => seen,
            };
            let now = match seen {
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
                    |node| super::read(&node),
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
