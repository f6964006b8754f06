//! Connections, aggregated by source and destination workload.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use skep_netreport::denial::{Denials, Failure, Novelty};

use super::flow::{Flow, NodeNames, OUTSIDE, Pair};
use crate::turns::in_turns;

/// How long a link stays after its last connection.
const KEPT: Duration = Duration::from_secs(60);

/// Links that the dashboard's map shows. Namespaces take turns, each with its refused and busy
/// ones.
#[doc(alias = "limit")]
const SHOWN_LINKS_MAX: usize = 150;

/// Links that the dashboard's map keeps. Further ones are counted as lost events.
#[doc(alias = "limit")]
const MAP_LINKS_MAX: usize = 20_000;

/// The links between workloads, by their ends.
#[derive(Default)]
pub(crate) struct Graph {
    links: BTreeMap<(String, String), Link>,
    /// Connections that nodes could not report.
    pub lost: u64,
    denials: Denials,
    /// The time of the first failure, from which `denials` counts.
    started: Option<Instant>,
}

/// All connections from one workload to another.
#[derive(Clone, Debug)]
pub(crate) struct Link {
    pub forwarded: u64,
    pub refused: u64,
    /// The reason for the last refusal.
    pub reason: Option<String>,
    /// The policy that refused it.
    pub policy: Option<String>,
    /// The Service of the last connection.
    pub service: Option<String>,
    /// The latency of the last connect, in microseconds.
    pub latency_us: Option<u64>,
    /// Bytes per second in both directions, and the RTT in microseconds, by the clients' node.
    rates: BTreeMap<String, (u64, Option<u64>)>,
    last: Instant,
}

impl Link {
    pub(crate) fn bytes_per_second(&self) -> u64 {
        self.rates
            .values()
            .fold(0, |sum, (rate, _)| sum.saturating_add(*rate))
    }

    /// The rate for display; `None` if the link is idle.
    pub(crate) fn rate(&self) -> Option<String> {
        rate(self.bytes_per_second())
    }

    /// The highest RTT that a node reports, in microseconds.
    pub(crate) fn rtt_us(&self) -> Option<u64> {
        self.rates.values().filter_map(|(_, rtt_us)| *rtt_us).max()
    }
}

impl Graph {
    pub(crate) fn add(&mut self, flow: Flow, nodes: &NodeNames, now: Instant) {
        self.lost += flow.lost.unwrap_or_default();
        let Some(ends) = flow
            .ends(nodes)
            .filter(|_| flow.verdict.as_deref().is_some_and(|it| it != "waiting"))
        else {
            return;
        };
        let failure = flow.failure();
        let novelty = failure.map_or(Novelty::Connection, |(ends, failure)| {
            let elapsed = now.duration_since(*self.started.get_or_insert(now));
            self.denials.add(ends, failure, elapsed)
        });

        let Some(link) = self.touch(ends, now) else {
            return;
        };
        if flow.is_refused() {
            // A link may expire between two reports of a connection.
            let is_new = novelty == Novelty::Connection || link.refused == 0;
            link.refused += u64::from(is_new);
            if is_new || matches!(failure, Some((_, Failure::Denied))) {
                (link.reason, link.policy) = (flow.reason, flow.policy);
            }
        } else {
            link.forwarded += 1;
        }
        link.service = flow.service.or(link.service.take());
        link.latency_us = flow.latency_us.or(link.latency_us);
    }

    /// Replaces a node's rates with those between two readings of its counters.
    pub(crate) fn measure(
        &mut self,
        node: &str,
        [before, after]: [&[Pair]; 2],
        elapsed: Duration,
        now: Instant,
    ) {
        for link in self.links.values_mut() {
            link.rates.remove(node);
        }
        let total = |pair: &Pair| pair.sent_bytes.saturating_add(pair.received_bytes);
        let before: BTreeMap<_, _> = before
            .iter()
            .map(|it| ((&it.client, &it.server, &it.service), total(it)))
            .collect();
        let is_shown = |name: &str| name.contains('/') || name == OUTSIDE;
        for pair in after
            .iter()
            .filter(|pair| is_shown(&pair.client) && is_shown(&pair.server))
        {
            let earlier = before.get(&(&pair.client, &pair.server, &pair.service));
            let bytes = total(pair).saturating_sub(earlier.copied().unwrap_or(0));
            if (bytes > 0 || pair.rtt_us.is_some())
                && let Some(link) = self.touch((pair.client.clone(), pair.server.clone()), now)
            {
                let (rate, rtt_us) = link.rates.entry(node.to_owned()).or_default();
                *rate = rate.saturating_add((bytes as f64 / elapsed.as_secs_f64()).ceil() as u64);
                *rtt_us = pair.rtt_us.max(*rtt_us);
                if link.service.is_none() && !pair.service.is_empty() {
                    link.service = Some(pair.service.clone());
                }
            }
        }
    }

    fn touch(&mut self, ends: (String, String), now: Instant) -> Option<&mut Link> {
        if self.links.len() >= MAP_LINKS_MAX && !self.links.contains_key(&ends) {
            self.lost = self.lost.saturating_add(1);
            return None;
        }
        let link = self.links.entry(ends).or_insert(Link {
            forwarded: 0,
            refused: 0,
            reason: None,
            policy: None,
            service: None,
            latency_us: None,
            rates: BTreeMap::new(),
            last: now,
        });
        link.last = now;
        Some(link)
    }

    /// Removes expired links.
    pub(crate) fn expire(&mut self, now: Instant) {
        self.links
            .retain(|_, link| now.duration_since(link.last) < KEPT);
    }

