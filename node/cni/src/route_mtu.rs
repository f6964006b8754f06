//! Reads the MTUs of the node's IPv6 routes.

use std::io;
use std::net::Ipv6Addr;

use ipnet::Ipv6Net;
use rtnetlink::packet_core::{NetlinkMessage, NetlinkPayload};
use rtnetlink::packet_route::route::{
    RouteAddress, RouteAttribute, RouteFlags, RouteMessage, RouteMetric, RouteNextHopAttribute,
    RouteType,
};
use rtnetlink::packet_route::{AddressFamily, RouteNetlinkMessage};
use skep_netmodel::{NextHop, RouteMtu, plan_route_mtus};

use crate::interface::Interfaces;

/// A routing table, and a source prefix. Routes for different sources do not override each other.
type Table = (u32, Ipv6Net);

/// The routes that have an MTU, and those that override them.
pub(crate) async fn observe_route_mtus(interfaces: &Interfaces) -> io::Result<Vec<RouteMtu>> {
    let routes = interfaces.routes_v6().await?;
    let hops: Vec<_> = routes.iter().filter_map(decode).flatten().collect();
    Ok(plan_route_mtus(&hops))
}

/// Whether routes must be read after an event. They can be many, so that is only done while one may
/// have an MTU.
pub(crate) fn may_change_mtus(event: &NetlinkMessage<RouteNetlinkMessage>, has_mtus: bool) -> bool {
    match &event.payload {
        NetlinkPayload::InnerMessage(
            RouteNetlinkMessage::NewRoute(route) | RouteNetlinkMessage::DelRoute(route),
        ) => {
            route.header.address_family == AddressFamily::Inet6
                && (has_mtus || mtu(route).is_some())
        }
        NetlinkPayload::InnerMessage(_) => has_mtus,
        // Events were lost.
        _ => true,
    }
}

/// One route for each next hop. `None` if the route does not forward, or is a cached path MTU,
/// which `bpf_fib_lookup` respects itself.
fn decode(route: &RouteMessage) -> Option<Vec<(Table, RouteMtu)>> {
    let header = &route.header;
    if header.address_family != AddressFamily::Inet6
        || header.kind != RouteType::Unicast
        || header.flags.contains(RouteFlags::Cloned)
    {
        return None;
    }

    let mut table = u32::from(header.table);
    let mut metric = 0;
    let mut hops = Vec::new();
    let mut src = Ipv6Addr::UNSPECIFIED;
    let mut dst = Ipv6Addr::UNSPECIFIED;
    for attribute in &route.attributes {
        match attribute {
            // The header has only 8 bits for the table.
            RouteAttribute::Table(id) => table = *id,
            RouteAttribute::Priority(priority) => metric = *priority,
            RouteAttribute::Source(RouteAddress::Inet6(address)) => src = *address,
            RouteAttribute::Destination(RouteAddress::Inet6(address)) => dst = *address,
            RouteAttribute::Oif(ifindex) => hops.push((*ifindex, gateway(&route.attributes))),
            RouteAttribute::MultiPath(paths) => {
                hops.extend(
                    paths
                        .iter()
                        .map(|path| (path.interface_index, path_gateway(&path.attributes))),
                );
            }
            _ => {}
        }
    }

    let table = (table, Ipv6Net::new(src, header.source_prefix_length).ok()?);
    let prefix = Ipv6Net::new(dst, header.destination_prefix_length).ok()?;
    let mtu = mtu(route);
    let routes = hops.into_iter().map(|(ifindex, gateway)| {
        let hop = NextHop {
            ifindex,
            metric,
            gateway,
        };
        (table, RouteMtu { hop, prefix, mtu })
    });
    Some(routes.collect())
}

fn gateway(attributes: &[RouteAttribute]) -> Option<Ipv6Addr> {
    attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Gateway(RouteAddress::Inet6(gateway)) => Some(*gateway),
        _ => None,
    })
}

fn path_gateway(attributes: &[RouteNextHopAttribute]) -> Option<Ipv6Addr> {
    attributes.iter().find_map(|attribute| match attribute {
        RouteNextHopAttribute::Gateway(RouteAddress::Inet6(gateway)) => Some(*gateway),
        _ => None,
    })
}

fn mtu(route: &RouteMessage) -> Option<u32> {
    let metrics = route
        .attributes
        .iter()
        .find_map(|attribute| match attribute {
            RouteAttribute::Metrics(metrics) => Some(metrics),
            _ => None,
        })?;
    metrics.iter().find_map(|metric| match metric {
        RouteMetric::Mtu(mtu @ 1..) => Some(*mtu),
        _ => None,
    })
}
