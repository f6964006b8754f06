//! The JSON that servers send to `skep net lag`, `wait`, `service history`, `policy preview` and
//! `policy suggest`.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

/// The first segment of the paths: `/network/lag`, `/network/wait/RESOURCE/NAMESPACE/NAME`,
/// `/network/history/NAMESPACE/NAME`, `/network/suggest/NAMESPACE/SECONDS`, and
/// `/network/preview/SECONDS`, to which a list of policies is posted.
pub const PREFIX: &str = "network";

/// The field manager of dry runs that only validate a policy, and get no preview as warnings.
pub const PREVIEW_MANAGER: &str = "skep-preview";

/// The open and recent connections that pass now, and that some policies would deny.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Preview {
    /// Open ones first, and then the latest.
    pub denied: Vec<Denied>,
    /// Whether connections that nodes have seen went unchecked.
    pub is_partial: bool,
    /// Why the list may be incomplete or too long, as sentences.
    pub notes: Vec<String>,
}

/// Connections from one end to a port.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Denied {
    /// Seconds since the last one. `None` if one is open.
    pub age_s: Option<u32>,
    /// `namespace/name` of a pod, `node NAME`, an address, or a placeholder for a pod that the user
    /// may not list.
    pub source: String,
    /// Like the source, or a domain name.
    pub destination: String,
    /// The destination's port.
    pub port: u16,
    /// `TCP`, `UDP` or `SCTP`.
    pub protocol: String,
    /// `egress` if the source's policies would deny it, and `ingress` for the destination's.
    pub direction: String,
}

/// NetworkPolicies that allow the open and recent connections of a namespace.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Suggestion {
    /// The policies.
    pub policies: Vec<k8s_openapi::api::networking::v1::NetworkPolicy>,
    /// Why they may be incomplete, as sentences.
    pub notes: Vec<String>,
}

/// How far each node is.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Lag {
    /// The revision of the network's last change.
    pub revision: u64,
    /// The nodes, slowest first.
    pub nodes: Vec<NodeLag>,
}

/// How far a node is.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeLag {
    /// The node's name.
    pub name: String,
    /// Its state.
    pub state: NodeState,
    /// The revision in its kernel. 0 if it has acknowledged none.
    pub revision: u64,
    /// The time from a commit to its acknowledgement, in milliseconds: for the last change, or so
    /// far for the oldest one that is not acknowledged. `None` if it is unknown.
    pub lag_ms: Option<f64>,
}

/// Whether a node takes part, and has the last change. Sorted from worst to best.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum NodeState {
    /// The node is Ready, and follows no server's stream. Pods wait for it.
    Disconnected,
    /// The node has not acknowledged the last change yet.
    Behind,
    /// The node is not Ready. Pods do not wait for it.
    NotReady,
    /// The node runs an older version of Skep, or another kubelet. Pods do not wait for it.
    Unsupported,
    /// The node has the last change.
    Current,
}

/// The result of waiting for a Service or a NetworkPolicy.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Wait {
    /// Whether the object exists.
    pub exists: bool,
    /// The number of nodes that were waited for.
    pub nodes: usize,
    /// After a timeout: what had not happened, as a sentence.
    pub problem: Option<String>,
}

/// A change of a Service or of one of its EndpointSlices that changed what nodes do.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct HistoryEntry {
    /// The revision of the write.
    pub revision: u64,
    /// When the server saw it. For a write before the server's start, the field manager's time.
    pub time: Option<Timestamp>,
    /// `kind/name`
    pub object: String,
    /// The field manager. Empty for a deletion, which has none.
    pub manager: String,
    /// A description of the change.
    pub change: String,
}
