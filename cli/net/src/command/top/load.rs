//! The load by Service, workload, zone or connection: rates on each node, then their sums.

use std::collections::{BTreeMap, HashMap};

use skep_inspect::{TrafficRow, port_name, v1};

use super::state::{By, Row, Sheet};
use crate::output::cell::{bytes, count, or_dash};

/// The columns after the names. The first three are bytes, and only Services have all.
const COLUMNS: [&str; 13] = [
    "SENT/S",
    "RECEIVED/S",
    "BYTES",
    "RTT-US",
    "OPEN",
    "NEW/S",
    "FAILED/S",
    "FAILED",
    "RETRANSMITS/S",
    "P50-US",
    "P99-US",
    "CONNECTIONS",
    "EJECTED",
];

/// A node's last two answers, each with its time in milliseconds, or 0 if that is unknown.
#[derive(Default)]
pub(super) struct Readings<T>([(u64, Vec<T>); 2]);

/// The sums, by the names of their rows.
pub(super) struct Loads {
    by: By,
    rows: BTreeMap<Vec<String>, Load>,
}

/// Rates are per second. `None` is unknown.
#[derive(Default)]
pub(super) struct Load {
    service: String,
    sent: Option<f64>,
    received: Option<f64>,
    bytes: Option<f64>,
    /// The sum of the connections' RTTs, and their number.
    rtt_us: (f64, f64),
    open: Option<f64>,
    open_tcp: Option<f64>,
    new: Option<f64>,
    /// Connections that found no backend, or that the backend did not accept.
    failed: Option<f64>,
    failures: Option<f64>,
    retransmits: Option<f64>,
    connections: Option<f64>,
    ejected: Option<f64>,
    /// The connections of the last interval, by the upper bound of their connect latency.
    latency_us: BTreeMap<u32, f64>,
}

impl<T> Readings<T> {
    /// A node repeats its last reading if a new one would cost too much.
    pub(super) fn push(&mut self, time_ms: u64, rows: Vec<T>) {
        if time_ms != self.0[1].0 {
            self.0.swap(0, 1);
        }
        self.0[1] = (time_ms, rows);
    }

    fn rate(&self, now: u64, before: u64) -> Option<f64> {
        let [(from, _), (to, _)] = self.0;
        (0 < from && from < to)
            .then(|| now.saturating_sub(before) as f64 * 1e3 / (to - from) as f64)
    }
}

impl Loads {
    pub(super) fn new(by: By) -> Self {
        Self {
            by,
            rows: BTreeMap::new(),
        }
    }

    /// If the answers were cut, a row that the earlier one lacks need not be new, and has no rate.
    pub(super) fn add_traffic(&mut self, node: &Readings<TrafficRow>, is_cut: bool) {
        let before: HashMap<_, _> = node.0[0]
            .1
            .iter()
            .map(|it| (it.name(), (it.sent_bytes, it.received_bytes)))
            .collect();

        for row in &node.0[1].1 {
            let names: &[&str] = match self.by {
                By::Service => &[port_name(&row.service)],
                By::Workload => &[&row.workload],
                By::Zone => &[&row.client, &row.server],
                By::Connection => &[
                    &row.client,
                    &row.server,
                    &row.protocol,
                    &row.source,
                    &row.destination,
                    &row.service,
                ],
            };
            let load = self.row(names, &row.service);
            if let Some((sent, received)) = before
                .get(&row.name())
                .copied()
                .or((!is_cut).then_some((0, 0)))
            {
                add(&mut load.sent, node.rate(row.sent_bytes, sent));
                add(&mut load.received, node.rate(row.received_bytes, received));
            }
            add(
                &mut load.bytes,
                Some(row.sent_bytes as f64 + row.received_bytes as f64),
            );
            add(&mut load.open, Some(row.open as f64));
            if let Some(rtt_us) = row.rtt_us {
                load.rtt_us = (
                    load.rtt_us.0 + f64::from(rtt_us) * row.open as f64,
                    load.rtt_us.1 + row.open as f64,
                );
            }
        }
    }

