//! The Node's status.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    ContainerImage, DaemonEndpoint, Node, NodeAddress, NodeCondition, NodeDaemonEndpoints,
    NodeFeatures, NodeRuntimeHandler, NodeRuntimeHandlerFeatures, NodeStatus, NodeSystemInfo,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::api::{Api, Patch, PatchParams};
use serde_json::json;
use skep_cri::v1;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use super::MachineInfo;
use super::register::{PodCidrTaken, run as register};
use crate::Options;
use crate::config::{HUGE_PAGES, Requests};
use crate::context::SharedContext;
use crate::eviction::Resource;
use crate::eviction::Signal;
use crate::quantity::binary;
use crate::volume::volumes_in_use;

const CHECK: Duration = Duration::from_secs(10);
/// The check interval while the node is not ready; short, so that it becomes ready quickly.
const CHECK_UNREADY: Duration = Duration::from_millis(250);
/// The interval at which an unchanged status is still written.
const REPORT: Duration = Duration::from_secs(300);
const IMAGES_MAX: usize = 50;
/// The scheduler and upstream's API server use these only with nodes that declare them (KEP-5328).
const FEATURES: [&str; 4] = [
    "ExtendWebSocketsToKubelet",
    "InPlacePodLevelResourcesVerticalScaling",
    "InPlacePodVerticalScalingInitContainers",
    "RestartAllContainersOnContainerExits",
];

/// Writes the Node's status.
pub(crate) struct StatusReporter {
    pub(crate) context: SharedContext,
    pub(crate) machine: MachineInfo,
    pub(crate) node: Node,
    pub(crate) port: i32,
    /// Notified when the Node is missing.
    pub(crate) gone: Arc<Notify>,
    /// The status in the API. The control plane changes it when heartbeats are missed.
    pub(crate) seen: watch::Receiver<Option<NodeStatus>>,
    /// The Node's current UID, for objects that it owns.
    pub(crate) uid: watch::Sender<String>,
}

/// The capacity minus the reservations.
pub(crate) fn unreserved(options: &Options, machine: &MachineInfo) -> Requests {
    let reserved = options.resources.reserved;
    let less = |all: i64, reserved: u64| all.saturating_sub_unsigned(reserved).max(0);
    Requests {
        cpu: less(capacity(machine).cpu, reserved.cpu_millis),
        memory: less(
            machine.memory_bytes,
            reserved
                .memory_bytes
                .saturating_add(machine.huge_pages.values().sum()),
        ),
    }
}

fn capacity(machine: &MachineInfo) -> Requests {
    Requests {
        cpu: i64::try_from(machine.cpus).unwrap_or(1) * 1000,
        memory: machine.memory_bytes,
    }
}

/// The Node's `allocatable` resources. Pods are evicted before they use all that is not reserved.
pub(crate) fn allocatable(options: &Options, machine: &MachineInfo) -> BTreeMap<String, Quantity> {
    let Requests { cpu, memory } = unreserved(options, machine);
    let eviction = &options.eviction;
    let memory = memory.saturating_sub_unsigned(eviction.margin(
        Signal::MemoryAvailable,
        machine.memory_bytes.cast_unsigned(),
    ));
    let storage = machine
        .storage_bytes
        .saturating_sub(eviction.margin(Signal::DiskAvailable, machine.storage_bytes));
    let storage = storage.saturating_sub(options.resources.reserved.storage_bytes);
    resources(
        options,
        machine,
        Requests {
            cpu,
            memory: memory.max(0),
        },
        storage,
    )
}

fn resources(
    options: &Options,
    machine: &MachineInfo,
    has: Requests,
    storage: u64,
) -> BTreeMap<String, Quantity> {
    let usual = [
        (
            "cpu",
            if has.cpu % 1000 == 0 {
                (has.cpu / 1000).to_string()
            } else {
                format!("{}m", has.cpu)
            },
        ),
        ("memory", format!("{}Ki", has.memory / 1024)),
        ("ephemeral-storage", format!("{}Ki", storage / 1024)),
        ("pods", options.pods_max.to_string()),
    ];
    let pages = machine
        .huge_pages
        .iter()
        .map(|(size, all)| (format!("{HUGE_PAGES}{}", binary(*size)), binary(*all)));
    let all = usual
        .into_iter()
        .map(|(name, value)| (name.to_owned(), value))
        .chain(pages);
    all.map(|(name, value)| (name, Quantity(value))).collect()
}

