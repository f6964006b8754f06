//! Recognizes the reports that are about the same denied connection.
//!
//! The node that enforces a policy reports each SYN that it drops. Later, the client's node reports
//! that the connection went unanswered. A user should see one connection, with its policy.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

/// How long a connection can go unanswered, with Linux's default of six retries.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(135);
/// How long after the end of a connection another node's report may still arrive.
const REPORT_DELAY_MAX: Duration = Duration::from_secs(2);
/// The failed connections that `skep net flows` and the dashboard remember, so that they show each
/// once. Beyond, the older half is forgotten, and may be shown again.
#[doc(alias = "limit")]
const DENIALS_MAX: usize = 32_768;

/// Why a TCP connection is reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// A policy or a firewall has dropped one of its packets.
    Denied,
    /// The client has given up.
    Unanswered,
}

/// What a report adds to the earlier ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Novelty {
    /// A connection that was not reported yet.
    Connection,
    /// The cause of a connection that was reported as unanswered.
    Cause,
    /// Nothing.
    Repeated,
}

/// The TCP connections that have failed recently.
#[derive(Debug, Default)]
pub struct Denials {
    /// By source and destination.
    newer: BTreeMap<[SocketAddr; 2], Reports>,
    older: BTreeMap<[SocketAddr; 2], Reports>,
}

#[derive(Clone, Copy, Debug)]
struct Reports {
    is_denied: bool,
    has_ended: bool,
    /// From then on, the same ends are those of another connection.
    expires: Duration,
}

impl Failure {
    /// From the fields of a flow event. `None` for other events.
    pub fn of(verdict: &str, reason: &str) -> Option<Self> {
        match (verdict, reason) {
            ("dropped", reason) if reason.ends_with("_policy") => Some(Self::Denied),
            // The policies of most other CNI plugins are rules of netfilter.
            ("dropped", "kernel_netfilter_drop") => Some(Self::Denied),
            ("refused", "unanswered") => Some(Self::Unanswered),
            _ => None,
        }
    }
}

impl Denials {
    /// Records a report about the connection from `ends[0]` to `ends[1]`. `now` is the time
    /// since any fixed moment.
    pub fn add(&mut self, ends: [SocketAddr; 2], failure: Failure, now: Duration) -> Novelty {
        let known = self.newer.get(&ends).or_else(|| self.older.get(&ends));
        let known = known.copied().filter(|it| now < it.expires);

        let novelty = match (known, failure) {
            (None, _) => Novelty::Connection,
            // A connection ends only once, so the client has used its port again.
            (Some(known), Failure::Unanswered) if known.has_ended => Novelty::Connection,
            (Some(known), Failure::Denied) if !known.is_denied => Novelty::Cause,
            (Some(_), _) => Novelty::Repeated,
        };

        let reports = match failure {
            Failure::Denied => Reports {
                is_denied: true,
                has_ended: known.is_some_and(|it| it.has_ended),
                expires: known.map_or(now.saturating_add(CONNECT_TIMEOUT), |it| it.expires),
            },
            Failure::Unanswered => Reports {
                is_denied: novelty == Novelty::Repeated,
                has_ended: true,
                expires: now.saturating_add(REPORT_DELAY_MAX),
            },
        };

        if self.newer.len() >= DENIALS_MAX / 2 {
            self.older = std::mem::take(&mut self.newer);
        }
        self.newer.insert(ends, reports);
        novelty
    }
}

#[cfg(test)]
mod tests {
    use super::Failure::{Denied, Unanswered};
    use super::Novelty::{Cause, Connection, Repeated};
    use super::*;

    fn ends(port: u16) -> [SocketAddr; 2] {
        [([10, 0, 0, 1], port).into(), ([10, 0, 1, 1], 80).into()]
    }

    #[test]
    fn a_connection_is_new_once_in_any_order_of_reports() {
        let mut denials = Denials::default();
        for (second, port, failure, expected) in [
            (0, 1, Denied, Connection),
            (1, 1, Denied, Repeated),
            (1, 2, Unanswered, Connection),
            (2, 2, Denied, Cause),
            (2, 2, Denied, Repeated),
            (127, 1, Unanswered, Repeated),
            (128, 1, Denied, Repeated),
            // The port is used again.
            (140, 1, Denied, Connection),
            (300, 1, Denied, Connection),
        ] {
            let novelty = denials.add(ends(port), failure, Duration::from_secs(second));
            assert_eq!(novelty, expected, "port {port} at {second} s");
        }
    }

    #[test]
    fn a_scan_takes_bounded_memory() {
        let mut denials = Denials::default();
        for port in 0..=u16::MAX {
            denials.add(ends(port), Denied, Duration::ZERO);
        }
        assert!(denials.newer.len() + denials.older.len() <= DENIALS_MAX);
    }
}
