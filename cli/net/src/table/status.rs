//! A node's overview, and its packet counters.

use std::fmt::Write as _;

use skep_inspect::v1;

use super::path::paths;
use crate::output::cell::{count, or_dash};
use crate::output::merge::Row;
use crate::output::text::{Text, printable, table};

// A sum would hide which node drops.
impl Row for v1::Counter {
    const RANK: Option<&str> = Some("packets");
}

impl Row for v1::Status {}

/// One line for each node, and the paths between them.
pub(crate) fn statuses(rows: &[v1::Status]) -> Text {
    let row = |one: &v1::Status| {
        let drops = one
            .counters
            .iter()
            .filter(|it| it.drop)
            .map(|it| it.packets)
            .fold(0, u64::saturating_add);
        let p99 = one
            .programming
            .as_ref()
            .filter(|it| it.count > 0)
            .map(|it| format!("{:.2} ms", it.p99_ms));
        vec![
            one.node.clone(),
            or_dash(&one.version),
            format!("{:.0}s", one.uptime_s),
            one.services.to_string(),
            one.endpoints.to_string(),
            drops.to_string(),
            one.floods.len().to_string(),
            count(p99),
        ]
    };

    let nodes = table(
        &[
            "NODE",
            "VERSION",
            "UP",
            "SERVICES",
            "ENDPOINTS",
            "DROPS",
            "FLOODS",
            "CHANGE-P99",
        ],
        rows.iter().map(row),
    );
    Text::Plain(format!(
        "{}\n{}{}",
        nodes.render(false),
        observers(rows),
        paths(rows)
    ))
}

/// Which of the nodes only observe.
fn observers(rows: &[v1::Status]) -> String {
    let observers = Vec::from_iter(
        rows.iter()
            .filter_map(|it| Some((&it.node, it.observer.as_ref()?))),
    );
    if observers.is_empty() {
        return String::new();
    }

    let mut out = format!(
        "kube-proxy serves {} of {} nodes, where Skep observes\n",
        observers.len(),
        rows.len()
    );
    for (node, observer) in observers {
        out.extend(limitation(observer).map(|it| format!("{}: {it}\n", printable(node))));
    }
    out
}

fn limitation(observer: &v1::Observer) -> Option<String> {
    let cause = printable(observer.limitation.as_ref()?);
    Some(format!(
        "flows lack backends, UDP and outside clients: {cause}"
    ))
}

pub(crate) fn status(status: &v1::Status) -> Text {
    let mut out = String::new();
    if !status.version.is_empty() {
        let _ = writeln!(
            out,
            "Node {}, skep {}, up for {:.0} s",
            status.node, status.version, status.uptime_s
        );
    }

    let _ = writeln!(
        out,
        "Services {}, endpoints {}",
        status.services, status.endpoints
    );
    if let Some(observer) = &status.observer {
        let _ = writeln!(out, "kube-proxy serves this node, and Skep observes");
        out.extend(limitation(observer).map(|it| it + "\n"));
    }
    if let Some(one) = status.programming.as_ref().filter(|one| one.count > 0) {
        let _ = writeln!(
            out,
            "Endpoint change to kernel: p50 {:.2} ms, p99 {:.2} ms, max {:.2} ms, last {:.2} ms, {} changes",
            one.p50_ms, one.p99_ms, one.max_ms, one.last_ms, one.count
        );
    }

    if let Some(one) = status.policy.as_ref().filter(|one| one.count > 0) {
        let _ = writeln!(
            out,
            "Policy change to kernel: p50 {:.2} ms, p99 {:.2} ms, max {:.2} ms, last {:.2} ms, {} changes",
            one.p50_ms, one.p99_ms, one.max_ms, one.last_ms, one.count
        );
    }

    out.extend(status.xdp.iter().flat_map(xdp_lines));
    for one in &status.floods {
        let _ = write!(
            out,
            "{} flood at {} for {} s",
            one.kind, one.service, one.duration_s
        );
        if one.cookies_sent > 0 {
            let _ = write!(
                out,
                ": {} cookies sent, {} accepted",
                one.cookies_sent, one.cookies_accepted
            );
        }
        let _ = writeln!(out);
    }

    out += &paths(std::slice::from_ref(status));

    let counters = table(
        &["COUNTER", "PACKETS", "BYTES"],
        status.counters.iter().map(counter),
    )
    .render(false);
    let _ = writeln!(out, "\n{counters}");
    Text::Plain(out)
}

/// The mode, and a line for each device.
fn xdp_lines(xdp: &v1::Xdp) -> Vec<String> {
    let head = match (xdp.mode.as_str(), xdp.forwarding.as_str()) {
        // The daemon is starting.
        ("", _) => return Vec::new(),
        (mode, "") => format!("XDP {mode}"),
        (mode, forwarding) => format!("XDP {mode}: {forwarding}"),
    };
    let devices = xdp.devices.iter().map(|device| {
        let above = if device.interfaces == [device.name.as_str()] {
            String::new()
        } else {
            format!(" for {}", device.interfaces.join(", "))
        };
        let driver = or_dash(&device.driver);
        format!("  {} ({driver}){above}: {}", device.name, device.state)
    });

    let lines = std::iter::once(head).chain(devices);
    lines.map(|line| printable(&line) + "\n").collect()
}

pub(crate) fn drops(rows: &[v1::Counter]) -> Text {
    table(&["REASON", "PACKETS", "BYTES"], rows.iter().map(counter))
}

fn counter(one: &v1::Counter) -> Vec<String> {
    match one.unavailable.as_str() {
        "" => vec![
            one.name.clone(),
            one.packets.to_string(),
            one.bytes.to_string(),
        ],
        cause => vec![
            one.name.clone(),
            "-".to_owned(),
            format!("not traced: {cause}"),
        ],
    }
}
