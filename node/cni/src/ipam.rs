//! Allocates addresses from the node's pod CIDRs. Pure: the caller reports every lease.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;

/// SNAT addresses take at most one in 2⁴ addresses of a pod CIDR.
const SNAT_SHARE_BITS: u8 = 4;

/// The end of a pod CIDR that is reserved for `count` SNAT addresses, or for fewer if the CIDR is
/// small (ADR 375).
pub(crate) fn snat_reserve(range: IpNet, count: u8) -> Option<IpNet> {
    let host_bits = range.max_prefix_len() - range.prefix_len();
    let bits = (count.checked_ilog2()? as u8).min(host_bits.checked_sub(SNAT_SHARE_BITS)?);
    let reserve = IpNet::new(range.broadcast(), range.max_prefix_len() - bits).ok()?;
    Some(reserve.trunc())
}

/// The largest prefix at the end of a reserve in which no pod has an address. A pod may be older
/// than the reserve.
pub(crate) fn free_end(reserve: IpNet, taken: &[IpAddr]) -> Option<IpNet> {
    (reserve.prefix_len()..=reserve.max_prefix_len())
        .filter_map(|len| IpNet::new(reserve.broadcast(), len).ok())
        .map(|prefix| prefix.trunc())
        .find(|prefix| !taken.iter().any(|address| prefix.contains(address)))
}

/// The node's pod CIDRs: one, or one of each family. A pod gets an address from each.
#[derive(Debug)]
pub(crate) struct Pools {
    pools: Vec<Pool>,
}

impl Pools {
    /// `last_allocated` holds the addresses that were allocated last, in any order.
    pub(crate) fn new(
        ranges: &[IpNet],
        taken: impl IntoIterator<Item = IpAddr>,
        last_allocated: &[IpAddr],
    ) -> Self {
        let taken: BTreeSet<IpAddr> = taken.into_iter().collect();
        Pools {
            pools: ranges
                .iter()
                .map(|&range| Pool::new(range, &taken, last_allocated))
                .collect(),
        }
    }

    /// Allocates no address of these prefixes, each of which is the end of a range.
    pub(crate) fn reserve(&mut self, reserves: &[IpNet]) {
        for pool in &mut self.pools {
            let reserve = reserves.iter().find(|it| pool.range.contains(*it));
            pool.reserved_from = reserve.map(|it| number(it.network()));
        }
    }

    /// Allocates an address from each range. If a range is full, returns that range and allocates
    /// nothing.
    pub(crate) fn allocate(&mut self) -> Result<Vec<IpAddr>, IpNet> {
        let mut allocated = Vec::new();
        for index in 0..self.pools.len() {
            match self.pools[index].allocate() {
                Some(address) => allocated.push(address),
                None => {
                    self.release(&allocated);
                    return Err(self.pools[index].range);
                }
            }
        }
        Ok(allocated)
    }

    pub(crate) fn release(&mut self, addresses: &[IpAddr]) {
        for pool in &mut self.pools {
            addresses.iter().for_each(|address| pool.release(*address));
        }
    }

    /// The addresses that were allocated last.
    pub(crate) fn last_allocated(&self) -> Vec<IpAddr> {
        self.pools
            .iter()
            .filter_map(|pool| pool.last_allocated.map(|last| pool.address(last)))
            .collect()
    }

    /// The ranges as text, for error messages.
    pub(crate) fn ranges(&self) -> String {
        self.pools
            .iter()
            .map(|pool| pool.range.to_string())
            .collect::<Vec<_>>()
            .join(", ")
    }
}

/// The addresses of one range, as numbers. They are allocated round-robin: an address that was just
/// released is reused last, so that a client that still remembers it does not reach another pod.
#[derive(Debug)]
struct Pool {
    range: IpNet,
    taken: BTreeSet<u128>,
    last_allocated: Option<u128>,
    /// The first address of the reserve at the end of the range.
    reserved_from: Option<u128>,
}

