//! Maglev tables, which give an external flow the same backend on every node.
//!
//! Follows "Maglev: A Fast and Reliable Software Network Load Balancer" (NSDI 2016, 3.4): every
//! backend has its own order of preferred slots, and the backends take turns to claim their next
//! free slot. If a backend is removed, few other slots change. A backend with a higher weight has
//! more turns.
//!
//! Other algorithms use a table too if weights differ. Repeating a backend's row by its weight
//! would break affinity and UDP flows, which rely on one row for each backend.

use std::net::{IpAddr, SocketAddr};

use sha2::{Digest as _, Sha256};

use crate::weighted_round_robin;

/// Sizes of tables. They are primes, so that every stride visits all slots.
const SIZES: [u32; 10] = [
    251, 509, 1_021, 2_039, 4_093, 8_191, 16_381, 32_749, 65_521, 131_071,
];

/// Minimum slots for each backend, up to the largest table. The shares of two backends then differ
/// by 1 % at most, and if a backend is removed, 2 to 3 % of the other flows change theirs.
const SLOTS_PER_BACKEND: usize = 100;

/// Probes for each slot of a table, after which backends take the free slots in order. The largest
/// table needs about 12, but tenants choose the addresses that are hashed.
const PROBES_PER_SLOT: usize = 32;

/// Part of every hash. It must be the same on all nodes.
const SEED: &[u8] = b"skep maglev 1";

/// Slots of the table for a number of backends; 0 if there is no choice, or if there are more
/// backends than a slot can name.
pub fn maglev_size(backends: usize) -> u32 {
    if backends < 2 || backends > usize::from(u16::MAX) {
        return 0;
    }
    let enough = |size: &u32| *size as usize >= backends * SLOTS_PER_BACKEND;
    SIZES
        .into_iter()
        .find(enough)
        .unwrap_or(SIZES[SIZES.len() - 1])
}

/// Slots that give shares as precise as those of [`maglev_size`], for a table without a hash.
pub fn round_robin_size(backends: usize) -> u32 {
    (backends * SLOTS_PER_BACKEND).min(SIZES[SIZES.len() - 1] as usize) as u32
}

/// The table for sorted backends with their weights. Each slot is an index into the list. `size` is
/// a result of [`maglev_size`]; with any other, the table is empty.
pub fn maglev_table(backends: &[SocketAddr], weights: &[u16], size: u32) -> Vec<u16> {
    fill(backends, weights, size, size as usize * PROBES_PER_SLOT)
}

fn fill(backends: &[SocketAddr], weights: &[u16], size: u32, mut probes: usize) -> Vec<u16> {
    /// A free slot.
    const FREE: u16 = u16::MAX;
    if !SIZES.contains(&size) {
        return Vec::new();
    }

    let mut table = vec![FREE; size as usize];
    let mut orders: Vec<Order> = backends
        .iter()
        .map(|backend| Order::of(*backend, size))
        .collect();
    let mut in_order = Order { slot: 0, stride: 1 };
    for index in weighted_round_robin(weights).take(table.len()) {
        // The budget is spent, so the remaining slots are filled in linear time.
        let order = if probes == 0 {
            &mut in_order
        } else {
            &mut orders[usize::from(index)]
        };
        let mut slot = order.next(size);
        while table[slot] != FREE {
            probes = probes.saturating_sub(1);
            slot = order.next(size);
        }
        table[slot] = index;
    }
    table
}

/// Order in which a backend prefers slots.
struct Order {
    slot: u32,
    stride: u32,
}

impl Order {
    fn of(backend: SocketAddr, size: u32) -> Self {
        let ip = match backend.ip() {
            IpAddr::V4(ip) => ip.to_ipv6_mapped(),
            IpAddr::V6(ip) => ip,
        };
        let hash = Sha256::new()
            .chain_update(SEED)
            .chain_update(ip.octets())
            .chain_update(backend.port().to_be_bytes());
        let digest = hash.finalize();
        let word = |at: usize| {
            digest[at..at + 8]
                .iter()
                .fold(0_u64, |word, byte| word << 8 | u64::from(*byte))
        };

        let size = u64::from(size);
        Self {
            slot: (word(0) % size) as u32,
            // From 1 to `size - 1`, so it is coprime with the prime size.
            stride: (word(8) % (size - 1)) as u32 + 1,
        }
    }

