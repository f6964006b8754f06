//! The virtual servers of IPVS, and kube-proxy's interface for their addresses, in the calling
//! thread's network namespace (ADR 399).

use std::collections::HashSet;
use std::io::{self, BufRead as _};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use rtnetlink::packet_route::address::{AddressAttribute, AddressMessage};
use rtnetlink::packet_route::link::LinkMessage;
use rtnetlink::packet_route::{AddressFamily, RouteNetlinkMessage};
use skep_abi::{Be16, PROTO_TCP, PROTO_UDP, Tuple};

use crate::kernel::genetlink::{Attributes, Family};
use crate::kernel::netlink::RouteNetlink;

/// The dummy interface with which kube-proxy makes the addresses of Services local.
const INTERFACE: &str = "kube-ipvs0";

// From `linux/ip_vs.h`.
const CMD_DEL_SERVICE: u8 = 3;
const CMD_GET_SERVICE: u8 = 4;
const CMD_SET_DEST: u8 = 6;
const CMD_GET_DEST: u8 = 8;
const CMD_ATTR_SERVICE: u16 = 1;
const CMD_ATTR_DEST: u16 = 2;
const SVC_ATTR_AF: u16 = 1;
const SVC_ATTR_PROTOCOL: u16 = 2;
const SVC_ATTR_ADDR: u16 = 3;
const SVC_ATTR_PORT: u16 = 4;
const SVC_ATTR_SCHED_NAME: u16 = 6;
const SVC_ATTR_FLAGS: u16 = 7;
const SVC_F_SCHED_MH_PORT: u32 = 0x10;
const DEST_ATTR_ADDR: u16 = 1;
const DEST_ATTR_PORT: u16 = 2;
const DEST_ATTR_FWD_METHOD: u16 = 3;
const DEST_ATTR_WEIGHT: u16 = 4;
const DEST_ATTR_U_THRESH: u16 = 5;
const DEST_ATTR_L_THRESH: u16 = 6;
const DEST_ATTR_ACTIVE_CONNS: u16 = 7;
const DEST_ATTR_INACT_CONNS: u16 = 8;
const DEST_ATTR_ADDR_FAMILY: u16 = 11;

/// A socket for requests to IPVS.
pub(crate) struct Ipvs(Family);

/// A virtual server with an address. Those for a firewall mark are not kube-proxy's.
pub(crate) struct VirtualServer {
    pub(crate) address: SocketAddr,
    /// IANA protocol number.
    pub(crate) proto: u8,
    pub(crate) scheduler: String,
    /// Whether a hashing scheduler includes the client's port.
    pub(crate) hashes_port: bool,
    /// The attribute that names it in requests.
    id: Attributes,
}

/// A backend of a virtual server.
pub(crate) struct RealServer {
    pub(crate) weight: u32,
    /// Active and inactive ones. UDP flows are always inactive.
    pub(crate) connections: u32,
    /// Its address and settings, but for the weight.
    settings: Attributes,
}

/// `kube-ipvs0`.
pub(crate) struct Interface {
    ifindex: u32,
    pub(crate) addresses: HashSet<IpAddr>,
}

impl Ipvs {
    /// `None` if the kernel has no IPVS. Loads its module.
    pub(crate) fn open() -> io::Result<Option<Self>> {
        match Family::open(c"IPVS") {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            opened => opened.map(Self).map(Some),
        }
    }

    pub(crate) fn virtual_servers(&mut self) -> io::Result<Vec<VirtualServer>> {
        let all = self.0.dump(CMD_GET_SERVICE, Attributes::default())?;
        Ok(all
            .iter()
            .filter_map(|it| decode_virtual(it).ok())
            .collect())
    }

    pub(crate) fn real_servers(&mut self, server: &VirtualServer) -> io::Result<Vec<RealServer>> {
        let all = self.0.dump(CMD_GET_DEST, server.id.clone())?;
        all.iter().map(decode_real).collect()
    }

    /// Sets the weight to 0: the backend keeps its connections, and gets no new ones.
    pub(crate) fn quiesce(&mut self, server: &VirtualServer, real: &RealServer) -> io::Result<()> {
        let settings = real
            .settings
            .clone()
            .with(DEST_ATTR_WEIGHT, &0_u32.to_ne_bytes());
        let request = server.id.clone().with_nested(CMD_ATTR_DEST, &settings);
        self.0.call(CMD_SET_DEST, request).map(drop)
    }

    /// Deletes a virtual server, which ends its connections.
    pub(crate) fn delete(&mut self, server: &VirtualServer) -> io::Result<()> {
        self.0.call(CMD_DEL_SERVICE, server.id.clone()).map(drop)
    }
}

impl Interface {
    pub(crate) fn exists() -> bool {
        nix::net::if_::if_nametoindex(INTERFACE).is_ok()
    }

    /// `None` if kube-proxy has not run in the mode `ipvs`.
    pub(crate) fn observe() -> io::Result<Option<Self>> {
        let Ok(ifindex) = nix::net::if_::if_nametoindex(INTERFACE) else {
            return Ok(None);
        };
        let mut addresses = HashSet::new();
        let request = RouteNetlinkMessage::GetAddress(AddressMessage::default());
        RouteNetlink::open()?.dump(request, |reply| match reply {
            RouteNetlinkMessage::NewAddress(one) if one.header.index == ifindex => {
                addresses.extend(one.attributes.iter().filter_map(|it| match it {
                    AddressAttribute::Address(address) => Some(*address),
                    _ => None,
                }));
            }
            _ => {}
        })?;
        Ok(Some(Self { ifindex, addresses }))
    }

