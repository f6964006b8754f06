//! Writes the node's routes and the prefixes of the BPF programs, from the Nodes.

use std::sync::Arc;

use anyhow::{Context as _, Result};
use futures::StreamExt as _;
use futures::stream::BoxStream;
use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt as _;
use kube::runtime::watcher::Event;
use skep_bpf::Datapath;
use skep_cni::{Network, OVERHEAD_V4, OVERLAY, ensure_overlay, remove_overlay};
use skep_netmodel::{Nodes, RoutingMode, RoutingSpec, plan_routing};
use skep_netstream::{Item, Mark};
use tokio_util::sync::CancellationToken;

use crate::Options;
use crate::inputs::{Inputs, Listing, Update};

/// Creates or removes the tunnel device. Returns the number of bytes that the tunnel adds to a
/// packet.
///
/// # Errors
/// The device cannot be created.
pub(crate) async fn ensure_tunnel_device(options: &Options) -> Result<u32> {
    match (options.routing, options.links.first()) {
        (RoutingMode::Vxlan, Some(link)) => {
            // The outer header has the family of the node's first address.
            ensure_overlay(None, link, skep_bpf::TUNNEL_PORT, OVERHEAD_V4).await.context("create the tunnel device")?;
            Ok(OVERHEAD_V4)
        }
        _ => {
            remove_overlay(None).await.context("remove the tunnel device")?;
            Ok(0)
        }
    }
}

/// Removes the routes and the tunnel device.
///
/// # Errors
/// The first thing that cannot be removed.
pub(crate) async fn remove_routes(network: &Network) -> Result<()> {
    network.sync_routes(&[], skep_bpf::OVERLAY_VNI).await.context("remove routes")?;
    remove_overlay(None).await.context("remove the tunnel device")
}

/// The tunnel device, if routing uses one.
pub(crate) fn overlay(options: &Options) -> Option<String> {
    (options.routing == RoutingMode::Vxlan).then(|| OVERLAY.to_owned())
}

/// The routing loop and its outputs.
pub(crate) struct Routing {
    options: Options,
    datapath: Arc<Datapath>,
    network: Arc<Network>,
    nodes: Nodes,
    /// Until the first list of Nodes is complete, the routes of an earlier daemon stay unchanged.
    listing: Listing<Arc<Node>>,
}

impl Routing {
    pub(crate) fn new(options: Options, datapath: Arc<Datapath>, network: Arc<Network>) -> Self {
        Routing { options, datapath, network, nodes: Nodes::new(), listing: Listing::new() }
    }

    /// Follows the Nodes and the kernel's routes, and writes until `stop`.
    pub(crate) async fn run(mut self, nodes: BoxStream<'static, Item>, stop: CancellationToken) {
        let losses = match self.network.route_losses().await {
            Ok(losses) => losses.map(|()| None).boxed(),
            Err(error) => return tracing::error!(%error, "failed to watch routes; restarting the routing loop"),
        };
        let (mut inputs, mut unwritten, mut changed) = (Inputs::new([nodes.map(Some).boxed(), losses]), None, false);
        while let Some(batch) = inputs.next(&stop).await {
            // An empty batch means that it is time to retry.
            changed |= batch.is_empty();
            for item in batch {
                match item {
                    Some(Item::Node(event)) => changed |= self.handle(event),
                    Some(Item::End(mark)) => unwritten = Some(mark),
                    _ => changed = true,
                }
            }
            if !self.listing.is_complete() {
                continue;
            }
            match if changed { self.write().await } else { Ok(true) } {
                Ok(true) => {}
                // A route that the kernel refuses must not hold up the rollouts of the cluster.
                Ok(false) => inputs.retry_later(),
                Err(error) => {
                    tracing::error!(error = format!("{error:#}"), "failed to write routes; retrying");
                    inputs.retry_later();
                    continue;
                }
            }
            changed = false;
            unwritten.take().into_iter().for_each(Mark::done);
        }
    }

    /// Handles an event. Returns whether it requires a write.
    fn handle(&mut self, event: Event<Arc<Node>>) -> bool {
        let (changed, problems) = match self.listing.update(event) {
            None => return false,
            Some(Update::Apply(node)) => self.nodes.upsert(&node),
            Some(Update::Delete(node)) => return self.nodes.remove(&node.name_any()),
            Some(Update::Replace(all)) => (true, self.nodes.replace(all.iter().map(AsRef::as_ref))),
        };
        for problem in problems.iter().filter(|_| changed) {
            tracing::warn!(%problem, "ignoring an invalid field of a Node");
        }
        changed
    }

    /// `false` if the kernel refused a route.
    async fn write(&self) -> Result<bool> {
        let options = &self.options;
        let spec: RoutingSpec =
            plan_routing(self.nodes.specs(), &options.name, options.routing, &options.masquerade_except);
        for problem in &spec.problems {
            tracing::warn!(problem, "no route to a node");
        }
        // The programs come first. From then on they keep packets to a node's pods inside the
        // cluster.
        let (datapath, remotes) = (Arc::clone(&self.datapath), spec.remotes);
        let prefixes = tokio::task::spawn_blocking(move || datapath.sync_remotes(&remotes)).await??;
        let applied = self.network.sync_routes(&spec.routes, skep_bpf::OVERLAY_VNI).await.context("write routes")?;
        for refused in &applied.refused {
            tracing::warn!(
                error = refused as &dyn std::error::Error,
                "failed to add a route to a node's pods; add it manually if that node is behind a router"
            );
        }
        if prefixes + applied.written + applied.removed > 0 {
            tracing::info!(prefixes, routes = applied.written, removed = applied.removed, "routing written");
        }
        Ok(applied.refused.is_empty())
    }
}
