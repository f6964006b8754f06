//! Pod devices: device plugins, ResourceClaims and exclusive CPUs.
//!
//! Devices are allocated before the sandbox is created, and released before the pod is reported as
//! terminated. Allocations are first checkpointed in the pod's directory (ADR 50).

pub(crate) mod cpus;
pub(crate) mod dra;
mod health;
pub(crate) mod plugin;
pub(crate) mod pod_resources;

use std::collections::HashMap;
use std::io;
use std::path::PathBuf;

use k8s_openapi::api::core::v1::{Container, Pod, PodStatus};
use skep_cri::v1;
use skep_devices::CdiEdits;
use tokio_stream::wrappers::WatchStream;
use tokio_stream::{Stream, StreamExt as _};

use crate::context::SharedContext;
use crate::pod::{PodKey, containers};
use crate::{Options, kubelet_dir};

/// CDI spec directories. The node's own `cdi` directory is searched after these.
const CDI_DIRS: [&str; 2] = ["/etc/cdi", "/var/run/cdi"];

/// The node's devices and their allocations.
pub(crate) struct Devices {
    pub(crate) plugins: plugin::Plugins,
    pub(crate) claims: dra::Claims,
    cpus: cpus::Cpus,
}

impl Devices {
    /// Restores allocations from before a kubelet restart.
    pub(crate) fn open(
        Options {
            root_dir,
            resources,
            ..
        }: &Options,
    ) -> io::Result<Self> {
        let reserved = usize::try_from(resources.reserved.cpu_millis.div_ceil(1000)).ok();
        let cpus = cpus::Cpus::open(root_dir, reserved.filter(|_| resources.has_static_cpus))?;
        Ok(Self {
            plugins: plugin::Plugins::open(root_dir)?,
            claims: dra::Claims::open(root_dir)?,
            cpus,
        })
    }

    /// Adds the health of a pod's devices to its status.
    pub(crate) fn add_health(&self, pod: &Pod, uid: &str, status: &mut PodStatus) {
        for status in status.container_statuses.iter_mut().flatten() {
            let Some(container) = containers(pod).find(|container| container.name == status.name)
            else {
                continue;
            };
            let all = [
                self.plugins.statuses(uid, &status.name),
                self.claims.statuses(uid, container),
            ]
            .concat();
            status.allocated_resources_status = Some(all).filter(|all| !all.is_empty());
        }
    }

    /// Changes when the health of a device may have changed.
    pub(crate) fn changes(&self) -> impl Stream<Item = ()> + Send + use<> {
        let plugins = WatchStream::from_changes(self.plugins.versions.subscribe());
        plugins.merge(WatchStream::from_changes(self.claims.health.subscribe()).map(drop))
    }

    /// Whether the pod has any devices.
    pub(crate) fn has(&self, uid: &str) -> bool {
        self.plugins.assignments.has(uid) || self.claims.uses.has(uid)
    }
}

/// The changes that devices make to a container.
#[derive(Default)]
pub(crate) struct Additions {
    env: Vec<v1::KeyValue>,
    mounts: Vec<v1::Mount>,
    devices: Vec<v1::Device>,
    annotations: HashMap<String, String>,
    cdi_names: Vec<String>,
}

/// Allocates the pod's devices. Reports a failure as an event.
pub(crate) async fn prepare(
    context: &SharedContext,
    pod: &Pod,
    key: &PodKey,
) -> Result<(), String> {
    let report = |reason: &'static str, text: String| {
        context.recorder.warning(pod, None, reason, text.clone());
        text
    };
    let allocated = plugin::allocate(context, pod, key)
        .await
        .and_then(|()| context.devices.cpus.assign(pod, &key.uid));
    allocated.map_err(|why| {
        report(
            "FailedAllocateDevices",
            format!("Failed to allocate devices: {why}"),
        )
    })?;
    let prepared = dra::prepare(context, pod, key).await;
    prepared.map_err(|why| {
        report(
            "FailedPrepareDynamicResources",
            format!("Failed to prepare dynamic resources: {why}"),
        )
    })
}

/// Releases the devices of a pod whose containers have terminated.
pub(crate) async fn release(context: &SharedContext, uid: &str) -> Result<(), String> {
    context.devices.plugins.release(uid)?;
    context.devices.cpus.release(uid)?;
    dra::unprepare(context, uid).await
}

/// Adds the devices to a container that is about to be created. Returns the CDI edits.
pub(crate) async fn add_to(
    context: &SharedContext,
    pod: &Pod,
    key: &PodKey,
    container: &Container,
    config: &mut v1::ContainerConfig,
) -> Result<Option<CdiEdits>, String> {
    if let Some(resources) = config
        .linux
        .as_mut()
        .and_then(|linux| linux.resources.as_mut())
    {
        resources.cpuset_cpus = context.devices.cpus.cpuset(&key.uid, &container.name);
    }
    let mut added = plugin::before_start(context, &key.uid, &container.name).await?;
    added
        .cdi_names
        .extend(context.devices.claims.cdi_names(pod, &key.uid, container));
    // The pod's own variables and the kubelet's annotations take precedence.
    config.envs.splice(..0, added.env);
    config.annotations = added
        .annotations
        .into_iter()
        .chain(std::mem::take(&mut config.annotations))
        .collect();
    config.mounts.extend(added.mounts);
    config.devices.extend(added.devices);
    if added.cdi_names.is_empty() {
        return Ok(None);
    }
    let root_dir = context.options.root_dir.clone();
    let resolved = tokio::task::spawn_blocking(move || {
        let dirs: Vec<PathBuf> = CDI_DIRS
            .into_iter()
            .map(PathBuf::from)
            .chain([root_dir.join("cdi")])
            .collect();
        CdiEdits::resolve(&dirs, &added.cdi_names, |path| {
            kubelet_dir::to_node(&root_dir, path)
        })
    });
    resolved
        .await
        .map_err(crate::chain)?
        .map(Some)
        .map_err(crate::chain)
}
