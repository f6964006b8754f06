//! The source ports that a new connection tries, and those that it may reuse (ADR 222, 374).

use skep_abi::{
    Be16, CT_TICK_BITS, Config, CtKind, CtState, CtStatus, SCOPE_EXTERNAL, SvcKey, Tuple,
};

use crate::conntrack::{is_closed, is_tentative};
use crate::maglev::{flow_hash, scale};

/// Ports tried for a new connection. At 90 % port usage towards a destination, one in 25,000 finds
/// no free one outside the reserve.
pub const PORT_TRIES: u32 = 4 * TRIES_PER_ROUND;
/// The tries of a round, which ends with some in the reserve.
const TRIES_PER_ROUND: u32 = 32;
/// After this number of a round's tries, ports come from the source's share of the reserve.
pub const TRIES_COMMON: u32 = 24;
/// After this number of tries, [`PortRange::QuietFirst`] is the whole range.
const TRIES_QUIET: u32 = 4;
/// A source can use one port in each group of this size in the reserve.
const GROUP_BITS: u32 = 4;
/// Keeps the reserve of the default range above the ephemeral ports of Linux.
const GROUPS_MAX: u32 = 256;
/// Smaller ranges have no reserve.
const RESERVE_SPAN_MIN: u32 = 1_024;
/// Lower ports are privileged. Some servers, such as NFS, accept no others.
pub const UNPRIVILEGED: u16 = 1_024;
/// The reserve of both classes of privileged ports. It is below the ports that Linux's RPC clients
/// bind (`sunrpc.min_resvport`).
const PRIVILEGED_RESERVE: (u16, u16) = (600, 663);
/// [`GROUP_BITS`] for that reserve.
const PRIVILEGED_GROUP_BITS: u32 = 3;
/// Ports that sockets rarely have, because they are below node ports and ephemeral ports.
const QUIET_PORTS: (u16, u16) = (11_000, 29_999);
/// Linux keeps a socket in `TIME_WAIT` for a minute, and its timer may be four seconds late.
const TIME_WAIT_TICKS: i32 = (65_000_000_000_u64 >> CT_TICK_BITS) as i32;

/// The part of the SNAT range from which a connection of an unprivileged client gets its port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PortRange {
    /// All of it.
    Whole,
    /// The quiet ports, and the others when those get scarce.
    QuietFirst,
    /// Only the quiet ports, because the programs cannot see all flows with the same addresses.
    Quiet,
}

/// The harm of giving a connection's port to a new one. The order is that of preference.
#[repr(transparent)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReuseCost(u32);

impl ReuseCost {
    /// Both ends have forgotten the connection.
    pub const NONE: Self = Self(0);
    /// The connection is not established yet, and would fail.
    pub const TENTATIVE: Self = Self(u32::MAX - 1);
    /// The connection keeps its port.
    pub const FORBIDDEN: Self = Self(u32::MAX);

    /// The cost for a connection. Between [`Self::NONE`] and [`Self::TENTATIVE`], it is the ticks
    /// for which the server may still be in `TIME_WAIT`, and ignore the SYN of another client.
    #[inline(always)]
    pub fn of(status: CtStatus, now: u32, evicts_tentative: bool) -> Self {
        if status.state == CtState::TIME_WAIT {
            let idle = now.wrapping_sub(status.seen).cast_signed();
            Self(TIME_WAIT_TICKS.wrapping_sub(idle).max(0).cast_unsigned())
        } else if is_closed(status.state) {
            Self::NONE
        } else if evicts_tentative && is_tentative(status.state) {
            Self::TENTATIVE
        } else {
            Self::FORBIDDEN
        }
    }

    /// Whether the connection is closed, but its server may still be in `TIME_WAIT`.
    #[inline(always)]
    pub const fn is_early(self) -> bool {
        Self::NONE.0 < self.0 && self.0 < Self::TENTATIVE.0
    }

    /// Whether this is the smaller harm.
    #[inline(always)]
    pub const fn is_below(self, other: Self) -> bool {
        self.0 < other.0
    }
}