    /// Removes all other addresses, or the interface if nothing at all is kept. So the interface
    /// also stays for a node's address, as a sign that virtual servers are left.
    pub(crate) fn retain(self, kept: &HashSet<IpAddr>) -> io::Result<()> {
        let mut netlink = RouteNetlink::open()?;
        if kept.is_empty() {
            let mut link = LinkMessage::default();
            link.header.index = self.ifindex;
            return netlink
                .call(RouteNetlinkMessage::DelLink(link), 0)
                .map(drop);
        }

        for &address in self.addresses.difference(kept) {
            let mut message = AddressMessage::default();
            message.header.index = self.ifindex;
            (message.header.family, message.header.prefix_len) = match address {
                IpAddr::V4(_) => (AddressFamily::Inet, 32),
                IpAddr::V6(_) => (AddressFamily::Inet6, 128),
            };
            message.attributes.push(AddressAttribute::Local(address));
            match netlink.call(RouteNetlinkMessage::DelAddress(message), 0) {
                // kube-proxy adds only host addresses, so one with another prefix is not its own.
                Err(error) if error.raw_os_error() == Some(libc::EADDRNOTAVAIL) => {}
                deleted => drop(deleted?),
            }
        }
        Ok(())
    }
}

/// Visits the tuple from the backend to the client of each connection. IPVS takes such packets for
/// replies, even if netfilter has masqueraded the connection, or has forgotten it.
pub(crate) fn visit_replies(mut visit: impl FnMut(Tuple)) -> io::Result<()> {
    // No netlink command lists connections.
    let file = match std::fs::File::open("/proc/thread-self/net/ip_vs_conn") {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        opened => opened?,
    };
    for line in io::BufReader::new(file).lines() {
        if let Some(reply) = decode_reply(&line?) {
            visit(reply);
        }
    }
    Ok(())
}

/// A line has the protocol, and the address and port of the client, the Service and the backend.
fn decode_reply(line: &str) -> Option<Tuple> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    let [proto, client, client_port, _, _, backend, backend_port, ..] = fields[..] else {
        return None;
    };
    let address = |text: &str| match u32::from_str_radix(text, 16) {
        Ok(v4) => Some(IpAddr::from(Ipv4Addr::from(v4))),
        Err(_) => text.parse().ok(),
    };
    let port = |text| u16::from_str_radix(text, 16).ok().map(Be16::new);

    Some(Tuple {
        src: address(backend)?.into(),
        dst: address(client)?.into(),
        src_port: port(backend_port)?,
        dst_port: port(client_port)?,
        proto: match proto {
            "TCP" => PROTO_TCP,
            "UDP" => PROTO_UDP,
            _ => return None,
        },
        ..Tuple::default()
    })
}

fn decode_virtual(message: &Attributes) -> io::Result<VirtualServer> {
    let server = message.nested(CMD_ATTR_SERVICE)?;
    let is_v4 = i32::from(u16::from_ne_bytes(server.array(SVC_ATTR_AF)?)) == libc::AF_INET;
    let ip = if is_v4 {
        IpAddr::from(server.array::<4>(SVC_ATTR_ADDR)?)
    } else {
        IpAddr::from(server.array::<16>(SVC_ATTR_ADDR)?)
    };
    let scheduler = server.get(SVC_ATTR_SCHED_NAME)?;
    let id = server.only(&[SVC_ATTR_AF, SVC_ATTR_PROTOCOL, SVC_ATTR_ADDR, SVC_ATTR_PORT]);

    Ok(VirtualServer {
        address: SocketAddr::new(ip, u16::from_be_bytes(server.array(SVC_ATTR_PORT)?)),
        proto: u16::from_ne_bytes(server.array(SVC_ATTR_PROTOCOL)?) as u8,
        scheduler: String::from_utf8_lossy(&scheduler).replace('\0', ""),
        hashes_port: u32::from_ne_bytes(server.array(SVC_ATTR_FLAGS)?) & SVC_F_SCHED_MH_PORT != 0,
        id: Attributes::default().with_nested(CMD_ATTR_SERVICE, &id),
    })
}

fn decode_real(message: &Attributes) -> io::Result<RealServer> {
    let real = message.nested(CMD_ATTR_DEST)?;
    let number = |kind| real.array(kind).map(u32::from_ne_bytes);
    Ok(RealServer {
        weight: number(DEST_ATTR_WEIGHT)?,
        connections: number(DEST_ATTR_ACTIVE_CONNS)?.saturating_add(number(DEST_ATTR_INACT_CONNS)?),
        settings: real.only(&[
            DEST_ATTR_ADDR,
            DEST_ATTR_PORT,
            DEST_ATTR_ADDR_FAMILY,
            DEST_ATTR_FWD_METHOD,
            DEST_ATTR_U_THRESH,
            DEST_ATTR_L_THRESH,
        ]),
    })
}
