//! `skep net traffic`: bytes and RTT.

use std::process::ExitCode;

use anyhow::{Result, ensure};
use skep_inspect::{TrafficRow, sum_traffic};

use crate::output::cell::{bytes, or_dash};
use crate::output::text::{Text, table};
use crate::query::context::Context;
use crate::transport::source::Source;

const EXAMPLES: &str = "Examples:
  skep net traffic --cluster --by zone
  skep net traffic --by connection --service shop/db --sort-by rtt_us";

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct TrafficArgs {
    /// What a row stands for. A pair is a client's and a server's workload. Each connection is
    /// counted on its client's node, so totals need --cluster.
    #[arg(long, default_value = "service", value_parser = ["service", "workload", "zone", "pair", "connection"])]
    by: String,
}

pub(crate) async fn run(cx: &Context, args: &TrafficArgs) -> Result<ExitCode> {
    let by = args.by.as_str();
    ensure!(
        by != "zone" || cx.selector().is_none(),
        "zones have no labels: use -n, or --by workload"
    );

    // The rows of zones have no namespace to filter by.
    let namespace = cx.namespace().filter(|_| by == "zone");
    // A node only sends the rows with the most bytes, so it must filter first.
    let service = cx
        .out
        .filter()
        .service
        .as_deref()
        .map(|name| ("service", name));
    let query: Vec<_> = [("by", by)]
        .into_iter()
        .chain(service)
        .chain(namespace.map(|name| ("namespace", name)))
        .collect();
    let answers = cx
        .each(async |source: &Source| source.get::<Vec<TrafficRow>>("traffic", &query).await)
        .await?;
    let rows = sum_traffic(answers.into_iter().flat_map(|(_, rows)| rows));
    let rows = if namespace.is_some() {
        cx.out.sorted(rows)?
    } else {
        cx.out.choose(rows)?
    };
    cx.out.print(&rows, || text(by, &rows))
}

impl TrafficArgs {
    /// Whether the label selector is for Services, and not for pods.
    pub(crate) fn lists_services(&self) -> bool {
        self.by == "service"
    }
}

fn text(by: &str, rows: &[TrafficRow]) -> Text {
    let names: &[&str] = match by {
        "service" => &["SERVICE", "OPEN"],
        "workload" => &["WORKLOAD", "OPEN"],
        "zone" => &["CLIENT", "SERVER", "OPEN"],
        "pair" => &["CLIENT", "SERVER", "SERVICE", "OPEN"],
        _ => &[
            "PROTO",
            "CLIENT",
            "SOURCE",
            "SERVER",
            "DESTINATION",
            "SERVICE",
        ],
    };

    let columns = [names, &["SENT", "RECEIVED", "RTT"]].concat();
    let cell = |row: &TrafficRow, column: &str| match column {
        "SERVICE" => or_dash(&row.service),
        "WORKLOAD" => row.workload.clone(),
        "PROTO" => row.protocol.clone(),
        "CLIENT" => row.client.clone(),
        "SOURCE" => row.source.clone(),
        "SERVER" => row.server.clone(),
        "DESTINATION" => row.destination.clone(),
        "OPEN" => row.open.to_string(),
        "SENT" => bytes(row.sent_bytes),
        "RECEIVED" => bytes(row.received_bytes),
        _ => row.rtt_us.map_or_else(
            || "-".to_owned(),
            |us| format!("{:.2} ms", f64::from(us) / 1e3),
        ),
    };

    table(
        &columns,
        rows.iter()
            .map(|row| columns.iter().map(|column| cell(row, column)).collect()),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_have_binary_units() {
        assert_eq!(
            [0, 1_023, 1_536, u64::MAX].map(bytes),
            ["0 B", "1023 B", "1.5 KiB", "16.0 EiB"]
        );
    }
}
