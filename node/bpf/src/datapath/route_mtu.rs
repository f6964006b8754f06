//! The MTUs of the node's IPv6 routes (ADR 84).

use std::collections::HashMap;

use skep_abi::{CONFIG, Ip, ROUTE_MTU, RouteKey, RoutePrefix};
use skep_netmodel::{NextHop, RouteMtu};

use crate::datapath::Datapath;
use crate::error::Error;

impl Datapath {
    /// Replaces the MTUs of IPv6 routes in the kernel with these.
    ///
    /// # Errors
    /// The map is full, or cannot be written. The call can be repeated.
    pub fn sync_route_mtus(&self, routes: &[RouteMtu]) -> Result<(), Error> {
        let mut state = self.state();
        let inspector = self.inspect();
        let table = &inspector.maps[ROUTE_MTU];
        state.config.route_mtu_min = routes
            .iter()
            .filter_map(|route| route.mtu)
            .min()
            .map_or(0, |mtu| mtu.try_into().unwrap_or(u16::MAX));
        inspector.maps[CONFIG].put(&0, &state.config)?;
        let mut missing: HashMap<RoutePrefix, u32> = routes.iter().map(row).collect();

        for (key, mtu) in table.dump()? {
            match missing.get(&key) {
                // The kernel has this route already.
                Some(&wanted) if wanted == mtu => drop(missing.remove(&key)),
                Some(_) => {}
                None => drop(table.delete(&key)?),
            }
        }

        // Longer prefixes come first, so that a new MTU never applies to a route that overrides it.
        let mut missing: Vec<_> = missing.into_iter().collect();
        missing.sort_unstable_by_key(|(key, _)| std::cmp::Reverse(key.bits));
        missing
            .iter()
            .try_for_each(|(key, mtu)| table.put(key, mtu))
    }
}

fn row(route: &RouteMtu) -> (RoutePrefix, u32) {
    let NextHop {
        ifindex,
        metric,
        gateway,
    } = route.hop;
    let key = RouteKey {
        ifindex,
        metric,
        gateway: gateway.map_or(Ip::NONE, Ip::from),
        dst: route.prefix.network().into(),
    };
    let bits = RouteKey::NEXT_HOP_BITS + u32::from(route.prefix.prefix_len());
    (RoutePrefix { bits, key }, route.mtu.unwrap_or(0))
}
