//! The median of a measurement, and its confidence interval.

/// The confidence that intervals have if there are enough samples.
pub(crate) const CONFIDENCE: f64 = 0.95;

/// A median with its confidence interval. The interval's ends are two of the samples, chosen by the
/// binomial distribution (order statistics). It is exact for any distribution and needs no random
/// numbers, unlike a bootstrap, which is also too narrow with few samples.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Summary {
    /// The middle sample, or the mean of both middle ones.
    pub median: f64,
    /// The lower end of the interval.
    pub low: f64,
    /// The upper end of the interval.
    pub high: f64,
    /// The probability that the interval contains the true median. It is below 0.95 with fewer than
    /// six samples; the interval then contains all of them.
    pub confidence: f64,
    /// The number of samples.
    pub n: usize,
}

impl Summary {
    /// The summary of samples in any order; `None` if there are none.
    pub fn of(samples: &[f64]) -> Option<Summary> {
        let mut sorted = samples.to_vec();
        sorted.sort_by(f64::total_cmp);
        let n = sorted.len();
        let (outer, confidence) = interval(n);
        let low = *sorted.get(outer)?;
        let high = *sorted.get(n - 1 - outer)?;
        Some(Summary {
            median: middle(&sorted)?,
            low,
            high,
            confidence,
            n,
        })
    }

    /// Whether the interval has 95% confidence.
    pub fn has_confidence(&self) -> bool {
        self.confidence >= CONFIDENCE
    }
}

/// The median of sorted samples.
pub(crate) fn middle(sorted: &[f64]) -> Option<f64> {
    let n = sorted.len();
    let upper = *sorted.get(n / 2)?;
    Some(if n % 2 == 1 {
        upper
    } else {
        (sorted[n / 2 - 1] + upper) / 2.0
    })
}

/// The most samples that can lie outside the interval on each side at 95% confidence, and the
/// actual confidence. The true median is below the k+1st of n samples if at most k of them are
/// below it, each with probability 1/2.
fn interval(n: usize) -> (usize, f64) {
    if n == 0 {
        return (0, 0.0);
    }
    // log2, so that no probability becomes zero with thousands of samples.
    let mut log_probability = -(n as f64);
    let mut below = log_probability.exp2();
    let mut outer = 0;
    while outer + 1 < n.div_ceil(2) {
        log_probability += ((n - outer) as f64 / (outer + 1) as f64).log2();
        let next = below + log_probability.exp2();
        if 1.0 - 2.0 * next < CONFIDENCE {
            break;
        }
        (below, outer) = (next, outer + 1);
    }
    (outer, 1.0 - 2.0 * below)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::{Summary, interval};

    /// The published table of the sign test: with 6 to 8 samples all, from 9 all but the outermost.
    #[test]
    fn intervals_are_those_of_the_sign_test() {
        let outer: Vec<usize> = [1, 5, 6, 8, 9, 11, 12, 15, 20, 25, 30, 100]
            .map(|n| interval(n).0)
            .into();
        assert_eq!(outer, [0, 0, 0, 0, 1, 1, 2, 3, 5, 7, 9, 39]);
        // 1 − 2 · 2⁻⁵, 1 − 2 · 2⁻⁶, and 1 − 2 · (1 + 9) · 2⁻⁹.
        for (n, confidence) in [(1, 0.0), (5, 0.9375), (6, 0.968_75), (9, 0.960_937_5)] {
            assert!((interval(n).1 - confidence).abs() < 1e-12, "{n}");
        }
    }

    #[test]
    fn order_does_not_matter() {
        let summary = Summary::of(&[9.0, 1.0, 5.0, 3.0, 7.0, 2.0, 8.0, 4.0, 6.0]).unwrap();
        assert_eq!(
            (summary.median, summary.low, summary.high, summary.n),
            (5.0, 2.0, 8.0, 9)
        );
        assert!(summary.has_confidence());
        let summary = Summary::of(&[4.0, 1.0]).unwrap();
        assert_eq!((summary.median, summary.low, summary.high), (2.5, 1.0, 4.0));
        assert!(!summary.has_confidence());
        assert_eq!(Summary::of(&[]), None);
    }

    #[test]
    fn thousands_of_samples_are_no_problem() {
        let samples: Vec<f64> = (0..20_001).map(f64::from).collect();
        let summary = Summary::of(&samples).unwrap();
        // The normal approximation: ± 1.96 · √n / 2.
        assert!(
            (summary.high - summary.median - 138.6).abs() < 2.0,
            "{summary:?}"
        );
    }

    proptest! {
        #[test]
        fn the_median_is_within_its_interval(samples in prop::collection::vec(-1e9..1e9, 1..200)) {
            let summary = Summary::of(&samples).unwrap();
            prop_assert!(summary.low <= summary.median && summary.median <= summary.high);
            prop_assert!(summary.has_confidence() == (samples.len() >= 6));
        }
    }
}
