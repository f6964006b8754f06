//! Pods that have given up their addresses, so that a preview still knows whose connections they
//! were.

use std::collections::VecDeque;
use std::net::IpAddr;

use skep_netmodel::ObjectName;
use tokio::time::Instant;

use crate::interest::{NodeId, PodRecord};
use crate::record::Encoded;

/// The bytes of names and labels of ended pods that a server remembers for previews. The
/// connections of earlier pods are left out.
#[doc(alias = "limit")]
const DEPARTED_BYTES_MAX: usize = 4 << 20;

#[derive(Default)]
pub(crate) struct Departed {
    /// Oldest first.
    pub(crate) pods: VecDeque<DepartedPod>,
    bytes: usize,
}

#[derive(Clone)]
pub(crate) struct DepartedPod {
    pub(crate) namespace: String,
    pub(crate) entry: Encoded,
    pub(crate) node: Option<NodeId>,
    pub(crate) addresses: Vec<IpAddr>,
    pub(crate) started_s: i64,
    pub(crate) ended: Instant,
}

impl Departed {
    pub(crate) fn push(&mut self, name: &ObjectName, pod: &PodRecord, ended: Instant) {
        let (namespace, entry, addresses) = (name.namespace.clone(), pod.entry.clone(), pod.addresses.clone());
        self.bytes += entry.bytes.len();
        self.pods.push_back(DepartedPod {
            namespace,
            entry,
            node: pod.node,
            addresses,
            started_s: pod.started_s,
            ended,
        });
        while let Some(oldest) = self.pods.pop_front_if(|_| self.bytes > DEPARTED_BYTES_MAX) {
            self.bytes -= oldest.entry.bytes.len();
        }
    }
}
