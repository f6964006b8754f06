//! A pod with its precomputed resource requests.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, Pod, PodSpec, Volume};
use skep_registry::{effective_spec, pod_claims};

use crate::affinity_term::{AffinityTerm, TermKind, affinity_terms};
use crate::resources::{Resources, pod_non_zero_requests, pod_requests};

/// The reason of the condition `DisruptionTarget` of a victim.
pub(crate) const PREEMPTED: &str = "PreemptionByScheduler";

/// A `hostPort` of a pod.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct HostPort {
    pub(crate) ip: String,
    pub(crate) protocol: String,
    pub(crate) port: i32,
}

impl HostPort {
    /// Whether pods with these ports cannot run on the same node.
    pub(crate) fn conflicts(&self, other: &Self) -> bool {
        let any = |ip: &str| ip == "0.0.0.0" || ip == "::";
        self.port == other.port
            && self.protocol == other.protocol
            && (self.ip == other.ip || any(&self.ip) || any(&other.ip))
    }
}

/// An inline disk volume, which two pods on a node can share only read-only.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Disk {
    name: String,
    /// The monitors of a Ceph image; two disks conflict only if they share one. Empty for other
    /// disks.
    monitors: BTreeSet<String>,
    is_read_only: bool,
}

impl Disk {
    /// Whether pods with these disks cannot run on the same node.
    pub(crate) fn conflicts(&self, other: &Self) -> bool {
        self.name == other.name
            && !(self.is_read_only && other.is_read_only)
            && (self.monitors.is_empty() || !self.monitors.is_disjoint(&other.monitors))
    }
}

/// The pod fields that selectors and affinity read. The pods of a workload usually share one class.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct PodClass {
    pub(crate) namespace: String,
    pub(crate) labels: BTreeMap<String, String>,
    /// Whether the pod is being deleted.
    pub(crate) is_terminating: bool,
    pub(crate) terms: Vec<Arc<AffinityTerm>>,
}

impl PodClass {
    pub(crate) fn terms(&self, kind: TermKind) -> impl Iterator<Item = &Arc<AffinityTerm>> {
        self.terms.iter().filter(move |term| term.kind == kind)
    }
}

/// A pod's resource usage and affinity inputs. The scheduler keeps nothing else of a bound pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodResources {
    /// The resource requests.
    pub requests: Resources,
    /// `cpu` and `memory` for scoring nodes: a container without a request counts as a small one.
    pub(crate) non_zero_requests: [i64; 2],
    pub(crate) host_ports: Vec<HostPort>,
    /// `NAMESPACE/NAME` of its claims.
    pub(crate) claims: Vec<String>,
    pub(crate) disks: Vec<Disk>,
    /// The UID of the pod.
    pub uid: Arc<str>,
    pub(crate) name: String,
    pub(crate) priority: i32,
    /// The pod's start time, or the maximum timestamp.
    pub(crate) started: Timestamp,
    /// Whether the pod is being deleted by preemption.
    pub(crate) is_preempted: bool,
    pub(crate) class: Arc<PodClass>,
}

impl PodResources {
    pub(crate) fn new(pod: &Pod) -> Self {
        let spec = effective_spec(pod);
        let status = pod.status.as_ref();
        let is_terminating = pod.metadata.deletion_timestamp.is_some();
        Self {
            requests: pod_requests(&spec),
            non_zero_requests: pod_non_zero_requests(&spec),
            host_ports: host_ports(&spec),
            claims: pod_claims(pod)
                .map(|claim| claim_key(pod, &claim.name))
                .collect(),
            disks: spec.volumes.iter().flatten().flat_map(disks).collect(),
            uid: pod.metadata.uid.as_deref().unwrap_or_default().into(),
            name: pod.metadata.name.clone().unwrap_or_default(),
            priority: spec.priority.unwrap_or_default(),
            started: status
                .and_then(|status| status.start_time.as_ref())
                .map_or(Timestamp::MAX, |time| time.0),
            is_preempted: is_terminating && is_marked_as_victim(pod),
            class: Arc::new(PodClass {
                namespace: pod.metadata.namespace.clone().unwrap_or_default(),
                labels: pod.metadata.labels.clone().unwrap_or_default(),
                is_terminating,
                terms: affinity_terms(pod),
            }),
        }
    }