    /// The next slot.
    fn next(&mut self, size: u32) -> usize {
        let slot = self.slot;
        self.slot = (self.slot + self.stride) % size;
        slot as usize
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::net::Ipv4Addr;

    use proptest::prelude::*;

    use super::*;

    fn backends(count: u16) -> Vec<SocketAddr> {
        let address = |n: u16| Ipv4Addr::from(0x0a2a_0000 + u32::from(n) * 7);
        (0..count)
            .map(|n| SocketAddr::from((address(n), 8080)))
            .collect()
    }

    fn maglev_table(backends: &[SocketAddr]) -> Vec<u16> {
        super::maglev_table(
            backends,
            &vec![100; backends.len()],
            maglev_size(backends.len()),
        )
    }

    fn shares(table: &[u16], count: usize) -> Vec<usize> {
        let mut shares = vec![0; count];
        for index in table {
            shares[usize::from(*index)] += 1;
        }
        shares
    }

    #[test]
    fn sizes_follow_the_number_of_backends() {
        let sizes = [
            0, 1, 2, 3, 25, 160, 163, 164, 1_000, 1_310, 5_000, 65_535, 65_536,
        ]
        .map(maglev_size);
        assert_eq!(
            sizes,
            [
                0, 0, 251, 509, 4_093, 16_381, 16_381, 32_749, 131_071, 131_071, 131_071, 131_071,
                0
            ]
        );
        for size in SIZES {
            assert!(
                (2..size)
                    .take_while(|n| n * n <= size)
                    .all(|n| !size.is_multiple_of(n)),
                "{size} is not prime"
            );
        }
    }

    #[test]
    fn every_backend_has_its_share() {
        for count in [2, 3, 10, 25, 100, 1_000] {
            let table = maglev_table(&backends(count));
            let shares = shares(&table, usize::from(count));
            let least = shares.iter().min().unwrap();
            let most = shares.iter().max().unwrap();
            assert!(
                most - least <= 1,
                "{count} backends have {least} to {most} slots"
            );
        }
    }

    #[test]
    fn shares_follow_the_weights() {
        assert_eq!(
            shares(&super::maglev_table(&backends(3), &[100, 300, 1], 509), 3),
            [127, 380, 2]
        );
    }

    #[test]
    fn a_table_that_runs_out_of_probes_keeps_its_shares() {
        let [cut, whole] =
            [100, usize::MAX].map(|probes| fill(&backends(3), &[100, 300, 1], 509, probes));
        assert!(cut != whole && shares(&cut, 3) == shares(&whole, 3));
    }

    #[test]
    fn few_flows_move_when_a_backend_goes() {
        for count in [3, 10, 25, 100, 163] {
            let all = backends(count);
            let size = maglev_size(all.len());
            let before = maglev_table(&all);
            for gone in [0, all.len() / 2, all.len() - 1] {
                let mut rest = all.clone();
                rest.remove(gone);
                // Tables of different sizes cannot be compared.
                if maglev_size(rest.len()) != size {
                    continue;
                }
                let after = maglev_table(&rest);
                let moved = before.iter().zip(&after).filter(|(a, b)| {
                    usize::from(**a) != gone && all[usize::from(**a)] != rest[usize::from(**b)]
                });
                let moved = moved.count();
                assert!(
                    moved * 100 <= before.len() * 4,
                    "{moved} of {size} slots moved with one of {count} gone"
                );
            }
        }
    }

    /// Nodes of other versions must have the same table.
    #[test]
    fn the_table_is_the_same_everywhere() {
        let table = maglev_table(&backends(5));
        let sum = table.iter().fold(0_u32, |sum, index| {
            sum.wrapping_mul(31).wrapping_add(u32::from(*index))
        });
        assert_eq!((table.len(), sum), (509, SUM_OF_FIVE));
    }

    const SUM_OF_FIVE: u32 = 2_952_922_400;

    proptest! {
        #[test]
        fn any_list_fills_its_table(addresses in prop::collection::btree_set((any::<u32>(), 1_u16..), 0..40)) {
            let backends: Vec<SocketAddr> =
                addresses.iter().map(|(ip, port)| SocketAddr::from((Ipv4Addr::from(*ip), *port))).collect();
            let table = maglev_table(&backends);
            prop_assert_eq!(table.len(), maglev_size(backends.len()) as usize);
            let used: BTreeSet<u16> = table.iter().copied().collect();
            prop_assert_eq!(used.len(), if backends.len() < 2 { 0 } else { backends.len() });
        }
    }
}