    /// The most important links, and how many others there are.
    pub(crate) fn shown(&self) -> (Vec<(&str, &str, &Link)>, usize) {
        self.most_important(|_| true)
    }

    /// The same for the links from and to a namespace.
    pub(crate) fn shown_in(&self, wanted: &str) -> (Vec<(&str, &str, &Link)>, usize) {
        self.most_important(|name| namespace(name) == wanted)
    }

    fn most_important(
        &self,
        is_wanted: impl Fn(&str) -> bool,
    ) -> (Vec<(&str, &str, &Link)>, usize) {
        let mut links: Vec<_> = self
            .links
            .iter()
            .map(|((from, to), link)| (&**from, &**to, link))
            .filter(|(from, to, _)| is_wanted(from) || is_wanted(to))
            .collect();
        links.sort_by_key(|(.., link)| {
            std::cmp::Reverse((link.refused > 0, link.bytes_per_second(), link.forwarded))
        });
        let mut links = in_turns(links, |(from, ..)| namespace(from));
        let others = links.len().saturating_sub(SHOWN_LINKS_MAX);
        links.truncate(SHOWN_LINKS_MAX);
        // Positions on the map must not depend on the counts.
        links.sort_by_key(|(from, to, _)| (*from, *to));
        (links, others)
    }
}

/// Formats a rate for display; `None` if it is zero.
pub(super) fn rate(bytes_per_second: u64) -> Option<String> {
    let (unit, bits) = [("GiB", 30), ("MiB", 20), ("KiB", 10), ("B", 0)]
        .into_iter()
        .find(|(_, bits)| bytes_per_second >> *bits > 0_u64)?;
    Some(format!(
        "{:.*} {unit}/s",
        usize::from(bits > 0),
        bytes_per_second as f64 / 2_f64.powi(bits)
    ))
}

/// Empty for the end that is outside the cluster.
fn namespace(name: &str) -> &str {
    name.split_once('/').map_or("", |(namespace, _)| namespace)
}

#[cfg(test)]
mod tests {
    use super::super::flow::tests::{flow, nodes};
    use super::*;

    #[test]
    fn the_rates_of_nodes_are_added_and_replaced() {
        let mut graph = Graph::default();
        let now = Instant::now();
        let elapsed = Duration::from_secs(2);
        let pair = |client: &str, sent_bytes, rtt_us| Pair {
            client: client.into(),
            server: "a/db".into(),
            sent_bytes,
            rtt_us,
            ..Pair::default()
        };
        graph.measure(
            "n1",
            [&[pair("a/web", 100, None)], &[pair("a/web", 300, Some(7))]],
            elapsed,
            now,
        );
        graph.measure(
            "n2",
            [&[], &[pair("a/web", 20, Some(5)), pair("node", 20, None)]],
            elapsed,
            now,
        );
        let shown = |graph: &Graph| -> Vec<_> {
            graph
                .shown()
                .0
                .iter()
                .map(|(.., link)| (link.bytes_per_second(), link.rtt_us()))
                .collect()
        };
        assert_eq!(shown(&graph), [(110, Some(7))]);
        graph.measure(
            "n1",
            [&[pair("a/web", 300, None)], &[pair("a/web", 1, None)]],
            elapsed,
            now,
        );
        assert_eq!(shown(&graph), [(10, Some(5))], "the node has restarted");
    }

    #[test]
    fn links_are_counted_and_expire() {
        let mut graph = Graph::default();
        let now = Instant::now();
        graph.add(flow("a/web-0", "a/db-0", "forwarded"), &nodes(), now);
        graph.add(flow("a/web-1", "a/db-0", "forwarded"), &nodes(), now);
        let mut refused = flow("b/spy", "a/db-0", "refused");
        refused.policy = Some("a/db".to_owned());
        graph.add(refused, &nodes(), now + KEPT / 2);
        graph.add(
            Flow {
                lost: Some(3),
                ..Flow::default()
            },
            &nodes(),
            now,
        );
        let (links, others) = graph.shown();
        assert_eq!((links.len(), others, graph.lost), (2, 0, 3));
        assert_eq!(
            (links[0].0, links[0].1, links[0].2.forwarded),
            ("a/web", "a/db", 2)
        );
        assert_eq!(
            (links[1].2.refused, links[1].2.policy.as_deref()),
            (1, Some("a/db"))
        );
        graph.expire(now + KEPT);
        assert_eq!(graph.shown().0.len(), 1);
    }

    #[test]
    fn a_connection_that_another_node_denies_counts_once_and_names_the_policy() {
        let report = |is_drop: bool, port: u16| {
            let mut flow = serde_json::json!({
                "protocol": "TCP",
                "source": {"ip": "10.42.0.5", "port": port, "pod": "a/client"},
                "destination": {"ip": "10.42.1.3", "port": 80, "pod": "a/web"},
                "verdict": if is_drop { "dropped" } else { "refused" },
                "reason": if is_drop { "ingress_policy" } else { "unanswered" },
            });
            flow[if is_drop { "policy" } else { "service" }] = "a/web".into();
            serde_json::from_value(flow).unwrap()
        };

        // The nodes' streams are not in order.
        for drops in [[true, true, false], [false, true, true]] {
            let mut graph = Graph::default();
            let now = Instant::now();
            for port in [40_000, 40_001] {
                for is_drop in drops {
                    graph.add(report(is_drop, port), &nodes(), now);
                }
            }

            let link = graph.links.values().next().unwrap();
            assert_eq!(link.refused, 2);
            assert_eq!(
                [&link.reason, &link.policy, &link.service].map(Option::as_deref),
                ["ingress_policy", "a/web", "a/web"].map(Some)
            );
        }
    }
}
