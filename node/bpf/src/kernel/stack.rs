//! The host network stack: routes, neighbours and listening sockets.

use std::fs::{self, File};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;

use nix::sched::{CloneFlags, setns};
use skep_abi::{Ip, Ip4, Mac, PROTO_TCP};

use crate::error::Context as _;
use crate::kernel::netlink::{
    DUMP, Messages, NLMSG_DONE, NLMSG_ERROR, attribute, error_of, find_attribute, message, open, receive, send,
};
use crate::kernel::probe;
use crate::{Error, Inspector};

const GET_ROUTE: u16 = 26;
const NEW_ROUTE: u16 = 24;
/// `rtmsg`
const ROUTE_LEN: usize = 12;
const GET_NEIGHBOUR: u16 = 30;
const NEW_NEIGHBOUR: u16 = 28;
/// `ndmsg`
const NEIGHBOUR_LEN: usize = 12;

/// A route that the stack would take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Route {
    /// Whether the address is the node's own.
    pub(crate) is_local: bool,
    /// The interface index.
    pub(crate) link: u32,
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

fn find_route(to: SocketAddr, proto: u8, from: Option<(SocketAddr, u32)>) -> io::Result<Result<Route, NoRoute>> {
    const DESTINATION: u16 = 1;
    const SOURCE: u16 = 2;
    const IN_LINK: u16 = 3;
    const OUT_LINK: u16 = 4;
    const PREFERRED_SOURCE: u16 = 7;
    const PROTOCOL: u16 = 27;
    const SOURCE_PORT: u16 = 28;
    const DESTINATION_PORT: u16 = 29;
    const UNICAST: u8 = 1;
    const LOCAL: u8 = 2;
    let (family, bits) = if to.is_ipv4() { (libc::AF_INET, 32) } else { (libc::AF_INET6, 128) };
    let mut request = vec![family as u8, bits, if from.is_some() { bits } else { 0 }];
    request.resize(ROUTE_LEN, 0);
    request.extend(attribute(DESTINATION, &octets(to.ip())));
    // The kernel takes the ports of no other protocols.
    if matches!(proto.into(), libc::IPPROTO_TCP | libc::IPPROTO_UDP) {
        request.extend(attribute(PROTOCOL, &[proto]));
        request.extend(attribute(DESTINATION_PORT, &to.port().to_be_bytes()));
        request.extend(attribute(SOURCE_PORT, &from.map_or(0, |(source, _)| source.port()).to_be_bytes()));
    }
    if let Some((source, link)) = from {
        request.extend(attribute(SOURCE, &octets(source.ip())));
        request.extend(attribute(IN_LINK, &link.to_ne_bytes()));
    }
    let netlink = open(libc::NETLINK_ROUTE)?;
    send(&netlink, &message(GET_ROUTE, 0, &request))?;
    let mut buffer = vec![0; 65_536];
    let len = receive(&netlink, &mut buffer)?;
    match Messages(&buffer[..len]).next() {
        Some((NEW_ROUTE, payload)) => {
            let kind = payload.get(7).copied().unwrap_or_default();
            let attributes = payload.get(ROUTE_LEN..).unwrap_or_default();
            let link = find_attribute(attributes, OUT_LINK).and_then(|bytes| bytes.first_chunk());
            let route = Route {
                is_local: kind == LOCAL,
                link: link.map_or(0, |bytes| u32::from_ne_bytes(*bytes)),
                source: find_attribute(attributes, PREFERRED_SOURCE).and_then(address),
            };
            Ok(if matches!(kind, UNICAST | LOCAL) { Ok(route) } else { Err(NoRoute::Unreachable) })
        }
        Some((NLMSG_ERROR, payload)) => {
            let error = error_of(payload);
            match error.raw_os_error() {
                Some(libc::ENETUNREACH | libc::EHOSTUNREACH | libc::EACCES) => Ok(Err(NoRoute::Unreachable)),
                Some(libc::EINVAL | libc::EXDEV) => Ok(Err(NoRoute::Martian)),
                _ => Err(error),
            }
        }
        _ => Err(io::ErrorKind::InvalidData.into()),
    }
}

fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    }
}

fn address(bytes: &[u8]) -> Option<IpAddr> {
    match bytes.len() {
        4 => Some(Ipv4Addr::from(*bytes.first_chunk::<4>()?).into()),
        16 => Some(Ipv6Addr::from(*bytes.first_chunk::<16>()?).into()),
        _ => None,
    }
}

/// A neighbour of the node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NeighbourRow {
    /// The address.
    pub address: IpAddr,
    /// The interface index.
    pub ifindex: u32,
    /// The MAC address, once it is known.
    pub mac: Option<Mac>,
    /// State, as `ip neigh` prints it.
    pub state: &'static str,
}

impl Inspector {
    /// The neighbours to which programs and stack send packets, sorted by address.
    ///
    /// # Errors
    /// The calling thread is not in the node's network namespace, or the kernel returns an error.
    pub fn neighbours(&self) -> Result<Vec<NeighbourRow>, Error> {
        self.require_node_netns()?;
        let mut rows = neighbours().context(|| "list neighbours".to_owned())?;
        rows.sort_unstable_by_key(|row| row.address);
        Ok(rows)
    }

