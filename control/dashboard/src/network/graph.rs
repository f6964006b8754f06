//! Connections, aggregated by source and destination workload.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::flow::{Flow, NodeNames};

/// How long a link stays after its last connection.
const KEPT: Duration = Duration::from_secs(60);

/// More links would be unreadable. Refused and busy links are kept.
const LINKS_MAX: usize = 80;

/// The links between workloads, by their ends.
#[derive(Default)]
pub(crate) struct Graph {
    links: BTreeMap<(String, String), Link>,
    /// Connections that nodes could not report.
    pub lost: u64,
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
    last: Instant,
}

impl Graph {
    pub(crate) fn add(&mut self, flow: Flow, nodes: &NodeNames, now: Instant) {
        self.lost += flow.lost.unwrap_or_default();
        let Some(ends) = flow.ends(nodes).filter(|_| flow.verdict.is_some()) else { return };
        let link = self.links.entry(ends).or_insert(Link {
            forwarded: 0,
            refused: 0,
            reason: None,
            policy: None,
            service: None,
            latency_us: None,
            last: now,
        });
        link.last = now;
        if flow.is_refused() {
            link.refused += 1;
            (link.reason, link.policy) = (flow.reason, flow.policy);
        } else {
            link.forwarded += 1;
        }
        link.service = flow.service.or(link.service.take());
        link.latency_us = flow.latency_us.or(link.latency_us);
    }

    /// Removes expired links.
    pub(crate) fn expire(&mut self, now: Instant) {
        self.links.retain(|_, link| now.duration_since(link.last) < KEPT);
    }

    /// The most important links, and how many others there are.
    pub(crate) fn shown(&self) -> (Vec<(&str, &str, &Link)>, usize) {
        let mut links: Vec<_> = self.links.iter().map(|((from, to), link)| (&**from, &**to, link)).collect();
        links.sort_by_key(|(.., link)| std::cmp::Reverse((link.refused > 0, link.forwarded)));
        let others = links.len().saturating_sub(LINKS_MAX);
        links.truncate(LINKS_MAX);
        // Positions on the map must not depend on the counts.
        links.sort_by_key(|(from, to, _)| (*from, *to));
        (links, others)
    }
}

#[cfg(test)]
mod tests {
    use super::super::flow::tests::{flow, nodes};
    use super::*;

    #[test]
    fn links_are_counted_and_expire() {
        let (mut graph, now) = (Graph::default(), Instant::now());
        graph.add(flow("a/web-0", "a/db-0", "forwarded"), &nodes(), now);
        graph.add(flow("a/web-1", "a/db-0", "forwarded"), &nodes(), now);
        let mut refused = flow("b/spy", "a/db-0", "refused");
        refused.policy = Some("a/db".to_owned());
        graph.add(refused, &nodes(), now + KEPT / 2);
        graph.add(Flow { lost: Some(3), ..Flow::default() }, &nodes(), now);
        let (links, others) = graph.shown();
        assert_eq!((links.len(), others, graph.lost), (2, 0, 3));
        assert_eq!((links[0].0, links[0].1, links[0].2.forwarded), ("a/web", "a/db", 2));
        assert_eq!((links[1].2.refused, links[1].2.policy.as_deref()), (1, Some("a/db")));
        graph.expire(now + KEPT);
        assert_eq!(graph.shown().0.len(), 1);
    }
}