/// The runtime's own status.
#[derive(Default)]
struct RuntimeHealth {
    ready: bool,
    reason: String,
    message: String,
    version: String,
    images: Vec<ContainerImage>,
    handlers: Vec<NodeRuntimeHandler>,
    features: Option<NodeFeatures>,
}

impl StatusReporter {
    /// Runs until `stop`.
    ///
    /// # Errors
    /// The Node was deleted, and its pod CIDR now belongs to another node.
    pub(crate) async fn run(&mut self, stop: CancellationToken) -> Result<(), PodCidrTaken> {
        let mut written = Timestamp::UNIX_EPOCH;
        let mut sent = None;
        let mut was_ready = false;
        let context = self.context.clone();
        let shutdown = &context.options.shutdown.begin;
        loop {
            let health = self.observe().await;
            let now = Timestamp::now();
            if self.is_overwritten() {
                sent = None;
            }
            let status = self.status(&health, now);
            if sent != Some(own_part(&status)) || !crate::clock::is_within(written, REPORT, now) {
                match self.write(&status).await {
                    Ok(node) => {
                        (self.node, sent, written) = (node, Some(own_part(&status)), now);
                        self.report_ready(was_ready, health.ready);
                        was_ready = health.ready;
                    }
                    Err(error) => tracing::warn!(%error, "failed to update node status"),
                }
            }
            tokio::select! {
                () = stop.cancelled() => return Ok(()),
                () = tokio::time::sleep(if was_ready { CHECK } else { CHECK_UNREADY }) => {}
                () = context.devices.plugins.changed.notified() => {}
                () = shutdown.cancelled(), if was_ready && health.ready => {}
                () = self.gone.notified() => {
                    let is_new = tokio::select! {
                        () = stop.cancelled() => return Ok(()),
                        registered = self.register() => registered?,
                    };
                    if is_new {
                        (written, was_ready) = (Timestamp::UNIX_EPOCH, false);
                    }
                }
            }
        }
    }

    /// Whether another client has changed the status that this node last wrote.
    fn is_overwritten(&mut self) -> bool {
        let seen = self.seen.borrow_and_update();
        let is_other = seen.has_changed()
            && seen.as_ref().map(own_part) != self.node.status.as_ref().map(own_part);
        if is_other {
            self.node.status.clone_from(&seen);
        }
        is_other
    }

    /// Returns whether the Node object is new. The watch event may predate the first registration.
    async fn register(&mut self) -> Result<bool, PodCidrTaken> {
        let options = &self.context.options;
        self.node = register(&self.context.client, options, &self.machine).await?;
        let uid = self.node.metadata.uid.clone().unwrap_or_default();
        let is_new = *self.uid.borrow() != uid;
        if is_new {
            tracing::info!(
                node = options.node_name,
                "Node object was deleted; registered it again"
            );
            self.uid.send_replace(uid);
        }
        Ok(is_new)
    }

    fn report_ready(&self, before: bool, now: bool) {
        if before != now {
            let name = &self.context.options.node_name;
            let reason = if now { "NodeReady" } else { "NodeNotReady" };
            self.context.recorder.node(
                name,
                reason,
                format!("Node {name} status is now: {reason}"),
            );
            tracing::info!(node = name, ready = now, "node readiness changed");
        }
    }

