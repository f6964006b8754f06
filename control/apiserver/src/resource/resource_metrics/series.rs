//! Rates from two points in time.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;

use super::reading::{ContainerPoint, Point, Reading};

/// The minimum container age for a rate. Nodes report start times to the second.
const LIFE_MS_MIN: i64 = 1_000;

/// The usage over a time window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Rate {
    /// Nanocores.
    pub cpu_nanos: u64,
    pub memory_bytes: u64,
    /// The end of the window.
    pub at: Timestamp,
    pub window: Duration,
}

/// The two latest points.
#[derive(Clone, Copy, Debug)]
struct Series {
    before: Option<Point>,
    last: Point,
}

impl Series {
    /// `None` if there is only one point, or if the counter was reset.
    fn rate(&self) -> Option<Rate> {
        let window_ms = u64::try_from(self.last.at_ms - self.before?.at_ms)
            .ok()
            .filter(|window| *window > 0)?;
        let used_ns = self.last.cpu_ns.checked_sub(self.before?.cpu_ns)?;
        Some(Rate {
            cpu_nanos: used_ns.saturating_mul(1_000) / window_ms,
            memory_bytes: self.last.memory_bytes,
            at: Timestamp::from_millisecond(self.last.at_ms).ok()?,
            window: Duration::from_millis(window_ms),
        })
    }

    fn next(previous: Option<&Self>, point: Point) -> Self {
        match previous {
            // A kubelet may return the same sample twice.
            Some(previous) if previous.last.at_ms >= point.at_ms => *previous,
            previous => Self {
                before: previous.map(|it| it.last),
                last: point,
            },
        }
    }
}

/// The latest samples of a node.
#[derive(Debug)]
pub(super) struct NodeSeries {
    node: Series,
    containers: BTreeMap<(String, String), Series>,
}

impl NodeSeries {
    /// Appends a reading.
    pub(super) fn next(previous: Option<&Self>, reading: Reading) -> Self {
        let container =
            |key: &(String, String), ContainerPoint { point, started_ms }: ContainerPoint| {
                let series = Series::next(previous.and_then(|it| it.containers.get(key)), point);
                // A container that started since the last reading starts from zero.
                let start = started_ms.filter(|start| {
                    previous.is_some_and(|it| *start >= it.node.last.at_ms)
                        && point.at_ms - start >= LIFE_MS_MIN
                });
                let start = start.map(|at_ms| Point {
                    at_ms,
                    cpu_ns: 0,
                    memory_bytes: 0,
                });
                Series {
                    before: series.before.or(start),
                    ..series
                }
            };
        Self {
            node: Series::next(previous.map(|it| &it.node), reading.node),
            containers: reading
                .containers
                .into_iter()
                .map(|(key, point)| {
                    let series = container(&key, point);
                    (key, series)
                })
                .collect(),
        }
    }

    pub(super) fn node(&self) -> Option<Rate> {
        self.node.rate()
    }

    /// Each pod by key, with its containers. A pod is left out until all its containers have a
    /// rate, because the sum would be too low.
    pub(super) fn pods(&self) -> BTreeMap<String, Vec<(String, Rate)>> {
        let mut pods: BTreeMap<&String, Option<Vec<(String, Rate)>>> = BTreeMap::new();
        for ((pod, container), series) in &self.containers {
            let current = pods.entry(pod).or_insert_with(|| Some(Vec::new()));
            match (current.as_mut(), series.rate()) {
                (Some(containers), Some(rate)) => containers.push((container.clone(), rate)),
                _ => *current = None,
            }
        }
        pods.into_iter()
            .filter_map(|(pod, containers)| Some((pod.clone(), containers?)))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reading(at_ms: i64, node_s: u64, containers: &[(&str, u64, i64)]) -> Reading {
        let point = |seconds: u64| Point {
            at_ms,
            cpu_ns: seconds * 1_000_000_000,
            memory_bytes: 7,
        };
        let container = |&(name, seconds, started_ms): &(&str, u64, i64)| {
            (
                ("n/p".to_owned(), name.to_owned()),
                ContainerPoint {
                    point: point(seconds),
                    started_ms: Some(started_ms),
                },
            )
        };
        Reading {
            node: point(node_s),
            containers: containers.iter().map(container).collect(),
        }
    }

    #[test]
    fn rates_are_usage_over_elapsed_time() {
        let first = NodeSeries::next(None, reading(10_000, 100, &[("a", 50, 0)]));
        assert_eq!((first.node(), first.pods().len()), (None, 0));
        let second = NodeSeries::next(
            Some(&first),
            reading(12_000, 103, &[("a", 51, 0), ("b", 1, 11_000)]),
        );
        let rate = second.node().unwrap();
        assert_eq!(
            (rate.cpu_nanos, rate.memory_bytes, rate.window.as_secs()),
            (1_500_000_000, 7, 2)
        );
        let pods = second.pods();
        let cores: Vec<_> = pods["n/p"]
            .iter()
            .map(|(name, rate)| (name.as_str(), rate.cpu_nanos))
            .collect();
        assert_eq!(cores, [("a", 500_000_000), ("b", 1_000_000_000)]);
        // A repeated sample changes nothing, and a counter reset gives no rate.
        let third = NodeSeries::next(Some(&second), reading(12_000, 103, &[("a", 51, 0)]));
        assert_eq!(third.node(), second.node());
        let fourth = NodeSeries::next(Some(&third), reading(14_000, 1, &[("a", 0, 0)]));
        assert_eq!((fourth.node(), fourth.pods().len()), (None, 0));
    }
}
