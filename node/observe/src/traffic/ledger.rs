//! Totals of bytes, in tables of bounded size.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use skep_inspect::{TrafficRow, Usage, sum_traffic};

/// Rows in each of a node's totals of bytes: by Service, workload, zone and pair of workloads.
/// Further ones are counted as `other`.
#[doc(alias = "limit")]
const TRAFFIC_ROWS_MAX: usize = 2_048;
/// One namespace's rows in each of a node's totals of bytes. Further ones are counted as `other`.
#[doc(alias = "limit")]
const TRAFFIC_ROWS_PER_NAMESPACE_MAX: usize = 256;
/// How long a row without traffic or connections stays.
const IDLE_TIMEOUT: Duration = Duration::from_hours(1);

/// Replaces a name that exceeds the row limits, or that belongs to another namespace.
pub(super) const OTHER: &str = "other";

/// How totals are grouped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Grouping {
    Service,
    Workload,
    Zone,
    Pair,
}

/// The labels of some traffic. Each array has the client, then the server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Labels {
    pub(super) ends: [String; 2],
    pub(super) service: String,
    pub(super) zones: [String; 2],
}

/// Each [`Grouping`] has its own table, so that no total falls when another row expires.
#[derive(Default)]
pub(super) struct Ledger([Totals; 4]);

#[derive(Default)]
struct Totals {
    rows: HashMap<Labels, (Usage, Instant)>,
    by_namespace: HashMap<String, usize>,
}

impl Labels {
    fn namespaces(&self) -> impl Iterator<Item = &str> {
        self.ends
            .iter()
            .chain([&self.service])
            .filter_map(|name| Some(name.split_once('/')?.0))
    }

    /// The namespace against whose limit the row counts. Empty if it names none.
    fn owner(&self) -> String {
        self.namespaces().next().unwrap_or_default().to_owned()
    }

    /// Whether the namespace has the client or the server. A Service only counts if neither is a
    /// pod, because its owner may list any backend.
    pub(super) fn concerns(&self, namespace: &str) -> bool {
        let pods = self.ends.iter().filter(|end| end.contains('/')).count();
        self.namespaces()
            .take(pods.max(1))
            .any(|own| own == namespace)
    }

    /// The labels without the names of other namespaces.
    pub(super) fn seen_from(&self, namespace: &str) -> Self {
        let mut seen = self.clone();
        for name in seen.ends.iter_mut().chain([&mut seen.service]) {
            if name == super::UNKNOWN
                || name
                    .split_once('/')
                    .is_some_and(|(own, _)| own != namespace)
            {
                OTHER.clone_into(name);
            }
        }
        seen
    }
}

impl Grouping {
    /// The rows to which some traffic adds.
    fn split(self, labels: &Labels, usage: Usage) -> Vec<(Labels, Usage)> {
        let workload = |name: &String| Labels {
            ends: [name.clone(), String::new()],
            ..Labels::default()
        };

        match self {
            Self::Service if labels.service.is_empty() => Vec::new(),
            Self::Service => vec![(
                Labels {
                    service: labels.service.clone(),
                    ..Labels::default()
                },
                usage,
            )],
            Self::Workload => vec![
                (workload(&labels.ends[0]), usage),
                // The server has sent what the client has received.
                (
                    workload(&labels.ends[1]),
                    Usage {
                        sent: usage.received,
                        received: usage.sent,
                        ..usage
                    },
                ),
            ],
            Self::Zone => vec![(
                Labels {
                    zones: labels.zones.clone(),
                    ..Labels::default()
                },
                usage,
            )],
            Self::Pair => vec![(labels.clone(), usage)],
        }
    }

    fn row(self, labels: Labels, usage: Usage) -> TrafficRow {
        let [client, server] = if self == Self::Zone {
            labels.zones
        } else {
            labels.ends
        };

        usage.fill(match self {
            Self::Workload => TrafficRow {
                workload: client,
                ..TrafficRow::default()
            },
            _ => TrafficRow {
                client,
                server,
                service: labels.service,
                ..TrafficRow::default()
            },
        })
    }
}

impl Ledger {
    /// Adds the bytes of a reading, and replaces the open connections with its own.
    pub(super) fn record(&mut self, reading: &[(Labels, Usage)], now: Instant) {
        for by in [
            Grouping::Service,
            Grouping::Workload,
            Grouping::Zone,
            Grouping::Pair,
        ] {
            let totals = &mut self.0[by as usize];
            totals.begin(now);
            for (labels, usage) in reading
                .iter()
                .flat_map(|(labels, usage)| by.split(labels, *usage))
            {
                totals.add(labels, usage, now);
            }
        }
    }

