//! Routes to the pods of other nodes. The node's own traffic uses them, and so do packets that the
//! BPF programs pass to the stack.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use futures::stream::{BoxStream, StreamExt as _};
use ipnet::IpNet;
use rtnetlink::MulticastGroup;
use rtnetlink::packet_core::{NetlinkMessage, NetlinkPayload};
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::packet_route::route::{
    RouteAddress, RouteAttribute, RouteIp6Tunnel, RouteIpTunnel, RouteIpTunnelFlags,
    RouteLwTunnelEncap, RouteMessage, RouteProtocol, RouteScope, RouteType,
};
use skep_netmodel::{Hop, RouteSpec};

use crate::interface::{Interfaces, route_to, serve};
use crate::netns::Netns;
use crate::network::Network;
use crate::overlay::OVERLAY;

/// The routing protocol number that marks our routes (see `/etc/iproute2/rt_protos`). Numbers from
/// 192 on are free to use.
pub(crate) const PROTOCOL: RouteProtocol = RouteProtocol::Other(0xd5);

/// The result of a synchronization.
#[derive(Debug, Default)]
pub struct RoutesApplied {
    /// Routes written.
    pub written: usize,
    /// Routes removed.
    pub removed: usize,
    /// Routes through nodes that are not neighbors. They are left out, so the packets follow the
    /// host's other routes, and the routers must know the prefixes.
    pub indirect: Vec<RouteSpec>,
    /// Routes that the kernel refused for another reason.
    pub refused: Vec<RouteRefused>,
}

/// A route that the kernel refused.
#[derive(Debug, thiserror::Error)]
#[error("route to {} {}", route.prefix, route.hop)]
pub struct RouteRefused {
    /// The route.
    pub route: RouteSpec,
    #[source]
    source: io::Error,
}

/// Removes all of our routes to pods from the caller's network namespace, for a node that no longer
/// runs.
///
/// # Errors
/// Routes cannot be listed or removed.
pub async fn remove_routes() -> io::Result<()> {
    let interfaces = Interfaces::connect(&Netns::current()?).await?;
    for route in interfaces.routes().await? {
        if route.header.protocol == PROTOCOL {
            interfaces.remove_route(route).await?;
        }
    }
    Ok(())
}

impl Network {
    /// Yields whenever routes to pods may have been lost, and can be written again.
    ///
    /// # Errors
    /// No netlink socket can be opened.
    pub async fn route_losses(&self) -> io::Result<BoxStream<'static, ()>> {
        let groups = [MulticastGroup::Ipv4Route, MulticastGroup::Ipv6Route];
        let (connection, _, events) = self
            .node
            .run(move || rtnetlink::new_multicast_connection(&groups))
            .await?;
        let losses = events
            .filter(|event| {
                std::future::ready(event.as_ref().is_ok_and(|(it, _)| may_follow_loss(it)))
            })
            .map(drop);
        Ok(losses.take_until(serve(connection)).boxed())
    }

    /// Replaces all of our routes to other nodes' pods with these, and restores those to local
    /// pods. `vni` is the tunnel's network identifier.
    ///
    /// # Errors
    /// Routes cannot be listed, restored or removed.
    pub async fn sync_routes(&self, specs: &[RouteSpec], vni: u32) -> io::Result<RoutesApplied> {
        let routes = self.interfaces.routes().await?;
        let (existing, others): (Vec<_>, Vec<_>) = routes
            .into_iter()
            .partition(|route| route.header.protocol == PROTOCOL);
        let overlay = self
            .interfaces
            .get(OVERLAY)
            .await?
            .map(|interface| interface.index);

        let mut applied = RoutesApplied::default();
        let current: BTreeSet<RouteSpec> = existing.iter().filter_map(decode).collect();
        for spec in specs.iter().filter(|spec| !current.contains(spec)) {
            let wanted = self.route(spec, overlay, vni);
            match async { self.interfaces.replace_route(wanted?).await }.await {
                Ok(()) => applied.written += 1,
                // The node is behind a router, which is no failure.
                Err(error) if matches!(spec.hop, Hop::Via(_)) && is_off_link(&error) => {
                    applied.indirect.push(spec.clone());
                }
                // One bad route must not keep the others from being written.
                Err(source) => applied.refused.push(RouteRefused {
                    route: spec.clone(),
                    source,
                }),
            }
        }

        let mut prefixes: BTreeSet<IpNet> = specs.iter().map(|spec| spec.prefix).collect();
        // A node that has moved behind a router must not keep its old route.
        for spec in &applied.indirect {
            prefixes.remove(&spec.prefix);
        }
        for route in existing {
            // Only the prefix is compared: a route with another gateway was replaced above.
            if prefix(&route).is_none_or(|prefix| !prefixes.contains(&prefix)) {
                self.interfaces.remove_route(route).await?;
                applied.removed += 1;
            }
        }

        // An empty list means that the node is being torn down.
        if !specs.is_empty() {
            applied.written += self
                .restore_pod_routes(&others.iter().filter_map(prefix).collect())
                .await?;
        }
        Ok(applied)
    }

    /// The node's routes to pods that carry our protocol number, by prefix.
    ///
    /// # Errors
    /// A netlink request fails.
    pub async fn routes(&self) -> io::Result<Vec<RouteSpec>> {
        let routes = self.interfaces.routes().await?;
        let own = routes
            .iter()
            .filter(|route| route.header.protocol == PROTOCOL);
        let mut specs: Vec<RouteSpec> = own.filter_map(decode).collect();
        specs.sort_unstable();
        Ok(specs)
    }

    fn route(&self, spec: &RouteSpec, overlay: Option<u32>, vni: u32) -> io::Result<RouteMessage> {
        let to = spec.prefix.network();
        let mut route = route_to(to, spec.prefix.prefix_len()).protocol(PROTOCOL);
        if let Some(source) = self.node_ip(to)
            && spec.hop != Hop::Unreachable
        {
            route = route.pref_source(source);
        }

        let route = match spec.hop {
            Hop::Unreachable => route.kind(RouteType::Unreachable),
            Hop::Via(node) => route.gateway(node),
            Hop::Tunnel(node) => {
                let missing =
                    || io::Error::new(io::ErrorKind::NotFound, format!("no device {OVERLAY}"));
                let route = route
                    .output_interface(overlay.ok_or_else(missing)?)
                    .scope(RouteScope::Link);
                let id = u64::from(vni);
                // The receiver knows this node by the address in its Node.
                match node {
                    IpAddr::V4(remote) => {
                        let local = match self.node_ip(node) {
                            Some(IpAddr::V4(local)) => local,
                            _ => Ipv4Addr::UNSPECIFIED,
                        };
                        route.encap_ip(vec![
                            RouteIpTunnel::Id(id),
                            RouteIpTunnel::Destination(remote),
                            RouteIpTunnel::Source(local),
                        ])
                    }
                    IpAddr::V6(remote) => {
                        let local = match self.node_ip(node) {
                            Some(IpAddr::V6(local)) => local,
                            _ => Ipv6Addr::UNSPECIFIED,
                        };
                        route.encap_ip6(vec![
                            RouteIp6Tunnel::Id(id),
                            RouteIp6Tunnel::Destination(remote),
                            RouteIp6Tunnel::Source(local),
                            // The receiver drops UDP over IPv6 without a checksum (RFC 8200, 8.1).
                            RouteIp6Tunnel::Flags(RouteIpTunnelFlags::Checksum),
                        ])
                    }
                }
            }
        };
        Ok(route.build())
    }
}

