//! How often a flow has happened since a given time (ADR 322).
//!
//! An entry of the kernel's history has only a total and the time of the last flow. Earlier samples
//! of the total tell how much of it is older than that time.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use skep_bpf::{Error, FlowEvent, FlowVerdict, FlowWatch, Inspector, Metric, now_ns};

/// The samples that a node keeps of each entry of its flow history. Beyond, old ones are thinned
/// out, and `skep net flows --since` shows a range instead of a count.
#[doc(alias = "limit")]
const SAMPLES_MAX: usize = 64;
/// The unit of times here. 32 bits of it are 13 years.
const TICK_NS: u64 = 100_000_000;

/// The samples of a node's flow history.
#[derive(Clone, Default)]
pub(crate) struct FlowCounts(Arc<Mutex<Samples>>);

/// How often a flow has happened since a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Count {
    pub(super) min: u32,
    pub(super) max: u32,
    /// A time of the monotonic clock before which it never happened, if one is known.
    pub(super) not_before_ns: Option<u64>,
}

#[derive(Default)]
struct Samples {
    /// Oldest first.
    by_flow: HashMap<Key, Vec<Sample>>,
    /// The time of the last reading.
    read_at: Option<u32>,
    /// The counter of flows that the history had no room for, and when it was last seen to rise.
    not_kept: Option<(u64, Option<u32>)>,
}

/// The fields of `RecentKey`: both addresses, the namespace, reason, port, protocol and verdict.
type Key = ([u8; 16], [u8; 16], u64, u32, u16, u8, FlowVerdict);

/// A total, and the time in which it did not change.
#[derive(Clone, Copy)]
struct Sample {
    total: u32,
    from: u32,
    until: u32,
}

impl FlowCounts {
    /// Reads the totals.
    pub(crate) fn sample(&self, kernel: &Inspector) -> Result<(), Error> {
        let all = FlowWatch {
            verdicts: FlowVerdict::all().into(),
            ..FlowWatch::default()
        };

        let mut samples = self.0.lock();
        let now = ticks(now_ns());
        samples.add(&kernel.recent_flows(Duration::MAX, &all)?, now);
        samples.note_not_kept(not_kept(kernel)?, now);
        Ok(())
    }

    /// Whether a flow within `since` may be missing from the history.
    pub(super) fn has_gaps(&self, kernel: &Inspector, since: Duration) -> Result<bool, Error> {
        let mut samples = self.0.lock();
        let now = Duration::from_nanos(now_ns());
        let rose_at = samples.note_not_kept(not_kept(kernel)?, ticks(now.as_nanos() as u64));
        Ok(rose_at >= Some(ticks(now.saturating_sub(since).as_nanos() as u64)))
    }

    /// As [`Inspector::recent_flows`], but counts only the flows within `since`. Forwarded
    /// datagrams have no count.
    pub(super) fn recent_flows(
        &self,
        kernel: &Inspector,
        since: Duration,
        watch: &FlowWatch,
    ) -> Result<Vec<(FlowEvent, Option<Count>)>, Error> {
        // The lock is taken first, so that no sample is newer than the entries.
        let samples = self.0.lock();
        let begin = Duration::from_nanos(now_ns()).saturating_sub(since);
        let begin = ticks(begin.as_nanos() as u64);

        let entries = kernel.recent_flows(since, watch)?.into_iter();
        let count = |(event, total)| {
            let count = (total != 0).then(|| samples.count(&event, total, begin));
            (event, count)
        };
        Ok(entries.map(count).collect())
    }
}

impl Samples {
    /// Adds a reading of all entries, and forgets those that the kernel has evicted.
    fn add(&mut self, entries: &[(FlowEvent, u32)], now: u32) {
        let mut former = std::mem::take(&mut self.by_flow);
        for &(event, total) in entries.iter().filter(|(_, total)| *total != 0) {
            let known = former.remove(&key(&event));
            let known = known.filter(|samples| leads_to(samples, total));
            let mut samples = known.unwrap_or_else(|| self.absence().into_iter().collect());

            match samples.last_mut() {
                Some(last) if last.total == total => last.until = now,
                _ => {
                    make_room(&mut samples, now);
                    samples.push(Sample {
                        total,
                        from: ticks(event.time_ns),
                        until: now,
                    });
                }
            }
            self.by_flow.insert(key(&event), samples);
        }
        self.read_at = Some(now);
    }

    /// Returns when the counter was last seen to rise. What an earlier daemon left counts as new.
    fn note_not_kept(&mut self, total: u64, now: u32) -> Option<u32> {
        let (former, rose_at) = self.not_kept.unwrap_or_default();
        let rose_at = if total > former { Some(now) } else { rose_at };
        self.not_kept = Some((total, rose_at));
        rose_at
    }

    /// The part of an entry's total since `begin`, which includes its last flow.
    fn count(&self, event: &FlowEvent, total: u32, begin: u32) -> Count {
        let absence = self.absence();
        let known = self.by_flow.get(&key(event));
        let known = known.filter(|samples| leads_to(samples, total));
        let samples = known.map_or(absence.as_slice(), Vec::as_slice);

        let (earlier, later) = samples.split_at(samples.partition_point(|it| it.until < begin));
        let least = earlier.last().map_or(0, |it| it.total);
        let [before_min, before_max] = match later.first() {
            // The window reaches back to the boot.
            _ if begin == 0 => [0, 0],
            Some(sample) if sample.from < begin => [sample.total; 2],
            // The last flow of that sample is in the window.
            Some(sample) => [least, sample.total.saturating_sub(1)],
            None => [least, total],
        };

        let first = samples.first().filter(|it| it.total == 0);
        Count {
            min: total.saturating_sub(before_max).max(1),
            max: total.saturating_sub(before_min).max(1),
            not_before_ns: first.map(|it| u64::from(it.until) * TICK_NS),
        }
    }

