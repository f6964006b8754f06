//! `skep net top`: a live view of Services by connections.

use std::collections::HashMap;
use std::io::{IsTerminal as _, stdout};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use ratatui::Frame;
use ratatui::crossterm::event::{self, Event, KeyCode, KeyModifiers};
use ratatui::layout::{Constraint, Layout};
use ratatui::style::Stylize as _;
use ratatui::text::Line;
use ratatui::widgets::{Row, Table};
use skep_clock::InstantExt as _;
use skep_observe::v1;

use super::source::Source;
use super::table::count;

const INTERVAL: Duration = Duration::from_secs(1);

/// The sort column.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Order {
    New,
    Connections,
    Refused,
    Retransmits,
    Latency,
}

const ORDERS: [(char, Order, &str); 5] = [
    ('n', Order::New, "NEW/S"),
    ('c', Order::Connections, "CONNECTIONS"),
    ('f', Order::Refused, "REFUSED/S"),
    ('r', Order::Retransmits, "RETRANSMITS/S"),
    ('l', Order::Latency, "P99-US"),
];

/// The load on a Service in the last interval.
#[derive(Clone, Debug, Default, PartialEq)]
struct Load {
    service: String,
    /// The total since the node started counting.
    connections: u64,
    /// The current numbers of TCP connections, and of ejected backends.
    open: Option<u64>,
    ejected: u32,
    new: f64,
    refused: f64,
    retransmits: f64,
    /// Connect latency in microseconds, within the interval; `None` without connections.
    p50: Option<u32>,
    p99: Option<u32>,
}

/// Runs the display until the user quits.
///
/// # Errors
/// There is no terminal, or the node is unreachable.
pub(super) async fn run(source: &Source) -> Result<ExitCode> {
    ensure!(stdout().is_terminal(), "top requires a terminal: use `skep net service stats` instead");
    // Query before switching screens, so that an error stays readable.
    let mut last: (Instant, Vec<v1::ServiceStats>) = (Instant::now(), source.get("service-stats", &[]).await?);
    let mut terminal = ratatui::try_init().context("set up the terminal")?;
    let ended = async {
        let (mut order, mut loads) = (Order::New, Vec::new());
        loop {
            terminal.draw(|frame| draw(frame, &mut loads, order)).context("draw")?;
            match next_key(last.0.plus(INTERVAL))? {
                Some(KeyCode::Char('q') | KeyCode::Esc) => return Ok(ExitCode::SUCCESS),
                Some(KeyCode::Char(key)) => {
                    order = ORDERS.iter().find(|(held, ..)| *held == key).map_or(order, |(_, order, _)| *order);
                }
                Some(_) => {}
                None => {
                    let now: (Instant, Vec<v1::ServiceStats>) =
                        (Instant::now(), source.get("service-stats", &[]).await?);
                    loads = compare(&last.1, &now.1, now.0 - last.0);
                    last = now;
                }
            }
        }
    };
    let ended = ended.await;
    ratatui::restore();
    ended
}

/// Returns the next key, or `None` when it is time to refresh. Ctrl-C counts as `q`.
fn next_key(until: Instant) -> Result<Option<KeyCode>> {
    while event::poll(until.saturating_duration_since(Instant::now())).context("wait for a key")? {
        if let Event::Key(key) = event::read().context("read a key")? {
            let is_interrupt = key.code == KeyCode::Char('c') && key.modifiers.contains(KeyModifiers::CONTROL);
            return Ok(Some(if is_interrupt { KeyCode::Char('q') } else { key.code }));
        }
    }
    Ok(None)
}

fn compare(before: &[v1::ServiceStats], now: &[v1::ServiceStats], passed: Duration) -> Vec<Load> {
    let seconds = passed.as_secs_f64().max(1e-3);
    let before: HashMap<&str, &v1::ServiceStats> = before.iter().map(|held| (held.service.as_str(), held)).collect();
    let load = |one: &v1::ServiceStats| {
        let none = v1::ServiceStats::default();
        let held = before.get(one.service.as_str()).copied().unwrap_or(&none);
        let rate = |now: u64, before: u64| now.saturating_sub(before) as f64 / seconds;
        let buckets = |stats: &v1::ServiceStats| stats.connect_latency_us.clone().unwrap_or_default().buckets;
        let (former, mut latest) = (buckets(held), buckets(one));
        for bucket in &mut latest {
            let counted = former.iter().find(|held| held.from == bucket.from).map_or(0, |held| held.count);
            bucket.count = bucket.count.saturating_sub(counted);
        }
        Load {
            service: one.service.clone(),
            connections: one.connections,
            open: one.open,
            ejected: one.ejected,
            new: rate(one.connections, held.connections),
            refused: rate(one.refused, held.refused),
            retransmits: rate(one.retransmits, held.retransmits),
            p50: quantile(&latest, 50),
            p99: quantile(&latest, 99),
        }
    };
    now.iter().map(load).collect()
}

