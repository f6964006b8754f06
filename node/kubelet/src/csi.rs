//! The node's CSI drivers. They register through sockets in `plugins_registry`, as upstream.

mod csi_node;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use skep_csi::Driver;
use skep_csi::v1::NodeGetInfoResponse;
use skep_csi::v1::node_service_capability::rpc::Type as Capability;
use skep_csi::v1::volume_capability::access_mode::Mode;
use tokio::sync::OwnedMutexGuard;

pub(crate) use csi_node::write as write_csi_node;

use crate::kubelet_dir::{self, Sockets};
use crate::locks::Locks;

/// A registered driver.
#[derive(Clone, Debug)]
pub(crate) struct Registered {
    pub(crate) driver: Driver,
    /// The driver runs in a pod that sees the root directory as `/var/lib/kubelet`.
    pub(crate) has_kubelet_dir: bool,
    pub(crate) info: NodeGetInfoResponse,
    /// Volumes are staged before they are published.
    pub(crate) stages: bool,
    /// The driver expands the file system after a volume has grown.
    pub(crate) expands: bool,
    /// The driver reports volume stats.
    pub(crate) measures: bool,
    /// The driver applies the pod's `fsGroup` to volumes.
    pub(crate) sets_group: bool,
    /// The driver distinguishes single-pod from multi-pod access.
    pub(crate) knows_single_writer: bool,
}

impl Registered {
    /// Translates a node path to the driver's view.
    pub(crate) fn path(&self, root_dir: &Path, path: &Path) -> String {
        let path = if self.has_kubelet_dir {
            kubelet_dir::to_pod(root_dir, path)
        } else {
            path.to_owned()
        };
        path.display().to_string()
    }
}

/// Connects to a driver that supports one of these versions, and reads its capabilities.
pub(crate) async fn connect(
    sockets: &Sockets,
    endpoint: &Path,
    versions: &[String],
) -> Result<Registered, String> {
    if !versions
        .iter()
        .any(|version| version.trim_start_matches('v').starts_with("1."))
    {
        return Err(format!(
            "none of the CSI versions {versions:?} is supported"
        ));
    }
    let driver = Driver::new(&sockets.path(endpoint)).map_err(crate::chain)?;
    let info = driver.info().await.map_err(crate::chain)?;
    let capabilities = driver.capabilities().await.map_err(crate::chain)?;
    Ok(Registered {
        driver,
        has_kubelet_dir: kubelet_dir::contains(endpoint),
        info,
        stages: capabilities.contains(&Capability::StageUnstageVolume),
        expands: capabilities.contains(&Capability::ExpandVolume),
        measures: capabilities.contains(&Capability::GetVolumeStats),
        sets_group: capabilities.contains(&Capability::VolumeMountGroup),
        knows_single_writer: capabilities.contains(&Capability::SingleNodeMultiWriter),
    })
}

/// The CSI access mode for a Kubernetes access mode.
pub(crate) fn mode_of(access_mode: &str, knows_single_writer: bool) -> Mode {
    match access_mode {
        "ReadOnlyMany" => Mode::MultiNodeReaderOnly,
        "ReadWriteMany" => Mode::MultiNodeMultiWriter,
        "ReadWriteOncePod" if knows_single_writer => Mode::SingleNodeSingleWriter,
        _ if knows_single_writer => Mode::SingleNodeMultiWriter,
        _ => Mode::SingleNodeWriter,
    }
}

/// The registered drivers, by name.
#[derive(Default)]
pub(crate) struct Drivers {
    registered: Mutex<BTreeMap<String, Registered>>,
    changes: AtomicU64,
    locks: Locks,
}

impl Drivers {
    /// A driver by its name.
    ///
    /// # Errors
    /// The driver is not registered. The message is upstream's.
    pub(crate) fn get(&self, name: &str) -> Result<Registered, String> {
        let registered = self.registered.lock();
        let found = registered.get(name).cloned();
        found.ok_or_else(|| {
            format!("driver name {name} not found in the list of registered CSI drivers")
        })
    }

    fn all(&self) -> BTreeMap<String, Registered> {
        self.registered.lock().clone()
    }

    /// The number of driver registrations and deregistrations.
    pub(crate) fn changes(&self) -> u64 {
        self.changes.load(Ordering::Relaxed)
    }

    pub(crate) fn set(&self, name: &str, driver: Option<Registered>) {
        self.changes.fetch_add(1, Ordering::Relaxed);
        let mut registered = self.registered.lock();
        match driver {
            Some(driver) => registered.insert(name.to_owned(), driver),
            None => registered.remove(name),
        };
    }

    /// Serializes operations on a volume, because the last pod that uses it also unstages it.
    pub(crate) async fn lock(&self, volume: &str) -> OwnedMutexGuard<()> {
        self.locks.lock(volume).await
    }
}
