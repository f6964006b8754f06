//! `CT_CACHE`: a lock-free hash table with fixed-size buckets. A new flow replaces the one in its
//! bucket that has been idle longest.

use skep_abi::{CT_WAYS, Ct, CtBucket, CtKey, size};

/// The position of a flow's key in the hash table.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Slot {
    /// Index of the bucket.
    pub bucket: u32,
    /// Part of the hash that tells flows of a bucket apart; never 0.
    pub tag: u32,
}

impl Slot {
    /// Hashes a key. The random seed keeps an attacker from choosing keys that share a bucket.
    #[inline(always)]
    pub(crate) fn of(key: &CtKey, seed: u32) -> Self {
        let [a, b, c, d, _] = key.words();
        // Unrolled, because a loop here would be a loop in the program.
        let hash = mix(u64::from(seed) << 32 | u64::from(key.proto), a.rotate_left(32));
        let hash = mix(mix(mix(hash, b.rotate_left(32)), c.rotate_left(32)), d.rotate_left(32));
        let hash = mix(hash, u64::from(key.low_port.to_ne() << 16 | key.high_port.to_ne()));
        // The previous round has only multiplied; this one mixes.
        let hash = mix(hash, seed.into());
        Self { bucket: (hash >> (u64::BITS - size::CT_CACHE.ilog2())) as u32, tag: hash as u32 | 1 }
    }

    /// The flow's index in its bucket. If two flows of a bucket have the same tag, which is one
    /// case in billions, the second is not found.
    #[inline(always)]
    pub(crate) fn find(&self, row: &CtBucket, key: &CtKey) -> Option<usize> {
        let place = row.tags.iter().position(|&tag| tag == self.tag)?;
        let ([a, b, c, d, e], held) = (key.words(), row.keys.get(place)?.words());
        let is_same = (held[0] ^ a) | (held[1] ^ b) | (held[2] ^ c) | (held[3] ^ d) | (held[4] ^ e) == 0;
        is_same.then_some(place)
    }

    /// Writes a flow into its bucket.
    #[inline(always)]
    pub(crate) fn write(&self, row: &mut CtBucket, place: usize, key: &CtKey, ct: &Ct, now: u32) {
        (row.tags[place], row.written[place], row.states[place], row.keys[place]) = (self.tag, now, *ct, *key);
    }
}

/// A free slot, or else the one with the oldest timestamp.
#[inline(always)]
pub(crate) fn oldest(row: &CtBucket, now: u32) -> usize {
    let age = |place: usize| if row.tags[place] == 0 { u32::MAX } else { now.wrapping_sub(row.written[place]) };
    let (mut chosen, mut most) = (0, age(0));
    for place in 1..CT_WAYS {
        if age(place) > most {
            (chosen, most) = (place, age(place));
        }
    }
    chosen
}

/// One round of a hash.
#[inline(always)]
const fn mix(hash: u64, word: u64) -> u64 {
    let hash = (hash ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    hash ^ hash >> 32
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    extern crate std;

    use std::collections::BTreeSet;
    use std::vec::Vec;

    use skep_abi::{Be16, Ip, Ip4, PROTO_TCP};

    use super::*;

    fn key(port: u16) -> CtKey {
        let ip = |last| Ip::from_v4(Ip4([10, 0, 0, last]));
        let (low_port, high_port) = (Be16::new(port), Be16::new(80));
        CtKey { low: ip(1), high: ip(2), low_port, high_port, proto: PROTO_TCP, ..CtKey::default() }
    }

    #[test]
    fn a_flow_is_where_former_programs_have_put_it() {
        let slot = Slot::of(&key(4_000), 7);
        assert_eq!((slot.bucket, slot.tag), (12_084, 2_133_543_605));
    }

    #[test]
    fn a_free_place_comes_first_and_then_the_oldest() {
        let mut row = CtBucket::default();
        let write = |row: &mut CtBucket, port: u16, now: u32| {
            let place = oldest(row, now);
            Slot::of(&key(port), 1).write(row, place, &key(port), &Ct::default(), now);
        };
        // The clock wraps around meanwhile.
        (1..=5).for_each(|port| write(&mut row, port, (u32::MAX - 2).wrapping_add(port.into())));
        let held = |row: &CtBucket| {
            (1..=7).filter(|&port| Slot::of(&key(port), 1).find(row, &key(port)).is_some()).collect::<Vec<_>>()
        };
        assert_eq!(held(&row), [2, 3, 4, 5]);
        row.tags[Slot::of(&key(4), 1).find(&row, &key(4)).unwrap()] = 0;
        write(&mut row, 6, 9);
        assert_eq!(held(&row), [2, 3, 5, 6]);
        write(&mut row, 7, 9);
        assert_eq!(held(&row), [3, 5, 6, 7]);
    }

    #[test]
    fn keys_are_spread_and_by_another_seed_otherwise() {
        let rows = |seed| (0..4_096).map(|port| Slot::of(&key(port), seed).bucket).collect::<Vec<_>>();
        for seed in [0, 1, u32::MAX] {
            let different: BTreeSet<u32> = rows(seed).into_iter().collect();
            // 4,096 random keys hit 3,624 of 16,384 buckets on average.
            assert!(different.len() > 3_400, "{}", different.len());
            assert!(different.iter().all(|&row| (row as usize) < size::CT_CACHE));
        }
        let beside_the_first = |seed| {
            let rows = rows(seed);
            (1..rows.len()).filter(|&port| rows[port] == rows[0]).collect::<BTreeSet<_>>()
        };
        assert!((0..64).map(beside_the_first).collect::<BTreeSet<_>>().len() > 1);
    }
}