    /// The totals of the node, or of one namespace.
    pub(super) fn rows(&self, by: Grouping, namespace: Option<&str>) -> Vec<TrafficRow> {
        let table = |by: Grouping| {
            self.0[by as usize]
                .rows
                .iter()
                .map(|(labels, (usage, _))| (labels, *usage))
        };
        let Some(namespace) = namespace else {
            return sum_traffic(table(by).map(|(labels, usage)| by.row(labels.clone(), usage)));
        };
        // Only the pairs know both ends, so a namespace's totals are derived from them.
        let own = table(Grouping::Pair).filter(|(labels, _)| labels.concerns(namespace));
        let own = own.flat_map(|(labels, usage)| by.split(&labels.seen_from(namespace), usage));
        sum_traffic(own.map(|(labels, usage)| by.row(labels, usage)))
    }
}

impl Totals {
    /// Starts a reading: expires idle rows, and resets what describes open connections.
    fn begin(&mut self, now: Instant) {
        // A row without bytes returns with this reading if it still has a connection.
        self.rows.retain(|_, (usage, used)| {
            usage.sent | usage.received != 0 && now.duration_since(*used) < IDLE_TIMEOUT
        });
        self.by_namespace.clear();
        for (labels, (usage, _)) in &mut self.rows {
            *usage = Usage {
                sent: usage.sent,
                received: usage.received,
                ..Usage::default()
            };
            *self.by_namespace.entry(labels.owner()).or_default() += 1;
        }
    }

    fn add(&mut self, mut labels: Labels, usage: Usage, now: Instant) {
        if !self.rows.contains_key(&labels) {
            let owned = self.by_namespace.entry(labels.owner()).or_default();
            if *owned < TRAFFIC_ROWS_PER_NAMESPACE_MAX && self.rows.len() < TRAFFIC_ROWS_MAX {
                *owned += 1;
            } else {
                let names = labels
                    .ends
                    .iter_mut()
                    .chain(&mut labels.zones)
                    .chain([&mut labels.service]);
                names
                    .filter(|name| !name.is_empty())
                    .for_each(|name| OTHER.clone_into(name));
            }
        }

        let (total, used) = self
            .rows
            .entry(labels)
            .or_insert_with(|| (Usage::default(), now));
        total.add(usage);
        *used = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn traffic(client: &str, server: &str) -> (Labels, Usage) {
        let ends = [client, server].map(str::to_owned);
        let zones = ["x", "y"].map(str::to_owned);
        let usage = Usage {
            sent: 1,
            received: 10,
            open: 1,
            rtt_sum_us: 50,
            rtt_count: 1,
        };
        (
            Labels {
                ends,
                zones,
                service: format!("{server}:80"),
            },
            usage,
        )
    }

    fn shown(ledger: &Ledger, by: Grouping, namespace: Option<&str>) -> Vec<String> {
        let line = |row: &TrafficRow| {
            format!(
                "{} {} {} {}",
                row.name(),
                row.sent_bytes,
                row.received_bytes,
                row.open
            )
        };
        ledger.rows(by, namespace).iter().map(line).collect()
    }

    #[test]
    fn totals_do_not_fall_when_a_client_expires() {
        let mut ledger = Ledger::default();
        let now = Instant::now();
        ledger.record(&[traffic("a/job", "a/db")], now);
        for minutes in [40, 80] {
            ledger.record(
                &[traffic("a/web", "a/db")],
                now.checked_add(Duration::from_mins(minutes)).unwrap(),
            );
        }
        assert_eq!(shown(&ledger, Grouping::Service, None), ["a/db:80 3 30 1"]);
        assert_eq!(
            shown(&ledger, Grouping::Workload, None),
            ["a/db 30 3 1", "a/web 2 20 1"]
        );
        assert_eq!(shown(&ledger, Grouping::Zone, None), ["x -> y 3 30 1"]);
    }

    #[test]
    fn a_namespace_neither_displaces_nor_sees_others() {
        let mut reading: Vec<_> = (0..3_000)
            .map(|n| traffic(&format!("noisy/w{n}"), "noisy/db"))
            .collect();
        reading.push(traffic("a/web", "b/db"));
        let mut ledger = Ledger::default();
        ledger.record(&reading, Instant::now());
        let pairs = ledger.rows(Grouping::Pair, None);
        assert_eq!(pairs.len(), TRAFFIC_ROWS_PER_NAMESPACE_MAX + 2);
        assert_eq!(pairs.iter().map(|row| row.sent_bytes).sum::<u64>(), 3_001);
        assert_eq!(
            shown(&ledger, Grouping::Pair, Some("a")),
            ["a/web -> other via other 1 10 1"]
        );
        assert_eq!(shown(&ledger, Grouping::Zone, Some("b")), ["x -> y 1 10 1"]);
        assert!(ledger.rows(Grouping::Workload, Some("c")).is_empty());
    }

    #[test]
    fn the_rtts_of_nodes_are_weighted_by_their_connections() {
        let row = |open, rtt_us| TrafficRow {
            service: "a/db".into(),
            open,
            rtt_us,
            ..TrafficRow::default()
        };
        assert_eq!(
            sum_traffic([row(3, Some(100)), row(1, Some(500)), row(9, None)]),
            [row(13, Some(200))]
        );
    }
}
