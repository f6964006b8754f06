//! Watches the Node object. Somebody may delete it, or change its status, while the node runs.

use std::sync::Arc;

use futures::StreamExt as _;
use k8s_openapi::api::core::v1::{Node, NodeStatus};
use kube::runtime::watcher::Event;
use skep_informer::Events;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

/// Notifies `gone` each time the Node is missing, and keeps its status in `seen`, until `stop`.
/// `events` are those of this node's Node object.
pub(crate) async fn run(
    mut events: Events<Node>,
    gone: Arc<Notify>,
    seen: watch::Sender<Option<NodeStatus>>,
    stop: CancellationToken,
) {
    let mut listed = false;
    loop {
        let event = tokio::select! {
            () = stop.cancelled() => return,
            event = events.next() => event,
        };
        if let Some(Event::InitApply(node) | Event::Apply(node)) = &event {
            seen.send_replace(node.status.clone());
        }
        match event {
            None => return,
            Some(Event::Init) => listed = false,
            Some(Event::InitApply(_)) => listed = true,
            Some(Event::Apply(_)) => {}
            Some(Event::InitDone) if listed => {}
            Some(Event::InitDone | Event::Delete(_)) => gone.notify_one(),
        }
    }
}