impl Pool {
    fn new(range: IpNet, taken: &BTreeSet<IpAddr>, last_allocated: &[IpAddr]) -> Self {
        let own = |address: &&IpAddr| range.contains(*address);
        let taken = taken.iter().filter(own).copied().map(number).collect();
        Pool {
            range,
            taken,
            last_allocated: last_allocated.iter().find(own).copied().map(number),
            reserved_from: None,
        }
    }

    /// The next free address after the last allocated one.
    fn allocate(&mut self) -> Option<IpAddr> {
        let (first, end) = self.bounds();
        let start = match self.last_allocated {
            Some(last) if (first..end).contains(&last) => last + 1,
            // Wraps around after the last address, and starts anew if the range has changed.
            _ => first,
        };
        let found = (start..=end)
            .chain(first..start)
            .find(|candidate| !self.taken.contains(candidate))?;
        self.taken.insert(found);
        self.last_allocated = Some(found);
        Some(self.address(found))
    }

    fn release(&mut self, address: IpAddr) {
        if self.range.contains(&address) {
            self.taken.remove(&number(address));
        }
    }

    /// The first and the last usable address. A range with enough room leaves out the network
    /// address, and for IPv4 also the broadcast address, because software treats them specially.
    fn bounds(&self) -> (u128, u128) {
        let first = number(self.range.network());
        let last = number(self.range.broadcast());
        let is_v4 = matches!(self.range, IpNet::V4(_));
        // A range of one or two addresses has none to spare (RFC 3021).
        if self.range.max_prefix_len() - self.range.prefix_len() < 2 {
            return (first, last);
        }

        match self.reserved_from {
            Some(reserved) => (first + 1, reserved - 1),
            None => (first + 1, if is_v4 { last - 1 } else { last }),
        }
    }

    fn address(&self, number: u128) -> IpAddr {
        match self.range {
            IpNet::V4(_) => Ipv4Addr::from(number as u32).into(),
            IpNet::V6(_) => Ipv6Addr::from(number).into(),
        }
    }
}

