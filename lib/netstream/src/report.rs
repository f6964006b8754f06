//! The JSON that servers send to `skep net lag`, `wait` and `service history`.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

/// The first segment of the paths: `/network/lag`, `/network/wait/RESOURCE/NAMESPACE/NAME` and
/// `/network/history/NAMESPACE/NAME`.
pub const PREFIX: &str = "network";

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
    /// It is Ready, and follows no server's stream. Pods wait for it.
    Disconnected,
    /// It has not acknowledged the last change yet.
    Behind,
    /// It is not Ready. Pods do not wait for it.
    NotReady,
    /// It runs an older version of Skep, or another kubelet. Pods do not wait for it.
    Unsupported,
    /// It has the last change.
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
    /// What changed.
    pub change: String,
}
