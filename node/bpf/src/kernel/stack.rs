//! The host network stack: routes and neighbors.

use std::fs::File;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use nix::sched::{CloneFlags, setns};
use rtnetlink::packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourMessage, NeighbourState,
};
use rtnetlink::packet_route::route::{RouteAddress, RouteAttribute, RouteMessage, RouteType};
use rtnetlink::packet_route::{AddressFamily, RouteNetlinkMessage};
use skep_abi::{Mac, PROTO_TCP, PROTO_UDP};

use super::netlink::RouteNetlink;
use crate::error::{Context as _, Error};

/// A route that the stack would take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Route {
    /// Whether the address is the node's own.
    pub(crate) is_local: bool,
    /// The interface index.
    pub(crate) ifindex: u32,
    /// Source address of the node's own packets.
    pub(crate) source: Option<IpAddr>,
}

/// How the stack handles packets that it does not forward.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NoRoute {
    /// The sender gets an ICMP error.
    Unreachable,
    /// Silently dropped, because the source is not valid on that interface.
    Martian,
}

/// The route to an address in the calling thread's network namespace. `from` has source and
/// interface of a packet that came in.
pub(crate) fn route(
    to: SocketAddr,
    proto: u8,
    from: Option<(SocketAddr, u32)>,
) -> Result<Result<Route, NoRoute>, Error> {
    find_route(to, proto, from).context(|| format!("look up the route to {to}"))
}

fn find_route(
    to: SocketAddr,
    proto: u8,
    from: Option<(SocketAddr, u32)>,
) -> io::Result<Result<Route, NoRoute>> {
    let (family, bits) = if to.is_ipv4() {
        (AddressFamily::Inet, 32)
    } else {
        (AddressFamily::Inet6, 128)
    };

    let mut request = RouteMessage::default();
    request.header.address_family = family;
    request.header.destination_prefix_length = bits;
    request
        .attributes
        .push(RouteAttribute::Destination(to.ip().into()));
    // The kernel only accepts ports for TCP and UDP.
    if matches!(proto, PROTO_TCP | PROTO_UDP) {
        let source = RouteAttribute::Sport(from.map_or(0, |(source, _)| source.port()));
        request.attributes.extend([
            RouteAttribute::IpProtocol(proto.into()),
            source,
            RouteAttribute::Dport(to.port()),
        ]);
    }

    if let Some((source, ifindex)) = from {
        request.header.source_prefix_length = bits;
        request.attributes.extend([
            RouteAttribute::Source(source.ip().into()),
            RouteAttribute::Iif(ifindex),
        ]);
    }

    match RouteNetlink::open()?.call(RouteNetlinkMessage::GetRoute(request), 0) {
        Ok(Some(RouteNetlinkMessage::NewRoute(found))) => Ok(decode_route(found)),
        Ok(_) => Err(io::ErrorKind::InvalidData.into()),
        Err(error) => match error.raw_os_error() {
            Some(libc::ENETUNREACH | libc::EHOSTUNREACH | libc::EACCES) => {
                Ok(Err(NoRoute::Unreachable))
            }
            Some(libc::EINVAL | libc::EXDEV) => Ok(Err(NoRoute::Martian)),
            _ => Err(error),
        },
    }
}

fn decode_route(message: RouteMessage) -> Result<Route, NoRoute> {
    let mut route = Route {
        is_local: message.header.kind == RouteType::Local,
        ifindex: 0,
        source: None,
    };
    for attribute in message.attributes {
        match attribute {
            RouteAttribute::Oif(ifindex) => route.ifindex = ifindex,
            RouteAttribute::PrefSource(RouteAddress::Inet(source)) => {
                route.source = Some(source.into());
            }
            RouteAttribute::PrefSource(RouteAddress::Inet6(source)) => {
                route.source = Some(source.into());
            }
            _ => {}
        }
    }

    if route.is_local || message.header.kind == RouteType::Unicast {
        Ok(route)
    } else {
        Err(NoRoute::Unreachable)
    }
}

/// A neighbor of the node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NeighborRow {
    /// The address.
    pub address: IpAddr,
    /// The interface index.
    pub ifindex: u32,
    /// The MAC address, once it is known.
    pub mac: Option<Mac>,
    /// State, as `ip neigh` prints it.
    pub state: &'static str,
}

pub(crate) fn neighbors() -> io::Result<Vec<NeighborRow>> {
    let mut rows = Vec::new();
    RouteNetlink::open()?.dump(
        RouteNetlinkMessage::GetNeighbour(NeighbourMessage::default()),
        |reply| {
            if let RouteNetlinkMessage::NewNeighbour(message) = reply {
                rows.extend(decode_neighbor(message));
            }
        },
    )?;
    Ok(rows)
}

/// `None` for addresses that need no neighbor, such as multicast.
fn decode_neighbor(message: NeighbourMessage) -> Option<NeighborRow> {
    let state = match message.header.state {
        NeighbourState::Incomplete => "INCOMPLETE",
        NeighbourState::Reachable => "REACHABLE",
        NeighbourState::Stale => "STALE",
        NeighbourState::Delay => "DELAY",
        NeighbourState::Probe => "PROBE",
        NeighbourState::Failed => "FAILED",
        NeighbourState::Permanent => "PERMANENT",
        _ => return None,
    };

    let mut address = None;
    let mut mac = None;
    for attribute in message.attributes {
        match attribute {
            NeighbourAttribute::Destination(NeighbourAddress::Inet(ip)) => {
                address = Some(ip.into());
            }
            NeighbourAttribute::Destination(NeighbourAddress::Inet6(ip)) => {
                address = Some(ip.into());
            }
            NeighbourAttribute::LinkLayerAddress(bytes) => mac = bytes.first_chunk().copied(),
            _ => {}
        }
    }

    Some(NeighborRow {
        address: address?,
        ifindex: message.header.ifindex,
        mac,
        state,
    })
}

/// Runs `f` in a network namespace, on a thread of its own; `None` if the namespace is gone.
pub(crate) fn in_netns<T: Send>(netns: &Path, f: impl FnOnce() -> T + Send) -> Option<T> {
    let file = File::open(netns).ok()?;
    let run = move || setns(&file, CloneFlags::CLONE_NEWNET).ok().map(|()| f());
    std::thread::scope(|scope| scope.spawn(run).join())
        .ok()
        .flatten()
}
