//! The devices of pods: those of device plugins, and those of ResourceClaims.
//!
//! A pod gets its devices before its sandbox, and returns them before its status says that it has
//! ended. What it has is written to its directory first, so that the next agent knows it (ADR 272).

pub(crate) mod dra;
pub(crate) mod plugin;

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use k8s_openapi::api::core::v1::{Container, Pod};
use serde::Serialize;
use serde::de::DeserializeOwned;
use skep_cri::v1;
use skep_devices::CdiEdits;

use crate::context::SharedContext;
use crate::pod::PodKey;
use crate::{kubelet_dir, state_file};

/// Where drivers describe CDI devices. The node's own directory `cdi` follows these.
const CDI_DIRS: [&str; 2] = ["/etc/cdi", "/var/run/cdi"];

/// The node's devices and who has them.
pub(crate) struct Devices {
    pub(crate) plugins: plugin::Plugins,
    pub(crate) claims: dra::Claims,
}

impl Devices {
    /// Reads what earlier agents have given to pods.
    pub(crate) fn open(root_dir: &Path) -> io::Result<Self> {
        Ok(Self { plugins: plugin::Plugins::open(root_dir)?, claims: dra::Claims::open(root_dir)? })
    }
}

/// What devices add to a container.
#[derive(Default)]
pub(crate) struct Additions {
    env: Vec<v1::KeyValue>,
    mounts: Vec<v1::Mount>,
    devices: Vec<v1::Device>,
    annotations: HashMap<String, String>,
    cdi_names: Vec<String>,
}

/// Gets the pod its devices. Reports a failure as an event.
pub(crate) async fn prepare(context: &SharedContext, pod: &Pod, key: &PodKey) -> Result<(), String> {
    let report = |reason: &'static str, text: String| {
        context.recorder.warning(pod, None, reason, text.clone());
        text
    };
    let allocated = plugin::allocate(context, pod, key).await;
    allocated.map_err(|why| report("FailedAllocateDevices", format!("Failed to allocate devices: {why}")))?;
    let prepared = dra::prepare(context, pod, key).await;
    prepared
        .map_err(|why| report("FailedPrepareDynamicResources", format!("Failed to prepare dynamic resources: {why}")))
}

/// Takes the devices of a pod whose containers have ended.
pub(crate) async fn release(context: &SharedContext, uid: &str) -> Result<(), String> {
    context.devices.plugins.release(uid)?;
    dra::unprepare(context, uid).await
}

/// Adds the devices to a container that is about to be created. Returns the changes of those that
/// CDI describes.
pub(crate) async fn add_to(
    context: &SharedContext,
    key: &PodKey,
    container: &Container,
    config: &mut v1::ContainerConfig,
) -> Result<Option<CdiEdits>, String> {
    let mut added = plugin::before_start(context, &key.uid, &container.name).await?;
    added.cdi_names.extend(context.devices.claims.cdi_names(&key.uid, container));
    // The pod's own variables and the agent's annotations take precedence.
    config.envs.splice(..0, added.env);
    config.annotations = added.annotations.into_iter().chain(std::mem::take(&mut config.annotations)).collect();
    config.mounts.extend(added.mounts);
    config.devices.extend(added.devices);
    if added.cdi_names.is_empty() {
        return Ok(None);
    }
    let root_dir = context.options.root_dir.clone();
    let resolved = tokio::task::spawn_blocking(move || {
        let dirs: Vec<PathBuf> = CDI_DIRS.into_iter().map(PathBuf::from).chain([root_dir.join("cdi")]).collect();
        CdiEdits::resolve(&dirs, &added.cdi_names, |path| kubelet_dir::to_node(&root_dir, path))
    });
    resolved.await.map_err(crate::chain)?.map(Some).map_err(crate::chain)
}

/// A list for each pod, with a copy in the pod's directory.
struct PodRecords<T> {
    pods_dir: PathBuf,
    file_name: &'static str,
    /// By the pods' uids. No list is empty.
    lists: Mutex<BTreeMap<String, Vec<T>>>,
}

impl<T: Clone + Serialize + DeserializeOwned> PodRecords<T> {
    fn open(root_dir: &Path, file_name: &'static str) -> io::Result<Self> {
        let (pods_dir, mut lists) = (root_dir.join("pods"), BTreeMap::new());
        for entry in std::fs::read_dir(&pods_dir)? {
            let entry = entry?;
            let list: Vec<T> = state_file::read(&entry.path().join(file_name))?;
            if !list.is_empty() {
                lists.insert(entry.file_name().to_string_lossy().into_owned(), list);
            }
        }
        Ok(Self { pods_dir, file_name, lists: Mutex::new(lists) })
    }

    fn all(&self) -> MutexGuard<'_, BTreeMap<String, Vec<T>>> {
        self.lists.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn of(&self, uid: &str) -> Vec<T> {
        self.all().get(uid).cloned().unwrap_or_default()
    }

    /// Changes a pod's list, if the file can be written.
    fn change(&self, uid: &str, change: impl FnOnce(&mut Vec<T>)) -> Result<(), String> {
        let mut lists = self.all();
        let mut list = lists.get(uid).cloned().unwrap_or_default();
        change(&mut list);
        let file = self.pods_dir.join(uid).join(self.file_name);
        let failed = |error: io::Error| format!("cannot write {}: {error}", file.display());
        if !list.is_empty() {
            std::fs::create_dir_all(self.pods_dir.join(uid)).map_err(failed)?;
            state_file::write(&file, &list).map_err(failed)?;
            lists.insert(uid.to_owned(), list);
        } else if lists.contains_key(uid) {
            std::fs::remove_file(&file).or_else(|error| if file.exists() { Err(failed(error)) } else { Ok(()) })?;
            lists.remove(uid);
        }
        Ok(())
    }
}
