//! NodePorts: a pod's host ports.

use crate::framework::{
    ClusterEvent, Cycle, EventKind, Plugin, PreFilterResult, Refusal, filter_by,
};
use crate::pod_info::{PodInfo, PodResources};
use crate::snapshot::Snapshot;

/// Filters out nodes where a host port of the pod is already in use.
pub(super) struct NodePorts;

impl Plugin for NodePorts {
    fn events_to_register(&self) -> &'static [EventKind] {
        &[EventKind::Node, EventKind::PodRemoved]
    }

    fn is_helped_by(&self, pod: &PodInfo, event: ClusterEvent<'_>, _: &Snapshot) -> bool {
        match event {
            ClusterEvent::PodRemoved(other, _) => conflict(&pod.resources, other),
            _ => true,
        }
    }

    fn pre_filter<'a>(&'a self, cycle: Cycle<'a>) -> PreFilterResult<'a> {
        let pod = &cycle.pod.resources;
        if pod.host_ports.is_empty() {
            return Ok(None);
        }
        filter_by(
            Refusal::unschedulable("node(s) didn't have free ports for the requested pod ports"),
            |node| !node.pods().iter().any(|other| conflict(pod, other)),
        )
    }
}

fn conflict(pod: &PodResources, other: &PodResources) -> bool {
    other
        .host_ports
        .iter()
        .any(|taken| pod.host_ports.iter().any(|wanted| taken.conflicts(wanted)))
}
