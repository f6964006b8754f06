//! What keeps a Service that scales to zero awake.

use std::fmt;

use jiff::SignedDuration;
use serde::Serialize;
use skep_inspect::v1;
use skep_netmodel::sleep::PAUSED;

use crate::output::text::printable;

/// The use of one Service.
#[derive(Default, Serialize)]
pub(crate) struct Report {
    /// `namespace/name`.
    pub(crate) service: String,
    pub(crate) phase: String,
    /// The time since the phase began. Only the API server knows it.
    pub(crate) phase_age_s: Option<u64>,
    /// The time without use after which it sleeps. Only the API server knows it.
    pub(crate) sleeps_after_s: Option<u64>,
    /// The Service whose annotation pauses the scaling of the workload.
    pub(crate) paused_by: Option<String>,
    pub(crate) refusal: Option<Refusal>,
    pub(crate) pods: Vec<PodUse>,
    /// Why the report may lack pods.
    pub(crate) gaps: Vec<String>,
}

/// The controller's last Event about not scaling the idle workload.
#[derive(Serialize)]
pub(crate) struct Refusal {
    pub(crate) reason: String,
    pub(crate) message: String,
    pub(crate) age_s: u64,
}

/// A node's row, and the names for its addresses. An unknown name is empty.
#[derive(Default, Serialize)]
pub(crate) struct PodUse {
    #[serde(flatten)]
    pub(crate) row: v1::Activity,
    pub(crate) node: String,
    pub(crate) pod: String,
    pub(crate) client_pod: String,
    /// The node whose own address is the client's.
    pub(crate) client_node: String,
}

impl PodUse {
    /// Whether the node tells the controller that the pod is in use.
    pub(crate) fn is_busy(&self) -> bool {
        matches!(self.row.state.as_str(), "data" | "connection" | "new")
    }

    fn client(&self) -> String {
        let address = &self.row.client;
        match (self.client_pod.as_str(), self.client_node.as_str()) {
            ("", "") => address.clone(),
            ("", node) => format!("node {node} ({address})"),
            (pod, _) => format!("pod {pod} ({address})"),
        }
    }
}

impl fmt::Display for PodUse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let row = &self.row;
        match self.pod.as_str() {
            "" => write!(f, "{}", row.address)?,
            pod => write!(f, "{pod} ({})", row.address)?,
        }
        if !self.node.is_empty() {
            write!(f, " on {}", self.node)?;
        }

        let idle = duration(row.idle_s);
        let path = format!("{} to port {}/{}", self.client(), row.port, row.protocol);
        match row.state.as_str() {
            "data" => {
                let since = duration(row.since_s);
                write!(f, ": used by {path} since {since} ago, last {idle} ago")
            }
            "connection" => write!(f, ": open connection from {path}, silent for {idle}"),
            "new" => write!(f, ": no data since the measurement began {idle} ago"),
            // A node may find a silent connection only during the next drain.
            "idle" => write!(f, ": no data for {idle}"),
            "unmeasured" => write!(f, ": not measured: {}", row.error),
            later => write!(f, ": {later}"),
        }
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let age = self.phase_age_s.map(|it| format!(" for {}", duration(it)));
        let age = age.unwrap_or_default();
        let rule = match (&self.paused_by, self.sleeps_after_s) {
            (Some(name), _) => format!("; scaling is paused by {PAUSED} of Service {name}"),
            (None, Some(idle_s)) => format!("; sleeps after {} without use", duration(idle_s)),
            (None, None) => String::new(),
        };

        let mut lines = vec![format!("{}  {}{age}{rule}", self.service, self.phase)];
        lines.extend(self.pods.iter().map(|pod| format!("  {pod}")));
        lines.extend(self.refusal.iter().map(|it| {
            let age = duration(it.age_s);
            format!("  Event {}, {age} ago: {}", it.reason, it.message)
        }));
        lines.extend(self.gaps.iter().map(|gap| format!("  {gap}")));
        for line in lines {
            writeln!(f, "{}", printable(&line))?;
        }
        Ok(())
    }
}

/// Such as `3m 12s`.
fn duration(seconds: u64) -> String {
    let seconds = i64::try_from(seconds).unwrap_or(i64::MAX);
    format!("{:#}", SignedDuration::from_secs(seconds))
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn a_report_names_the_client_and_the_time() {
        let row = json!({
            "address": "10.0.0.1", "state": "data", "client": "10.0.0.2",
            "port": 80, "protocol": "TCP", "since_s": 192,
        });
        let report = Report {
            service: "a/web".to_owned(),
            phase: "Awake".to_owned(),
            pods: vec![PodUse {
                row: from_value(row).unwrap(),
                client_pod: "b/cron".to_owned(),
                ..PodUse::default()
            }],
            gaps: vec!["one\nline".to_owned()],
            ..Report::default()
        };
        assert_eq!(
            report.to_string(),
            "a/web  Awake\n  10.0.0.1: used by pod b/cron (10.0.0.2) to port 80/TCP since 3m 12s ago, \
             last 0s ago\n  one\\nline\n"
        );
    }
}
