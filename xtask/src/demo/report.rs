//! The demo's last screen.

use std::fmt::{self, Display, Formatter};
use std::time::Duration;

use skep_testkit::cluster::kubeconfig;

use super::NAME;
use super::rollout::Rollout;
use super::services::{COUNT, Programming};

/// The observations of a run.
#[derive(Default)]
pub(super) struct Report {
    pub(super) programming: Programming,
    /// Directly, through the first Service, and through the last.
    pub(super) connect_us: [f64; 3],
    pub(super) rollout: Rollout,
    pub(super) explanation: String,
    /// There must be none.
    pub(super) netfilter_rules: Vec<String>,
    /// From the server's start until both nodes were Ready.
    pub(super) ready_after: Duration,
    /// The server and one node.
    pub(super) rss_mib: u64,
    /// The API server's URL, if the cluster keeps running.
    pub(super) kept_server: Option<String>,
}

impl Report {
    pub(super) fn is_ok(&self) -> bool {
        self.rollout
            .clients
            .iter()
            .all(|client| client.requests > 0 && client.failed == 0)
            && self.netfilter_rules.is_empty()
    }

    fn next_steps(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let Some(server) = &self.kept_server else {
            writeln!(
                f,
                "Try next   ./x demo --keep    # keep the cluster, and open its dashboard"
            )?;
            return writeln!(
                f,
                "           ./x bench dispatch --dev --quick --services 1000    # compare with nftables"
            );
        };
        writeln!(
            f,
            "Try next   export KUBECONFIG={}",
            kubeconfig(NAME).display()
        )?;
        writeln!(
            f,
            "           ./x cluster --name {NAME} exec 1 skep net top"
        )?;
        writeln!(f, "           ./x cluster --name {NAME} down")?;
        writeln!(
            f,
            "Dashboard  {server}/ui/ (sign in: ./x kubectl create token admin)"
        )
    }
}

impl Display for Report {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let Programming {
            created,
            programmed,
            change_ms,
        } = self.programming;
        writeln!(
            f,
            "Services   {COUNT} in both nodes' kernels after {programmed:.1?}; creating them took {created:.1?}"
        )?;
        writeln!(
            f,
            "           {change_ms:.1} ms from a commit to a kernel, on average (unoptimized build)"
        )?;
        writeln!(
            f,
            "           {} iptables and nftables rules",
            self.netfilter_rules.len()
        )?;
        self.netfilter_rules
            .iter()
            .try_for_each(|rule| writeln!(f, "           {rule}"))?;

        let [direct, first, last] = self.connect_us;
        writeln!(
            f,
            "connect()  {direct:.1} µs directly to a pod on the other node (median)"
        )?;
        for (which, us) in [("first", first), ("last", last)] {
            writeln!(
                f,
                "           {us:.1} µs through the {which} Service ({:.2} of direct)",
                us / direct
            )?;
        }

        let Rollout { clients, backends } = &self.rollout;
        let requests: u64 = clients.iter().map(|client| client.requests).sum();
        let failed: u64 = clients.iter().map(|client| client.failed).sum();
        writeln!(
            f,
            "Rollout    {failed} of {requests} requests failed (TCP and UDP from pods, and a node port)"
        )?;
        for (error, count) in clients.iter().flat_map(|client| &client.errors) {
            writeln!(f, "           {count}: {error}")?;
        }

        // Without the map entries below each step, the report fits in 24 lines.
        let is_step = |line: &&str| !line.is_empty() && !line.starts_with("    ");
        let explanation: Vec<&str> = self.explanation.lines().filter(is_step).collect();
        writeln!(f, "\n{}", explanation.join("\n"))?;
        self.next_steps(f)?;
        let verdict = if self.is_ok() { "ok" } else { "failed" };
        let ready_ms = self.ready_after.as_millis();
        let rss_mib = self.rss_mib;
        writeln!(
            f,
            "demo: {verdict} requests={requests} failed={failed} backends={backends} ready_ms={ready_ms} rss_mib={rss_mib}"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::demo::rollout::Counts;

    #[test]
    fn the_last_line_is_ok_only_with_traffic_and_without_failures_and_rules() {
        for (requests, failed, rules, verdict) in [
            (7, 0, 0, "ok"),
            (7, 1, 0, "failed"),
            (0, 0, 0, "failed"),
            (7, 0, 1, "failed"),
        ] {
            let rollout = Rollout {
                clients: vec![Counts {
                    requests,
                    failed,
                    errors: [].into(),
                }],
                backends: 3,
            };
            let text = Report {
                rollout,
                netfilter_rules: vec![String::new(); rules],
                ..Report::default()
            }
            .to_string();
            let last = format!(
                "demo: {verdict} requests={requests} failed={failed} backends=3 ready_ms=0 rss_mib=0"
            );
            assert_eq!(text.lines().last(), Some(&*last));
        }
    }
}