    async fn observe(&self) -> RuntimeHealth {
        let cri = &self.context.cri;
        let mut health = RuntimeHealth {
            reason: "KubeletNotReady".to_owned(),
            ..RuntimeHealth::default()
        };
        match cri.status(v1::StatusRequest::default()).await {
            Ok(answer) => {
                health.handlers = answer.runtime_handlers.into_iter().map(handler).collect();
                health.handlers.sort_by(|a, b| a.name.cmp(&b.name));
                health.features = answer.features.map(|it| NodeFeatures {
                    supplemental_groups_policy: Some(it.supplemental_groups_policy),
                });
                let conditions = answer.status.unwrap_or_default().conditions;
                let bad: Vec<String> = conditions
                    .iter()
                    .filter(|condition| !condition.status)
                    .map(|condition| {
                        let reason = &condition.reason;
                        let message = &condition.message;
                        let what = if condition.r#type == "NetworkReady" {
                            "container runtime network not ready"
                        } else {
                            "container runtime not ready"
                        };
                        format!(
                            "{what}: {}=false reason:{reason} message:{message}",
                            condition.r#type
                        )
                    })
                    .collect();
                health.ready = bad.is_empty() && !conditions.is_empty();
                health.message = bad.join(", ");
            }
            Err(error) => health.message = format!("container runtime is down: {error}"),
        }
        if self.context.options.shutdown.begin.is_cancelled() {
            (health.ready, health.message) = (false, "node is shutting down".to_owned());
        }
        if health.ready {
            health.reason = "KubeletReady".to_owned();
            health.message = "kubelet is posting ready status".to_owned();
        }
        if let Ok(version) = cri
            .version(v1::VersionRequest {
                version: "v1".to_owned(),
            })
            .await
        {
            health.version = format!(
                "{}://{}",
                version.runtime_name,
                version.runtime_version.trim_start_matches('v')
            );
        }
        if let Ok(listed) = cri.list_images(v1::ListImagesRequest::default()).await {
            let mut images: Vec<_> = listed.images.into_iter().map(image).collect();
            images.sort_by(|a, b| (b.size_bytes, &a.names).cmp(&(a.size_bytes, &b.names)));
            images.truncate(IMAGES_MAX);
            health.images = images;
        }
        health
    }

    fn status(&self, health: &RuntimeHealth, now: Timestamp) -> NodeStatus {
        let options = &self.context.options;
        let machine = &self.machine;
        let pressures = &self.context.pressures;
        let current = self
            .node
            .status
            .as_ref()
            .and_then(|status| status.conditions.clone())
            .unwrap_or_default();
        let condition = |type_: &str, status: bool, reason: &str, message: &str| {
            let status = if status { "True" } else { "False" };
            let before = current
                .iter()
                .find(|condition| condition.type_ == type_ && condition.status == status);
            NodeCondition {
                type_: type_.to_owned(),
                status: status.to_owned(),
                reason: Some(reason.to_owned()),
                message: Some(message.to_owned()),
                last_heartbeat_time: Some(Time(now)),
                last_transition_time: before
                    .and_then(|condition| condition.last_transition_time.clone())
                    .or(Some(Time(now))),
            }
        };
        let pressed = |type_: &str, low: bool, what: [&str; 2], text: [&str; 2]| {
            let index = usize::from(low);
            condition(
                type_,
                low,
                what[index],
                &format!("kubelet has {}", text[index]),
            )
        };
        let [all, healthy] = self.context.devices.plugins.amounts();
        let advertised = extended(
            self.node
                .status
                .as_ref()
                .and_then(|it| it.capacity.as_ref()),
        );
        let capacity = resources(options, machine, capacity(machine), machine.storage_bytes);
        let network = options
            .network
            .as_ref()
            .filter(|stream| stream.is_supported())
            .map(|_| skep_netstream::NODE_FEATURE);
        NodeStatus {
            declared_features: Some(
                FEATURES
                    .into_iter()
                    .chain(network)
                    .map(str::to_owned)
                    .collect(),
            ),
            runtime_handlers: Some(health.handlers.clone()).filter(|handlers| !handlers.is_empty()),
            features: health.features.clone(),
            addresses: options.cloud.is_none().then(|| addresses(options)),
            capacity: Some(capacity.into_iter().chain(all).collect()),
            allocatable: Some(
                allocatable(options, machine)
                    .into_iter()
                    .chain(advertised)
                    .chain(healthy)
                    .collect(),
            ),
            conditions: Some(vec![
                pressed(
                    "MemoryPressure",
                    pressures.has(Resource::Memory),
                    ["KubeletHasSufficientMemory", "KubeletHasInsufficientMemory"],
                    [
                        "sufficient memory available",
                        "insufficient memory available",
                    ],
                ),
                pressed(
                    "DiskPressure",
                    pressures.has(Resource::Disk),
                    ["KubeletHasNoDiskPressure", "KubeletHasDiskPressure"],
                    ["no disk pressure", "disk pressure"],
                ),
                pressed(
                    "PIDPressure",
                    pressures.has(Resource::Pids),
                    ["KubeletHasSufficientPID", "KubeletHasInsufficientPID"],
                    ["sufficient PID available", "insufficient PID available"],
                ),
                condition("Ready", health.ready, &health.reason, &health.message),
            ]),
            daemon_endpoints: Some(NodeDaemonEndpoints {
                kubelet_endpoint: (self.port > 0).then_some(DaemonEndpoint { port: self.port }),
            }),
            images: Some(health.images.clone()),
            node_info: Some(NodeSystemInfo {
                machine_id: machine.machine_id.clone(),
                system_uuid: machine.system_uuid.clone(),
                boot_id: machine.boot_id.clone(),
                kernel_version: machine.kernel.clone(),
                os_image: machine.os_image.clone(),
                container_runtime_version: health.version.clone(),
                kubelet_version: options.version.clone(),
                kube_proxy_version: String::new(),
                operating_system: "linux".to_owned(),
                architecture: machine.arch.to_owned(),
                ..NodeSystemInfo::default()
            }),
            volumes_in_use: Some(volumes_in_use(&options.root_dir))
                .filter(|volumes| !volumes.is_empty()),
            ..NodeStatus::default()
        }
    }

    async fn write(&self, status: &NodeStatus) -> Result<Node, kube::Error> {
        let api = Api::<Node>::all(self.context.client.clone());
        let mut patch = json!({"status": status});
        if status.volumes_in_use.is_none() {
            patch["status"]["volumesInUse"] = serde_json::Value::Null;
        }
        for (name, _) in extended(
            self.node
                .status
                .as_ref()
                .and_then(|it| it.allocatable.as_ref()),
        ) {
            if status
                .allocatable
                .as_ref()
                .is_some_and(|offered| !offered.contains_key(&name))
            {
                patch["status"]["allocatable"][name] = serde_json::Value::Null;
            }
        }
        // Addresses merge by type, but a dual-stack node has two of one type.
        if let Some(addresses) = patch
            .pointer_mut("/status/addresses")
            .and_then(|list| list.as_array_mut())
        {
            addresses.push(json!({"$patch": "replace"}));
        }
        let patch = Patch::Strategic(patch);
        api.patch_status(
            &self.context.options.node_name,
            &PatchParams::default(),
            &patch,
        )
        .await
    }
}