    /// What is known of an entry that the last reading did not have.
    fn absence(&self) -> Option<Sample> {
        self.read_at.map(|until| Sample {
            total: 0,
            from: 0,
            until,
        })
    }
}

fn not_kept(kernel: &Inspector) -> Result<u64, Error> {
    let mut counters = kernel.counters()?.into_iter();
    let row = counters.find(|row| row.metric == Metric::FlowNotKept);
    Ok(row.map_or(0, |row| row.packets))
}

/// Whether samples can be those of an entry. A lower total is of an entry that was evicted, and
/// added again.
fn leads_to(samples: &[Sample], total: u32) -> bool {
    samples.last().is_some_and(|last| last.total <= total)
}

/// Removes the sample that leaves the shortest gap for its age, if there is no room for another.
fn make_room(samples: &mut Vec<Sample>, now: u32) {
    if samples.len() < SAMPLES_MAX {
        return;
    }

    let gap = |index: &usize| {
        let end = samples[index + 1].from;
        let length = end.saturating_sub(samples[index - 1].until);
        let age = now.saturating_sub(end);
        (u64::from(length) << 16) / (u64::from(age) + 1)
    };
    if let Some(index) = (1..samples.len() - 1).min_by_key(gap) {
        samples.remove(index);
    }
}

fn key(event: &FlowEvent) -> Key {
    (
        event.src.0,
        event.dst.0,
        event.netns,
        event.reason,
        event.dst_port.get(),
        event.proto,
        event.verdict,
    )
}

fn ticks(time_ns: u64) -> u32 {
    u32::try_from(time_ns / TICK_NS).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u32 = 10;

    /// The entry of flows at these sorted times, as it is at `now`.
    fn entry(flows: &[u32], now: u32) -> Option<(FlowEvent, u32)> {
        let past = &flows[..flows.partition_point(|time| *time <= now)];
        let event = FlowEvent {
            time_ns: u64::from(*past.last()?) * TICK_NS,
            ..FlowEvent::default()
        };
        Some((event, past.len() as u32))
    }

    /// Samples every two seconds from `start` until `now`, and returns the bounds for a window.
    fn sampled(flows: &[u32], start: u32, now: u32) -> impl Fn(u32) -> [u32; 2] {
        let mut samples = Samples::default();
        for time in (start..now).step_by(2 * SECOND as usize) {
            samples.add(entry(flows, time).as_slice(), time);
        }
        assert!(samples.by_flow.values().all(|it| it.len() <= SAMPLES_MAX));

        let (event, total) = entry(flows, now).unwrap();
        move |since_s| {
            let count = samples.count(&event, total, now.saturating_sub(since_s * SECOND));
            [count.min, count.max]
        }
    }

    #[test]
    fn a_client_that_tries_every_three_seconds_is_counted_within_the_window() {
        let flows: Vec<u32> = (1..=111).map(|index| 1_000 + index * 3 * SECOND).collect();
        let count = sampled(&flows, 100, 1_005 + 333 * SECOND);
        assert_eq!(count(20), [7, 7]);
        assert_eq!(count(400), [111, 111]);
    }

    #[test]
    fn an_old_burst_is_left_out() {
        let flows = [[1_000; 500], [9_000; 500]].concat();
        assert_eq!(sampled(&flows, 100, 9_005)(20), [500, 500]);
        assert_eq!(sampled(&flows, 100, 9_100)(20), [500, 500]);
    }

    #[test]
    fn flows_from_before_the_daemon_started_are_uncertain() {
        let flows = [100, 200, 300, 1_100];
        let count = sampled(&flows, 1_000, 1_200);
        assert_eq!([50, 105, 3_600].map(count), [[1, 1], [2, 4], [4, 4]]);
    }

    #[test]
    fn a_range_contains_the_truth_and_stays_narrow_for_a_day() {
        let now = 86_400 * SECOND;
        let flows: Vec<u32> = (1_000..now).step_by(7).collect();
        let count = sampled(&flows, 100, now);
        for since_s in [20, 60, 600, 3_600, 36_000] {
            let [min, max] = count(since_s);
            let begin = now - since_s * SECOND;
            let truth = flows.iter().filter(|time| **time >= begin).count() as u32;
            assert!(
                min <= truth && truth <= max && max - min <= truth / 3,
                "{since_s} s: {truth} is {min} to {max}"
            );
        }
    }

    #[test]
    fn an_evicted_entry_starts_again() {
        let mut samples = Samples::default();
        samples.add(entry(&[10, 20, 30], 100).as_slice(), 100);
        let (event, total) = entry(&[110, 115], 120).unwrap();
        assert_eq!(samples.count(&event, total, 50).min, 2);

        samples.add(&[], 140);
        assert!(samples.by_flow.is_empty());
    }

    #[test]
    fn a_gap_has_the_time_at_which_the_counter_rose() {
        let mut samples = Samples::default();
        let readings = [(0, 10), (3, 20), (3, 30), (4, 40)];
        let rises = readings.map(|(total, now)| samples.note_not_kept(total, now));
        assert_eq!(rises, [None, Some(20), Some(20), Some(40)]);
    }
}
