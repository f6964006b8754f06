//! How full the caches are. The server reports this to the daemon on its standard output.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, Hash};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use skep_netreport::dns::Answer;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::ChildStdout;

use crate::upstream::CACHE_LEN_MAX;

static LAST_REPORT: Mutex<Option<[f64; 2]>> = Mutex::new(None);

/// Estimates the entries of a resolver's cache, which does not expose them. Holds each answer with
/// its time and TTL, by the hash of its query.
#[derive(Default)]
pub(crate) struct CacheUsage(Mutex<HashMap<u64, Entry>>);

struct Entry {
    cached_at: Instant,
    ttl: Duration,
    answer: Arc<Answer>,
}

impl Entry {
    fn has_expired(&self, now: Instant) -> bool {
        now - self.cached_at >= self.ttl
    }
}

impl CacheUsage {
    pub(crate) fn record(&self, query: impl Hash, ttl: Duration, answer: impl FnOnce() -> Answer) {
        let mut answers = self.0.lock();
        // The real cache holds no more either.
        if answers.len() as u64 >= CACHE_LEN_MAX {
            return;
        }

        let hash = answers.hasher().hash_one(query);
        let now = Instant::now();
        // Cache hits are recorded too, and must not extend the entry's life.
        if answers
            .get(&hash)
            .is_none_or(|entry| entry.has_expired(now))
        {
            let entry = Entry {
                cached_at: now,
                ttl,
                answer: Arc::new(answer()),
            };
            answers.insert(hash, entry);
        }
    }

    /// Forgets the expired answers, and returns the number of the others.
    pub(crate) fn sweep(&self) -> usize {
        let mut answers = self.0.lock();
        let now = Instant::now();
        answers.retain(|_, entry| !entry.has_expired(now));
        answers.len()
    }

    /// The unexpired answers, each with its remaining seconds.
    pub(crate) fn list(&self) -> Vec<(Arc<Answer>, u64)> {
        let answers = self.0.lock();
        let now = Instant::now();
        let unexpired = answers.values().filter_map(|entry| {
            let remaining = entry.ttl.checked_sub(now - entry.cached_at)?;
            Some((Arc::clone(&entry.answer), remaining.as_secs()))
        });
        unexpired.collect()
    }
}

/// How full each cache is, from 0 to 1. Empty until a server of this process has reported.
pub fn cache_pressure() -> impl Iterator<Item = (&'static str, f64)> {
    let report = *LAST_REPORT.lock();
    ["dns_cluster", "dns_external"]
        .into_iter()
        .zip(report.into_iter().flatten())
}

pub(crate) async fn read_reports(server: ChildStdout) {
    let mut lines = BufReader::new(server).lines();
    while let Ok(Some(line)) = lines.next_line().await {
        *LAST_REPORT.lock() = serde_json::from_str(&line).ok();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn distinct_unexpired_answers_count_up_to_the_size_of_the_cache() {
        let usage = CacheUsage::default();
        let entries_after = |queries: std::ops::Range<u64>, ttl| {
            queries.for_each(|query| usage.record(query, ttl, Answer::default));
            usage.sweep() as u64
        };
        assert_eq!(entries_after(0..9, Duration::ZERO), 0);
        assert_eq!(
            [0..2, 1..3].map(|queries| entries_after(queries, Duration::MAX)),
            [2, 3]
        );
        assert_eq!(
            entries_after(0..CACHE_LEN_MAX + 1, Duration::MAX),
            CACHE_LEN_MAX
        );
    }
}
