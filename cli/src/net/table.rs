//! Prints rows as a table, like kubectl.

use std::fmt::Write as _;

use skep_observe::v1;

/// A longer cell does not widen its column, or one hostile row would pad all others.
pub(super) const WIDTH_MAX: usize = 256;

/// Human-readable output.
pub(crate) enum Text {
    /// Columns and rows. Columns that start with `+` are only shown by `-o wide`.
    Table(Vec<&'static str>, Vec<Vec<String>>),
    /// Preformatted text.
    Plain(String),
}

impl Text {
    pub(crate) fn render(self, wide: bool) -> String {
        let (columns, rows) = match self {
            Text::Plain(text) => return printable_lines(&text),
            Text::Table(columns, rows) => (columns, rows),
        };
        let shown: Vec<usize> = (0..columns.len())
            .filter(|&at| wide || columns.get(at).is_some_and(|name| !name.starts_with('+')))
            .collect();
        let cells = |row: &'_ [String]| -> Vec<String> {
            shown
                .iter()
                .filter_map(|&at| row.get(at))
                .map(|cell| printable(cell))
                .collect()
        };
        let header = shown
            .iter()
            .filter_map(|&at| columns.get(at))
            .map(|name| name.trim_start_matches('+').to_owned());
        let lines: Vec<Vec<String>> = std::iter::once(header.collect())
            .chain(rows.iter().map(|row| cells(row)))
            .collect();
        let width = |at: usize| {
            lines
                .iter()
                .filter_map(|line| line.get(at))
                .map(|cell| cell.chars().count())
                .max()
        };
        let widths: Vec<usize> = (0..shown.len())
            .map(|at| width(at).unwrap_or(0).clamp(1, WIDTH_MAX))
            .collect();
        lines
            .iter()
            .map(|line| join(line, &widths))
            .collect::<Vec<_>>()
            .join("\n")
    }
}

/// Escapes control characters, with which a tenant or a node could drive the user's terminal.
pub(super) fn printable(text: &str) -> String {
    if !text.contains(char::is_control) {
        return text.to_owned();
    }
    text.chars()
        .map(|one| {
            if one.is_control() {
                one.escape_debug().to_string()
            } else {
                one.to_string()
            }
        })
        .collect()
}

/// As [`printable`], but keeps line breaks.
pub(super) fn printable_lines(text: &str) -> String {
    text.split('\n')
        .map(printable)
        .collect::<Vec<_>>()
        .join("\n")
}

/// Joins cells into a line, with numbers right-aligned.
fn join(cells: &[String], widths: &[usize]) -> String {
    let mut line = String::new();
    for (cell, &width) in cells.iter().zip(widths) {
        let is_number = !cell.is_empty() && cell.bytes().all(|byte| byte.is_ascii_digit());
        let _ = if is_number {
            write!(line, "{cell:>width$}  ")
        } else {
            write!(line, "{cell:<width$}  ")
        };
    }
    line.truncate(line.trim_end().len());
    line
}

