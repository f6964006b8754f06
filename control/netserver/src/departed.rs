//! Pods that have given up their addresses, so that a preview still knows whose connections they
//! were.

use std::collections::{HashMap, VecDeque};
use std::net::IpAddr;

use skep_netmodel::ObjectName;
use tokio::time::Instant;

use crate::interest::{NodeId, PodRecord};
use crate::record::Encoded;

/// The bytes of names and labels of ended pods that a server remembers for previews. Beyond it,
/// the namespace with the most loses its oldest, whose connections are left out.
#[doc(alias = "limit")]
const DEPARTED_BYTES_MAX: usize = 4 << 20;

#[derive(Default)]
pub(crate) struct Departed {
    /// The bytes of each namespace, and its pods, oldest first.
    namespaces: HashMap<String, (usize, VecDeque<DepartedPod>)>,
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
        let namespace = name.namespace.clone();
        let entry = pod.entry.clone();
        let addresses = pod.addresses.clone();
        self.bytes += entry.bytes.len();
        let (bytes, pods) = self.namespaces.entry(namespace.clone()).or_default();
        *bytes += entry.bytes.len();
        pods.push_back(DepartedPod {
            namespace,
            entry,
            node: pod.node,
            addresses,
            started_s: pod.started_s,
            ended,
        });
        while self.bytes > DEPARTED_BYTES_MAX
            && let Some((bytes, pods)) =
                self.namespaces.values_mut().max_by_key(|(bytes, _)| *bytes)
            && let Some(oldest) = pods.pop_front()
        {
            *bytes -= oldest.entry.bytes.len();
            self.bytes -= oldest.entry.bytes.len();
            if pods.is_empty() {
                self.namespaces.remove(&oldest.namespace);
            }
        }
    }

    /// In no order.
    pub(crate) fn pods(&self) -> impl Iterator<Item = &DepartedPod> {
        self.namespaces.values().flat_map(|(_, pods)| pods)
    }
}