    /// Fails unless the calling thread is in the node's network namespace.
    pub(crate) fn require_node_netns(&self) -> Result<(), Error> {
        let own = probe::netns_cookie()?;
        let config = self.maps.config.get(&0)?.unwrap_or_default();
        if config.netns_cookie == own { Ok(()) } else { Err(Error::OtherNetns) }
    }
}

fn neighbours() -> io::Result<Vec<NeighbourRow>> {
    let netlink = open(libc::NETLINK_ROUTE)?;
    send(&netlink, &message(GET_NEIGHBOUR, DUMP, &[0; NEIGHBOUR_LEN]))?;
    let (mut rows, mut buffer) = (Vec::new(), vec![0; 65_536]);
    loop {
        let len = receive(&netlink, &mut buffer)?;
        for (kind, payload) in Messages(&buffer[..len]) {
            match kind {
                NLMSG_DONE => return Ok(rows),
                NLMSG_ERROR => return Err(error_of(payload)),
                NEW_NEIGHBOUR => rows.extend(neighbour(payload)),
                _ => {}
            }
        }
    }
}

/// A neighbour from a message; `None` for addresses that need none, such as multicast.
fn neighbour(payload: &[u8]) -> Option<NeighbourRow> {
    const DESTINATION: u16 = 1;
    const MAC: u16 = 2;
    const NO_ARP: u16 = 0x40;
    const STATES: [(u16, &str); 7] = [
        (0x01, "INCOMPLETE"),
        (0x02, "REACHABLE"),
        (0x04, "STALE"),
        (0x08, "DELAY"),
        (0x10, "PROBE"),
        (0x20, "FAILED"),
        (0x80, "PERMANENT"),
    ];
    let ifindex = u32::from_ne_bytes(*payload.get(4..)?.first_chunk()?);
    let state = u16::from_ne_bytes(*payload.get(8..)?.first_chunk()?);
    let attributes = payload.get(NEIGHBOUR_LEN..)?;
    let state = STATES.iter().find(|(bit, _)| state & NO_ARP == 0 && state & bit != 0)?.1;
    let mac = find_attribute(attributes, MAC).and_then(|bytes| bytes.first_chunk()).copied();
    Some(NeighbourRow { address: address(find_attribute(attributes, DESTINATION)?)?, ifindex, mac, state })
}

/// Runs `f` in a network namespace, on a thread of its own; `None` if the namespace is gone.
pub(crate) fn in_netns<T: Send>(netns: &Path, f: impl FnOnce() -> T + Send) -> Option<T> {
    let file = File::open(netns).ok()?;
    let run = move || setns(&file, CloneFlags::CLONE_NEWNET).ok().map(|()| f());
    std::thread::scope(|scope| scope.spawn(run).join()).ok().flatten()
}

/// Whether a socket in the calling thread's network namespace accepts packets to an address and
/// port.
pub(crate) fn is_listening(address: IpAddr, port: u16, proto: u8) -> bool {
    const LISTENING: &str = "0A";
    const UNCONNECTED: &str = "07";
    let (name, state) = if proto == PROTO_TCP { ("tcp", LISTENING) } else { ("udp", UNCONNECTED) };
    // IPv6 sockets also serve IPv4, by default.
    let tables = if address.is_ipv4() { vec![name.to_owned(), format!("{name}6")] } else { vec![format!("{name}6")] };
    tables.iter().any(|table| {
        let text = fs::read_to_string(format!("/proc/thread-self/net/{table}")).unwrap_or_default();
        text.lines()
            .filter_map(|line| bound(line, state))
            .any(|(local, at)| at == port && (local.to_canonical() == address || local.to_canonical().is_unspecified()))
    })
}

/// Address and port of a socket in this state, from a line of `/proc/net/tcp` and the like.
fn bound(line: &str, wanted: &str) -> Option<(IpAddr, u16)> {
    let mut fields = line.split_ascii_whitespace().skip(1);
    let (address, port) = fields.next()?.split_once(':')?;
    let state = fields.nth(1)?;
    let words: Vec<u32> = (0..address.len() / 8)
        .map(|word| u32::from_str_radix(address.get(word * 8..word * 8 + 8)?, 16).ok())
        .collect::<Option<_>>()?;
    let address = match *words {
        [word] => Ip::from_v4(Ip4::from_ne(word)).into(),
        [a, b, c, d] => IpAddr::V6(Ip::from_words([a, b, c, d]).0.into()),
        _ => return None,
    };
    (state == wanted).then_some((address, u16::from_str_radix(port, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sockets_are_read_as_the_kernel_lists_them() {
        let line = "   0: 0100007F:1F90 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 1";
        assert_eq!(bound(line, "0A"), Some((Ipv4Addr::LOCALHOST.into(), 8080)));
        assert_eq!(bound(line, "07"), None);
        let six = "  1: 00000000000000000000000001000000:0035 00000000000000000000000000000000:0000 07 0:0";
        assert_eq!(bound(six, "07"), Some((Ipv6Addr::LOCALHOST.into(), 53)));
        assert_eq!(bound("  sl  local_address rem_address   st tx_queue", "0A"), None);
    }
}
