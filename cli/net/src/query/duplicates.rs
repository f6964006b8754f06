//! Reduces the several reports of a connection to one flow.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Instant;

use jiff::Timestamp;
use skep_inspect::v1;
use skep_netreport::denial::{CONNECT_TIMEOUT, Denials, Failure, Novelty};

/// Filters a stream of events.
pub(crate) struct Duplicates {
    denials: Denials,
    started: Instant,
}

/// The protocol, both addresses and the destination's port: the key of the history.
type Path = (String, String, String, u32);

impl Duplicates {
    pub(crate) fn new() -> Self {
        Self {
            denials: Denials::default(),
            started: Instant::now(),
        }
    }

    /// Removes the retransmissions and the timeout of a connection whose denial was shown.
    pub(crate) fn remove(&mut self, events: &mut Vec<v1::FlowEvent>) {
        let now = self.started.elapsed();
        events.retain(|event| {
            let report = ends(event).zip(failure(event));
            let novelty = report.map(|(ends, failure)| self.denials.add(ends, failure, now));
            novelty != Some(Novelty::Repeated)
        });
    }
}

/// Joins the entries of the nodes' histories that are about the same connections.
pub(crate) fn join_history(mut events: Vec<v1::FlowEvent>) -> Vec<v1::FlowEvent> {
    // A timeout comes last, so that it finds its denial. The latest denial wins.
    events.sort_by_cached_key(|it| (failure(it) == Some(Failure::Unanswered), it.time.clone()));

    let mut joined: Vec<v1::FlowEvent> = Vec::new();
    let mut denied = BTreeMap::new();
    let mut forwarded = BTreeMap::new();
    for event in events {
        let Some(path) = path(&event) else {
            joined.push(event);
            continue;
        };

        match failure(&event) {
            Some(Failure::Denied) => {
                denied.insert(path, joined.len());
            }
            Some(Failure::Unanswered) => {
                let denial = denied.remove(&path).map(|index| &mut joined[index]);
                if let Some(denial) = denial.filter(|it| explains(it, &event)) {
                    // Only the client's node counts connections, and knows the Service.
                    denial.count = event.count;
                    denial.count_max = event.count_max;
                    denial.counts_packets = None;
                    denial.service = event.service.or(denial.service.take());
                    continue;
                }
            }
            // The nodes of both pods keep a forwarded flow.
            None if event.verdict() == "forwarded" => {
                let index = *forwarded.entry(path).or_insert(joined.len());
                if let Some(other) = joined.get_mut(index) {
                    if (event.count, &other.node) > (other.count, &event.node) {
                        *other = event;
                    }
                    continue;
                }
            }
            None => {}
        }
        joined.push(event);
    }

    joined.sort_by(|a, b| a.time.cmp(&b.time));
    joined
}

/// Whether the drops can be the cause of all the timeouts.
fn explains(denial: &v1::FlowEvent, timeout: &v1::FlowEvent) -> bool {
    let [Ok(dropped), Ok(ended)] = [denial, timeout].map(|it| it.time().parse::<Timestamp>())
    else {
        return false;
    };
    let is_near = ended.duration_since(dropped).unsigned_abs() <= CONNECT_TIMEOUT;

    // The packets of the first connection may be older than the window.
    let packets = denial.count_max.unwrap_or(denial.count());
    is_near && timeout.count() <= packets.saturating_add(1)
}

fn failure(event: &v1::FlowEvent) -> Option<Failure> {
    Failure::of(event.verdict(), event.reason()).filter(|_| event.protocol() == "TCP")
}

fn ends(event: &v1::FlowEvent) -> Option<[SocketAddr; 2]> {
    let address = |end: &v1::FlowEnd| {
        let port = u16::try_from(end.port?).ok()?;
        Some(SocketAddr::new(end.ip().parse().ok()?, port))
    };
    Some([
        address(event.source.as_ref()?)?,
        address(event.destination.as_ref()?)?,
    ])
}

fn path(event: &v1::FlowEvent) -> Option<Path> {
    let source = event.source.as_ref()?.ip.clone()?;
    let destination = event.destination.as_ref()?;
    let protocol = event.protocol.clone()?;
    Some((
        protocol,
        source,
        destination.ip.clone()?,
        destination.port(),
    ))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::table::flow::line;

    fn event(node: &str, clock: &str, reason: &str, count: u32) -> v1::FlowEvent {
        let mut event = json!({
            "time": format!("2026-01-02T{clock}Z"),
            "node": node,
            "protocol": "TCP",
            "source": {"ip": "10.42.0.5", "port": 40_000},
            "destination": {"ip": "10.42.1.3", "port": 80},
            "count": count,
        });
        let fields = match reason {
            "" => json!({"verdict": "forwarded"}),
            "ingress_policy" => json!({
                "verdict": "dropped",
                "reason": reason,
                "policy": "a/deny",
                "counts_packets": true,
            }),
            _ => json!({"verdict": "refused", "reason": reason, "service": "a/web"}),
        };
        for (name, value) in fields.as_object().unwrap() {
            event[name] = value.clone();
        }
        serde_json::from_value(event).unwrap()
    }

    /// What follows the addresses in each line.
    fn history(events: &[v1::FlowEvent]) -> Vec<String> {
        let tail = |event| line(event, false).split_once(":80  ").unwrap().1.to_owned();
        join_history(events.to_vec()).iter().map(tail).collect()
    }

    #[test]
    fn a_denied_connection_is_one_flow() {
        let denial = event("b", "00:00:01", "ingress_policy", 6);
        let timeout = event("a", "00:00:02", "unanswered", 3);
        assert_eq!(
            history(&[timeout.clone(), denial.clone()]),
            ["service a/web  reason ingress_policy  policy a/deny  3 times"]
        );

        let mut stream = vec![denial.clone(), denial.clone(), timeout];
        Duplicates::new().remove(&mut stream);
        assert_eq!(stream, [denial]);
    }

    #[test]
    fn failures_that_the_drops_do_not_explain_stay() {
        let denial = event("b", "00:00:01", "ingress_policy", 6);
        for other in [
            event("a", "00:10:00", "unanswered", 3),
            event("a", "00:00:02", "unanswered", 30),
            event("a", "00:00:02", "reset", 3),
        ] {
            let lines = history(&[denial.clone(), other]);
            assert_eq!(lines.len(), 2);
            assert!(lines[0].ends_with("6 packets"), "{lines:?}");
        }
    }

    #[test]
    fn a_connection_between_nodes_is_one_flow() {
        let both = [event("a", "00:00:01", "", 4), event("b", "00:00:01", "", 5)];
        assert_eq!(history(&both), ["5 times"]);
    }
}
