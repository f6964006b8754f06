//! The stats that only the runtime has. It asks each container's shim for them, which costs more
//! than all the rest of a scrape, so they are cached.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use skep_cri::v1;
use tokio::time::timeout;

use super::cgroup::{Cpu, Memory};
use super::snapshot::{Cgroup, Snapshot};
use crate::context::Context;

/// One frozen shim blocks the runtime's list, and must not block a scrape.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The cache TTL of layer sizes, as for volumes.
const VALID: Duration = Duration::from_mins(1);
/// The TTL while a container is younger than `VALID`. containerd measures layers this often.
const VALID_IF_NEW: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct RuntimeStats {
    asked: Option<Instant>,
    has_new_containers: bool,
    storage: Arc<Storage>,
    /// By sandbox ID. Each scrape removes the sandboxes that are gone.
    sandbox_images: BTreeMap<String, String>,
}

/// What images and containers use of the runtime's file system.
#[derive(Clone, Default)]
pub(super) struct Storage {
    pub(super) dir: Option<PathBuf>,
    pub(super) images: Option<Used>,
    /// The writable layers, by container ID.
    pub(super) layers: BTreeMap<String, Used>,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Used {
    pub(super) bytes: u64,
    pub(super) inodes: u64,
}

impl Used {
    fn of(usage: &v1::FilesystemUsage) -> Self {
        Self {
            bytes: number(usage.used_bytes),
            inodes: number(usage.inodes_used),
        }
    }
}

/// Keeps the previous values while the runtime does not respond.
pub(super) async fn storage(context: &Context, snapshot: &Snapshot) -> Arc<Storage> {
    let mut cached = context.stats.runtime.lock().await;
    let mut containers = snapshot.pods.iter().flat_map(|pod| &pod.containers);
    let has_new = containers.any(|it| it.cgroup.age(snapshot.at) < VALID);
    let valid = if has_new || cached.has_new_containers {
        VALID_IF_NEW
    } else {
        VALID
    };
    if cached.asked.is_some_and(|at| at.elapsed() < valid) {
        return Arc::clone(&cached.storage);
    }

    let cri = &context.cri;
    let (images, containers) = tokio::join!(
        timeout(
            TIMEOUT,
            cri.image_fs_info(v1::ImageFsInfoRequest::default())
        ),
        timeout(
            TIMEOUT,
            cri.list_container_stats(v1::ListContainerStatsRequest::default())
        ),
    );
    let storage = Arc::make_mut(&mut cached.storage);
    if let Ok(Ok(images)) = images
        && let Some(usage) = images.image_filesystems.first()
    {
        storage.dir = usage.fs_id.as_ref().map(|id| PathBuf::from(&id.mountpoint));
        storage.images = Some(Used::of(usage));
    }
    if let Ok(Ok(containers)) = containers {
        let layers = containers
            .stats
            .into_iter()
            .filter_map(|stats| Some((stats.attributes?.id, Used::of(&stats.writable_layer?))));
        storage.layers = layers.collect();
    }
    cached.asked = Some(Instant::now());
    cached.has_new_containers = has_new;
    Arc::clone(&cached.storage)
}

/// Sets the image of each sandbox. The runtime is asked once for each.
pub(super) async fn add_sandbox_images(context: &Context, snapshot: &mut Snapshot) {
    let mut cached = context.stats.runtime.lock().await;
    let known = &cached.sandbox_images;
    let images = snapshot.pods.iter_mut().map(async |pod| {
        let sandbox = &mut pod.sandbox;
        sandbox.image = match known.get(&sandbox.id) {
            Some(image) => image.clone(),
            None => sandbox_image(context, &sandbox.id).await?,
        };
        Some((sandbox.id.clone(), sandbox.image.clone()))
    });
    let images = join_all(images).await;
    cached.sandbox_images = images.into_iter().flatten().collect();
}

async fn sandbox_image(context: &Context, id: &str) -> Option<String> {
    #[derive(serde::Deserialize)]
    struct Info {
        image: String,
    }

    let request = v1::PodSandboxStatusRequest {
        pod_sandbox_id: id.to_owned(),
        verbose: true,
    };
    let status = timeout(TIMEOUT, context.cri.pod_sandbox_status(request));
    let status = status.await.ok()?.ok()?;
    let info = status.info.get("info");
    let info = info.and_then(|info| serde_json::from_str::<Info>(info).ok());
    Some(info.map(|info| info.image).unwrap_or_default())
}

/// Asks the runtime for the containers whose cgroup counts nothing, because they run in a virtual
/// machine. Removes those that have exited in the meantime.
pub(super) async fn add_virtual_containers(context: &Context, snapshot: &mut Snapshot) {
    let is_counted = |cgroup: &Cgroup| cgroup.stats.cpu.is_some_and(|cpu| cpu.total_ns > 0);
    let containers = snapshot.pods.iter_mut().flat_map(|pod| &mut pod.containers);
    let missing = containers.filter(|container| !is_counted(&container.cgroup));
    let asked = missing.map(async |container| {
        let request = v1::ContainerStatsRequest {
            container_id: container.id.clone(),
        };
        let response = timeout(TIMEOUT, context.cri.container_stats(request));
        let stats = response.await.ok()?.ok()?.stats?;
        container.cgroup.stats.cpu = stats.cpu.map(|cpu| Cpu {
            total_ns: number(cpu.usage_core_nano_seconds),
            ..Cpu::default()
        });
        container.cgroup.stats.memory = stats.memory.as_ref().map(memory);
        Some(())
    });
    join_all(asked).await;
    for pod in &mut snapshot.pods {
        pod.containers.retain(|it| is_counted(&it.cgroup));
    }
}

fn memory(usage: &v1::MemoryUsage) -> Memory {
    let working_set = number(usage.working_set_bytes);
    let total = number(usage.usage_bytes).max(working_set);
    let available = number(usage.available_bytes);
    Memory {
        usage: total,
        inactive_file: total - working_set,
        rss: number(usage.rss_bytes),
        limit: (available > 0).then(|| available.saturating_add(working_set)),
        page_faults: number(usage.page_faults),
        major_page_faults: number(usage.major_page_faults),
        ..Memory::default()
    }
}

fn number(value: Option<v1::UInt64Value>) -> u64 {
    value.map_or(0, |it| it.value)
}
