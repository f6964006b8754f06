//! Rows of traffic, and their sums.

use std::cmp::Reverse;
use std::collections::HashMap;

use serde::{Deserialize, Serialize};

/// A row of the noun `traffic`. The grouping decides which names it has.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TrafficRow {
    /// `namespace/name:port`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub service: String,
    /// `namespace/name`, as a client and as a server.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub workload: String,
    /// The client's pod, workload or zone.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub client: String,
    /// The server's pod, workload or zone.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub server: String,
    /// The protocol of a connection.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub protocol: String,
    /// The client's address and port.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub source: String,
    /// The server's address and port, after translation.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub destination: String,
    /// Payload that the clients, or the workload, have sent.
    pub sent_bytes: u64,
    /// Payload that they have received.
    pub received_bytes: u64,
    /// Open connections.
    pub open: u64,
    /// The mean RTT of the open TCP connections, in microseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rtt_us: Option<u32>,
    /// When the node read the counters, in milliseconds since its daemon started; for rates.
    pub read_ms: u64,
}

/// The counters of some traffic, which can be added up.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    /// Bytes of payload from the client.
    pub sent: u64,
    /// Bytes of payload to the client.
    pub received: u64,
    /// Open connections.
    pub open: u64,
    /// The sum of the RTTs that were measured.
    pub rtt_sum_us: u64,
    /// Their number.
    pub rtt_count: u64,
}

impl TrafficRow {
    /// A name that no other row of the same grouping has.
    pub fn name(&self) -> String {
        let arrow = if self.client.is_empty() { "" } else { "->" };
        let via = if self.client.is_empty() || self.service.is_empty() {
            ""
        } else {
            "via"
        };

        let Self {
            workload,
            protocol,
            client,
            source,
            server,
            destination,
            service,
            ..
        } = self;
        let parts: [&str; 9] = [
            workload,
            protocol,
            client,
            source,
            arrow,
            server,
            destination,
            via,
            service,
        ];
        parts
            .into_iter()
            .filter(|part| !part.is_empty())
            .collect::<Vec<_>>()
            .join(" ")
    }
}

/// Adds up rows of the same name, such as those of several nodes. Most bytes come first.
pub fn sum_traffic(rows: impl IntoIterator<Item = TrafficRow>) -> Vec<TrafficRow> {
    let mut sums = HashMap::<String, (TrafficRow, Usage)>::new();
    for row in rows {
        // Each mean RTT is weighted by its number of connections.
        let rtt_count = row.rtt_us.map_or(0, |_| row.open);
        let rtt_sum_us = rtt_count.saturating_mul(row.rtt_us.unwrap_or(0).into());
        let usage = Usage {
            sent: row.sent_bytes,
            received: row.received_bytes,
            open: row.open,
            rtt_sum_us,
            rtt_count,
        };
        sums.entry(row.name())
            .or_insert_with(|| (row, Usage::default()))
            .1
            .add(usage);
    }

    let mut rows: Vec<_> = sums
        .into_values()
        .map(|(row, usage)| usage.fill(row))
        .collect();
    rows.sort_by_cached_key(|row| {
        (
            Reverse(row.sent_bytes.saturating_add(row.received_bytes)),
            row.name(),
        )
    });
    rows
}

impl Usage {
    /// Adds more traffic.
    pub fn add(&mut self, more: Self) {
        self.sent = self.sent.saturating_add(more.sent);
        self.received = self.received.saturating_add(more.received);
        self.open = self.open.saturating_add(more.open);
        self.rtt_sum_us = self.rtt_sum_us.saturating_add(more.rtt_sum_us);
        self.rtt_count = self.rtt_count.saturating_add(more.rtt_count);
    }

    /// A row with the names of `row`, and these counters.
    pub fn fill(self, row: TrafficRow) -> TrafficRow {
        let rtt_us = self
            .rtt_sum_us
            .checked_div(self.rtt_count)
            .map(|mean| mean as u32);
        TrafficRow {
            sent_bytes: self.sent,
            received_bytes: self.received,
            open: self.open,
            rtt_us,
            ..row
        }
    }
}