    pub(super) fn add_stats(&mut self, node: &Readings<v1::ServiceStats>) {
        let before: HashMap<_, _> = node.0[0].1.iter().map(|it| (&it.service, it)).collect();
        let none = v1::ServiceStats::default();
        for now in &node.0[1].1 {
            let before = before.get(&now.service).copied().unwrap_or(&none);
            let load = self.row(&[port_name(&now.service)], &now.service);
            add(
                &mut load.new,
                node.rate(now.connections, before.connections),
            );
            add(&mut load.failed, node.rate(now.refused, before.refused));
            add(&mut load.failed, node.rate(now.failed, before.failed));
            add(
                &mut load.failures,
                Some(now.refused as f64 + now.failed as f64),
            );
            add(
                &mut load.retransmits,
                node.rate(now.retransmits, before.retransmits),
            );
            add(&mut load.connections, Some(now.connections as f64));
            add(&mut load.open_tcp, now.open.map(|open| open as f64));
            // Each node ejects the same backends.
            load.ejected = Some(load.ejected.unwrap_or(0.0).max(now.ejected.into()));
            for (stats, sign) in [(now, 1.0), (before, -1.0)] {
                for bucket in stats.connect_latency_us.iter().flat_map(|it| &it.buckets) {
                    *load
                        .latency_us
                        .entry(bucket.to.max(bucket.from))
                        .or_default() += sign * bucket.count as f64;
                }
            }
        }
    }

    /// The busiest rows come first.
    pub(super) fn into_sheet(self) -> Sheet {
        let (first, shown, last): (&[&str], _, &[&str]) = match self.by {
            By::Service => (&["SERVICE"], COLUMNS.len(), &[]),
            By::Workload => (&["WORKLOAD"], 5, &[]),
            By::Zone => (&["CLIENT-ZONE", "SERVER-ZONE"], 5, &[]),
            By::Connection => (
                &["CLIENT", "SERVER"],
                4,
                &["PROTOCOL", "SOURCE", "DESTINATION", "SERVICE"],
            ),
        };

        let mut loads: Vec<_> = self.rows.into_iter().collect();
        loads.sort_by_key(|(_, it)| {
            let rate = it
                .sent
                .zip(it.received)
                .map(|(sent, received)| sent + received);
            std::cmp::Reverse(
                [rate, it.new, it.failed, it.failures, it.bytes]
                    .map(|number| number.unwrap_or(0.0) as u64),
            )
        });
        let text = |(column, number): (usize, &Option<f64>)| {
            count(number.map(|it| {
                if column < 3 {
                    bytes(it as u64)
                } else if 0.0 < it && it < 0.5 {
                    // Rounding would hide that something has happened.
                    "<1".to_owned()
                } else {
                    format!("{it:.0}")
                }
            }))
        };

        let row = |(names, load): (Vec<String>, Load)| {
            let numbers = &load.numbers()[..shown];
            let mut cells: Vec<String> = names.iter().map(|name| or_dash(name)).collect();
            cells.splice(
                first.len()..first.len(),
                numbers.iter().enumerate().map(text),
            );
            let numbers = first
                .iter()
                .map(|_| None)
                .chain(numbers.iter().copied())
                .collect();
            Row {
                key: names.join(" "),
                cells,
                numbers,
                service: load.service,
                ..Row::default()
            }
        };

        let columns = [first, &COLUMNS[..shown], last]
            .concat()
            .into_iter()
            .map(str::to_owned)
            .collect();
        Sheet {
            columns,
            rows: loads.into_iter().map(row).collect(),
            ..Sheet::default()
        }
    }

    fn row(&mut self, names: &[&str], service: &str) -> &mut Load {
        let row = self
            .rows
            .entry(names.iter().copied().map(str::to_owned).collect());
        row.or_insert_with(|| Load {
            service: port_name(service).to_owned(),
            ..Load::default()
        })
    }
}

