//! The hashes for Maglev tables, which give the same backend on every node.

use skep_abi::{Be16, Config, Ip, Svc, SvcFlags, SvcKey};

/// The fraction of the golden ratio, which is odd.
const FACTOR: u64 = 0x9e37_79b9_7f4a_7c15;

/// Hash of a client's flow to a service. With port 0, all flows of a client have the same hash.
#[inline(always)]
pub fn flow_hash(key: &SvcKey, client: &Ip, port: Be16) -> u32 {
    let [a, b, c, d] = client.words();
    let [e, f, g, h] = key.addr.words();
    let ports = (port.to_ne() << 16) | key.port.to_ne();
    let words = [
        (a, b),
        (c, d),
        (e, f),
        (g, h),
        (ports, u32::from(key.proto)),
    ];

    let mut hash = FACTOR;
    for (high, low) in words {
        hash = (hash ^ (u64::from(high) << 32 | u64::from(low))).wrapping_mul(FACTOR);
        hash ^= hash >> 32;
    }

    // The high half of a product is mixed better.
    (hash.wrapping_mul(FACTOR) >> 32) as u32
}

/// Whether a client's backend is chosen by a hash. `inside` is for clients inside the cluster.
#[inline(always)]
pub const fn is_hashed(frontend: &Svc, inside: bool) -> bool {
    let hashed = SvcFlags::SOURCE_HASH.union(SvcFlags::MAGLEV.when(!inside));
    frontend.slots != 0 && frontend.flags.intersects(hashed)
}

/// The port for [`flow_hash`].
#[inline(always)]
pub(crate) const fn hashed_port(frontend: &Svc, port: Be16) -> Be16 {
    // With session affinity, all flows of a client must get one backend on every node.
    let by_client = SvcFlags::SOURCE_HASH.union(SvcFlags::SERVICE_AFFINITY);
    if frontend.affinity_timeout_s == 0 && !frontend.flags.intersects(by_client) {
        port
    } else {
        Be16::new(0)
    }
}

/// Stands in for the port in the [`flow_hash`] of a socket, whose client is the cookie of its
/// network namespace. Cookies repeat on every node, so this is the end of the node's addresses.
#[inline(always)]
pub(crate) fn node_salt(config: &Config) -> Be16 {
    let [.., a, b] = config.node_v4.0;
    let [.., c, d] = config.node_v6.0;
    Be16::from_bytes([a.wrapping_add(c), b.wrapping_add(d)])
}

/// Maps a 32-bit number evenly to `0..len`, without a division.
#[inline(always)]
pub(crate) const fn scale(number: u32, len: u32) -> u32 {
    ((number as u64 * len as u64) >> 32) as u32
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    extern crate std;

    use skep_abi::{Ip4, PROTO_TCP, SCOPE_EXTERNAL};

    use super::*;

    /// Neighboring clients, and ports of one client, are spread evenly.
    #[test]
    fn flows_spread_evenly() {
        const SLOTS: usize = 251;
        let key = SvcKey {
            addr: Ip::ANY_V4,
            port: Be16::new(30_080),
            proto: PROTO_TCP,
            scope: SCOPE_EXTERNAL,
        };
        let by_port = |n: u16| flow_hash(&key, &Ip::from_v4(Ip4([192, 0, 2, 1])), Be16::new(n));
        let by_host = |n: u16| {
            let [high, low] = n.to_be_bytes();
            flow_hash(
                &key,
                &Ip::from_v4(Ip4([10, 0, high, low])),
                Be16::new(40_000),
            )
        };
        let spread = |hash: &dyn Fn(u16) -> u32| {
            let mut slots = [0_u32; SLOTS];
            for n in 0..u16::MAX {
                slots[((u64::from(hash(n)) * SLOTS as u64) >> 32) as usize] += 1;
            }
            slots
        };
        for slots in [spread(&by_port), spread(&by_host)] {
            let least = slots.iter().min().unwrap();
            let most = slots.iter().max().unwrap();
            // The average is 261, and five standard deviations are 81.
            assert!(
                *least > 180 && *most < 342,
                "{least} to {most} flows in a slot"
            );
        }
    }

    #[test]
    fn the_hash_is_the_same_everywhere() {
        let key = SvcKey {
            addr: Ip::ANY_V4,
            port: Be16::new(80),
            proto: PROTO_TCP,
            scope: SCOPE_EXTERNAL,
        };
        assert_eq!(
            flow_hash(&key, &Ip::from_v4(Ip4([192, 0, 2, 1])), Be16::new(40_000)),
            2_000_663_999
        );
    }
}
