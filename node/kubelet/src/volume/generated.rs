//! Volumes whose files the kubelet writes: `configMap`, `secret`, `downwardAPI` and `projected`.

use std::collections::HashMap;
use std::fs;
use std::path::{Path, PathBuf};

use futures::FutureExt as _;
use futures::future::BoxFuture;
use skep_cri::tree_usage;
use tokio::sync::Mutex;

use super::claim::Source;
use super::plugin::{MountRequest, PLUGINS, VolumePlugin, records};
use super::usage::{Usage, of_directory};
use super::{
    Error, atomic_writer, blocking, empty_dir, file, make_dir, mount, nested, payload, source,
    trust_bundle,
};
use crate::budget::Budget;
use crate::context::SharedContext;
use crate::pools::PAYLOADS;

/// The files in all `configMap`, `secret`, `downwardAPI` and `projected` volumes of a pod. Each
/// file and directory counts 1 KiB more. Beyond the limit, a volume is not mounted or no longer
/// updated, and the pod gets an Event.
#[doc(alias = "limit")]
const POD_VOLUME_FILES_BYTES_MAX: usize = 64 << 20;

/// Space used by a pod's generated volumes. They take turns, so that only one payload is in memory.
#[derive(Default)]
pub(super) struct Space(Mutex<Option<Used>>);

struct Used {
    /// The bytes in the volumes, by their records.
    sizes: HashMap<PathBuf, usize>,
    trust_bundles: Budget,
}

pub(super) enum Generated {
    ConfigMap,
    Secret,
    DownwardApi,
    Projected,
}

impl VolumePlugin for Generated {
    fn name(&self) -> &'static str {
        match self {
            Self::ConfigMap => "configmap",
            Self::Secret => "secret",
            Self::DownwardApi => "downward-api",
            Self::Projected => "projected",
        }
    }

    fn supports(&self, source: &Source<'_>) -> bool {
        let volume = source.volume;
        match self {
            Self::ConfigMap => volume.config_map.is_some(),
            Self::Secret => volume.secret.is_some(),
            Self::DownwardApi => volume.downward_api.is_some(),
            Self::Projected => volume.projected.is_some(),
        }
    }

    fn is_generated(&self) -> bool {
        true
    }

    fn mount<'a>(&'a self, request: &'a MountRequest<'_>) -> BoxFuture<'a, Result<(), Error>> {
        self.write(request).boxed()
    }

    fn usage<'a>(&'a self, _: &'a SharedContext, record: &'a Path) -> BoxFuture<'a, Option<Usage>> {
        of_directory(record).boxed()
    }

    fn unmount<'a>(
        &'a self,
        _: &'a SharedContext,
        record: &'a Path,
    ) -> BoxFuture<'a, Result<(), Error>> {
        mount::remove(record).boxed()
    }
}

impl Generated {
    /// Whether the files must not be written to a disk.
    fn is_in_memory(&self) -> bool {
        !matches!(self, Self::ConfigMap)
    }

    async fn write(&self, request: &MountRequest<'_>) -> Result<(), Error> {
        let context = request.context;
        let volume = request.source.volume;
        let failed = |reason: String| Error::set_up(&volume.name, reason);
        // This may wait for a signer, so it precedes the volume's turn.
        let certificates = super::pod_certificate::files(request)
            .await
            .map_err(failed)?;
        let mut space = request.space.0.lock().await;
        let Used {
            sizes,
            trust_bundles,
        } = match &mut *space {
            Some(used) => used,
            unmeasured => {
                let pod_dir = context.options.pod_dir(&request.key.uid);
                let sizes = blocking(move || Ok(measure(&pod_dir))).await?;
                unmeasured.insert(Used {
                    sizes,
                    trust_bundles: trust_bundle::pod_budget(),
                })
            }
        };
        let others: usize = sizes
            .iter()
            .filter(|(record, _)| **record != request.record)
            .map(|(_, size)| size)
            .sum();
        let mut budget = Budget::new(POD_VOLUME_FILES_BYTES_MAX, "the files in a pod's volumes");
        budget
            .take(others)
            .map_err(|exceeded| failed(exceeded.to_string()))?;
        let sources = source::fetch(context, request.pod, source::sources_of(volume)).await;
        let sources = sources.map_err(failed)?;
        let mut credentials = source::tokens(request).await?;
        credentials.extend(certificates);
        let bundles = context.trust_bundles.synced(volume).await.map_err(failed)?;
        let permit = PAYLOADS.acquire(&request.key.namespace).await;
        if let Some(bundles) = &bundles {
            credentials
                .extend(trust_bundle::files(bundles, volume, trust_bundles).map_err(failed)?);
        }
        let payload = payload::payload(
            request.pod,
            volume,
            &sources,
            &credentials,
            &context.node,
            &mut budget,
        );
        let payload = payload.map_err(failed)?;
        let points = nested::mount_points(request.pod, &volume.name);
        let taken = budget.take(
            points
                .iter()
                .map(|point| point.iter().count() * payload::INODE_BYTES)
                .sum(),
        );
        taken.map_err(|exceeded| failed(format!("volumeMounts: {exceeded}")))?;
        sizes.insert(request.record.clone(), budget.used() - others);
        let path = request.record.clone();
        let group = request.fs_group();
        let is_new = !request.is_mounted;
        let size_bytes = self
            .is_in_memory()
            .then(|| empty_dir::memory_bytes(request, None));
        blocking(move || {
            let _permit = permit;
            if is_new {
                make_dir(&path, 0o777)?;
                if let Some(size_bytes) = size_bytes {
                    mount::ensure_tmpfs(&path, size_bytes)
                        .map_err(file("cannot mount a tmpfs at", &path))?;
                }
                empty_dir::set_group(&path, group)?;
            }
            nested::ensure(&path, &points).map_err(file("cannot create mount points in", &path))?;
            atomic_writer::write(&path, &payload, group).map_err(file("cannot write volume", &path))
        })
        .await
    }
}

/// Measures the volumes. A volume that cannot be updated keeps its files, so they count too.
fn measure(pod_dir: &Path) -> HashMap<PathBuf, usize> {
    let kinds = PLUGINS.iter().filter(|plugin| plugin.is_generated());
    let volumes = kinds.flat_map(|plugin| {
        fs::read_dir(records(pod_dir, *plugin))
            .into_iter()
            .flatten()
            .flatten()
    });
    let size = |record: PathBuf| {
        let usage = tree_usage(&record).unwrap_or_default();
        (
            record,
            (usage.bytes as usize).max(usage.inodes as usize * payload::INODE_BYTES),
        )
    };
    volumes.map(|volume| size(volume.path())).collect()
}
