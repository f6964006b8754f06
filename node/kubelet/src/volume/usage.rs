//! Volume usage stats.

use std::collections::HashMap;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared, join_all};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, Volume};
use nix::sys::statvfs::statvfs;
use parking_lot::Mutex;
use skep_cri::tree_usage;

use super::claim::claim_name;
use super::index;
use crate::context::SharedContext;

const TIMEOUT: Duration = Duration::from_secs(10);
/// The cache TTL of a measurement, as upstream. Some volumes have many files to count.
const VALID: Duration = Duration::from_mins(1);
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// For a block device, only the total is known.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Amounts {
    pub(crate) total: u64,
    pub(crate) available: Option<u64>,
    pub(crate) used: Option<u64>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Usage {
    pub(crate) bytes: Amounts,
    pub(crate) inodes: Option<Amounts>,
}

/// A volume of a pod.
pub(crate) struct VolumeUsage {
    /// Its name in the pod's spec.
    pub(crate) name: String,
    pub(crate) claim: Option<String>,
    /// Whether it counts as the pod's ephemeral storage.
    pub(crate) is_ephemeral: bool,
    pub(crate) usage: Usage,
    /// The time of the measurement.
    pub(crate) at: Timestamp,
}

/// Measurements by volume record, pending or complete. A file server may hang, so a volume has at
/// most one pending measurement.
#[derive(Default)]
pub(crate) struct Measurements(Mutex<Answers>);

#[derive(Default)]
struct Answers {
    by_path: HashMap<PathBuf, Answer>,
    /// When the expired and failed ones were last removed.
    swept: Option<Instant>,
}

type Answer = Shared<BoxFuture<'static, Option<(Usage, Timestamp)>>>;

impl Measurements {
    /// Starts a measurement, unless the cached one is still valid.
    async fn ask(
        &self,
        path: PathBuf,
        question: BoxFuture<'static, Option<Usage>>,
    ) -> Option<(Usage, Timestamp)> {
        let now = Timestamp::now();
        let is_valid = |answer: &Option<(Usage, Timestamp)>| {
            answer.is_some_and(|(_, at)| crate::clock::is_within(at, VALID, now))
        };
        let answer = {
            let mut answers = self.0.lock();
            // A scrape asks for each volume, and a sweep visits each.
            if answers
                .swept
                .is_none_or(|at| at.elapsed() >= SWEEP_INTERVAL)
            {
                answers
                    .by_path
                    .retain(|_, it| it.peek().is_none_or(is_valid));
                answers.swept = Some(Instant::now());
            }
            let start = || {
                let asked = tokio::spawn(async move { Some((question.await?, Timestamp::now())) });
                asked.map(|answer| answer.ok().flatten()).boxed().shared()
            };
            answers.by_path.entry(path).or_insert_with(start).clone()
        };
        tokio::time::timeout(TIMEOUT, answer).await.ok().flatten()
    }
}

/// The usage of a pod's volumes, except host directories.
pub(crate) async fn usage(context: &SharedContext, pod: &Pod) -> Vec<VolumeUsage> {
    let pod_dir = context
        .options
        .pod_dir(pod.metadata.uid.as_deref().unwrap_or_default());
    let volumes = pod
        .spec
        .iter()
        .flat_map(|spec| spec.volumes.iter().flatten())
        .map(async |volume| {
            let (plugin, record) = index::find(&pod_dir, &volume.name)?;
            let context = context.clone();
            let path = record.clone();
            let measurements = &context.clone().measurements;
            let (usage, at) = measurements
                .ask(
                    path,
                    async move { plugin.usage(&context, &record).await }.boxed(),
                )
                .await?;
            let name = volume.name.clone();
            let claim = claim_name(pod, volume);
            let is_ephemeral = is_ephemeral(volume);
            Some(VolumeUsage {
                name,
                claim,
                is_ephemeral,
                usage,
                at,
            })
        });
    join_all(volumes).await.into_iter().flatten().collect()
}

