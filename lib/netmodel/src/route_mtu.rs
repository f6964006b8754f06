//! The MTUs of a node's IPv6 routes, in the form in which the datapath finds them (ADR 84).
//!
//! A route lookup tells a program the next hop, but not the prefix or the table that matched. The
//! route is thus the longest matching one among those with this next hop.

use std::collections::BTreeMap;
use std::iter::successors;
use std::net::Ipv6Addr;

use ipnet::Ipv6Net;

/// The kernel forwards packets of this size whatever a route's MTU is.
const IPV6_MTU_MIN: u32 = 1_280;

/// The result of a route lookup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct NextHop {
    /// Index of the outgoing interface.
    pub ifindex: u32,
    /// The route's metric.
    pub metric: u32,
    /// The gateway; `None` if the destination is a neighbor.
    pub gateway: Option<Ipv6Addr>,
}

/// An IPv6 route with one next hop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RouteMtu {
    /// The next hop.
    pub hop: NextHop,
    /// The destination.
    pub prefix: Ipv6Net,
    /// The MTU, if the route has one.
    pub mtu: Option<u32>,
}

/// Merges routing tables, and keeps the routes that have an MTU or override one that has. If
/// several tables reach a destination by the same next hop, the smallest of their MTUs applies.
#[must_use]
pub fn plan_route_mtus<Table: Ord>(routes: &[(Table, RouteMtu)]) -> Vec<RouteMtu> {
    let mut by_hop: BTreeMap<NextHop, BTreeMap<Ipv6Net, Vec<_>>> = BTreeMap::new();
    // A next hop needs entries only if one of its routes has an MTU.
    by_hop.extend(
        routes
            .iter()
            .filter(|(_, route)| route.mtu.is_some())
            .map(|(_, route)| (route.hop, BTreeMap::new())),
    );
    for (table, route) in routes {
        if let Some(prefixes) = by_hop.get_mut(&route.hop) {
            prefixes
                .entry(route.prefix.trunc())
                .or_default()
                .push((table, route.mtu));
        }
    }

    let mut planned = Vec::new();
    for (&hop, prefixes) in &by_hop {
        for &prefix in prefixes.keys() {
            let mut longest = BTreeMap::new();
            let mut is_relevant = false;
            for &(table, mtu) in successors(Some(prefix), Ipv6Net::supernet)
                .filter_map(|net| prefixes.get(&net))
                .flatten()
            {
                // Supernets come from the longest to the shortest, so a table's first route is its
                // match.
                longest.entry(table).or_insert(mtu);
                is_relevant |= mtu.is_some();
            }
            // A route without an MTU is kept if it overrides a shorter one that has one.
            if is_relevant {
                let mtu = longest
                    .into_values()
                    .flatten()
                    .min()
                    .map(|mtu| mtu.max(IPV6_MTU_MIN));
                planned.push(RouteMtu { hop, prefix, mtu });
            }
        }
    }
    planned
}

#[cfg(test)]
mod tests {
    use super::{NextHop, RouteMtu, plan_route_mtus};

    fn route(prefix: &str, mtu: Option<u32>) -> RouteMtu {
        RouteMtu {
            hop: NextHop {
                ifindex: 2,
                metric: 1_024,
                gateway: None,
            },
            prefix: prefix.parse().unwrap(),
            mtu,
        }
    }

    #[test]
    fn a_route_overrides_only_those_of_its_table() {
        let routes = [
            (1, route("::/0", None)),
            (1, route("fd00::/16", Some(1_400))),
            (1, route("fd00:1::/32", None)),
            (2, route("fd00:2::/32", None)),
            (2, route("fd00:3::/32", Some(1_000))),
        ];
        let planned = [
            route("fd00::/16", Some(1_400)),
            route("fd00:1::/32", None),
            route("fd00:2::/32", Some(1_400)),
            route("fd00:3::/32", Some(1_280)),
        ];
        assert_eq!(plan_route_mtus(&routes), planned);
    }
}
