//! What a node tells the controller about Services that scale to zero (ADR 411).
//!
//! The report is JSON in an annotation of a Lease in `kube-node-lease`. A node writes it only when
//! it changes, and has none until it runs a pod of such a Service.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;

use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::serde_json;
use serde::{Deserialize, Serialize};

/// The name prefix of a node's Lease, before the name of the node.
pub const LEASE_PREFIX: &str = "activity.skep.io.";
/// The annotation of that Lease.
pub const ANNOTATION: &str = "service.skep.io/activity";
/// The name of a Lease by which the chart's uninstall Job has all workloads woken, and no more
/// scaled. It applies for `leaseDurationSeconds` from its `renewTime`.
pub const SUSPENSION_LEASE: &str = "scale-to-zero.skep.io";

/// The Services that scale to zero and have pods on one node. Namespaces get equal parts. Further
/// Services stay awake, and get the Event `NodeSilent`.
#[doc(alias = "limit")]
pub const REPORT_SERVICES_MAX: usize = 1_024;
/// The requests for wakes that a node has open with the chart's controller. Further ones follow in
/// turn.
#[doc(alias = "limit")]
pub const REPORT_WAKES_MAX: usize = 64;

/// A node's report.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    /// The use of each Service's pods on the node, by `namespace/name`.
    pub services: BTreeMap<String, Activity>,
    /// Waiting connections, by the same key. Only nodes without a network stream have them.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub wakes: BTreeMap<String, Wake>,
}

/// The use of a Service's pods on one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Activity {
    /// A pod was used within the idle time, or has not been measured for that long.
    Busy,
    /// No pod was used for the idle time.
    Idle,
    /// The pods are still idle after the drain that began at this second of the Unix epoch.
    Drained(i64),
    /// The node cannot tell.
    Unmeasured(Failure),
}

/// Why a node cannot measure a pod's use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Failure {
    /// No network namespace has the pod's address.
    NoInterface,
    /// A system call has failed.
    Kernel,
}

/// A connection that waits for a Service to wake.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Wake {
    /// Differs from one request to the next, so that a repetition is a change.
    pub serial: u32,
    /// The client.
    pub source: IpAddr,
    /// Whether the client is the node itself.
    pub is_from_node: bool,
    /// The name of the Service's port.
    pub port_name: String,
    /// The called port if it is in a port range; otherwise 0.
    pub range_port: u16,
    /// `TCP`, `UDP` or `SCTP`.
    pub protocol: String,
}

impl Report {
    /// `None` if the Lease has no valid report.
    pub fn of(lease: &Lease) -> Option<Self> {
        let text = lease.metadata.annotations.as_ref()?.get(ANNOTATION)?;
        let report: Self = serde_json::from_str(text).ok()?;
        let is_bounded =
            report.services.len() <= REPORT_SERVICES_MAX && report.wakes.len() <= REPORT_WAKES_MAX;
        is_bounded.then_some(report)
    }

    /// The value of [`ANNOTATION`].
    pub fn encode(&self) -> String {
        serde_json::to_string(self).expect("all keys are strings")
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NoInterface => "no network namespace has the pod's address",
            Self::Kernel => "a system call failed; see the node's log",
        })
    }
}
