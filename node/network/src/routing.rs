//! Writes the node's routes, its WireGuard peers and the programs' prefixes, from the Nodes and
//! the ClusterLinks.

mod links;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures::StreamExt as _;
use futures::stream::BoxStream;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use kube::runtime::watcher::{Config, Event};
use kube::{Api, ResourceExt as _};
use skep_bpf::Datapath;
use skep_cni::{Network, WireGuard, ensure_overlay, remove_overlay, remove_wireguard};
use skep_multicluster::{ClusterLink, LinkPath};
use skep_netmodel::{Hop, Nodes, RouteSpec, RoutingSpec, cluster_of_node, plan_mixed_routing};
use skep_netstream::{Item, Mark};
use tokio_stream::wrappers::WatchStream;
use tokio_util::sync::CancellationToken;

use self::links::Links;
use crate::encryption::Encryptor;
use crate::inputs::{Inputs, Listing, Update};
use crate::options::Options;
use crate::paths::Paths;
use crate::snat;

/// The interval of checks while WireGuard awaits a handshake, and their number after a change.
/// Later it is checked once in that many intervals, so a dead node causes little work.
const TICK: Duration = Duration::from_secs(2);
const IDLE_TICKS: u32 = 30;

/// Creates or removes the tunnel device and the WireGuard devices.
///
/// # Errors
/// A device cannot be created.
pub(crate) async fn ensure_tunnel_devices(options: &Options) -> Result<Option<WireGuard>> {
    let interface = options.interfaces.first().filter(|_| options.has_tunnel());
    // The devices of an earlier daemon with other flags are removed.
    let wireguard = match interface.filter(|_| options.is_encrypted()) {
        Some(interface) => Some(
            WireGuard::open(None, interface, options.mtu(options.wireguard_overhead()))
                .await
                .context("set up encryption")?,
        ),
        None => remove_wireguard()
            .await
            .map(|()| None)
            .context("remove the WireGuard devices")?,
    };
    match interface {
        Some(interface) => {
            let ensured = ensure_overlay(
                None,
                interface,
                options.settings.tunnel_port,
                options.mtu(options.overhead()),
            )
            .await;
            ensured.with_context(|| {
                format!(
                    "create the tunnel device (--tunnel-port {})",
                    options.settings.tunnel_port
                )
            })?;
        }
        None => remove_overlay(None)
            .await
            .context("remove the tunnel device")?,
    }
    Ok(wireguard)
}

/// Removes the routes, the tunnel device and the WireGuard devices.
///
/// # Errors
/// The first thing that cannot be removed.
pub(crate) async fn remove_routes(network: &Network) -> Result<()> {
    network
        .sync_routes(&[], skep_bpf::OVERLAY_VNI)
        .await
        .context("remove routes")?;
    remove_overlay(None)
        .await
        .context("remove the tunnel device")?;
    remove_wireguard()
        .await
        .context("remove the WireGuard devices")
}

enum Input {
    Item(Item),
    Link(Event<Arc<ClusterLink>>),
    /// Routes may be missing in the kernel.
    Loss,
    /// A pod was attached or removed.
    Pods,
    Tick,
}

/// The routing loop and its outputs.
pub(crate) struct Routing {
    options: Options,
    datapath: Arc<Datapath>,
    network: Arc<Network>,
    encryptor: Encryptor,
    paths: Arc<Paths>,
    api: Api<Node>,
    nodes: Nodes,
    links: Links,
    /// The addresses that were free for SNAT at the last write.
    snat_prefixes: Vec<IpNet>,
    /// The problems of the last plan, which are not logged again.
    problems: Vec<String>,
    /// The number of pod CIDRs that the last write left to routers.
    indirect: usize,
    /// Until the first list of Nodes is complete, the routes of an earlier daemon stay unchanged.
    listing: Listing<Arc<Node>>,
}