/// Returns the upper bound of the bucket that contains the percentile.
fn quantile(buckets: &[v1::LatencyBucket], percent: u64) -> Option<u32> {
    let total: u64 = buckets.iter().map(|bucket| bucket.count).sum();
    let mut left = (total * percent).div_ceil(100);
    let found = buckets.iter().find(|bucket| {
        left = left.saturating_sub(bucket.count);
        left == 0 && total > 0
    });
    found.map(|bucket| if bucket.to == 0 { bucket.from } else { bucket.to })
}

fn draw(frame: &mut Frame<'_>, loads: &mut [Load], order: Order) {
    loads.sort_by(|a, b| {
        let by = |load: &Load| match order {
            Order::New => load.new,
            Order::Connections => load.connections as f64,
            Order::Refused => load.refused,
            Order::Retransmits => load.retransmits,
            Order::Latency => load.p99.map_or(0.0, f64::from),
        };
        by(b).total_cmp(&by(a)).then_with(|| a.service.cmp(&b.service))
    });
    let [head, body] = Layout::vertical([Constraint::Length(2), Constraint::Fill(1)]).areas(frame.area());
    // An empty float sum is -0.
    let new = loads.iter().fold(0.0, |sum, load| sum + load.new);
    let keys: Vec<String> = ORDERS.iter().map(|(key, _, name)| format!("{key} {name}")).collect();
    let text = format!("{} Services, {new:.0} new connections/s   q quit   sort: {}", loads.len(), keys.join(", "));
    frame.render_widget(Line::from(text), head);
    let row = |load: &Load| {
        let rates = [load.new, load.refused, load.retransmits].map(|rate| format!("{rate:.0}"));
        let [new, refused, retransmits] = rates;
        let (service, connections) = (load.service.clone(), load.connections.to_string());
        let (open, ejected) = (count(load.open), load.ejected.to_string());
        Row::new([service, connections, new, refused, retransmits, count(load.p50), count(load.p99), open, ejected])
    };
    let widths = [
        Constraint::Min(20),
        Constraint::Length(11),
        Constraint::Length(7),
        Constraint::Length(9),
        Constraint::Length(13),
        Constraint::Length(7),
        Constraint::Length(7),
        Constraint::Length(7),
        Constraint::Length(7),
    ];
    let header =
        ["SERVICE", "CONNECTIONS", "NEW/S", "REFUSED/S", "RETRANSMITS/S", "P50-US", "P99-US", "OPEN", "EJECTED"];
    frame.render_widget(Table::new(loads.iter().map(row), widths).header(Row::new(header).bold()), body);
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use ratatui::Terminal;
    use ratatui::backend::TestBackend;

    use super::*;

    fn stats(service: &str, connections: u64, slow: u64) -> v1::ServiceStats {
        let bucket = |from, to, count| v1::LatencyBucket { from, to, count };
        let buckets = vec![bucket(0, 100, connections - slow), bucket(100, 0, slow)];
        v1::ServiceStats {
            service: service.to_owned(),
            connections,
            refused: slow,
            connect_latency_us: Some(v1::Latency { buckets, ..v1::Latency::default() }),
            ..v1::ServiceStats::default()
        }
    }

    #[test]
    fn stats_cover_the_last_interval() {
        let before = [stats("a/web:http", 100, 0), stats("a/idle", 5, 0)];
        let now = [stats("a/idle", 5, 0), stats("a/web:http", 300, 100), stats("a/new", 10, 0)];
        let mut loads = compare(&before, &now, Duration::from_secs(2));
        let web = &loads[1];
        assert_eq!((web.new, web.refused, web.p50, web.p99), (100.0, 50.0, Some(100), Some(100)));
        assert_eq!((loads[0].new, loads[0].p50), (0.0, None));
        let mut terminal = Terminal::new(TestBackend::new(100, 6)).unwrap();
        terminal.draw(|frame| draw(frame, &mut loads, Order::New)).unwrap();
        let screen = terminal.backend().to_string();
        let lines: Vec<Vec<&str>> =
            screen.lines().map(|line| line.trim_matches('"').split_whitespace().collect()).collect();
        assert_eq!(lines[2][..3], ["SERVICE", "CONNECTIONS", "NEW/S"]);
        assert_eq!(lines[3], ["a/web:http", "300", "100", "50", "0", "100", "100", "-", "0"]);
        assert_eq!(lines[4], ["a/new", "10", "5", "0", "0", "100", "100", "-", "0"]);
        let mut narrow = Terminal::new(TestBackend::new(45, 6)).unwrap();
        narrow.draw(|frame| draw(frame, &mut loads, Order::New)).unwrap();
        assert!(narrow.backend().to_string().contains("a/web:http"));
        terminal.draw(|frame| draw(frame, &mut [], Order::New)).unwrap();
        assert!(terminal.backend().to_string().contains("0 Services, 0 new connections/s"));
    }
}
