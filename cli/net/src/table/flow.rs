//! Flow events as lines of text.

use skep_inspect::v1;

/// Formats an event as a line of text.
pub(crate) fn line(event: &v1::FlowEvent, with_node: bool) -> String {
    let text = |field: &Option<String>| field.clone().unwrap_or_default();
    let node = if with_node {
        format!("{}  ", text(&event.node))
    } else {
        String::new()
    };

    if let Some(lost) = event.lost {
        // The history has no number, and the users of a namespace get none.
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
    if let Some(count) = count(event) {
        out.push_str(&format!("  {count}"));
    }
    out
}

/// How often a flow of the history has happened. `None` if it was only once.
fn count(event: &v1::FlowEvent) -> Option<String> {
    let unit = if event.counts_packets() {
        "packets"
    } else {
        "times"
    };
    match (event.count?, event.count_max) {
        (min, Some(max)) => Some(format!("{min} to {max} {unit}")),
        (count, None) => (count > 1).then(|| format!("{count} {unit}")),
    }
}

/// Formats the address, with the name of its pod, linked cluster or domain if it is known.
pub(crate) fn end(end: Option<&v1::FlowEnd>) -> String {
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
    let cluster = end.cluster.as_ref().map(|it| format!("cluster {it}"));
    cluster
        .as_ref()
        .or(end.pod.as_ref())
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
                ..v1::FlowEnd::default()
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
    fn a_count_says_what_it_counts_and_whether_it_is_exact() {
        let text = |min, count_max, counts_packets| {
            count(&v1::FlowEvent {
                count: Some(min),
                count_max,
                counts_packets,
                ..v1::FlowEvent::default()
            })
        };
        assert_eq!(text(1, None, None), None);
        assert_eq!(text(7, None, None).unwrap(), "7 times");
        assert_eq!(text(1, Some(9), Some(true)).unwrap(), "1 to 9 packets");
    }
}
