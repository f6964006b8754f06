//! Runs the ingress proxy on a node, and keeps its routes and endpoints current (ADR 325).
//!
//! [`run`] is the entry. It waits until the control plane chooses this node. Then it reads the
//! parts of the routing table, starts a process of [`skep_proxy`] with them, and reports the
//! process's ports in its Node. Services lead clients there.
//!
//! Invariants:
//! * a node that is not chosen has no watch, no process and no table for this;
//! * a new process takes over only after all parts and endpoints were read;
//! * the process gets only the endpoints of Services that its routes name;
//! * the node acknowledges a revision only when new requests go to its endpoints, so none
//!   while the process hangs or is down;
//! * namespaces take turns with their parts, and a part that the process cannot load is set aside.
//!
//! Tasks: one copies the process's log.

#![forbid(unsafe_code)]

mod addresses;
mod endpoints;
mod feeder;
mod metrics;
mod routes;
mod tracer;

use std::time::Duration;

use futures::StreamExt as _;
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::Node;
use kube::runtime::watcher::Event;
use kube::{Client, ResourceExt as _};
use skep_httproute::{PROXY_ANNOTATION, REPORT_ANNOTATION, Report};
use skep_informer::{Events, Recorder};
use skep_netstream::Replica;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use self::feeder::Feeder;

pub use self::tracer::Tracer;
pub use skep_proxy::{
    Options, is_server as is_proxy, server_main as proxy_main, stop as stop_proxy,
};

/// A proxy that is just starting cannot be stopped yet.
const STOP_DELAYS: [Duration; 3] = [
    Duration::ZERO,
    Duration::from_secs(2),
    Duration::from_secs(30),
];

/// The proxy's role, from the Node object.
#[derive(Default, PartialEq)]
struct Role {
    /// `None` until the Node has been read.
    is_chosen: Option<bool>,
    report: Report,
}

/// Runs until `stop`, which leaves the proxy running. `proxy` starts with the node's name. `inputs`
/// has the events of its Node, and a replica of all Nodes, Services and EndpointSlices.
#[inline(never)]
pub fn run(
    proxy: (String, Options, Tracer),
    client: Client,
    recorder: Recorder,
    inputs: (Events<Node>, Replica),
    stop: CancellationToken,
) -> BoxFuture<'static, ()> {
    // Boxed, so that it is compiled in this crate (ADR 361).
    Box::pin(run_unboxed(proxy, client, recorder, inputs, stop))
}

async fn run_unboxed(
    (name, options, tracer): (String, Options, Tracer),
    client: Client,
    recorder: Recorder,
    (node, replica): (Events<Node>, Replica),
    stop: CancellationToken,
) {
    let (sender, mut role) = watch::channel(Role::default());
    let work = async {
        while let Ok(is_chosen) = role
            .wait_for(|role| role.is_chosen.is_some())
            .await
            .map(|role| role.is_chosen)
        {
            let own = role.clone();
            let act = async {
                if is_chosen != Some(true) {
                    stop_leftover_proxy(&options).await;
                    return std::future::pending().await;
                }
                tracing::info!("this node serves Gateways and Ingresses");
                let feeder = Feeder::new(&name, &options, &client, &recorder);
                // Boxed, so that a node that is not chosen does not hold its state.
                Box::pin(feeder.run(own, &replica, &tracer)).await
            };
            let role_changed = async {
                let changed = role.wait_for(|role| role.is_chosen != is_chosen).await;
                changed.is_ok()
            };

            // Dropping the feeder ends its watches, and leaves the proxy running.
            tokio::select! {
                never = act => match never {},
                _ = role_changed => {}
            }
        }
    };

    let both = async { tokio::join!(follow_role(node, &sender), work) };
    stop.run_until_cancelled(both).await;
}

/// Publishes the role in each version of the Node.
async fn follow_role(mut node: Events<Node>, sender: &watch::Sender<Role>) {
    while let Some(event) = node.next().await {
        let (Event::Apply(node) | Event::InitApply(node)) = event else {
            continue;
        };
        let annotations = node.annotations();
        let report = annotations
            .get(REPORT_ANNOTATION)
            .and_then(|text| serde_json::from_str(text).ok());
        let new = Role {
            is_chosen: Some(annotations.contains_key(PROXY_ANNOTATION)),
            report: report.unwrap_or_default(),
        };

        // Most updates of a Node change only its status.
        sender.send_if_modified(|role| std::mem::replace(role, new) != *role);
    }
}

/// Stops the proxy that runs from a time when the node was chosen, if there is one.
async fn stop_leftover_proxy(options: &Options) {
    for delay in STOP_DELAYS {
        tokio::time::sleep(delay).await;
        let dir = options.dir.clone();
        let stopped = tokio::task::spawn_blocking(move || stop_proxy(&dir)).await;
        if let Ok(Err(error)) = stopped {
            tracing::warn!(%error, "failed to stop the ingress proxy; it keeps its last routes");
        }
    }
}
