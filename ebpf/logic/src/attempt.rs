//! Finds backends that accept no connection. The daemon then probes them (ADR 318).
//!
//! A refused SYN and a lost one look the same here: no SYN-ACK follows.

use skep_abi::{ATTEMPTS, Attempt, BackendKey, Map as _};

/// A backend is a suspect if it gets a SYN this long after the first one that it did not accept.
const SUSPECT_AFTER_MS: u32 = 250;
/// After this time, another backend may take the row. It is above the first timeout of a SYN.
const STALE_AFTER_MS: u32 = 1_500;

/// A backend's row in `ATTEMPTS`, and its tag.
#[inline(always)]
pub fn attempt_slot(backend: &BackendKey, seed: u32) -> (u32, u32) {
    const FACTOR: u64 = 0x9e37_79b9_7f4a_7c15;
    let [a, b, c, d] = backend.addr.words();

    let address = (u64::from(a ^ c) << 32 | u64::from(b ^ d))
        .wrapping_add(seed.into())
        .wrapping_mul(FACTOR);
    let rest = u64::from(backend.service) << 16 | u64::from(backend.port.to_ne());
    let hash = (address ^ address >> 32 ^ rest).wrapping_mul(FACTOR);

    (
        (hash >> 48) as u32 % ATTEMPTS::SPEC.entries,
        // The tag is never 0, which marks a free row.
        (hash >> 16) as u32 | 1,
    )
}

/// Records a SYN. Returns whether the backend is to be reported, which is at most four times a
/// second.
#[inline(always)]
pub fn note_attempt(row: &mut Attempt, tag: u32, now_ms: u32) -> bool {
    // Another CPU may have written a later time.
    let age_ms = now_ms
        .wrapping_sub(row.since_ms)
        .cast_signed()
        .unsigned_abs();
    let is_suspect = row.tag == tag && age_ms >= SUSPECT_AFTER_MS;

    // Restarting the clock of a suspect limits how often it is reported.
    if is_suspect || row.tag == 0 || age_ms >= STALE_AFTER_MS {
        *row = Attempt {
            tag,
            since_ms: now_ms,
        };
    }
    is_suspect
}

/// Records a SYN-ACK.
#[inline(always)]
pub fn note_answer(row: &mut Attempt, tag: u32) {
    // Another backend may own the row.
    if row.tag == tag {
        row.tag = 0;
    }
}

#[cfg(test)]
mod tests {
    extern crate std;

    use std::collections::BTreeSet;

    use skep_abi::{Be16, Ip, Ip4};

    use super::*;

    #[test]
    fn a_backend_is_reported_while_it_accepts_nothing() {
        let mut row = Attempt::default();
        let mut reports = |times: [u32; 5]| times.map(|now_ms| note_attempt(&mut row, 1, now_ms));
        assert_eq!(
            reports([0, 249, 250, 499, 500]),
            [false, false, true, false, true]
        );
        note_answer(&mut row, 1);
        assert!(!note_attempt(&mut row, 1, 9_000));
        assert!(
            !note_attempt(&mut row, 1, 8_999),
            "the clocks of two CPUs differ"
        );
    }

    #[test]
    fn a_healthy_backend_in_the_same_row_hides_no_dead_one() {
        let mut row = Attempt::default();
        note_attempt(&mut row, 1, 0);
        assert!(!note_attempt(&mut row, 3, 300));
        note_answer(&mut row, 3);
        assert!(note_attempt(&mut row, 1, 1_000));
        assert!(
            !note_attempt(&mut row, 3, 2_500) && note_attempt(&mut row, 3, 2_750),
            "the row is taken over"
        );
    }

    #[test]
    fn the_clock_may_wrap() {
        let mut row = Attempt::default();
        let times = [u32::MAX - 99, 149, 150, 150 + (1 << 31)];
        assert_eq!(
            times.map(|now_ms| note_attempt(&mut row, 1, now_ms)),
            [false, false, true, true]
        );
    }

    #[test]
    fn neighboring_backends_have_different_rows() {
        let key = |n: u16| {
            BackendKey::new(
                7,
                Ip::from_v4(Ip4([10, 42, (n >> 8) as u8, n as u8])),
                Be16::new(80),
            )
        };
        let rows: BTreeSet<u32> = (0..1_000).map(|n| attempt_slot(&key(n), 1).0).collect();
        assert!(rows.len() > 940, "{}", rows.len());
    }
}
