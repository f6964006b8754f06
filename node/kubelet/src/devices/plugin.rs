//! Device plugins (`pkg/kubelet/cm/devicemanager`). Each offers the devices of one extended
//! resource, which the Node's status counts and containers request in their limits.

mod allocate;
mod register;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use parking_lot::Mutex;
use skep_devices::plugin::DevicePluginOptions;
use skep_devices::plugin::device_plugin_client::DevicePluginClient;
use skep_devices::pod_resources::{ContainerDevices, TopologyInfo};
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

pub(super) use allocate::{allocate, before_start};
pub(crate) use register::{register, serve};

use crate::locks::Locks;
use crate::pod_records::PodRecords;
use crate::state_file;
use allocate::Assignment;

/// The devices of a disconnected plugin stay in the node's capacity for this long.
const CAPACITY_KEPT: Duration = Duration::from_secs(300);

/// The resources of all plugins, and the devices allocated to pods.
pub(crate) struct Plugins {
    /// Checkpoint of each resource's devices, so that a restarted kubelet notices missing plugins.
    file: PathBuf,
    resources: Mutex<BTreeMap<String, Resource>>,
    /// The number of devices per resource that each admitted pod needs, by pod UID.
    admitted: Mutex<BTreeMap<String, BTreeMap<String, usize>>>,
    pub(super) assignments: PodRecords<Assignment>,
    /// By resource: held from the choice of devices until they are assigned.
    locks: Locks,
    /// Notified when the numbers of devices change.
    pub(crate) changed: Notify,
    /// Like `changed`, for multiple receivers.
    pub(super) versions: watch::Sender<()>,
    /// Cancelled when the kubelet stops.
    pub(crate) stop: CancellationToken,
}

struct Resource {
    /// Whether each device is healthy, by its id.
    devices: BTreeMap<String, bool>,
    /// The NUMA nodes of the devices that have any, by id.
    topology: BTreeMap<String, TopologyInfo>,
    /// The plugin, or the time at which it disconnected.
    plugin: Result<Plugin, Instant>,
}

#[derive(Clone)]
struct Plugin {
    client: DevicePluginClient<Channel>,
    options: DevicePluginOptions,
    /// Cancelled when another plugin replaces this one.
    replaced: CancellationToken,
}

impl Resource {
    fn healthy(&self) -> impl Iterator<Item = &String> {
        self.devices
            .iter()
            .filter(|(_, is_healthy)| **is_healthy && self.plugin.is_ok())
            .map(|(id, _)| id)
    }
}

impl Plugins {
    pub(super) fn open(root_dir: &Path) -> io::Result<Self> {
        let file = root_dir.join("device-plugins.json");
        let known: BTreeMap<String, BTreeMap<String, bool>> = state_file::read(&file)?;
        let resources = known.into_iter().map(|(name, devices)| {
            (
                name,
                Resource {
                    devices,
                    topology: BTreeMap::new(),
                    plugin: Err(Instant::now()),
                },
            )
        });
        Ok(Self {
            file,
            resources: Mutex::new(resources.collect()),
            admitted: Mutex::default(),
            assignments: PodRecords::open(root_dir, "devices.json")?,
            locks: Locks::default(),
            changed: Notify::new(),
            versions: watch::Sender::default(),
            stop: CancellationToken::new(),
        })
    }

    /// Updates and checkpoints the resources.
    fn change(&self, change: impl FnOnce(&mut BTreeMap<String, Resource>)) {
        let mut resources = self.resources.lock();
        change(&mut resources);
        let known = resources
            .iter()
            .filter(|(_, it)| it.plugin.is_ok() || !it.devices.is_empty());
        let known: BTreeMap<_, _> = known.map(|(name, it)| (name, &it.devices)).collect();
        if let Err(error) = state_file::write(&self.file, &known) {
            tracing::warn!(
                %error,
                file = %self.file.display(),
                "failed to checkpoint the device list"
            );
        }
        self.changed.notify_one();
        self.versions.send_replace(());
    }

    /// The node's capacity and allocatable amounts: all devices, and the healthy ones.
    pub(crate) fn amounts(&self) -> [BTreeMap<String, Quantity>; 2] {
        let is_over = |it: &Resource| {
            it.plugin
                .as_ref()
                .is_err_and(|since| since.elapsed() >= CAPACITY_KEPT)
        };
        if self
            .resources
            .lock()
            .values()
            .any(|it| is_over(it) && !it.devices.is_empty())
        {
            self.change(|all| {
                all.values_mut()
                    .filter(|it| is_over(it))
                    .for_each(|it| it.devices.clear());
            });
        }
        let resources = self.resources.lock();
        let counts: [fn(&Resource) -> usize; 2] =
            [|resource| resource.devices.len(), |it| it.healthy().count()];
        counts.map(|count| {
            resources
                .iter()
                .map(|(name, it)| (name.clone(), Quantity(count(it).to_string())))
                .collect()
        })
    }

    /// All healthy devices, for the pod resources API.
    pub(super) fn allocatable_devices(&self) -> Vec<ContainerDevices> {
        let resources = self.resources.lock();
        let all = resources
            .iter()
            .flat_map(|(name, it)| it.healthy().map(move |id| (name, it, id)));
        all.flat_map(|(name, it, id)| describe(name, Some(it), id))
            .collect()
    }

    /// Admits a pod if there are enough healthy devices for it and the other pods. A running pod is
    /// always admitted, and a pod whose plugin is disconnected waits for it.
    ///
    /// # Errors
    /// Too few devices are available. The message is upstream's.
    pub(crate) fn admit(&self, pod: &Pod, uid: &str, is_running: bool) -> Result<(), String> {
        let mut admitted = self.admitted.lock();
        if admitted.contains_key(uid) {
            return Ok(());
        }
        let resources = self.resources.lock();
        let needs = allocate::needs(pod);
        for (name, requested) in needs.iter().filter(|_| !is_running) {
            let Some(resource) = resources
                .get(name)
                .filter(|resource| resource.plugin.is_ok())
            else {
                continue;
            };
            let used: usize = admitted
                .values()
                .filter_map(|other| other.get(name).copied())
                .fold(0, usize::saturating_add);
            let available = resource.healthy().count().saturating_sub(used);
            if available < *requested {
                return Err(format!(
                    "Allocate failed due to {}, which is unexpected",
                    shortage(name, *requested, available)
                ));
            }
        }
        admitted.insert(uid.to_owned(), needs);
        Ok(())
    }

    /// Frees a pod's admission for other pods. They wait until it has released its devices.
    pub(crate) fn release_admission(&self, uid: &str) {
        self.admitted.lock().remove(uid);
    }

    pub(super) fn release(&self, uid: &str) -> Result<(), String> {
        self.release_admission(uid);
        self.assignments.change(uid, Vec::clear)
    }
}

/// A device in the pod resources API: one entry for each of its NUMA nodes, as upstream.
fn describe(name: &str, resource: Option<&Resource>, id: &str) -> Vec<ContainerDevices> {
    let entry = |topology| ContainerDevices {
        resource_name: name.to_owned(),
        device_ids: vec![id.to_owned()],
        topology,
    };
    match resource
        .and_then(|it| it.topology.get(id))
        .filter(|topology| !topology.nodes.is_empty())
    {
        Some(topology) => topology
            .nodes
            .iter()
            .map(|node| entry(Some(TopologyInfo { nodes: vec![*node] })))
            .collect(),
        None => vec![entry(None)],
    }
}

fn shortage(resource: &str, requested: usize, available: usize) -> String {
    format!(
        "requested number of devices unavailable for {resource}. Requested: {requested}, Available: {available}"
    )
}