impl Routing {
    pub(crate) fn new(
        options: Options,
        datapath: Arc<Datapath>,
        network: Arc<Network>,
        encryptor: Encryptor,
        paths: Arc<Paths>,
        client: kube::Client,
    ) -> Self {
        Routing {
            options,
            datapath,
            network,
            encryptor,
            paths,
            api: Api::all(client),
            snat_prefixes: Vec::new(),
            problems: Vec::new(),
            indirect: 0,
            nodes: Nodes::new(),
            links: Links::new(),
            listing: Listing::new(),
        }
    }

    /// Follows the Nodes and the kernel's routes, and writes until `stop`.
    pub(crate) async fn run(mut self, nodes: BoxStream<'static, Item>, stop: CancellationToken) {
        let losses = match self.network.route_losses().await {
            Ok(losses) => losses.map(|()| Input::Loss).boxed(),
            Err(error) => {
                return tracing::error!(
                    %error,
                    "failed to watch routes; restarting the routing loop"
                );
            }
        };
        let tick = || {
            futures::stream::repeat(TICK)
                .then(tokio::time::sleep)
                .map(|()| Input::Tick)
                .boxed()
        };
        let ticks = (self.options.is_encrypted()).then(tick);
        let pods = WatchStream::from_changes(self.network.subscribe()).map(|_| Input::Pods);
        let links = skep_informer::watch(&self.api.clone().into_client(), Config::default());
        let links = links.map(Input::Link).boxed();
        let mut inputs = Inputs::new(
            [nodes.map(Input::Item).boxed(), losses, pods.boxed(), links]
                .into_iter()
                .chain(ticks),
        );

        let had_links = self.kernel_has_links();
        let mut unwritten = None;
        let mut changed = false;
        let mut quiet_ticks = 0_u32;
        while let Some(batch) = inputs.next(&stop).await {
            // An empty batch means that it is time to retry.
            changed |= batch.is_empty();
            for item in batch {
                match item {
                    Input::Item(Item::Node(event)) => {
                        if self.handle(event) {
                            changed = true;
                            quiet_ticks = 0;
                        }
                    }
                    Input::Item(Item::End(mark)) => unwritten = Some(mark),
                    Input::Link(event) => {
                        if self.links.handle(event) {
                            changed = true;
                            quiet_ticks = 0;
                        }
                    }
                    Input::Pods => changed |= self.network.snat_prefixes() != self.snat_prefixes,
                    Input::Tick => {
                        quiet_ticks = quiet_ticks.wrapping_add(1);
                        changed |= quiet_ticks.is_multiple_of(IDLE_TICKS)
                            || quiet_ticks < IDLE_TICKS && self.encryptor.is_pending();
                    }
                    _ => changed = true,
                }
            }

            // A partial list would remove an earlier daemon's routes.
            if !self.listing.is_complete() || (had_links && !self.links.is_listed()) {
                continue;
            }
            let written = if changed {
                self.write().await
            } else {
                Ok(true)
            };
            match written {
                Ok(true) => {}
                // A route that the kernel refuses must not hold up the rollouts of the cluster.
                Ok(false) => inputs.retry_later(),
                Err(error) => {
                    tracing::error!(
                        error = format!("{error:#}"),
                        "failed to write routes; retrying"
                    );
                    inputs.retry_later();
                    continue;
                }
            }
            changed = false;
            unwritten.take().into_iter().for_each(Mark::done);
        }
    }

