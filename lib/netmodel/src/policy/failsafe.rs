//! The ports of a node that no NodeNetworkPolicy closes.

use crate::encryption::wireguard_ports;
use crate::policy::{Direction, Ports};

const TCP: u8 = 6;
const UDP: u8 = 17;

/// In both directions: BGP, BFD, the store, the API server and the kubelet.
const BOTH: [(u8, u16); 6] = [
    (TCP, 179),
    (UDP, 3784),
    (TCP, 2379),
    (TCP, 2380),
    (TCP, 6443),
    (TCP, 10250),
];
/// SSH, and the clients of DHCP and DHCPv6.
const INGRESS: [(u8, u16); 3] = [(TCP, 22), (UDP, 68), (UDP, 546)];
/// DNS, and the servers of DHCP and DHCPv6.
const EGRESS: [(u8, u16); 4] = [(TCP, 53), (UDP, 53), (UDP, 67), (UDP, 547)];

/// The failsafe ports that depend on a node's settings.
#[derive(Clone, Debug)]
pub struct Failsafe {
    /// TCP ports that differ from the defaults.
    pub tcp: Vec<u16>,
    /// The tunnel's UDP port.
    pub tunnel: u16,
}

impl Default for Failsafe {
    fn default() -> Self {
        Self {
            tcp: Vec::new(),
            tunnel: 8472,
        }
    }
}

/// The failsafe ports of a direction. `more` are the TCP ports of servers.
pub(crate) fn failsafe(
    direction: Direction,
    node: &Failsafe,
    more: impl Iterator<Item = u16>,
) -> impl Iterator<Item = Ports> {
    let of_direction: &[(u8, u16)] = match direction {
        Direction::Ingress => &INGRESS,
        Direction::Egress => &EGRESS,
    };
    let fixed = BOTH.iter().chain(of_direction).copied();
    let tunnels = wireguard_ports()
        .chain([node.tunnel])
        .map(|port| (UDP, port));
    let servers = more.chain(node.tcp.iter().copied()).map(|port| (TCP, port));

    let all = fixed.chain(tunnels).chain(servers);
    all.map(|(proto, port)| Ports::single(proto, port))
}
