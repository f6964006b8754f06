//! Compares unpaired samples, which were not taken in the same rounds.

use crate::summary::{CONFIDENCE, Summary, middle};

/// Above this total number of samples, the normal approximation is close enough.
const EXACT_MAX: usize = 50;

/// Compares two measurements over all pairs of their samples: the median (the Hodges-Lehmann
/// estimator), and an interval from the Mann-Whitney U distribution. With few samples, the interval
/// contains all pairs, and its confidence is below 95%. `None` if one has no samples.
pub(crate) fn compare_all(
    a: &[f64],
    b: &[f64],
    value: impl Fn(f64, f64) -> f64,
) -> Option<Summary> {
    let mut values: Vec<f64> = a
        .iter()
        .flat_map(|a| b.iter().map(|b| value(*a, *b)))
        .collect();
    values.sort_by(f64::total_cmp);
    let median = middle(&values)?;
    let (outer, confidence) = outer_pairs(a.len(), b.len());
    let low = values[outer];
    let high = values[values.len() - 1 - outer];
    Some(Summary {
        median,
        low,
        high,
        confidence,
        n: a.len().min(b.len()),
    })
}

/// The most pairs that can lie outside the interval on each side at 95% confidence, and the actual
/// confidence.
fn outer_pairs(n: usize, m: usize) -> (usize, f64) {
    if n + m > EXACT_MAX {
        let n = n as f64;
        let m = m as f64;
        let deviation = (n * m * (n + m + 1.0) / 12.0).sqrt();
        let outer = (n * m / 2.0 - 1.96 * deviation).floor() - 1.0;
        if outer >= 0.0 {
            return (outer as usize, CONFIDENCE);
        }
    }
    let ways = ways(n, m);
    let all: f64 = ways.iter().sum();
    let mut outer = 0;
    let mut below = ways[0];
    while let Some(next) = ways.get(outer + 1).map(|more| below + more)
        && 1.0 - 2.0 * next / all >= CONFIDENCE
    {
        (outer, below) = (outer + 1, next);
    }
    (outer, 1.0 - 2.0 * below / all)
}

/// For each value of U, in how many ways n and m samples can be ordered: the coefficients of a
/// Gaussian binomial. They are exact in these numbers up to [`EXACT_MAX`] samples.
fn ways(n: usize, m: usize) -> Vec<f64> {
    let mut ways = vec![0.0; n * m + 1];
    ways[0] = 1.0;
    for step in 1..=n {
        for value in (m + step..ways.len()).rev() {
            ways[value] -= ways[value - m - step];
        }
        for value in step..ways.len() {
            ways[value] += ways[value - step];
        }
    }
    ways
}

#[cfg(test)]
mod tests {
    use super::{compare_all, outer_pairs, ways};

    /// Of 3 and 2 samples there are 10 orders. The published critical values of U for a two-sided
    /// test at 5 % are 0 for 4 and 4, 2 for 5 and 5, 23 for 10 and 10, 127 for 20 and 20.
    #[test]
    fn intervals_are_those_of_mann_and_whitney() {
        assert_eq!(ways(3, 2), [1.0, 1.0, 2.0, 2.0, 2.0, 1.0, 1.0]);
        let found = [(4, 4), (5, 5), (10, 10), (20, 20), (1, 40)].map(|(n, m)| outer_pairs(n, m).0);
        assert_eq!(found, [0, 2, 23, 127, 0]);
        // The normal approximation of 30 and 30 is one off the exact 317.
        assert_eq!(outer_pairs(30, 30).0, 316);
        // 1 − 2 / 20, and 1 − 2 / 2.
        assert_eq!(
            [(3, 3), (1, 1)].map(|(n, m)| outer_pairs(n, m).1),
            [0.9, 0.0]
        );
    }

    #[test]
    fn every_pair_counts() {
        let found = compare_all(&[1.0, 2.0, 4.0], &[8.0], |a, b| b / a).unwrap();
        assert_eq!(
            (found.median, found.low, found.high, found.n),
            (4.0, 2.0, 8.0, 1)
        );
        assert!(!found.has_confidence());
        assert_eq!(compare_all(&[], &[8.0], |a, b| b / a), None);
    }
}