fn number(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => u128::from(u32::from(address)),
        IpAddr::V6(address) => address.into(),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn pools(ranges: &[&str]) -> Pools {
        let ranges: Vec<IpNet> = ranges.iter().map(|range| range.parse().unwrap()).collect();
        Pools::new(&ranges, [], &[])
    }

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn a_released_address_comes_last() {
        let mut pools = pools(&["10.0.0.0/29"]);
        let first = pools.allocate().unwrap();
        assert_eq!(first, [ip("10.0.0.1")]);
        pools.release(&first);
        let rest: Vec<String> = (0..6)
            .map(|_| pools.allocate().unwrap()[0].to_string())
            .collect();
        assert_eq!(
            rest,
            [
                "10.0.0.2", "10.0.0.3", "10.0.0.4", "10.0.0.5", "10.0.0.6", "10.0.0.1"
            ]
        );
        assert_eq!(pools.allocate(), Err("10.0.0.0/29".parse().unwrap()));
    }

    #[test]
    fn the_place_survives_a_restart() {
        let ranges = ["10.0.0.0/29".parse().unwrap(), "fd00::/64".parse().unwrap()];
        let last_allocated = [ip("fd00::8"), ip("10.0.0.2")];
        let mut pools = Pools::new(&ranges, [ip("10.0.0.3"), ip("fd00::9")], &last_allocated);
        assert_eq!(pools.allocate().unwrap(), [ip("10.0.0.4"), ip("fd00::a")]);
        assert_eq!(pools.last_allocated(), [ip("10.0.0.4"), ip("fd00::a")]);
        let mut moved = Pools::new(&["10.1.0.0/29".parse().unwrap()], [], &last_allocated);
        assert_eq!(moved.allocate().unwrap(), [ip("10.1.0.1")]);
    }

    #[test]
    fn a_pod_gets_an_address_of_each_family_or_none_at_all() {
        let mut pools = pools(&["10.0.0.0/30", "fd00::/64"]);
        assert_eq!(pools.allocate().unwrap(), [ip("10.0.0.1"), ip("fd00::1")]);
        assert_eq!(pools.allocate().unwrap(), [ip("10.0.0.2"), ip("fd00::2")]);
        assert_eq!(pools.allocate(), Err("10.0.0.0/30".parse().unwrap()));
        pools.release(&[ip("10.0.0.1"), ip("fd00::1")]);
        assert_eq!(pools.allocate().unwrap(), [ip("10.0.0.1"), ip("fd00::3")]);
    }

    #[test]
    fn the_smallest_ranges_give_all_they_have() {
        let mut one = pools(&["10.0.0.9/32"]);
        assert_eq!(one.allocate().unwrap(), [ip("10.0.0.9")]);
        one.allocate().unwrap_err();
        let mut two = pools(&["255.255.255.254/31"]);
        assert_eq!(two.allocate().unwrap(), [ip("255.255.255.254")]);
        assert_eq!(two.allocate().unwrap(), [ip("255.255.255.255")]);
        two.allocate().unwrap_err();
        let mut six = pools(&["fd00::4/126"]);
        assert_eq!(
            (six.allocate().unwrap(), six.allocate().unwrap()),
            (vec![ip("fd00::5")], vec![ip("fd00::6")])
        );
    }

    #[test]
    fn snat_addresses_take_the_end_of_a_range_and_little_of_a_small_one() {
        let reserve = |range: &str, count| {
            snat_reserve(range.parse().unwrap(), count).map_or(String::new(), |it| it.to_string())
        };
        assert_eq!(reserve("10.0.0.0/24", 4), "10.0.0.252/30");
        assert_eq!(reserve("fd00::/112", 4), "fd00::fffc/126");
        assert_eq!(reserve("10.0.0.0/28", 4), "10.0.0.15/32");
        assert_eq!(reserve("10.0.0.0/29", 4), "");
        assert_eq!(reserve("10.0.0.0/24", 0), "");
    }

    #[test]
    fn no_new_pod_gets_a_snat_address_and_an_older_one_keeps_its_own() {
        let range = "10.0.0.0/24".parse().unwrap();
        let reserve = snat_reserve(range, 4).unwrap();
        let older = [ip("10.0.0.253")];
        let mut pools = Pools::new(&[range], older, &older);
        pools.reserve(&[reserve]);

        let all: Vec<_> = std::iter::from_fn(|| pools.allocate().ok())
            .flatten()
            .collect();
        assert_eq!((all.len(), all[250]), (251, ip("10.0.0.251")));
        assert_eq!(free_end(reserve, &all), Some(reserve));
        assert_eq!(free_end(reserve, &older), "10.0.0.254/31".parse().ok());
        assert_eq!(free_end(reserve, &[ip("10.0.0.255")]), None);
    }

    proptest! {
        /// No two pods get the same address, whatever is allocated, released or restarted.
        #[test]
        fn no_address_is_given_twice(steps in prop::collection::vec((0u8..3, any::<prop::sample::Index>()), 1..120)) {
            let ranges = ["10.0.0.0/28".parse().unwrap(), "fd00::/124".parse().unwrap()];
            let mut pools = Pools::new(&ranges, [], &[]);
            let mut leased: Vec<Vec<IpAddr>> = Vec::new();
            for (step, index) in steps {
                match step {
                    0 => if let Ok(allocated) = pools.allocate() {
                        prop_assert!(leased.iter().flatten().all(|one| !allocated.contains(one)), "{allocated:?} twice");
                        leased.push(allocated);
                    },
                    1 if !leased.is_empty() => {
                        let gone = leased.swap_remove(index.index(leased.len()));
                        pools.release(&gone);
                    }
                    1 => {}
                    _ => pools = Pools::new(&ranges, leased.iter().flatten().copied(), &pools.last_allocated()),
                }
            }
        }
    }
}
