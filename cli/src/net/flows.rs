//! `skep net flows`: streams connections, refusals and drops.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use futures::stream::{BoxStream, SelectAll, select_all};
use futures::{StreamExt as _, TryStreamExt as _};
use skep_observe::v1;

use super::context::Context;
use super::filter::Filter;
use super::output::{Printer, warn};
use super::source::Source;

/// Batches of events, until the node stops.
pub(super) type Batches = BoxStream<'static, Result<Vec<v1::FlowEvent>>>;

/// How long an event is buffered to wait for earlier events from other nodes.
const REORDER_DELAY: Duration = Duration::from_millis(500);
const INTERVAL: Duration = Duration::from_millis(100);
/// The events that `skep net flows --since` reads from a node. More are an error.
#[doc(alias = "limit")]
const HISTORY_EVENTS_MAX: usize = 1_000_000;
const HISTORY_TIMEOUT: Duration = Duration::from_secs(30);

const FLOWS: &str = "\
Examples:
  skep net flows --service default/web                 clients of a Service, with connect latency
  skep net flows --verdict refused,dropped             failed connections on this node
  skep net flows --since 10m --verdict dropped         without anybody having watched
  skep net flows --cluster --pod default/web-0 -o json

A connection is reported by the client's node, or by the node where it enters the cluster. Policy drops
are reported by the pod's node. A `lost` line counts the events that overflowed the buffer.

REASON of refusals: no_backend, unknown_port (the Service does not have it), reset or port_unreachable
(nothing listens at the backend), unanswered. REASON of drops: as in `skep net drops`; kernel_* are the
kernel's own, such as kernel_netfilter_drop; wake_denied is a policy's, for a Service that sleeps.";

/// Arguments of `skep net flows`.
#[derive(clap::Args)]
#[command(after_help = FLOWS)]
pub(super) struct FlowsArgs {
    /// Only these verdicts: forwarded, refused, dropped, waiting (for a Service to wake), or
    /// audited for the connections that a policy in audit mode would deny.
    #[arg(long, value_delimiter = ',', value_name = "VERDICT")]
    verdict: Vec<String>,
    /// Show what happened in this time, e.g. 10m, and exit. Similar flows share a line.
    #[arg(long, value_name = "DURATION", value_parser = seconds)]
    pub(super) since: Option<u32>,
}

/// Prints the flows of the chosen node, or of all nodes in time order.
///
/// # Errors
/// No node answers, or all have stopped.
pub(super) async fn run(cx: &Context, args: &FlowsArgs) -> Result<ExitCode> {
    let out = &cx.out;
    let wanted = v1::WatchFlowsRequest {
        since_s: args.since.unwrap_or(0),
        ..out.flows(&args.verdict)
    };
    let watch = async |source: &Source| {
        anyhow::Ok(selected(
            source.watch_flows(wanted.clone()).await?,
            out.filter(),
        ))
    };
    if args.since.is_some() {
        let nodes = cx
            .each(async |source| history(watch(source).await?).await)
            .await?;
        let mut events: Vec<_> = nodes.into_iter().flat_map(|(_, events)| events).collect();
        events.sort_by(|a, b| a.time.cmp(&b.time));
        return out
            .lines(&out.sorted(events)?, |event| line(event, cx.is_cluster()))
            .map(|_| ExitCode::SUCCESS);
    }
    ensure!(
        !out.is_sorted(),
        "a stream cannot be sorted: add --since, or omit --sort-by"
    );
    match cx.chosen().await? {
        Some(source) => follow(watch(&source).await?, out).await,
        None => merge(cx.each(watch).await?, out).await,
    }
}

/// Applies the filters that nodes do not evaluate.
fn selected(batches: Batches, filter: &Filter) -> Batches {
    if filter.selections.is_empty() {
        return batches;
    }
    let filter = filter.clone();
    let select = move |mut events: Vec<v1::FlowEvent>| {
        events.retain(|event| {
            event.lost.is_some()
                || serde_json::to_value(event).is_ok_and(|row| filter.selects(&row))
        });
        events
    };
    batches.map_ok(select).boxed()
}

/// Parses a duration into whole seconds, at least 1.
pub(super) fn seconds(text: &str) -> Result<u32, skep_flags::Error> {
    Ok(crate::settings::duration(text)?
        .as_secs()
        .clamp(1, u32::MAX.into()) as u32)
}

