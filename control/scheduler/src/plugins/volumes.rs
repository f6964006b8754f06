//! VolumeRestrictions, NodeVolumeLimits, VolumeBinding and VolumeZone.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use serde::Deserialize;

use crate::framework::EventKind::{Node, Object, PodRemoved};
use crate::framework::{
    Attempt, ClusterEvent, Cycle, CycleState, EventKind, Plugin, PreFilterResult, Refusal,
    filter_by,
};
use crate::handle::Handle;
use crate::node_info::NodeInfo;
use crate::pod_info::PodInfo;
use crate::profile::{Args, Made};
use crate::snapshot::Snapshot;
use crate::volume_binder::VolumeBinder;
use crate::volumes::PodVolumes;

const IN_USE: &str = "node(s) unavailable due to PersistentVolumeClaim with ReadWriteOncePod access mode already in-use by another pod";
/// The labels of zones and regions, and their former names.
const TOPOLOGY: [(&str, &str); 2] = [
    (
        "topology.kubernetes.io/zone",
        "failure-domain.beta.kubernetes.io/zone",
    ),
    (
        "topology.kubernetes.io/region",
        "failure-domain.beta.kubernetes.io/region",
    ),
];
const CLAIM: &str = "PersistentVolumeClaim";
const EVENTS: &[EventKind] = &[
    Node,
    PodRemoved,
    Object(CLAIM),
    Object("PersistentVolume"),
    Object("StorageClass"),
    Object("CSIDriver"),
    Object("CSINode"),
    Object("CSIStorageCapacity"),
];

/// Implements all four plugins, which differ in their filters. Only VolumeBinding is registered for
/// the points after Filter.
struct VolumePlugin {
    binder: Arc<VolumeBinder>,
    pre_filter: for<'a> fn(Cycle<'a>) -> PreFilterResult<'a>,
    /// How long a pod waits for its volumes before it is scheduled again.
    timeout: Duration,
}

#[derive(Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct BindingArgs {
    bind_timeout_seconds: u32,
}

impl Default for BindingArgs {
    fn default() -> Self {
        Self {
            bind_timeout_seconds: 600,
        }
    }
}

impl VolumePlugin {
    fn new(handle: &Handle, pre_filter: for<'a> fn(Cycle<'a>) -> PreFilterResult<'a>) -> Self {
        Self {
            binder: handle.shared(|| VolumeBinder::new(handle)),
            pre_filter,
            timeout: Duration::ZERO,
        }
    }
}

impl Plugin for VolumePlugin {
    fn events_to_register(&self) -> &'static [EventKind] {
        EVENTS
    }

    fn is_helped_by(&self, pod: &PodInfo, event: ClusterEvent<'_>, _: &Snapshot) -> bool {
        match event {
            ClusterEvent::PodRemoved(other, _) => {
                !(other.claims.is_empty() && other.disks.is_empty())
            }
            ClusterEvent::Object {
                kind: CLAIM,
                namespace,
                name,
            } => pod
                .resources
                .claims
                .iter()
                .any(|claim| claim.split_once('/') == Some((namespace, name))),
            _ => true,
        }
    }

    fn observe(&self, pod: &PodInfo, state: &mut CycleState) {
        if !pod.resources.claims.is_empty() && state.read::<PodVolumes>().is_none() {
            state.write(self.binder.observe(&pod.pod));
        }
    }

    fn pre_filter<'a>(&'a self, cycle: Cycle<'a>) -> PreFilterResult<'a> {
        (self.pre_filter)(cycle)
    }

    fn reserve(
        &self,
        pod: &PodInfo,
        state: &mut CycleState,
        node: &NodeInfo,
    ) -> Result<(), String> {
        state
            .read()
            .zip(node.node.as_ref())
            .map_or(Ok(()), |(volumes, node)| {
                self.binder.reserve(pod, volumes, node)
            })
    }

    fn unreserve<'a>(&'a self, attempt: Attempt<'a>, _: &'a str) -> BoxFuture<'a, ()> {
        Box::pin(async { self.binder.release(attempt.pod) })
    }

    fn pre_bind<'a>(
        &'a self,
        attempt: Attempt<'a>,
        node: &'a str,
    ) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async move {
            let bound = self
                .binder
                .bind(attempt.client, attempt.pod, node, self.timeout)
                .await;
            bound.map_err(|reason| format!("binding volumes: {reason}"))
        })
    }

    fn post_bind(&self, attempt: Attempt<'_>, _: &str) {
        self.binder.release(attempt.pod);
    }
}

