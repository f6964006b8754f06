//! The ports of a node that no NodeNetworkPolicy closes.

use crate::encryption::wireguard_ports;
use crate::policy::{Direction, Ports};

const TCP: u8 = 6;
const UDP: u8 = 17;

/// In both directions: BGP, BFD, the store, the API server, the kubelet and the tunnel.
const BOTH: [(u8, u16); 7] =
    [(TCP, 179), (UDP, 3784), (TCP, 2379), (TCP, 2380), (TCP, 6443), (TCP, 10250), (UDP, 8472)];
/// SSH, and the clients of DHCP and DHCPv6.
const INGRESS: [(u8, u16); 3] = [(TCP, 22), (UDP, 68), (UDP, 546)];
/// DNS, and the servers of DHCP and DHCPv6.
const EGRESS: [(u8, u16); 4] = [(TCP, 53), (UDP, 53), (UDP, 67), (UDP, 547)];

/// The failsafe ports of a direction. `more` are TCP ports that differ from the defaults.
pub(crate) fn failsafe(direction: Direction, more: impl Iterator<Item = u16>) -> impl Iterator<Item = Ports> {
    let own: &[(u8, u16)] = if direction == Direction::Ingress { &INGRESS } else { &EGRESS };
    let all = BOTH.iter().chain(own).copied().chain(wireguard_ports().map(|port| (UDP, port)));
    all.chain(more.map(|port| (TCP, port))).map(|(proto, port)| Ports { proto, port, bits: 16 })
}