pub(super) async fn history(batches: Batches) -> Result<Vec<v1::FlowEvent>> {
    let events = batches.try_fold(Vec::new(), async |mut all: Vec<v1::FlowEvent>, batch| {
        all.extend(batch);
        ensure!(
            all.len() <= HISTORY_EVENTS_MAX,
            "the flow history has more than {HISTORY_EVENTS_MAX} events"
        );
        Ok(all)
    });
    let events = tokio::time::timeout(super::source::timeout_or(HISTORY_TIMEOUT), events).await;
    events
        .ok()
        .context("timed out: nodes of Skep 0.2 have no flow history")?
}

/// Prints the events of one node until the user interrupts.
///
/// # Errors
/// The node stops.
async fn follow(mut batches: Batches, out: &Printer) -> Result<ExitCode> {
    loop {
        let batch = tokio::select! {
            _ = tokio::signal::ctrl_c() => return Ok(ExitCode::SUCCESS),
            batch = batches.next() => batch,
        };
        let Some(batch) = batch else {
            bail!("the node stopped")
        };
        if !out.lines(&batch?, |event| line(event, false))? {
            return Ok(ExitCode::SUCCESS);
        }
    }
}

/// Prints the events of several nodes in time order until interrupted. A node that stops is
/// reported, and the others continue.
///
/// # Errors
/// The last node has stopped.
async fn merge(nodes: Vec<(String, Batches)>, out: &Printer) -> Result<ExitCode> {
    let mut merged = Merged::new(nodes);
    loop {
        let events = tokio::select! {
            _ = tokio::signal::ctrl_c() => return Ok(ExitCode::SUCCESS),
            events = merged.next() => events?,
        };
        if !out.lines(&events, |event| line(event, true))? {
            return Ok(ExitCode::SUCCESS);
        }
    }
}

/// Merges the events of several nodes in time order. A node that stops is reported and skipped.
pub(super) struct Merged {
    events: SelectAll<BoxStream<'static, (String, Result<Vec<v1::FlowEvent>>)>>,
    waiting: Waiting,
    tick: tokio::time::Interval,
}

impl Merged {
    pub(super) fn new(nodes: Vec<(String, Batches)>) -> Self {
        let named = nodes.into_iter().map(|(name, batches)| {
            let end =
                futures::stream::once(std::future::ready(Err(anyhow::anyhow!("the stream ended"))));
            batches
                .chain(end)
                .map(move |batch| (name.clone(), batch))
                .boxed()
        });
        Self {
            events: select_all(named),
            waiting: Waiting::default(),
            tick: tokio::time::interval(INTERVAL),
        }
    }

    /// Returns the next events. Cancel safe.
    ///
    /// # Errors
    /// The last node has stopped.
    pub(super) async fn next(&mut self) -> Result<Vec<v1::FlowEvent>> {
        loop {
            tokio::select! {
                _ = self.tick.tick() => {
                    let due = self.waiting.take_due(Instant::now());
                    if !due.is_empty() {
                        return Ok(due);
                    }
                }
                batch = self.events.next() => match batch {
                    Some((_, Ok(batch))) => self.waiting.add(batch, Instant::now()),
                    Some((node, Err(error))) => warn(&format!("node {node}: {}", crate::describe(&error))),
                    None => bail!("lost the connection to all nodes"),
                },
            }
        }
    }
}

/// The reorder buffer for events from several nodes.
#[derive(Default)]
struct Waiting(Vec<(Instant, v1::FlowEvent)>);

impl Waiting {
    fn add(&mut self, events: Vec<v1::FlowEvent>, arrived: Instant) {
        self.0
            .extend(events.into_iter().map(|event| (arrived, event)));
    }

    /// Removes the events that are due, and all earlier ones, in time order.
    fn take_due(&mut self, now: Instant) -> Vec<v1::FlowEvent> {
        let old = self
            .0
            .iter()
            .filter(|(arrived, _)| now.duration_since(*arrived) >= REORDER_DELAY);
        let Some(until) = old.map(|(_, event)| event.time.clone()).max() else {
            return Vec::new();
        };
        let (due, waiting): (Vec<_>, Vec<_>) = std::mem::take(&mut self.0)
            .into_iter()
            .partition(|(_, event)| event.time <= until);
        self.0 = waiting;
        let mut due: Vec<v1::FlowEvent> = due.into_iter().map(|(_, event)| event).collect();
        due.sort_by(|a, b| a.time.cmp(&b.time));
        due
    }
}

