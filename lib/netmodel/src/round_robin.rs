//! The order in which weighted backends take turns.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

/// An endless sequence of indexes into `weights`, in which each appears in proportion to its
/// weight. Every backend has a turn before any has its second, and equal weights keep their order.
///
/// This is earliest deadline first scheduling: turn `n` of a backend is due at `n / weight`.
pub fn weighted_round_robin(weights: &[u16]) -> impl Iterator<Item = u16> {
    let mut due: BinaryHeap<_> = (0..u16::MAX)
        .zip(weights)
        .map(|(index, _)| Reverse((0, index, 0_u64)))
        .collect();
    std::iter::from_fn(move || {
        let mut first = due.peek_mut()?;
        let Reverse((_, index, taken)) = *first;
        let weight = u64::from(*weights.get(usize::from(index))?).max(1);
        // The deadline is a fixed-point number, so all nodes compute the same order.
        *first = Reverse((((taken + 1) << 32) / weight, index, taken + 1));
        Some(index)
    })
}

/// The number of turns after which [`weighted_round_robin`] repeats.
pub(crate) fn cycle(weights: impl Iterator<Item = u16> + Clone) -> u64 {
    weights.clone().map(u64::from).sum::<u64>() / u64::from(weights.fold(0, gcd).max(1))
}

/// The greatest common divisor of two weights.
pub const fn gcd(mut a: u16, mut b: u16) -> u16 {
    while b != 0 {
        (a, b) = (b, a % b);
    }
    a
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn turns_are_interleaved() {
        assert_eq!(cycle([300, 100, 200].into_iter()), 6);
        assert_eq!(
            weighted_round_robin(&[300, 100, 200])
                .take(12)
                .collect::<Vec<_>>(),
            [[0, 1, 2, 0, 2, 0]; 2].concat()
        );
    }

    proptest! {
        #[test]
        fn a_cycle_has_exact_shares(weights in prop::collection::vec(1_u16..=1_000, 1..12)) {
            let len = cycle(weights.iter().copied());
            let sum = weights.iter().copied().map(u64::from).sum::<u64>();
            let mut shares = vec![0; weights.len()];
            weighted_round_robin(&weights).take(len as usize).for_each(|index| shares[usize::from(index)] += 1);
            for (share, weight) in shares.into_iter().zip(weights) {
                prop_assert_eq!(share * sum, u64::from(weight) * len);
            }
        }
    }
}