/// Resources with a domain in their name. Pods get those that an administrator adds to `capacity`.
fn extended(all: Option<&BTreeMap<String, Quantity>>) -> BTreeMap<String, Quantity> {
    let mut all = all.cloned().unwrap_or_default();
    all.retain(|name, _| name.contains('/'));
    all
}

/// The node's addresses.
pub(crate) fn addresses(options: &Options) -> Vec<NodeAddress> {
    let own = options.node_ips();
    let own = own.iter().map(|ip| address("InternalIP", ip.to_string()));
    own.chain([address("Hostname", options.node_name.clone())])
        .collect()
}

fn address(type_: &str, address: String) -> NodeAddress {
    NodeAddress {
        type_: type_.to_owned(),
        address,
    }
}

fn handler(handler: v1::RuntimeHandler) -> NodeRuntimeHandler {
    let features = handler.features.map(|it| NodeRuntimeHandlerFeatures {
        recursive_read_only_mounts: Some(it.recursive_read_only_mounts),
        user_namespaces: Some(it.user_namespaces),
    });
    NodeRuntimeHandler {
        name: Some(handler.name),
        features,
    }
}

fn image(image: v1::Image) -> ContainerImage {
    ContainerImage {
        names: Some(
            image
                .repo_digests
                .into_iter()
                .chain(image.repo_tags)
                .collect(),
        ),
        size_bytes: i64::try_from(image.size).ok(),
    }
}

/// The status fields that the node owns, without timestamps.
fn own_part(status: &NodeStatus) -> NodeStatus {
    let mut conditions = status.conditions.clone().unwrap_or_default();
    conditions.retain(|condition| OWNED.contains(&condition.type_.as_str()));
    conditions.sort_by(|a, b| a.type_.cmp(&b.type_));
    for condition in &mut conditions {
        (
            condition.last_heartbeat_time,
            condition.last_transition_time,
        ) = (None, None);
    }
    NodeStatus {
        conditions: Some(conditions),
        volumes_attached: None,
        ..status.clone()
    }
}

const OWNED: [&str; 4] = ["MemoryPressure", "DiskPressure", "PIDPressure", "Ready"];