/// Whether a port is one that sockets rarely have.
#[inline(always)]
pub const fn is_quiet_port(port: u16) -> bool {
    QUIET_PORTS.0 <= port && port <= QUIET_PORTS.1
}

/// Whether [`PortRange::QuietFirst`] gives a port even while most others are free.
pub fn is_tried_first(config: &Config, port: u16) -> bool {
    let (first, last) = snat_range(config, PortRange::QuietFirst, 0);
    (first..=last).contains(&port)
}

/// The first and last port for an attempt. A SNAT range that lacks some quiet ports is used whole.
#[inline(always)]
fn snat_range(config: &Config, range: PortRange, attempt: u32) -> (u16, u16) {
    let first = config.nat_port_min;
    let last = config.nat_port_max;
    let wants_quiet = match range {
        PortRange::Whole => false,
        PortRange::QuietFirst => attempt < TRIES_QUIET,
        PortRange::Quiet => true,
    };
    if wants_quiet && first <= QUIET_PORTS.0 && QUIET_PORTS.1 <= last {
        QUIET_PORTS
    } else {
        (first, last)
    }
}

/// Whether a masqueraded connection may keep its client's port. A client that `is_busy` with many
/// connections must leave the reserve alone. The privileged reserve is so small that all must.
#[inline(always)]
pub fn may_keep_port(config: &Config, port: u16, is_busy: bool) -> bool {
    let first = config.nat_port_min;
    let last = config.nat_port_max;
    // An echo with the identifier 0 has the tuple of all other ICMP messages.
    if (1..UNPRIVILEGED).contains(&port) {
        return port < PRIVILEGED_RESERVE.0 || PRIVILEGED_RESERVE.1 < port;
    }
    first <= port && port <= last && (!is_busy || u32::from(port - first) < divide(first, last).0)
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
/// A privileged port stays in its class, as in netfilter's `nf_nat_l4proto_unique_tuple`. When that
/// is full, a Service's clients get unprivileged ports, and others those of the privileged reserve.
///
/// The end of the range is a reserve too. A reserve keeps one source from taking all ports towards
/// a destination. `namespace` is a hash of the client's namespace, or 0 if that is unknown.
#[inline(always)]
pub fn snat_port(
    config: &Config,
    client: &Tuple,
    namespace: u32,
    kind: CtKind,
    range: PortRange,
    attempt: u32,
    random: u32,
) -> Be16 {
    let is_for_service = kind == CtKind::SERVICE;
    let is_common = attempt % TRIES_PER_ROUND < TRIES_COMMON;
    let reserved = |groups: u32, bits: u32| {
        if kind == CtKind::REMAPPED {
            // The flow keeps its own address, so it needs no share.
            scale(random, groups << bits)
        } else {
            own_port_in_group(client, namespace, scale(random, groups), bits)
        }
    };

    // The identifier of an echo has no class.
    let has_class = client.dst_port.get() != 0 && (!is_for_service || attempt < TRIES_COMMON);
    let (first, last) = match client.src_port.get() {
        ..UNPRIVILEGED if has_class && !is_common => {
            let len = u32::from(PRIVILEGED_RESERVE.1 - PRIVILEGED_RESERVE.0) + 1;
            let offset = reserved(len >> PRIVILEGED_GROUP_BITS, PRIVILEGED_GROUP_BITS);
            return Be16::new(PRIVILEGED_RESERVE.0.wrapping_add(offset as u16));
        }
        ..512 if has_class => (1, 511),
        ..UNPRIVILEGED if has_class => (PRIVILEGED_RESERVE.1 + 1, UNPRIVILEGED - 1),
        _ => snat_range(config, range, attempt),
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
    } else if is_common || groups == 0 {
        scale(random, common)
    } else {
        common + reserved(groups, GROUP_BITS)
    };
    Be16::new(first.wrapping_add(offset as u16))
}

/// The offset in a reserve of the one port that a client may use in a group of `1 << bits`. Every
/// second group is shared out by namespace, so that many pods of one tenant do not take them all.
#[inline(always)]
fn own_port_in_group(client: &Tuple, namespace: u32, group: u32, bits: u32) -> u32 {
    const FACTOR: u32 = 0x9e37_79b1;
    let [a, b, c, d] = client.src.words();
    let owner = if namespace != 0 && group & 1 == 0 {
        namespace
    } else {
        a ^ b ^ c ^ d
    };
    let mixed = (owner ^ group.wrapping_mul(FACTOR)).wrapping_mul(FACTOR);
    (group << bits) + ((mixed ^ mixed >> 16).wrapping_mul(FACTOR) >> (32 - bits))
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
        let port = snat_port(&config, &client, 0, kind, PortRange::Whole, attempt, random).get();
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
    fn only_later_tries_leave_the_quiet_ports() {
        let config = Config {
            nat_port_min: 1_024,
            nat_port_max: u16::MAX,
            ..Config::default()
        };
        let client = Tuple {
            src_port: Be16::new(40_000),
            ..Tuple::default()
        };
        let is_quiet = |range, attempt| {
            let port = snat_port(
                &config,
                &client,
                0,
                CtKind::SERVICE,
                range,
                attempt,
                u32::MAX,
            );
            is_quiet_port(port.get())
        };

        for attempt in 0..=PORT_TRIES {
            assert!(is_quiet(PortRange::Quiet, attempt));
            assert_eq!(
                is_quiet(PortRange::QuietFirst, attempt),
                attempt < TRIES_QUIET
            );
        }
    }

    #[test]
    fn the_port_that_its_server_forgets_first_is_reused_first() {
        const NOW: u32 = 1_000;
        let cost = |state, idle_s: u64, evicts_tentative| {
            let status = CtStatus {
                state,
                seen: NOW - ((idle_s * 1_000_000_000) >> CT_TICK_BITS) as u32,
                ..CtStatus::default()
            };
            ReuseCost::of(status, NOW, evicts_tentative)
        };

        let rising = [
            cost(CtState::TIME_WAIT, 70, true),
            cost(CtState::TIME_WAIT, 60, true),
            cost(CtState::TIME_WAIT, 0, true),
            cost(CtState::SYN_RECV, 0, true),
            cost(CtState::ESTABLISHED, 200, true),
        ];
        assert!(rising.is_sorted_by(|a, b| a.is_below(*b)));
        assert_eq!(
            rising.map(ReuseCost::is_early),
            [false, true, true, false, false]
        );
        assert_eq!(cost(CtState::CLOSE, 0, false), ReuseCost::NONE);
        assert_eq!(cost(CtState::SYN_RECV, 0, false), ReuseCost::FORBIDDEN);
    }

    #[test]
    fn only_a_busy_pod_loses_its_port_in_the_reserve() {
        let config = Config {
            nat_port_min: 1_024,
            nat_port_max: u16::MAX,
            ..Config::default()
        };
        let is_free = |port| !matches!(port, 0 | 600..=663);
        assert!((0..=u16::MAX).all(|port| may_keep_port(&config, port, false) == is_free(port)));
        assert_eq!(
            (UNPRIVILEGED..=u16::MAX).find(|port| !may_keep_port(&config, *port, true)),
            Some(61_440)
        );
    }

    #[test]
    fn many_pods_of_a_namespace_leave_privileged_ports_to_another() {
        let reserved = |host, namespace| {
            let client = Tuple {
                src: Ip4([10, 42, 0, host]).into(),
                src_port: Be16::new(700),
                dst_port: Be16::new(2_049),
                ..Tuple::default()
            };
            (0..8).map(move |group| {
                let port = snat_port(
                    &Config::default(),
                    &client,
                    namespace,
                    CtKind::MASQUERADE,
                    PortRange::Whole,
                    TRIES_COMMON,
                    group << 29,
                );
                port.get()
            })
        };
        let taken: BTreeSet<u16> = (1..=200).flat_map(|host| reserved(host, 1)).collect();
        assert!(taken.iter().all(|port| (600..=663).contains(port)));
        assert!(reserved(201, 2).any(|port| !taken.contains(&port)));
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