impl Load {
    fn numbers(&self) -> [Option<f64>; COLUMNS.len()] {
        let Self {
            sent,
            received,
            bytes,
            new,
            failed,
            failures,
            retransmits,
            connections,
            ejected,
            ..
        } = *self;
        let rtt = Some(self.rtt_us.0 / self.rtt_us.1).filter(|it| it.is_finite());
        let open = self.open.or(self.open_tcp);
        let [p50, p99] = [0.5, 0.99].map(|part| self.quantile(part));
        [
            sent,
            received,
            bytes,
            rtt,
            open,
            new,
            failed,
            failures,
            retransmits,
            p50,
            p99,
            connections,
            ejected,
        ]
    }

    fn quantile(&self, part: f64) -> Option<f64> {
        let mut buckets = self.latency_us.iter().filter(|(_, count)| **count > 0.0);
        let mut left = part * buckets.clone().map(|(_, count)| count).sum::<f64>();
        let found = buckets.find(|(_, count)| {
            left -= **count;
            left <= 0.0
        });
        found.map(|(bound, _)| f64::from(*bound))
    }
}

fn add(sum: &mut Option<f64>, more: Option<f64>) {
    *sum = more.map(|more| more + sum.unwrap_or(0.0)).or(*sum);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_is_new_restarts_or_repeats_itself_distorts_no_rate() {
        let mut loads = Loads::new(By::Service);
        let nodes: [(&[(u64, u64)], u64, u32); 3] = [
            (&[(1_000, 100), (3_000, 300), (3_000, 300)], 3, 100),
            (&[(9_000, 5_000)], 1, 500),
            (&[(9_000, 10), (500, 700)], 0, 9),
        ];
        for (answers, open, rtt_us) in nodes {
            let mut node = Readings::default();
            let row = TrafficRow {
                service: "a/web".to_owned(),
                open,
                rtt_us: Some(rtt_us),
                ..TrafficRow::default()
            };
            for &(time_ms, sent_bytes) in answers {
                node.push(
                    time_ms,
                    vec![TrafficRow {
                        sent_bytes,
                        ..row.clone()
                    }],
                );
            }
            loads.add_traffic(&node, false);
        }
        assert_eq!(
            loads.into_sheet().rows[0].numbers[1..6],
            [100.0, 0.0, 6_000.0, 200.0, 4.0].map(Some)
        );
    }

    #[test]
    fn stats_cover_the_last_interval() {
        let stats = |service: &str, fast, slow| {
            let bucket = |from, to, count| v1::LatencyBucket { from, to, count };
            let latency = v1::Latency {
                buckets: vec![bucket(0, 100, fast), bucket(800, 0, slow)],
                p50: 0.0,
                p99: 0.0,
            };
            let service = service.to_owned();
            let connections = fast + slow;
            let connect_latency_us = Some(latency);
            v1::ServiceStats {
                service,
                connections,
                connect_latency_us,
                ..v1::ServiceStats::default()
            }
        };
        let mut node = Readings::default();
        let mut loads = Loads::new(By::Service);
        node.push(1_000, vec![stats("a/idle", 5, 0), stats("a/web", 0, 900)]);
        node.push(3_000, vec![stats("a/idle", 5, 0), stats("a/web", 150, 950)]);
        loads.add_stats(&node);
        let lines: Vec<String> = loads
            .into_sheet()
            .rows
            .iter()
            .map(|row| row.cells.join(" "))
            .collect();
        assert_eq!(
            lines,
            [
                "a/web - - - - - 100 0 0 0 100 800 1100 0",
                "a/idle - - - - - 0 0 0 0 - - 5 0"
            ]
        );
    }

    #[test]
    fn a_service_whose_connections_all_fail_does_not_look_idle() {
        let stats = |failed| v1::ServiceStats {
            service: "a/web".to_owned(),
            failed,
            ..v1::ServiceStats::default()
        };
        let mut node = Readings::default();
        node.push(1_000, vec![stats(40)]);
        node.push(4_000, vec![stats(41)]);

        let mut loads = Loads::new(By::Service);
        loads.add_stats(&node);
        let sheet = loads.into_sheet();
        assert_eq!(sheet.columns[6..9], ["NEW/S", "FAILED/S", "FAILED"]);
        assert_eq!(sheet.rows[0].cells[6..9], ["0", "<1", "41"]);
    }
}