pub(crate) fn table(columns: &[&'static str], rows: impl Iterator<Item = Vec<String>>) -> Text {
    Text::Table(columns.to_vec(), rows.collect())
}

pub(super) fn encryption(rows: &[v1::EncryptionPeer]) -> Text {
    let row = |one: &v1::EncryptionPeer| {
        let handshake = one
            .handshake_age_s
            .map_or_else(|| "never".to_owned(), |age| format!("{age}s ago"));
        let rx = one.rx_bytes.to_string();
        let tx = one.tx_bytes.to_string();
        vec![
            or_dash(&one.node),
            one.state.clone(),
            or_dash(&one.endpoint),
            handshake,
            rx,
            tx,
            or_dash(&one.device),
            or_dash(&one.key),
        ]
    };
    table(
        &[
            "NODE",
            "STATE",
            "ENDPOINT",
            "HANDSHAKE",
            "RX-BYTES",
            "TX-BYTES",
            "+DEVICE",
            "+KEY",
        ],
        rows.iter().map(row),
    )
}

pub(super) fn service_stats(rows: &[v1::ServiceStats]) -> Text {
    let row = |one: &v1::ServiceStats| {
        let latency = |of: fn(&v1::Latency) -> f64| {
            one.connect_latency_us
                .as_ref()
                .map_or_else(|| "-".to_owned(), |latency| format!("{:.0}", of(latency)))
        };
        vec![
            one.service.clone(),
            one.connections.to_string(),
            one.refused.to_string(),
            one.retransmits.to_string(),
            latency(|one| one.p50),
            latency(|one| one.p99),
            count(one.open),
            one.ejected.to_string(),
        ]
    };
    table(
        &[
            "SERVICE",
            "CONNECTIONS",
            "REFUSED",
            "RETRANSMITS",
            "P50_US",
            "P99_US",
            "OPEN",
            "EJECTED",
        ],
        rows.iter().map(row),
    )
}

/// A number that may be unknown.
pub(super) fn count(number: Option<impl ToString>) -> String {
    number.map_or_else(|| "-".to_owned(), |number| number.to_string())
}

/// The state of a backend, with the reason of an ejection.
fn state(backend: &v1::Backend) -> String {
    let reason = if backend.reason.is_empty() {
        String::new()
    } else {
        format!(" ({})", backend.reason)
    };
    let tier = if backend.tier.is_empty() {
        String::new()
    } else {
        format!(", tier {}", backend.tier)
    };
    format!("{}{reason}{tier}", backend.state)
}

pub(super) fn services(rows: &[v1::Service]) -> Text {
    let columns = [
        "SERVICE",
        "ADDRESS",
        "PROTOCOL",
        "KIND",
        "SCOPE",
        "ACTIVE",
        "EJECTED",
        "TERMINATING",
        "ID",
        "+ROW",
        "+AFFINITY",
        "+ALGORITHM",
        "+SLEEP",
        "+SLOTS",
        "+SOURCES",
    ];
    let row = |one: &v1::Service| {
        vec![
            or_dash(&one.name),
            frontend(one),
            one.protocol.clone(),
            one.kind.clone(),
            one.scope.clone(),
            one.active.to_string(),
            one.ejected.to_string(),
            one.terminating.to_string(),
            one.id.to_string(),
            one.base.to_string(),
            or_zero(one.affinity_timeout_s),
            or_dash(&one.algorithm),
            or_dash(&one.sleep),
            or_zero(one.maglev_slots),
            or_dash(&one.sources.join(",")),
        ]
    };
    table(&columns, rows.iter().map(row))
}

/// Each service, followed by its backends.
pub(super) fn service_details(rows: &[v1::Service]) -> Text {
    let mut out = String::new();
    for one in rows {
        // The merged row of several nodes has no ID and no row numbers.
        let local = |text: String| if one.id == 0 { String::new() } else { text };
        let _ = writeln!(
            out,
            "{}  {}/{}  {}, {}{}, {} active{}{}, {} terminating{}{}{}{}{}{}",
            or_dash(&one.name),
            frontend(one),
            one.protocol,
            one.kind,
            one.scope,
            local(format!(", id {}", one.id)),
            one.active,
            if one.standby == 0 {
                String::new()
            } else {
                format!(", {} standby", one.standby)
            },
            if one.ejected == 0 {
                String::new()
            } else {
                format!(", {} ejected", one.ejected)
            },
            one.terminating,
            local(format!(", rows from {}", one.base)),
            if one.affinity_timeout_s == 0 {
                String::new()
            } else {
                format!(", affinity {} s", one.affinity_timeout_s)
            },
            if one.algorithm.is_empty() {
                String::new()
            } else {
                format!(", {}", one.algorithm)
            },
            if one.maglev_slots == 0 {
                String::new()
            } else {
                format!(" with {} slots", one.maglev_slots)
            },
            if one.sleep.is_empty() {
                String::new()
            } else {
                format!(", scales to zero: {}", one.sleep)
            },
            if one.sources.is_empty() {
                String::new()
            } else {
                format!(", only from {}", one.sources.join(" "))
            },
        );
        let row = |backend: &v1::Backend| {
            let address = format!("{}:{}", backend.address, backend.port);
            let row = backend.row.to_string();
            let weight = or_zero(backend.weight);
            vec![
                String::new(),
                row,
                address,
                state(backend),
                weight,
                count(backend.open),
                or_dash(&backend.pod),
            ]
        };
        let number = if one.id == 0 { "+ROW" } else { "ROW" };
        let list = table(
            &["", number, "BACKEND", "STATE", "WEIGHT", "OPEN", "POD"],
            one.backends.iter().map(row),
        )
        .render(false);
        let _ = writeln!(out, "{list}\n");
    }
    Text::Plain(out)
}

pub(super) fn backends(rows: &[v1::Backend]) -> Text {
    let row = |one: &v1::Backend| {
        vec![
            one.row.to_string(),
            format!("{}:{}", one.address, one.port),
            one.protocol.clone(),
            state(one),
            or_zero(one.weight),
            count(one.open),
            or_dash(&one.service),
            or_dash(&one.pod),
        ]
    };
    table(
        &[
            "ROW", "BACKEND", "PROTOCOL", "STATE", "WEIGHT", "OPEN", "SERVICE", "POD",
        ],
        rows.iter().map(row),
    )
}

pub(super) fn endpoints(rows: &[v1::Endpoint]) -> Text {
    let row = |one: &v1::Endpoint| {
        vec![
            one.address.clone(),
            or_dash(&one.pod),
            or_dash(&one.interface),
            one.ifindex.to_string(),
            one.pod_mac.clone(),
            one.id.to_string(),
            or_dash(&one.translation),
            one.host_mac.clone(),
        ]
    };
    table(
        &[
            "ADDRESS",
            "POD",
            "INTERFACE",
            "IFINDEX",
            "MAC",
            "ID",
            "TRANSLATION",
            "+HOST-MAC",
        ],
        rows.iter().map(row),
    )
}

pub(super) fn remotes(rows: &[v1::Remote]) -> Text {
    let row = |one: &v1::Remote| {
        let via = if one.tunnel { "tunnel" } else { "-" };
        vec![
            one.prefix.clone(),
            one.kind.clone(),
            or_dash(&one.node),
            or_dash(&one.address),
            via.to_owned(),
        ]
    };
    table(
        &["PREFIX", "KIND", "NODE", "ADDRESS", "VIA"],
        rows.iter().map(row),
    )
}

pub(super) fn routes(rows: &[v1::Route]) -> Text {
    let row = |one: &v1::Route| {
        vec![
            one.prefix.clone(),
            one.hop.clone(),
            or_dash(&one.address),
            or_dash(&one.node),
        ]
    };
    table(&["PREFIX", "HOP", "ADDRESS", "NODE"], rows.iter().map(row))
}

pub(super) fn maps(rows: &[v1::Map]) -> Text {
    let row = |one: &v1::Map| {
        vec![
            one.name.clone(),
            one.id.to_string(),
            one.kind.clone(),
            one.key_size.to_string(),
            one.value_size.to_string(),
            one.entries
                .map_or_else(|| "-".to_owned(), |entries| entries.to_string()),
            one.entries_max.to_string(),
            (one.memory_bytes / 1024).to_string(),
        ]
    };
    table(
        &["MAP", "ID", "KIND", "KEY", "VALUE", "ENTRIES", "MAX", "KIB"],
        rows.iter().map(row),
    )
}

pub(super) fn programs(rows: &[v1::Program]) -> Text {
    let row = |one: &v1::Program| {
        vec![
            one.name.clone(),
            one.id.to_string(),
            one.kind.clone(),
            or_dash(&one.attached),
            one.verified_instructions.to_string(),
            one.jited_bytes.to_string(),
        ]
    };
    table(
        &["PROGRAM", "ID", "KIND", "ATTACHED", "VERIFIED", "BYTES"],
        rows.iter().map(row),
    )
}

/// Formats the runs within the sampling interval.
pub(super) fn program_stats(rows: &[v1::Program]) -> Text {
    let row = |one: &v1::Program| {
        let each = one
            .run_time_ns
            .checked_div(one.run_count)
            .map_or_else(|| "-".to_owned(), |ns| ns.to_string());
        vec![
            one.name.clone(),
            or_dash(&one.attached),
            one.run_count.to_string(),
            each,
            (one.run_time_ns / 1_000).to_string(),
            one.id.to_string(),
        ]
    };
    table(
        &["PROGRAM", "ATTACHED", "RUNS", "NS-EACH", "TOTAL-US", "+ID"],
        rows.iter().map(row),
    )
}

pub(super) fn neighbours(rows: &[v1::Neighbour]) -> Text {
    let row = |one: &v1::Neighbour| {
        vec![
            one.address.clone(),
            or_dash(&one.interface),
            or_dash(&one.mac),
            one.state.clone(),
            or_dash(&one.node),
        ]
    };
    table(
        &["ADDRESS", "INTERFACE", "MAC", "STATE", "NODE"],
        rows.iter().map(row),
    )
}

pub(super) fn sessions(rows: &[v1::BgpSession]) -> Text {
    let row = |one: &v1::BgpSession| {
        let numbers = [
            one.asn.to_string(),
            one.state.clone(),
            format!("{}s", one.for_s),
            one.announced.len().to_string(),
        ];
        let error = if one.error.is_empty() {
            &one.bfd_error
        } else {
            &one.error
        };
        let texts = [&one.bfd_state, error, &one.announced.join(",")].map(|text| or_dash(text));
        [
            &[one.peer.clone(), one.address.clone()][..],
            &numbers,
            &texts,
        ]
        .concat()
    };
    table(
        &[
            "PEER",
            "ADDRESS",
            "AS",
            "STATE",
            "FOR",
            "ROUTES",
            "BFD",
            "ERROR",
            "+ANNOUNCED",
        ],
        rows.iter().map(row),
    )
}

pub(super) fn entries(rows: &[v1::Entry]) -> Text {
    table(
        &["KEY", "VALUE"],
        rows.iter()
            .map(|one| vec![one.key.clone(), one.value.clone()]),
    )
}

pub(super) fn maglev(rows: &[v1::Maglev]) -> Text {
    let row = |one: &v1::Maglev| {
        vec![
            or_dash(&one.service),
            end(&one.address, one.port),
            one.protocol.clone(),
            one.slots.to_string(),
            one.shares.len().to_string(),
            if one.valid { "yes" } else { "no" }.to_owned(),
        ]
    };
    table(
        &[
            "SERVICE", "ADDRESS", "PROTOCOL", "SLOTS", "BACKENDS", "VALID",
        ],
        rows.iter().map(row),
    )
}

/// Each table, followed by the slots of the backends.
pub(super) fn maglev_details(rows: &[v1::Maglev]) -> Text {
    let mut out = String::new();
    for one in rows {
        let valid = if one.valid {
            ""
        } else {
            ", built for another backend list"
        };
        let at = end(&one.address, one.port);
        let _ = writeln!(
            out,
            "{}  {at}/{}  {} slots{valid}",
            or_dash(&one.service),
            one.protocol,
            one.slots
        );
        let row = |share: &v1::Share| {
            vec![
                String::new(),
                end(&share.address, share.port),
                share.slots.to_string(),
            ]
        };
        let _ = writeln!(
            out,
            "{}\n",
            table(&["", "BACKEND", "SLOTS"], one.shares.iter().map(row)).render(false)
        );
    }
    Text::Plain(out)
}

/// A field of the datapath's configuration.
#[derive(Clone, serde::Serialize, serde::Deserialize)]
pub(super) struct Setting {
    name: String,
    value: String,
}

pub(super) fn config(rows: &[Setting]) -> Text {
    table(
        &["SETTING", "VALUE"],
        rows.iter()
            .map(|one| vec![one.name.clone(), one.value.clone()]),
    )
}

pub(super) fn settings(config: &v1::Config) -> Vec<Setting> {
    let yes = |is: bool| if is { "yes" } else { "no" }.to_owned();
    let overlay = if config.overlay == 0 {
        "-".to_owned()
    } else {
        format!("ifindex {}, VNI {}", config.overlay, config.vni)
    };
    let rows = [
        ("node ports", config.node_ports.clone()),
        ("source ports of translated flows", config.nat_ports.clone()),
        ("masquerade", yes(config.masquerade)),
        ("pod network of another CNI", yes(config.foreign_pods)),
        ("node's IPv4 address", or_dash(&config.node_ipv4)),
        ("node's IPv6 address", or_dash(&config.node_ipv6)),
        ("tunnel", overlay),
        ("debug output", yes(config.debug)),
        ("map ABI version", config.abi.to_string()),
    ];
    rows.into_iter()
        .map(|(name, value)| Setting {
            name: name.to_owned(),
            value,
        })
        .collect()
}

/// One line for each node.
pub(super) fn statuses(rows: &[v1::Status]) -> Text {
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
            count(p99),
        ]
    };
    table(
        &[
            "NODE",
            "VERSION",
            "UP",
            "SERVICES",
            "ENDPOINTS",
            "DROPS",
            "CHANGE-P99",
        ],
        rows.iter().map(row),
    )
}