/// Whether the kernel refused a gateway that is on none of the host's links.
fn is_off_link(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::NetworkUnreachable | io::ErrorKind::HostUnreachable
    )
}

/// The kernel removes IPv4 routes without an event if their interface goes down, or their source
/// address is removed. It does announce its own routes when the interface or the address is back.
fn may_follow_loss(event: &NetlinkMessage<RouteNetlinkMessage>) -> bool {
    match &event.payload {
        NetlinkPayload::InnerMessage(RouteNetlinkMessage::NewRoute(RouteMessage {
            header,
            ..
        })) => {
            header.protocol == RouteProtocol::Kernel
                && matches!(header.kind, RouteType::Unicast | RouteType::Local)
        }
        NetlinkPayload::InnerMessage(RouteNetlinkMessage::DelRoute(route)) => {
            route.header.protocol == PROTOCOL
        }
        NetlinkPayload::InnerMessage(_) => false,
        // Events were lost.
        _ => true,
    }
}

/// The route's destination. `None` for a default route, which has no such attribute.
pub(crate) fn prefix(route: &RouteMessage) -> Option<IpNet> {
    let to = route
        .attributes
        .iter()
        .find_map(|attribute| match attribute {
            RouteAttribute::Destination(RouteAddress::Inet(address)) => Some(IpAddr::V4(*address)),
            RouteAttribute::Destination(RouteAddress::Inet6(address)) => Some(IpAddr::V6(*address)),
            _ => None,
        });
    IpNet::new(to?, route.header.destination_prefix_length).ok()
}

/// The spec that the route was created from. `None` if someone has changed the route since.
fn decode(route: &RouteMessage) -> Option<RouteSpec> {
    let prefix = prefix(route)?;
    if route.header.kind == RouteType::Unreachable {
        return Some(RouteSpec {
            prefix,
            hop: Hop::Unreachable,
        });
    }

    let hop = route
        .attributes
        .iter()
        .find_map(|attribute| match attribute {
            RouteAttribute::Gateway(RouteAddress::Inet(address)) => {
                Some(Hop::Via(IpAddr::V4(*address)))
            }
            RouteAttribute::Gateway(RouteAddress::Inet6(address)) => {
                Some(Hop::Via(IpAddr::V6(*address)))
            }
            RouteAttribute::Encap(parts) => parts.iter().find_map(|part| match part {
                RouteLwTunnelEncap::Ip(RouteIpTunnel::Destination(address)) => {
                    Some(Hop::Tunnel(IpAddr::V4(*address)))
                }
                RouteLwTunnelEncap::Ip6(RouteIp6Tunnel::Destination(address)) => {
                    Some(Hop::Tunnel(IpAddr::V6(*address)))
                }
                _ => None,
            }),
            _ => None,
        })?;
    Some(RouteSpec { prefix, hop })
}
