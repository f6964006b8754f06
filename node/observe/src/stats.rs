//! Service stats as messages.

use skep_bpf::{OpenConnections, ServiceStatsRow};

use crate::v1;

pub(crate) fn service_stats(
    row: ServiceStatsRow,
    open: Option<&OpenConnections>,
) -> v1::ServiceStats {
    v1::ServiceStats {
        open: open.map(|open| row.open(open)),
        ejected: row.ejected,
        service: row.service,
        connections: row.connections,
        refused: row.refused,
        failed: row.failed,
        retransmits: row.retransmits,
        cookies_sent: row.cookies_sent,
        cookies_accepted: row.cookies_accepted,
        connect_latency_us: latency(&row.latency),
    }
}

/// `None` if there were no connections.
fn latency(buckets: &[(u32, u64)]) -> Option<v1::Latency> {
    // Each bucket ends where the next begins. The last one has no upper bound, written as 0.
    let ends = buckets.iter().skip(1).map(|(from, _)| *from).chain([0]);
    let filled = buckets
        .iter()
        .zip(ends)
        .filter(|((_, count), _)| *count > 0);
    let buckets: Vec<v1::LatencyBucket> = filled
        .map(|(&(from, count), to)| v1::LatencyBucket { from, to, count })
        .collect();
    (!buckets.is_empty()).then(|| v1::Latency {
        p50: quantile(&buckets, 0.5),
        p99: quantile(&buckets, 0.99),
        buckets,
    })
}

/// A quantile, as if the latencies of a bucket were spread evenly.
fn quantile(buckets: &[v1::LatencyBucket], of: f64) -> f64 {
    let total: u64 = buckets.iter().map(|bucket| bucket.count).sum();
    let rank = of * total as f64;
    let mut below = 0.0;
    for bucket in buckets {
        let count = bucket.count as f64;
        if below + count >= rank {
            let width = f64::from(bucket.to.max(bucket.from) - bucket.from);
            return (f64::from(bucket.from) + width * (rank - below) / count).round();
        }
        below += count;
    }
    0.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_are_between_the_bounds_of_their_bucket() {
        assert_eq!(latency(&[(0, 0), (2, 0)]), None);
        let found = latency(&[(0, 0), (2, 0), (3, 98), (4, 0), (100, 1), (200, 1)]).unwrap();
        assert_eq!((found.p50, found.p99), (4.0, 200.0));
        let buckets: Vec<_> = found
            .buckets
            .iter()
            .map(|bucket| (bucket.from, bucket.to, bucket.count))
            .collect();
        assert_eq!(buckets, [(3, 4, 98), (100, 200, 1), (200, 0, 1)]);
    }
}