    /// Whether an earlier run has written prefixes for a linked cluster.
    fn kernel_has_links(&self) -> bool {
        let rows = self.datapath.inspect().remotes().unwrap_or_default();
        rows.iter()
            .any(|row| row.is_linked || cluster_of_node(&row.name).is_some())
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

    /// `encrypted` has the tunnel endpoints that are reached through WireGuard.
    fn plan(&self, encrypted: &BTreeSet<IpAddr>) -> RoutingSpec {
        let options = &self.options;
        let is_tunneled = |end| options.routes_all_through_tunnel() || encrypted.contains(&end);
        let listed = &options.settings.masquerade_except;
        let linked = Vec::from_iter(self.links.ranges(LinkPath::Routed));
        let nodes = self.nodes.specs();
        let mut spec = plan_mixed_routing(nodes, &options.name, is_tunneled, listed, &linked);

        // Packets for the pods of an unknown or deleted node must not take the default route.
        let mut ranges = BTreeSet::from_iter(self.links.ranges(LinkPath::Tunnel));
        if options.requires_encryption() {
            ranges.extend(self.nodes.specs().flat_map(|node| &node.pod_ranges));
        }
        ranges.retain(|range| spec.routes.iter().all(|route| route.prefix != *range));
        spec.routes
            .extend(ranges.into_iter().map(|prefix| RouteSpec {
                prefix,
                hop: Hop::Unreachable,
            }));
        spec
    }

    /// Returns `false` if the kernel refused a route, or if the Node could not be annotated.
    async fn write(&mut self) -> Result<bool> {
        let options = &self.options;
        let linked = self.links.nodes();
        let lacks_tunnel = !linked.is_empty() && !options.has_tunnel();
        self.nodes
            .set_linked(if lacks_tunnel { Vec::new() } else { linked });

        let own = self.nodes.get(&self.options.name);
        let encrypted = self.encryptor.write(options, &self.nodes).await?;
        let mut spec = self.plan(&encrypted);
        if lacks_tunnel {
            let problem = "a ClusterLink has the path Tunnel, which needs --routing vxlan or \
                --encryption";
            spec.problems.push(problem.to_owned());
        }

        for problem in spec
            .problems
            .iter()
            .filter(|problem| !self.problems.contains(problem))
        {
            tracing::warn!(problem, "no route to a node");
        }
        self.problems = spec.problems;
        self.paths.set_peers(&options.name, &spec.remotes);

        self.snat_prefixes = self.network.snat_prefixes();
        snat::retain_free(&mut spec.snat, own, &self.snat_prefixes);

        // The programs come first. From then on they keep packets to a node's pods inside the
        // cluster.
        let datapath = Arc::clone(&self.datapath);
        let sync = move || {
            datapath.sync_snat_addresses(&spec.snat)?;
            datapath.sync_remotes(&spec.remotes)
        };
        let prefixes = tokio::task::spawn_blocking(sync).await??;
        let applied = self
            .network
            .sync_routes(&spec.routes, skep_bpf::OVERLAY_VNI)
            .await
            .context("write routes")?;
        for refused in &applied.refused {
            tracing::warn!(
                error = refused as &dyn std::error::Error,
                "failed to add a route to a node's pods"
            );
        }
        // Logged only when the number changes.
        if std::mem::replace(&mut self.indirect, applied.indirect.len()) != self.indirect
            && let Some(first) = applied.indirect.first()
        {
            tracing::info!(
                prefixes = self.indirect,
                first = %first.prefix,
                "some nodes are not neighbors; routers must know their pod CIDRs, by BGP or \
                 static routes"
            );
        }
        if prefixes + applied.written + applied.removed > 0 {
            tracing::info!(
                prefixes,
                routes = applied.written,
                removed = applied.removed,
                "routing written"
            );
        }

        let published = self.encryptor.publish(own).await;
        if let Err(error) = &published {
            tracing::warn!(
                error = format!("{error:#}"),
                "failed to publish the node's WireGuard keys; retrying"
            );
        }
        let snat_published = snat::publish(&self.api, own, &self.snat_prefixes).await;
        if let Err(error) = &snat_published {
            tracing::warn!(
                error = format!("{error:#}"),
                "failed to publish the node's SNAT addresses; retrying"
            );
        }
        Ok(applied.refused.is_empty() && published.is_ok() && snat_published.is_ok())
    }
}
