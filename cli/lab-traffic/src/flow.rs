//! The address, port and initial sequence numbers of a flow, which all follow from its number.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

/// Clients have the first ephemeral port of Linux, or a higher one.
const FIRST_PORT: u16 = 32_768;
/// Ports of a client address.
const PORTS: u16 = 32_768;
/// An odd number, which scatters consecutive numbers over 32 bits.
const SCATTER: u32 = 0x9e37_79b1;

/// A client's connection. Real and forged ones each have 65,536 source addresses, which take turns.
/// They are in 198.18.0.0/15 (RFC 2544), or each in a /64 of 2001:db8::/47 (RFC 3849).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Flow {
    /// Below 2³¹.
    pub(crate) number: u32,
    /// Whether no host has the source address.
    pub(crate) is_forged: bool,
}

impl Flow {
    pub(crate) fn real(number: u32) -> Self {
        Self {
            number,
            is_forged: false,
        }
    }

    /// The flow of a client's address and port; `None` if they are no client's.
    pub(crate) fn of(client: SocketAddr) -> Option<Self> {
        let (is_forged, host) = match client.ip() {
            IpAddr::V4(ip) => (ip.octets()[1] == 19, ip.to_bits() as u16),
            IpAddr::V6(ip) => (ip.segments()[2] == 1, ip.segments()[3]),
        };
        let turn = client.port().wrapping_sub(port_offset(host)) % PORTS;
        let flow = Self {
            number: u32::from(turn) << 16 | u32::from(host),
            is_forged,
        };
        (flow.client(client.is_ipv4()) == client).then_some(flow)
    }

    pub(crate) fn client(self, is_ipv4: bool) -> SocketAddr {
        let host = self.number as u16;
        let turn = (self.number >> 16) as u16;
        let ip = if is_ipv4 {
            let [high, low] = host.to_be_bytes();
            Ipv4Addr::new(198, 18 + u8::from(self.is_forged), high, low).into()
        } else {
            Ipv6Addr::new(0x2001, 0xdb8, self.is_forged.into(), host, 0, 0, 0, 1).into()
        };
        SocketAddr::new(
            ip,
            FIRST_PORT + port_offset(host).wrapping_add(turn) % PORTS,
        )
    }

    /// The sequence number of the client's SYN.
    pub(crate) fn isn(self) -> u32 {
        self.number.wrapping_mul(SCATTER)
    }
}

/// The sequence number of a backend's SYN. Because it depends on the addresses and ports that the
/// backend sees, a segment of another connection acknowledges the wrong number.
pub(crate) fn backend_isn(remote: SocketAddr, local: SocketAddr) -> u32 {
    let mut hasher = DefaultHasher::new();
    (remote, local).hash(&mut hasher);
    hasher.finish() as u32
}

/// Hosts start at different ports, so a balancer that tries the client's port first has no more
/// collisions than on a real network.
fn port_offset(host: u16) -> u16 {
    (u32::from(host).wrapping_mul(SCATTER) >> 16) as u16
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flow_is_found_by_its_address_and_port() {
        for number in [0, 1, 65_535, 65_536, 1_000_000, u32::MAX >> 1] {
            for (is_forged, is_ipv4) in [(false, false), (false, true), (true, false), (true, true)]
            {
                let flow = Flow { number, is_forged };
                assert_eq!(Flow::of(flow.client(is_ipv4)), Some(flow));
            }
        }
        for other in ["198.20.0.1:40000", "198.18.0.1:80", "[2001:db8::2]:40000"] {
            assert_eq!(Flow::of(other.parse().unwrap()), None, "{other}");
        }
    }
}
