//! The map of connections, live.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::{Stream, StreamExt};
use http::{Response, StatusCode};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use maud::{Html, html};
use skep_apiserver::Body;
use tokio::time::MissedTickBehavior;

use crate::answer::with_type;
use crate::api::{Api, ApiError};
use crate::frame::Page;
use crate::kind::NODES;
use crate::network::{FlowCollector, Seen, Traffic, draw};
use crate::visit::{Query, Visit};

/// How often the map is drawn.
const EVERY: Duration = Duration::from_secs(1);

/// The keepalive interval: an SSE comment detects a browser that has disconnected.
const SILENCE_MAX: Duration = Duration::from_secs(15);

const COLUMNS: [&str; 9] = [
    "From",
    "To",
    "Service",
    "Connections",
    "Refused",
    "By",
    "Connect time",
    "Traffic",
    "RTT",
];

const REFUSED: &str = "The connection map requires permission to get nodes/proxy.";

pub(crate) async fn show(visit: &Visit) -> Response<Body> {
    let may_look = may_look(&visit.api).await;
    let content = html! {
        h1 { "Connection map" }
        p.calm {
            "Traffic, and new connections of the last minute, as the nodes' kernels see them"
            @if let Some(namespace) = &visit.namespace { ", from and to " (namespace) } ". "
            "Point at a workload to see only its connections."
        }
        @if may_look {
            div data-stream=(visit.link("/ui/network/live")) {
                p role="status" { "Waiting for the next connection…" noscript { " The map requires JavaScript." } }
            }
        } @else {
            p.problem { (REFUSED) }
        }
    };
    Page {
        title: "Network",
        section: "network",
        content,
    }
    .render(visit)
}

/// The map as server-sent events. Each event has the whole map.
pub(crate) async fn stream(
    api: &Api,
    query: &Query,
    collector: &FlowCollector,
) -> Result<Response<Body>, ApiError> {
    if !may_look(api).await {
        return Err(ApiError::new(StatusCode::FORBIDDEN, REFUSED));
    }
    let events = events(collector.watch(), query.get("namespace").to_owned());
    let events = events.take_until(api.stop_token().cancelled_owned());
    let frames = events.map(|event| Ok::<_, Infallible>(Frame::data(Bytes::from(event))));
    let body = StreamBody::new(frames)
        .map_err(|never| match never {})
        .boxed_unsync();
    Ok(with_type(StatusCode::OK, "text/event-stream", body))
}

async fn may_look(api: &Api) -> bool {
    api.may("get", &NODES, "proxy", None).await && api.may("list", &NODES, "", None).await
}

fn events(traffic: Arc<Traffic>, namespace: String) -> Pin<Box<dyn Stream<Item = String> + Send>> {
    Box::pin(async_stream::stream! {
        let mut every = tokio::time::interval(EVERY);
        every.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut last = String::new();
        let mut sent = Instant::now();
        loop {
            every.tick().await;
            let now = view(&traffic.seen(), &namespace).into_string();
            if now != last {
                yield format!("data: {}\n\n", now.replace('\n', "\ndata: "));
                (last, sent) = (now, Instant::now());
            } else if sent.elapsed() > SILENCE_MAX {
                yield ":\n\n".to_owned();
                sent = Instant::now();
            }
        }
    })
}

fn view(
    Seen {
        graph, problems, ..
    }: &Seen,
    namespace: &str,
) -> Html {
    let (links, others) = if namespace.is_empty() {
        graph.shown()
    } else {
        graph.shown_in(namespace)
    };
    html! {
        @for (node, why) in problems { p.problem { (node) ": " (why) } }
        @if links.is_empty() { p role="status" { "No connections." } }
        @else {
            div.scroll { (draw(&links)) }
            section aria-labelledby="connections" {
                h2 #connections { "Connections" }
                div.scroll { table {
                    thead { tr {
                        @for title in COLUMNS {
                            th scope="col" { (title) }
                        }
                    } }
                    tbody { @for (from, to, link) in &links {
                        tr {
                            th scope="row" { (from) }
                            td data-label="To" { (to) }
                            td data-label="Service" { (or_none(link.service.as_deref())) }
                            td data-label="Connections" { (link.forwarded) }
                            td.refused[link.refused > 0] data-label="Refused" { (link.refused) }
                            td data-label="By" { (or_none(link.policy.as_deref().or(link.reason.as_deref()))) }
                            td data-label="Connect time" { (or_none(link.latency_us.map(duration).as_deref())) }
                            td data-label="Traffic" { (or_none(link.rate().as_deref())) }
                            td data-label="RTT" { (or_none(link.rtt_us().map(duration).as_deref())) }
                        }
                    } }
                } }
            }
        }
        @if others > 0 { p.calm { (others) " less active links are not shown." } }
        @if graph.lost > 0 { p.calm { (graph.lost) " flow events were lost." } }
    }
}

fn or_none(text: Option<&str>) -> Html {
    html! { @match text { Some(text) => (text), None => span.none { "–" } } }
}

/// Formats a duration in microseconds for display.
pub(super) fn duration(us: u64) -> String {
    match us {
        0..1_000 => format!("{us} µs"),
        1_000..1_000_000 => format!("{:.1} ms", us as f64 / 1e3),
        _ => format!("{:.1} s", us as f64 / 1e6),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_have_fitting_units() {
        assert_eq!(
            [250, 1_500, 2_000_000].map(duration),
            ["250 µs", "1.5 ms", "2.0 s"]
        );
    }
}
