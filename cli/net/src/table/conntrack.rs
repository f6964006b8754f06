//! The rows of tracked connections and of session affinity.

use std::fmt::Write as _;

use skep_inspect::{CONNECTION_COLUMNS, v1};

use crate::output::cell::{end, or_dash};
use crate::output::merge::Row;
use crate::output::text::{Text, table};

impl Row for v1::Affinity {}
impl Row for v1::Connection {}
impl Row for v1::ConnectionStats {}

/// Selects by Service, client or backend.
pub(crate) fn find_clients(rows: Vec<v1::Affinity>, target: &str) -> Vec<v1::Affinity> {
    let is = |row: &v1::Affinity| {
        let service = row
            .service
            .split_once(':')
            .map_or(row.service.as_str(), |(service, _)| service);
        [service, &row.service, &row.client, &row.address].contains(&target)
            || end(&row.address, row.port) == target
    };
    rows.into_iter().filter(is).collect()
}

pub(crate) fn affinity(rows: &[v1::Affinity]) -> Text {
    let row = |one: &v1::Affinity| {
        vec![
            or_dash(&one.service),
            one.client.clone(),
            end(&one.address, one.port),
            one.expires_s.to_string(),
            one.service_id.to_string(),
        ]
    };
    table(
        &["SERVICE", "CLIENT", "BACKEND", "EXPIRES", "+ID"],
        rows.iter().map(row),
    )
}

pub(crate) fn flows(rows: &[v1::Connection]) -> Text {
    let row = |one: &v1::Connection| {
        vec![
            one.protocol.clone(),
            end(&one.source, one.source_port),
            end(&one.destination, one.destination_port),
            end(&one.new_source, one.new_source_port),
            end(&one.new_destination, one.new_destination_port),
            one.state.clone(),
            one.expires_s.to_string(),
            or_dash(&one.verdict),
            or_dash(&one.service),
            one.kind.clone(),
        ]
    };
    table(&CONNECTION_COLUMNS, rows.iter().map(row))
}

/// Formats table usage, and the destinations that are closest to source port exhaustion.
pub(crate) fn stats(stats: &v1::ConnectionStats) -> Text {
    let mut out = format!(
        "{} of {} entries in use\n\n",
        stats.entries, stats.entries_max
    );
    let row = |one: &v1::ConnectionCount| {
        vec![
            one.kind.clone(),
            one.protocol.clone(),
            one.state.clone(),
            one.flows.to_string(),
        ]
    };

    let counts = table(
        &["KIND", "PROTOCOL", "STATE", "FLOWS"],
        stats.counts.iter().map(row),
    )
    .render(false);
    let _ = writeln!(out, "{counts}\n");
    let row = |one: &v1::ConnectionPorts| {
        vec![
            one.destination.clone(),
            one.ports.to_string(),
            one.ports_max.to_string(),
        ]
    };

    let fullest = table(
        &["DESTINATION", "PORTS", "MAX"],
        stats.fullest.iter().map(row),
    )
    .render(false);
    let _ = writeln!(out, "{fullest}");
    Text::Plain(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flows_and_clients_are_shown_and_found() {
        let flow = v1::Connection {
            kind: "service".to_owned(),
            protocol: "TCP".to_owned(),
            source: "192.0.2.1".to_owned(),
            source_port: 40_000,
            destination: "192.0.2.9".to_owned(),
            destination_port: 30_080,
            new_source: "10.42.0.1".to_owned(),
            new_source_port: 12_000,
            new_destination: "10.42.1.5".to_owned(),
            new_destination_port: 8080,
            service: "a/web:http".to_owned(),
            state: "close".to_owned(),
            verdict: "denied".to_owned(),
            expires_s: 9,
        };
        assert_eq!(
            flows(std::slice::from_ref(&flow)).render(false),
            "\
PROTOCOL  SOURCE           DESTINATION      NEW-SOURCE       NEW-DESTINATION  STATE  EXPIRES  \
             POLICY  SERVICE
TCP       192.0.2.1:40000  192.0.2.9:30080  10.42.0.1:12000  10.42.1.5:8080   close        9  \
             denied  a/web:http"
        );
        let client = v1::Affinity {
            client: "netns 7".to_owned(),
            service: "a/web:http".to_owned(),
            address: "fd00::5".to_owned(),
            port: 80,
            expires_s: 30,
            ..v1::Affinity::default()
        };
        assert_eq!(
            affinity(std::slice::from_ref(&client)).render(false),
            "\
SERVICE     CLIENT   BACKEND       EXPIRES
a/web:http  netns 7  [fd00::5]:80       30"
        );
        for (target, found) in [("a/web", 1), ("netns 7", 1), ("fd00::5", 1), ("a/we", 0)] {
            assert_eq!(
                find_clients(vec![client.clone()], target).len(),
                found,
                "{target}"
            );
        }
        let stats = stats(&v1::ConnectionStats {
            entries: 2,
            entries_max: 10,
            fullest: vec![v1::ConnectionPorts {
                destination: "192.0.2.7:443/TCP".to_owned(),
                ports: 19_999,
                ports_max: 20_000,
            }],
            ..v1::ConnectionStats::default()
        });
        let text = stats.render(false);
        assert!(
            text.starts_with("2 of 10 entries") && text.contains("192.0.2.7:443/TCP  19999  20000"),
            "{text}"
        );
    }
}
