//! A connection as a node reports it, and the names of its endpoints.

use std::collections::HashMap;
use std::net::SocketAddr;

use serde::Deserialize;
use serde_json::Value;
use skep_netmodel::workload;
use skep_netreport::denial::Failure;

/// The end of a connection that is neither a pod nor a node.
pub(super) const OUTSIDE: &str = "outside";

/// A line of `/skep/net/flows`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Flow {
    pub(super) protocol: Option<String>,
    pub(super) source: Option<End>,
    pub(super) destination: Option<End>,
    /// `namespace/name:port`.
    pub service: Option<String>,
    /// `forwarded`, `refused` or `dropped`.
    pub verdict: Option<String>,
    /// Why the connection was not forwarded.
    pub reason: Option<String>,
    /// The NetworkPolicy that refused it, `namespace/name`.
    pub policy: Option<String>,
    pub latency_us: Option<u64>,
    /// Sent on a separate line: the number of flow events that the node lost.
    pub lost: Option<u64>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct End {
    ip: String,
    port: Option<u16>,
    /// `namespace/name`.
    pod: Option<String>,
    /// The linked cluster of a backend.
    cluster: Option<String>,
}

/// A row of `/skep/net/traffic?by=pair`.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Pair {
    pub client: String,
    pub server: String,
    pub service: String,
    pub sent_bytes: u64,
    pub received_bytes: u64,
    pub rtt_us: Option<u64>,
}

/// The nodes by their addresses.
#[derive(Default)]
pub(crate) struct NodeNames(HashMap<String, String>);

impl NodeNames {
    /// From a NodeList.
    pub(crate) fn new(nodes: &Value) -> Self {
        let mut names = HashMap::new();
        for node in nodes["items"].as_array().into_iter().flatten() {
            let name = node["metadata"]["name"].as_str().unwrap_or_default();
            let addresses = node["status"]["addresses"].as_array().into_iter().flatten();
            for address in addresses.filter_map(|address| address["address"].as_str()) {
                names.insert(address.to_owned(), name.to_owned());
            }
        }
        Self(names)
    }

    pub(crate) fn all(&self) -> Vec<String> {
        let mut names: Vec<String> = self.0.values().cloned().collect();
        names.sort();
        names.dedup();
        names
    }
}

impl Flow {
    pub(super) fn is_refused(&self) -> bool {
        matches!(self.verdict.as_deref(), Some("refused" | "dropped"))
    }

    /// The ends of a TCP connection that was denied or went unanswered, and which of the two.
    pub(super) fn failure(&self) -> Option<([SocketAddr; 2], Failure)> {
        let failure = Failure::of(self.verdict.as_deref()?, self.reason.as_deref()?)?;
        let address = |end: &End| Some(SocketAddr::new(end.ip.parse().ok()?, end.port?));
        let source = address(self.source.as_ref()?)?;
        let destination = address(self.destination.as_ref()?)?;
        (self.protocol.as_deref() == Some("TCP")).then_some(([source, destination], failure))
    }

    /// The names of both ends on the map. `None` for the nodes' own connections, such as probes.
    pub(super) fn ends(&self, nodes: &NodeNames) -> Option<(String, String)> {
        let name = |end: &End| match &end.pod {
            Some(pod) => Some(workload(pod)),
            None if nodes.0.contains_key(&end.ip) => None,
            None => Some(OUTSIDE.to_owned()),
        };
        let service = || {
            self.service
                .as_ref()
                .and_then(|service| service.split(':').next())
                .map(str::to_owned)
        };
        // A Service without backends has no pod at its end.
        let end = self.destination.as_ref()?;
        let destination = name(end).map(|name| match (name == OUTSIDE, &end.cluster) {
            (true, Some(cluster)) => format!("{} in {cluster}", service().unwrap_or(name)),
            (true, None) => service().unwrap_or(name),
            (false, _) => name,
        });
        Some((name(self.source.as_ref()?)?, destination?))
            .filter(|(from, to)| from != OUTSIDE || to != OUTSIDE)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use serde_json::json;

    use super::*;

    pub(in super::super) fn nodes() -> NodeNames {
        let address = json!([{"type": "InternalIP", "address": "192.0.2.1"}]);
        NodeNames::new(
            &json!({"items": [{"metadata": {"name": "node-1"}, "status": {"addresses": address}}]}),
        )
    }

    /// A connection between pods, or addresses if they have no slash.
    pub(in super::super) fn flow(from: &str, to: &str, verdict: &str) -> Flow {
        let end = |name: &str| match name.contains('/') {
            true => json!({"ip": "10.42.0.7", "pod": name}),
            false => json!({"ip": name}),
        };
        serde_json::from_value(
            json!({"source": end(from), "destination": end(to), "verdict": verdict}),
        )
        .unwrap()
    }

    #[test]
    fn ends_are_named() {
        let ends = |from: &str, to: &str| flow(from, to, "forwarded").ends(&nodes());
        assert_eq!(
            ends("a/x", "203.0.113.9"),
            Some(("a/x".to_owned(), OUTSIDE.to_owned()))
        );
        assert_eq!(ends("192.0.2.1", "a/x"), None, "a probe");
        assert_eq!(ends("203.0.113.9", "198.51.100.1"), None);
        let mut nobody = flow("a/x", "10.96.0.9", "refused");
        nobody.service = Some("a/empty:http".to_owned());
        assert_eq!(nobody.ends(&nodes()).unwrap().1, "a/empty");
        nobody.destination.as_mut().unwrap().cluster = Some("old".to_owned());
        assert_eq!(nobody.ends(&nodes()).unwrap().1, "a/empty in old");
    }
}
