//! The source ports that a new connection tries (ADR 222).

use skep_abi::{Be16, Config, CtKind, SCOPE_EXTERNAL, SvcKey, Tuple};

use crate::maglev::{flow_hash, scale};

/// Ports tried for a new connection. At 90 % port usage towards a destination, one in twelve needs
/// the reserve.
pub const PORT_TRIES: u32 = 32;
/// After this number of tries, ports come from the source's share of the reserve.
const TRIES_COMMON: u32 = 24;
/// A source can use one port in each group of this size in the reserve.
const GROUP_BITS: u32 = 4;
/// Keeps the reserve of the default range above the ephemeral ports of Linux.
const GROUPS_MAX: u32 = 256;
/// Smaller ranges have no reserve.
const RESERVE_SPAN_MIN: u32 = 1_024;
/// Lower ports are privileged. Some servers, such as NFS, accept no others.
pub const UNPRIVILEGED: u16 = 1_024;
/// The ports for flows that are not masqueraded, if the SNAT range has them all. They are below
/// node ports and ephemeral ports, because not all direct flows to a backend pass a program.
const SERVICE_PORTS: (u16, u16) = (11_000, 29_999);

/// The first and last port from which a connection of an unprivileged client gets its own.
#[inline(always)]
pub fn snat_range(config: &Config, kind: CtKind) -> (u16, u16) {
    let first = config.nat_port_min;
    let last = config.nat_port_max;
    let is_narrowed =
        kind != CtKind::MASQUERADE && first <= SERVICE_PORTS.0 && SERVICE_PORTS.1 <= last;
    if is_narrowed {
        SERVICE_PORTS
    } else {
        (first, last)
    }
}

/// Whether a masqueraded connection may keep its client's port. A client that `is_busy` with many
/// connections must leave the reserve alone.
#[inline(always)]
pub fn may_keep_port(config: &Config, port: u16, is_busy: bool) -> bool {
    let first = config.nat_port_min;
    let last = config.nat_port_max;
    // An echo with the identifier 0 has the tuple of all other ICMP messages.
    (1..UNPRIVILEGED).contains(&port)
        || (first <= port
            && port <= last
            && (!is_busy || u32::from(port - first) < divide(first, last).0))
}

/// The number of common ports in a range, and of groups in the reserve after them.
#[inline(always)]
fn divide(first: u16, last: u16) -> (u32, u32) {
    let span = u32::from(last.saturating_sub(first)) + 1;
    let groups = if span < RESERVE_SPAN_MIN {
        0
    } else {
        (span >> (3 + GROUP_BITS)).min(GROUPS_MAX)
    };
    (span - (groups << GROUP_BITS), groups)
}

/// The source port for an attempt. For a client of a Service, the first is always the same, so that
/// a connection whose entry is gone gets it again.
///
/// A privileged port stays in its class, as in netfilter's `nf_nat_l4proto_unique_tuple`. Only a
/// Service's clients leave the class when it is full.
///
/// The end of the range is a reserve, which keeps one source from taking all ports towards a
/// destination. Two sources have the same port in about every sixteenth of its groups.
#[inline(always)]
pub fn snat_port(config: &Config, client: &Tuple, kind: CtKind, attempt: u32, random: u32) -> Be16 {
    const FACTOR: u32 = 0x9e37_79b1;
    let is_for_service = kind == CtKind::SERVICE;
    // The identifier of an echo has no class.
    let has_class = client.dst_port.get() != 0 && (!is_for_service || attempt < TRIES_COMMON / 2);
    let (first, last) = match client.src_port.get() {
        ..512 if has_class => (1, 511),
        ..UNPRIVILEGED if has_class => (600, UNPRIVILEGED - 1),
        _ => snat_range(config, kind),
    };
    let (common, groups) = divide(first, last);
    let offset = if attempt == 0 && is_for_service {
        let to = SvcKey {
            addr: client.dst,
            port: client.dst_port,
            proto: client.proto,
            scope: SCOPE_EXTERNAL,
        };
        // Linux connects from even ports. The range is larger, so a client's ports do not collide.
        let own = u32::from(client.src_port.get().rotate_right(1));
        ((flow_hash(&to, &client.src, Be16::new(0)) >> 16) + own) % common.max(1)
    } else if attempt < TRIES_COMMON || groups == 0 {
        scale(random, common)
    } else {
        let group = scale(random, groups);
        let [a, b, c, d] = client.src.words();
        let mixed = (a ^ b ^ c ^ d ^ group.wrapping_mul(FACTOR)).wrapping_mul(FACTOR);
        common
            + (group << GROUP_BITS)
            + ((mixed ^ mixed >> 16).wrapping_mul(FACTOR) >> (32 - GROUP_BITS))
    };
    Be16::new(first.wrapping_add(offset as u16))
}

#[cfg(test)]
mod tests {
    extern crate std;

    use std::collections::BTreeSet;

    use skep_abi::Ip4;

    use super::*;

    fn port(host: u8, own: u16, is_for_service: bool, attempt: u32, random: u32) -> u16 {
        let config = Config {
            nat_port_min: 11_000,
            nat_port_max: 29_999,
            ..Config::default()
        };
        let client = Tuple {
            src: Ip4([10, 42, 0, host]).into(),
            src_port: Be16::new(own),
            ..Tuple::default()
        };
        let kind = if is_for_service {
            CtKind::SERVICE
        } else {
            CtKind::MASQUERADE
        };
        let port = snat_port(&config, &client, kind, attempt, random).get();
        assert!((11_000..=29_999).contains(&port));
        port
    }

    #[test]
    fn the_connections_of_one_client_have_different_first_ports_that_never_change() {
        let ports = |random| {
            (32_768..61_000)
                .step_by(2)
                .map(move |own| port(1, own, true, 0, random))
        };
        assert!(ports(0).eq(ports(u32::MAX)));
        assert_eq!(ports(0).collect::<BTreeSet<_>>().len(), ports(0).count());
    }

    #[test]
    fn only_a_busy_pod_loses_its_port_in_the_reserve() {
        let config = Config {
            nat_port_min: 1_024,
            nat_port_max: u16::MAX,
            ..Config::default()
        };
        assert!((0..=u16::MAX).all(|port| may_keep_port(&config, port, false) == (port != 0)));
        assert_eq!(
            (1..=u16::MAX).find(|port| !may_keep_port(&config, *port, true)),
            Some(61_440)
        );
    }

    #[test]
    fn a_few_pods_do_not_take_all_ports_towards_a_destination() {
        let reachable = |host| {
            let both = move |random: u32| {
                [0, PORT_TRIES - 1].map(|attempt| port(host, 1, false, attempt, random << 17))
            };
            (0..1 << 15).flat_map(both)
        };
        let taken: BTreeSet<u16> = (1..=4).flat_map(reachable).collect();
        assert!(
            reachable(5)
                .filter(|port| !taken.contains(port))
                .collect::<BTreeSet<_>>()
                .len()
                > 90
        );
    }
}