/// As upstream's `IsLocalEphemeralVolume`.
fn is_ephemeral(volume: &Volume) -> bool {
    let on_disk = volume
        .empty_dir
        .as_ref()
        .map(|dir| dir.medium.as_deref().unwrap_or_default().is_empty());
    on_disk.unwrap_or(volume.config_map.is_some())
}

/// The bytes in the files that the node mounts into a pod's containers, which these can write:
/// `/etc/hosts` and the termination messages.
pub(crate) async fn bytes_of_mounted_files(context: &SharedContext, uid: &str) -> u64 {
    let dir = context.options.pod_dir(uid);
    let messages = usage_of_files(context, dir.join("containers"))
        .await
        .and_then(|usage| usage.bytes.used);
    let hosts = tokio::fs::symlink_metadata(dir.join("etc-hosts")).await;
    messages.unwrap_or(0) + hosts.map_or(0, |file| file.blocks() * 512)
}

/// The files in a directory of the node.
pub(crate) async fn usage_of_files(context: &SharedContext, path: PathBuf) -> Option<Usage> {
    let directory = path.clone();
    let answer = context
        .measurements
        .ask(path, async move { of_directory(&directory).await }.boxed())
        .await;
    answer.map(|(usage, _)| usage)
}

/// Counts the files in a directory, unless it is a file system of its own. The total and what is
/// available are those of the file system.
pub(crate) async fn of_directory(path: &Path) -> Option<Usage> {
    let mut usage = of_file_system(path).await?;
    let path = path.to_owned();
    let counted = tokio::task::spawn_blocking(move || count(&path))
        .await
        .ok()?
        .ok()?;
    if let Some((bytes, inodes)) = counted {
        usage.bytes.used = Some(bytes);
        usage.inodes = usage.inodes.map(|amounts| Amounts {
            used: Some(inodes),
            ..amounts
        });
    }
    Some(usage)
}

/// The bytes and inodes in a directory, without nested mounts. `None` if it is a mount point.
fn count(path: &Path) -> io::Result<Option<(u64, u64)>> {
    let root = path.symlink_metadata()?;
    if path
        .parent()
        .map(Path::symlink_metadata)
        .transpose()?
        .is_some_and(|parent| parent.dev() != root.dev())
    {
        return Ok(None);
    }
    tree_usage(path).map(|usage| Some((usage.bytes, usage.inodes)))
}

/// Reads a file system's usage. Waits if the file system hangs.
pub(crate) async fn of_file_system(path: &Path) -> Option<Usage> {
    let path = path.to_owned();
    let usage = tokio::task::spawn_blocking(move || file_system_usage(&path));
    usage.await.ok()?
}

/// As [`of_file_system`], but blocks the thread.
pub(crate) fn file_system_usage(path: &Path) -> Option<Usage> {
    let found = statvfs(path).ok()?;
    let amounts = |unit: u64, total: u64, free: u64, available: u64| Amounts {
        total: total.saturating_mul(unit),
        available: Some(available.saturating_mul(unit)),
        used: Some(total.saturating_sub(free).saturating_mul(unit)),
    };
    let inodes = amounts(1, found.files(), found.files_free(), found.files_free());
    Some(Usage {
        bytes: amounts(
            found.fragment_size(),
            found.blocks(),
            found.blocks_free(),
            found.blocks_available(),
        ),
        inodes: Some(inodes),
    })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn files_are_counted_once_and_links_are_not_followed() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("volume");
        fs::create_dir_all(root.join("directory")).unwrap();
        let empty = count(&root).unwrap().unwrap();
        fs::write(root.join("directory/file"), [1; 100_000]).unwrap();
        fs::hard_link(root.join("directory/file"), root.join("same")).unwrap();
        std::os::unix::fs::symlink("/", root.join("elsewhere")).unwrap();
        let (bytes, inodes) = count(&root).unwrap().unwrap();
        assert_eq!(inodes, empty.1 + 2);
        assert!(
            (100_000..200_000).contains(&(bytes - empty.0)),
            "{bytes} - {}",
            empty.0
        );
        assert_eq!(count(Path::new("/proc")).unwrap(), None, "a mount point");
    }
}
