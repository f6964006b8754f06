//! Counters of responses, in a fixed size.

use std::time::Duration;

use skep_netreport::dns::{BOUND_MIN_US, BUCKETS, Counts};

/// The response codes by number. The last stands for all others.
pub(crate) const CODES: [&str; 7] = [
    "NOERROR", "FORMERR", "SERVFAIL", "NXDOMAIN", "NOTIMP", "REFUSED", "OTHER",
];

#[derive(Clone, Default)]
pub(crate) struct Tally {
    pub(crate) codes: [u64; CODES.len()],
    pub(crate) forwarded: u64,
    pub(crate) latency_sum_us: u64,
    pub(crate) latency: [u64; BUCKETS],
}

impl Tally {
    pub(crate) fn count(&mut self, code: u16, latency_us: u64, forwarded: bool) {
        // The bounds double, so the bucket is the number of significant bits.
        let bucket = u64::BITS - (latency_us / BOUND_MIN_US).leading_zeros();
        increment(&mut self.codes, code.into());
        increment(&mut self.latency, bucket as usize);
        self.latency_sum_us += latency_us;
        self.forwarded += u64::from(forwarded);
    }

    pub(crate) fn add(&mut self, other: &Self) {
        add_each(&mut self.codes, &other.codes);
        add_each(&mut self.latency, &other.latency);
        self.latency_sum_us += other.latency_sum_us;
        self.forwarded += other.forwarded;
    }

    pub(crate) fn queries(&self) -> u64 {
        self.codes.iter().sum()
    }

    pub(crate) fn report(&self) -> Counts {
        let codes = CODES
            .into_iter()
            .zip(self.codes)
            .filter(|(_, count)| *count > 0);
        let codes = codes
            .map(|(code, count)| (code.to_owned(), count))
            .collect();
        Counts {
            queries: self.queries(),
            forwarded: self.forwarded,
            codes,
            latency: self.latency,
        }
    }
}

/// Increments a counter, or the last one if `at` is beyond it.
pub(crate) fn increment<const N: usize>(counters: &mut [u64; N], at: usize) {
    if let Some(counter) = counters.get_mut(at.min(N - 1)) {
        *counter += 1;
    }
}

pub(crate) fn add_each(sums: &mut [u64], counts: &[u64]) {
    for (sum, count) in sums.iter_mut().zip(counts) {
        *sum += count;
    }
}

pub(crate) fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_netreport::dns::bound_us;

    #[test]
    fn a_percentile_is_the_next_bound_above_its_latency() {
        let mut tally = Tally::default();
        assert_eq!(tally.report().percentile(50), None);
        for latency_us in [15, 16, 1_000, 60_000_000] {
            tally.count(23, latency_us, false);
        }
        let bounds =
            [25, 50, 75, 99].map(|percent| bound_us(tally.report().percentile(percent).unwrap()));
        assert_eq!(bounds, [Some(16), Some(32), Some(1_024), None]);
        assert_eq!(tally.report().codes["OTHER"], 4);
    }
}
