//! Reads the kubelet's `/metrics/resource`.

use std::collections::BTreeMap;

/// A usage sample.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Point {
    /// Milliseconds since the Unix epoch.
    pub at_ms: i64,
    /// Cumulative CPU time.
    pub cpu_ns: u64,
    /// The working set.
    pub memory_bytes: u64,
}

/// A sample of a running container.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ContainerPoint {
    pub point: Point,
    /// Milliseconds since the Unix epoch, if the node knows it.
    pub started_ms: Option<i64>,
}

/// The samples of a node and its containers from one scrape.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Reading {
    pub node: Point,
    /// By `namespace/pod` and container.
    pub containers: BTreeMap<(String, String), ContainerPoint>,
}

impl Reading {
    /// Parses Prometheus' text format. `now_ms` is the time of samples without one. Containers
    /// without CPU time or memory are left out.
    pub(super) fn parse(text: &str, now_ms: i64) -> Self {
        let mut reading = Self::default();
        let mut seen = BTreeMap::new();
        for sample in text.lines().filter_map(Sample::parse) {
            let at_ms = sample.at_ms.unwrap_or(now_ms);
            let metric = match sample.name {
                "node_cpu_usage_seconds_total" => {
                    reading.node = Point {
                        at_ms,
                        cpu_ns: sample.nanoseconds(),
                        ..reading.node
                    };
                    continue;
                }
                "node_memory_working_set_bytes" => {
                    reading.node.memory_bytes = sample.value as u64;
                    continue;
                }
                "container_cpu_usage_seconds_total" => 1_u8,
                "container_memory_working_set_bytes" => 2,
                "container_start_time_seconds" => 0,
                _ => continue,
            };
            let label = |name| sample.label(name).map(str::to_owned);
            let (Some(namespace), Some(pod), Some(container)) =
                (label("namespace"), label("pod"), label("container"))
            else {
                continue;
            };
            let key = (format!("{namespace}/{pod}"), container);
            let current = reading.containers.entry(key.clone()).or_default();
            match metric {
                1 => {
                    current.point = Point {
                        at_ms,
                        cpu_ns: sample.nanoseconds(),
                        ..current.point
                    }
                }
                2 => current.point.memory_bytes = sample.value as u64,
                _ => current.started_ms = Some((sample.value * 1e3) as i64),
            }
            *seen.entry(key).or_insert(0) |= metric;
        }
        reading
            .containers
            .retain(|key, _| seen.get(key) == Some(&3));
        reading
    }
}

struct Sample<'a> {
    name: &'a str,
    labels: &'a str,
    value: f64,
    at_ms: Option<i64>,
}

impl<'a> Sample<'a> {
    fn parse(line: &'a str) -> Option<Self> {
        if line.starts_with('#') {
            return None;
        }
        let (name, labels, rest) = match (line.find('{'), line.rfind('}')) {
            (Some(open), Some(close)) if open < close => {
                (&line[..open], &line[open + 1..close], &line[close + 1..])
            }
            _ => line.split_once(' ').map(|(name, rest)| (name, "", rest))?,
        };
        let mut rest = rest.split_whitespace();
        let value = rest.next()?.parse().ok()?;
        Some(Self {
            name,
            labels,
            value,
            at_ms: rest.next().and_then(|at| at.parse().ok()),
        })
    }

    /// The labels are names of objects, which contain no commas or quotes.
    fn label(&self, name: &str) -> Option<&'a str> {
        let mut pairs = self
            .labels
            .split(',')
            .filter_map(|pair| pair.split_once('='));
        pairs
            .find(|(known, _)| *known == name)
            .map(|(_, value)| value.trim_matches('"'))
    }

    fn nanoseconds(&self) -> u64 {
        (self.value * 1e9) as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_of_nodes_and_containers_are_read() {
        let text = "# TYPE container_cpu_usage_seconds_total counter\n\
                    container_cpu_usage_seconds_total{container=\"c\",namespace=\"n\",pod=\"p\"} 1.5 2000\n\
                    container_memory_working_set_bytes{container=\"c\",namespace=\"n\",pod=\"p\"} 1.048576e+06 2000\n\
                    container_start_time_seconds{container=\"c\",namespace=\"n\",pod=\"p\"} 1.5\n\
                    container_cpu_usage_seconds_total{container=\"new\",namespace=\"n\",pod=\"p\"} 1\n\
                    node_cpu_usage_seconds_total 10\n\
                    node_memory_working_set_bytes 4096 7\n\
                    pod_cpu_usage_seconds_total{namespace=\"n\",pod=\"p\"} 1.7 2000\n\
                    resource_scrape_error 0\n";
        let reading = Reading::parse(text, 3000);
        assert_eq!(
            reading.node,
            Point {
                at_ms: 3000,
                cpu_ns: 10_000_000_000,
                memory_bytes: 4096
            }
        );
        let point = Point {
            at_ms: 2000,
            cpu_ns: 1_500_000_000,
            memory_bytes: 1 << 20,
        };
        let container = ContainerPoint {
            point,
            started_ms: Some(1500),
        };
        assert_eq!(
            reading.containers,
            [(("n/p".to_owned(), "c".to_owned()), container)].into()
        );
    }
}
