//! The source ports that a new connection tries (ADR 222).

use skep_abi::{Be16, Config, SCOPE_EXTERNAL, SvcKey, Tuple};

use crate::maglev::{flow_hash, scale};

/// Ports tried for a new connection. At 90 % port usage towards a destination, one in twelve needs
/// the reserve.
pub const PORT_TRIES: u32 = 32;
/// After this number of tries, ports come from the source's share of the reserve.
const TRIES_COMMON: u32 = 24;
/// A source can use one port in each group of this size in the reserve.
const GROUP_BITS: u32 = 4;
/// Smaller ranges have no reserve.
const RESERVE_SPAN_MIN: u32 = 1_024;

/// The port of the SNAT range for an attempt. For a client of a Service, the first is always the
/// same, so that a connection whose entry is gone gets it again.
///
/// The last eighth of the range is a reserve, which keeps one source from taking all ports towards
/// a destination. Two sources have the same port in about every sixteenth of its groups.
#[inline(always)]
pub fn snat_port(config: &Config, client: &Tuple, is_for_service: bool, attempt: u32, random: u32) -> Be16 {
    const FACTOR: u32 = 0x9e37_79b1;
    let span = u32::from(config.nat_port_max.saturating_sub(config.nat_port_min)) + 1;
    let groups = if span < RESERVE_SPAN_MIN { 0 } else { span >> (3 + GROUP_BITS) };
    let common = span - (groups << GROUP_BITS);
    let offset = if attempt == 0 && is_for_service {
        let to = SvcKey { addr: client.dst, port: client.dst_port, proto: client.proto, scope: SCOPE_EXTERNAL };
        // Linux connects from even ports. The range is larger, so a client's ports do not collide.
        let own = u32::from(client.src_port.get().rotate_right(1));
        ((flow_hash(&to, &client.src, Be16::new(0)) >> 16) + own) % common.max(1)
    } else if attempt < TRIES_COMMON || groups == 0 {
        scale(random, common)
    } else {
        let (group, [a, b, c, d]) = (scale(random, groups), client.src.words());
        let mixed = (a ^ b ^ c ^ d ^ group.wrapping_mul(FACTOR)).wrapping_mul(FACTOR);
        common + (group << GROUP_BITS) + ((mixed ^ mixed >> 16).wrapping_mul(FACTOR) >> (32 - GROUP_BITS))
    };
    Be16::new(config.nat_port_min.wrapping_add(offset as u16))
}

#[cfg(test)]
mod tests {
    extern crate std;

    use std::collections::BTreeSet;

    use skep_abi::Ip4;

    use super::*;

    fn port(host: u8, own: u16, is_for_service: bool, attempt: u32, random: u32) -> u16 {
        let config = Config { nat_port_min: 11_000, nat_port_max: 29_999, ..Config::default() };
        let client = Tuple { src: Ip4([10, 42, 0, host]).into(), src_port: Be16::new(own), ..Tuple::default() };
        let port = snat_port(&config, &client, is_for_service, attempt, random).get();
        assert!((11_000..=29_999).contains(&port));
        port
    }

    #[test]
    fn the_connections_of_one_client_have_different_first_ports_that_never_change() {
        let ports = |random| (32_768..61_000).step_by(2).map(move |own| port(1, own, true, 0, random));
        assert!(ports(0).eq(ports(u32::MAX)));
        assert_eq!(ports(0).collect::<BTreeSet<_>>().len(), ports(0).count());
    }

    #[test]
    fn a_pod_does_not_choose_the_nodes_port() {
        assert_eq!(port(1, 40_000, false, 0, 7 << 20), port(2, 12_345, false, 0, 7 << 20));
    }

    #[test]
    fn a_few_pods_do_not_take_all_ports_towards_a_destination() {
        let reachable = |host| {
            let both =
                move |random: u32| [0, PORT_TRIES - 1].map(|attempt| port(host, 1, false, attempt, random << 17));
            (0..1 << 15).flat_map(both)
        };
        let taken: BTreeSet<u16> = (1..=4).flat_map(reachable).collect();
        assert!(reachable(5).filter(|port| !taken.contains(port)).collect::<BTreeSet<_>>().len() > 90);
    }
}