/// Formats an event as a line of text.
fn line(event: &v1::FlowEvent, with_node: bool) -> String {
    let text = |field: &Option<String>| field.clone().unwrap_or_default();
    let node = if with_node {
        format!("{}  ", text(&event.node))
    } else {
        String::new()
    };
    if let Some(lost) = event.lost {
        // The users of a namespace get no number.
        return if lost == 0 {
            format!("{node}may have lost events")
        } else {
            format!("{node}lost {lost} events")
        };
    }
    let time = text(&event.time);
    let clock = time
        .split_once('T')
        .map_or(time.as_str(), |(_, clock)| clock.trim_end_matches('Z'));
    let from = end(event.source.as_ref());
    let to = end(event.destination.as_ref());
    let mut out = format!(
        "{clock}  {node}{:9}  {}  {from} -> {to}",
        text(&event.verdict),
        text(&event.protocol)
    );
    for (word, field) in [
        ("service", &event.service),
        ("reason", &event.reason),
        ("policy", &event.policy),
    ] {
        if let Some(value) = field {
            out.push_str(&format!("  {word} {value}"));
        }
    }
    if let Some(latency_us) = event.latency_us {
        out.push_str(&format!("  {latency_us} µs"));
    }
    if let Some(count) = event.count.filter(|count| *count > 1) {
        out.push_str(&format!("  {count} times"));
    }
    out
}

/// Formats the address, with the pod's or the domain's name if it is known.
pub(super) fn end(end: Option<&v1::FlowEnd>) -> String {
    let Some(end) = end else {
        return "?".to_owned();
    };
    let ip = end.ip.as_deref().unwrap_or("?");
    let ip = if ip.contains(':') {
        format!("[{ip}]")
    } else {
        ip.to_owned()
    };
    let address = end.port.map_or(ip.clone(), |port| format!("{ip}:{port}"));
    end.pod
        .as_ref()
        .or(end.domain.as_ref())
        .map_or(address.clone(), |name| format!("{name} ({address})"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(time: &str, node: &str) -> v1::FlowEvent {
        let end = |ip: &str, port, pod: &str| {
            Some(v1::FlowEnd {
                ip: Some(ip.to_owned()),
                port,
                pod: (!pod.is_empty()).then(|| pod.to_owned()),
                domain: None,
            })
        };
        v1::FlowEvent {
            time: Some(format!("2026-01-02T{time}Z")),
            node: Some(node.to_owned()),
            protocol: Some("TCP".to_owned()),
            source: end("10.42.0.7", Some(40_000), "default/client"),
            destination: end("fd00:42::5", Some(8080), ""),
            service: Some("default/web:http".to_owned()),
            verdict: Some("forwarded".to_owned()),
            latency_us: Some(120),
            ..v1::FlowEvent::default()
        }
    }

    #[test]
    fn a_line_has_all_known_fields() {
        let one = event("03:04:05.000120", "a");
        assert_eq!(
            line(&one, false),
            "03:04:05.000120  forwarded  TCP  default/client (10.42.0.7:40000) -> [fd00:42::5]:8080  \
             service default/web:http  120 µs"
        );
        let dropped = v1::FlowEvent {
            verdict: Some("dropped".to_owned()),
            reason: Some("ingress_policy".to_owned()),
            policy: Some("default/deny".to_owned()),
            service: None,
            latency_us: None,
            ..one
        };
        assert_eq!(
            line(&dropped, true),
            "03:04:05.000120  a  dropped    TCP  default/client (10.42.0.7:40000) -> [fd00:42::5]:8080  \
             reason ingress_policy  policy default/deny"
        );
        let lost = v1::FlowEvent {
            node: Some("a".to_owned()),
            lost: Some(7),
            ..v1::FlowEvent::default()
        };
        assert_eq!(line(&lost, true), "a  lost 7 events");
        assert_eq!(
            serde_json::to_string(&lost).unwrap_or_default(),
            r#"{"node":"a","lost":7}"#
        );
    }

    #[test]
    fn events_of_several_nodes_are_sorted_by_time() {
        let mut waiting = Waiting::default();
        let start = Instant::now();
        waiting.add(
            vec![event("00:00:02.000000", "a"), event("00:00:03.000000", "a")],
            start,
        );
        waiting.add(
            vec![event("00:00:01.000000", "b"), event("00:00:04.000000", "b")],
            start + REORDER_DELAY / 2,
        );
        assert!(waiting.take_due(start + REORDER_DELAY / 2).is_empty());
        let nodes = |events: Vec<v1::FlowEvent>| {
            events
                .iter()
                .filter_map(|one| one.node.clone())
                .collect::<String>()
        };
        assert_eq!(nodes(waiting.take_due(start + REORDER_DELAY)), "baa");
        assert_eq!(nodes(waiting.take_due(start + REORDER_DELAY * 2)), "b");
    }
}