/// Filters out nodes where another pod writes to a disk of the pod, and all nodes if another pod
/// uses its ReadWriteOncePod claim.
pub(super) fn restrictions(args: &Args, handle: &Handle) -> Made {
    args.none(VolumePlugin::new(
        handle,
        |Cycle {
             pod,
             state,
             snapshot,
         }| {
            let disks = &pod.resources.disks;
            let exclusive = state
                .read::<PodVolumes>()
                .map_or(&[][..], |volumes| &volumes.exclusive);
            if disks.is_empty() && exclusive.is_empty() {
                return Ok(None);
            }
            let users: i32 = exclusive
                .iter()
                .map(|claim| snapshot.claim_users(claim))
                .sum();
            Ok(Some(Box::new(move |node| {
                let mut taken = node.pods().iter().flat_map(|other| &other.disks);
                if !disks.is_empty()
                    && taken.any(|taken| disks.iter().any(|disk| disk.conflicts(taken)))
                {
                    return Err(Refusal::unschedulable("node(s) had no available disk"));
                }
                let uses = |claims: &[String]| {
                    claims
                        .iter()
                        .map(|claim| i32::from(exclusive.contains(claim)))
                        .sum::<i32>()
                };
                let simulated: i32 = node
                    .simulated()
                    .map(|(other, change)| change * uses(&other.claims))
                    .sum();
                if users + simulated > 0 {
                    Err(Refusal::unschedulable(IN_USE))
                } else {
                    Ok(())
                }
            })))
        },
    ))
}

/// Filters out nodes whose CSI drivers are missing, or cannot take the pod's volumes as well.
pub(super) fn limits(args: &Args, handle: &Handle) -> Made {
    args.none(VolumePlugin::new(handle, |cycle| {
        let Some(PodVolumes {
            csi: Some(csi),
            csi_volumes,
            ..
        }) = cycle.state.read()
        else {
            return Ok(None);
        };
        Ok(Some(Box::new(|node| {
            match csi.missing_on(node.name(), csi_volumes) {
                Some(driver) => Err(Refusal::unschedulable(format!(
                    "{driver} CSI driver is not installed on the node"
                ))),
                None if csi.is_full(node, csi_volumes) => {
                    Err(Refusal::unschedulable("node(s) exceed max volume count"))
                }
                None => Ok(()),
            }
        })))
    }))
}

/// Filters out nodes where the pod's claims have no volumes and cannot get any, and binds the
/// claims.
pub(super) fn binding(args: &Args, handle: &Handle) -> Made {
    let timeout = Duration::from_secs(args.parse::<BindingArgs>()?.bind_timeout_seconds.into());
    let plugin = VolumePlugin::new(handle, |cycle| {
        let Some(volumes) = cycle.state.read::<PodVolumes>() else {
            return Ok(None);
        };
        if let Some(reason) = &volumes.refusal {
            return Err(Refusal::unresolvable(reason.clone()));
        }
        Ok(Some(Box::new(|node| {
            let reasons = node
                .node
                .as_ref()
                .and_then(|node| volumes.bindings(node).err());
            let mut verdict = Ok(());
            reasons
                .into_iter()
                .flatten()
                .for_each(|reason| Refusal::unresolvable(reason).add_to(&mut verdict));
            verdict
        })))
    });
    Ok(Arc::new(VolumePlugin { timeout, ..plugin }))
}

/// Filters out nodes outside the zones in the labels of the pod's volumes.
pub(super) fn zone(args: &Args, handle: &Handle) -> Made {
    args.none(VolumePlugin::new(handle, |cycle| {
        let Some(volumes) = cycle.state.read::<PodVolumes>() else {
            return Ok(None);
        };
        filter_by(
            Refusal::unresolvable("node(s) had no available volume zone"),
            |node| {
                volumes
                    .bound
                    .iter()
                    .all(|volume| is_in_zone(volume.metadata.labels.as_ref(), node))
            },
        )
    }))
}

/// Whether a node is in the zone and the region of a volume. The volume can have several of each,
/// separated by `__`. A node without such labels is in every zone.
fn is_in_zone(volume: Option<&BTreeMap<String, String>>, node: &NodeInfo) -> bool {
    let labels = node
        .node
        .as_ref()
        .and_then(|node| node.metadata.labels.as_ref());
    let find = |labels: Option<&BTreeMap<String, String>>, (current, former): (&str, &str)| {
        labels.and_then(|labels| labels.get(current).or_else(|| labels.get(former)).cloned())
    };
    let has_topology = TOPOLOGY
        .into_iter()
        .any(|names| find(labels, names).is_some());
    !has_topology
        || TOPOLOGY.into_iter().all(|names| {
            find(volume, names).is_none_or(|zones| {
                find(labels, names).is_some_and(|own| zones.split("__").any(|zone| zone == own))
            })
        })
}