pub(super) fn status(status: &v1::Status) -> Text {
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
    let counters = table(
        &["COUNTER", "PACKETS", "BYTES"],
        status.counters.iter().map(super::policy::counter),
    )
    .render(false);
    let _ = writeln!(out, "\n{counters}");
    Text::Plain(out)
}

/// A node port is open on every address of the node.
fn frontend(one: &v1::Service) -> String {
    let address = if one.address == "0.0.0.0" {
        "node"
    } else {
        &one.address
    };
    format!("{address}:{}", ports(one))
}

/// The port of a frontend, and its range.
pub(super) fn ports(one: &v1::Service) -> String {
    if one.port_range.is_empty() {
        one.port.to_string()
    } else {
        format!("{},{}", one.port, one.port_range)
    }
}

fn or_zero(number: u32) -> String {
    if number == 0 {
        "-".to_owned()
    } else {
        number.to_string()
    }
}

pub(super) fn or_dash(text: &str) -> String {
    if text.is_empty() {
        "-".to_owned()
    } else {
        text.to_owned()
    }
}

/// `ADDRESS:PORT`, with brackets around IPv6 addresses.
pub(super) fn end(address: &str, port: u32) -> String {
    if address.contains(':') {
        format!("[{address}]:{port}")
    } else {
        format!("{address}:{port}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_huge_cell_does_not_widen_other_lines() {
        let text = table(
            &["A", "B"],
            [vec!["x".repeat(70_000), "y".to_owned()]].into_iter(),
        )
        .render(false);
        assert_eq!(text.find('B'), Some(WIDTH_MAX + 2));
    }

    #[test]
    fn control_characters_are_escaped() {
        assert_eq!(
            table(&["A"], [vec!["\x1b[2J\n".to_owned()]].into_iter()).render(false),
            "A\n\\u{1b}[2J\\n"
        );
    }

    #[test]
    fn service_stats_table() {
        let latency = v1::Latency {
            p50: 87.0,
            p99: 1_024.0,
            buckets: Vec::new(),
        };
        let stats = |service: &str, connections, refused, latency| v1::ServiceStats {
            service: service.to_owned(),
            connections,
            refused,
            retransmits: 3,
            connect_latency_us: latency,
            open: Some(12),
            ejected: 1,
        };
        let text = service_stats(&[
            stats("default/web:http", 1_200, 0, Some(latency)),
            stats("a/none", 0, 7, None),
        ]);
        let expected = "\
SERVICE           CONNECTIONS  REFUSED  RETRANSMITS  P50_US  P99_US  OPEN  EJECTED
default/web:http         1200        0            3      87    1024    12        1
a/none                      0        7            3  -       -         12        1";
        assert_eq!(text.render(false), expected);
    }

    #[test]
    fn a_service_with_its_list() {
        let backend = v1::Backend {
            row: 16,
            address: "10.42.0.5".to_owned(),
            port: 8080,
            state: "ejected".to_owned(),
            reason: "refused".to_owned(),
            weight: 100,
            pod: "default/web-0".to_owned(),
            ..v1::Backend::default()
        };
        let service = v1::Service {
            name: "default/web:http".to_owned(),
            id: 3,
            address: "0.0.0.0".to_owned(),
            port: 30080,
            protocol: "TCP".to_owned(),
            scope: "external".to_owned(),
            kind: "NodePort".to_owned(),
            base: 16,
            active: 1,
            backends: vec![backend],
            ..v1::Service::default()
        };
        let text = service_details(std::slice::from_ref(&service)).render(false);
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(
            lines[0],
            "default/web:http  node:30080/TCP  NodePort, external, id 3, 1 active, 0 terminating, rows from 16"
        );
        let words: Vec<&str> = lines[2].split_whitespace().collect();
        assert_eq!(
            words,
            [
                "16",
                "10.42.0.5:8080",
                "ejected",
                "(refused)",
                "100",
                "-",
                "default/web-0"
            ]
        );
        let narrow = services(std::slice::from_ref(&service)).render(false);
        assert_eq!(narrow.lines().count(), 2);
        let wide = services(&[service]).render(true);
        assert!(wide.contains("AFFINITY") && !narrow.contains("AFFINITY"));
    }

    #[test]
    fn columns_say_what_the_fields_hold() {
        let program = v1::Program {
            name: "connect4".to_owned(),
            attached: "cgroup connect4 /skep".to_owned(),
            run_count: 4,
            run_time_ns: 2_000,
            ..v1::Program::default()
        };
        let idle = v1::Program {
            run_count: 0,
            run_time_ns: 0,
            ..program.clone()
        };
        assert_eq!(
            program_stats(&[program, idle]).render(false),
            "\
PROGRAM   ATTACHED               RUNS  NS-EACH  TOTAL-US
connect4  cgroup connect4 /skep     4      500         2
connect4  cgroup connect4 /skep     0  -               0"
        );
        let neighbour = v1::Neighbour {
            address: "192.0.2.7".to_owned(),
            interface: "eth0".to_owned(),
            state: "FAILED".to_owned(),
            node: "b".to_owned(),
            ..v1::Neighbour::default()
        };
        assert_eq!(
            neighbours(&[neighbour]).render(false),
            "\
ADDRESS    INTERFACE  MAC  STATE   NODE
192.0.2.7  eth0       -    FAILED  b"
        );
        let share = |address: &str, slots| v1::Share {
            address: address.to_owned(),
            port: 80,
            slots,
        };
        let table = v1::Maglev {
            service: "a/web".to_owned(),
            address: "0.0.0.0".to_owned(),
            port: 30_080,
            protocol: "TCP".to_owned(),
            slots: 251,
            valid: true,
            shares: vec![share("10.42.0.5", 126), share("10.42.1.5", 125)],
        };
        assert_eq!(
            maglev(std::slice::from_ref(&table)).render(false),
            "\
SERVICE  ADDRESS        PROTOCOL  SLOTS  BACKENDS  VALID
a/web    0.0.0.0:30080  TCP         251         2  yes"
        );
        assert_eq!(
            maglev_details(&[table]).render(false),
            "\
a/web  0.0.0.0:30080/TCP  251 slots
   BACKEND       SLOTS
   10.42.0.5:80    126
   10.42.1.5:80    125

"
        );
        let settings = v1::Config {
            node_ports: "30000-32767".to_owned(),
            masquerade: true,
            ..v1::Config::default()
        };
        let text = config(&super::settings(&settings)).render(false);
        assert!(
            text.contains("node ports                        30000-32767"),
            "{text}"
        );
        assert!(
            text.contains("masquerade                        yes"),
            "{text}"
        );
    }
}
