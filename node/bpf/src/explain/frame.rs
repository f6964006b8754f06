//! Synthetic first packets of connections.

use std::net::{IpAddr, SocketAddr};

use etherparse::PacketBuilder;
use skep_abi::{Mac, PROTO_SCTP, PROTO_TCP, PROTO_UDP};
use skep_logic::{Flow, IpHeader};

const HOPS: u8 = 64;
const WINDOW: u16 = 64_240;

/// Both ends of a packet. The ports are 0 unless it is TCP or UDP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Ends {
    pub(super) source: SocketAddr,
    pub(super) destination: SocketAddr,
    pub(super) proto: u8,
    /// Destination of the Ethernet header.
    pub(super) mac: Mac,
}

/// A SYN, a datagram or an echo request. `macs` are destination and source.
pub(super) fn make(
    macs: [Mac; 2],
    source: SocketAddr,
    destination: SocketAddr,
    proto: u8,
) -> Vec<u8> {
    let ether = PacketBuilder::ethernet2(macs[1], macs[0]);
    let ip = match (source.ip().to_canonical(), destination.ip().to_canonical()) {
        (IpAddr::V4(from), IpAddr::V4(to)) => ether.ipv4(from.octets(), to.octets(), HOPS),
        (from, to) => ether.ipv6(six(from), six(to), HOPS),
    };
    let from = source.port();
    let to = destination.port();
    let mut packet = Vec::new();
    let payload = b"skep";
    // Writing to a vector does not fail.
    let _ = match proto {
        PROTO_TCP => ip.tcp(from, to, 1, WINDOW).syn().write(&mut packet, &[]),
        PROTO_UDP => ip.udp(from, to).write(&mut packet, payload),
        _ if destination.is_ipv4() => ip.icmpv4_echo_request(from, 1).write(&mut packet, payload),
        _ => ip.icmpv6_echo_request(from, 1).write(&mut packet, payload),
    };
    packet
}

fn six(address: IpAddr) -> [u8; 16] {
    match address {
        IpAddr::V4(address) => address.to_ipv6_mapped().octets(),
        IpAddr::V6(address) => address.octets(),
    }
}

/// Replaces both MAC addresses.
pub(super) fn set_macs(packet: &mut [u8], macs: [Mac; 2]) {
    packet[..6].copy_from_slice(&macs[0]);
    packet[6..12].copy_from_slice(&macs[1]);
}

/// The ends of a synthetic packet. Programs never turn it into anything but IP.
pub(super) fn ends(packet: &[u8]) -> Ends {
    let ip = IpHeader::parse(packet).ok().flatten().unwrap_or_default();
    let tuple = matches!(ip.proto, PROTO_TCP | PROTO_UDP | PROTO_SCTP)
        .then(|| Flow::parse(packet, &ip).tuple);
    let [from, to] = tuple.map_or([0; 2], |tuple| [tuple.src_port.get(), tuple.dst_port.get()]);
    Ends {
        source: SocketAddr::new(ip.src.into(), from),
        destination: SocketAddr::new(ip.dst.into(), to),
        proto: ip.proto,
        mac: packet.first_chunk().copied().unwrap_or_default(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packets_have_the_ends_that_they_were_made_with() {
        for (source, destination) in [
            ("10.42.0.2:40000", "10.96.0.10:80"),
            ("[fd00::2]:40000", "[fd00::9]:53"),
        ] {
            let source = source.parse().unwrap();
            let destination = destination.parse().unwrap();
            for proto in [PROTO_TCP, PROTO_UDP] {
                let packet = make([[1; 6], [2; 6]], source, destination, proto);
                assert_eq!(
                    ends(&packet),
                    Ends {
                        source,
                        destination,
                        proto,
                        mac: [1; 6]
                    }
                );
            }
        }
    }
}