    /// `NAMESPACE/NAME`.
    pub(crate) fn key(&self) -> String {
        format!("{}/{}", self.class.namespace, self.name)
    }
}

/// A pending pod. Clones share it.
#[derive(Clone, Debug)]
pub struct PodInfo {
    /// The pod.
    pub pod: Arc<Pod>,
    /// The pod's resource usage.
    pub resources: Arc<PodResources>,
}

impl PodInfo {
    /// Computes the resources of a pod.
    pub fn new(pod: Arc<Pod>) -> Self {
        Self {
            resources: Arc::new(PodResources::new(&pod)),
            pod,
        }
    }

    pub(crate) fn spec(&self) -> Option<&PodSpec> {
        self.pod.spec.as_ref()
    }

    pub(crate) fn uid(&self) -> &str {
        &self.resources.uid
    }

    pub(crate) fn namespace(&self) -> &str {
        &self.resources.class.namespace
    }

    pub(crate) fn name(&self) -> &str {
        &self.resources.name
    }

    /// Its init containers and its containers.
    pub(crate) fn containers(&self) -> impl Iterator<Item = &Container> + Clone {
        self.spec().into_iter().flat_map(|spec| {
            spec.init_containers
                .iter()
                .flatten()
                .chain(&spec.containers)
        })
    }
}

/// Whether a scheduler has marked the pod as a preemption victim.
pub(crate) fn is_marked_as_victim(pod: &Pod) -> bool {
    let mut conditions = pod
        .status
        .iter()
        .flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| {
        condition.status == "True" && condition.reason.as_deref() == Some(PREEMPTED)
    })
}

fn disks(volume: &Volume) -> Vec<Disk> {
    let disk = |name: String, read_only: Option<bool>| Disk {
        name,
        monitors: BTreeSet::new(),
        is_read_only: read_only == Some(true),
    };
    let mut disks = Vec::new();
    disks.extend(
        volume
            .gce_persistent_disk
            .iter()
            .map(|gce| disk(format!("gce/{}", gce.pd_name), gce.read_only)),
    );
    disks.extend(
        volume
            .aws_elastic_block_store
            .iter()
            .map(|ebs| disk(format!("ebs/{}", ebs.volume_id), None)),
    );
    disks.extend(
        volume
            .iscsi
            .iter()
            .map(|iscsi| disk(format!("iscsi/{}", iscsi.iqn), iscsi.read_only)),
    );
    if let Some(rbd) = &volume.rbd {
        let pool = rbd.pool.as_deref().unwrap_or_default();
        let monitors = rbd.monitors.iter().cloned().collect();
        disks.push(Disk {
            monitors,
            ..disk(format!("rbd/{pool}/{}", rbd.image), rbd.read_only)
        });
    }
    disks
}

/// `NAMESPACE/NAME` of a claim in the pod's namespace.
pub(crate) fn claim_key(pod: &Pod, claim: &str) -> String {
    format!(
        "{}/{claim}",
        pod.metadata.namespace.as_deref().unwrap_or_default()
    )
}

fn host_ports(spec: &PodSpec) -> Vec<HostPort> {
    let sidecars = spec.init_containers.iter().flatten();
    let sidecars =
        sidecars.filter(|container| container.restart_policy.as_deref() == Some("Always"));
    let ports = spec
        .containers
        .iter()
        .chain(sidecars)
        .flat_map(|container| container.ports.iter().flatten());
    let taken = |port: &k8s_openapi::api::core::v1::ContainerPort| {
        let number = port.host_port.filter(|number| *number > 0)?;
        Some(HostPort {
            ip: port
                .host_ip
                .clone()
                .filter(|ip| !ip.is_empty())
                .unwrap_or_else(|| "0.0.0.0".to_owned()),
            protocol: port.protocol.clone().unwrap_or_else(|| "TCP".to_owned()),
            port: number,
        })
    };
    ports.filter_map(taken).collect()
}
