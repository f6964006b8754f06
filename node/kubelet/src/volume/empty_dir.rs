//! `emptyDir`: a directory that lives as long as the pod, on disk, in memory or in huge pages.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::{EmptyDirVolumeSource, Pod};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use super::claim::Source;
use super::plugin::{MountRequest, VolumePlugin};
use super::usage::{Usage, of_directory};
use super::{Error, SETGID, blocking, file, make_dir, mount, set_mode};
use crate::config::{HUGE_PAGES, pod_resources, resources_of};
use crate::context::SharedContext;
use crate::quantity;

pub(super) struct EmptyDir;

impl VolumePlugin for EmptyDir {
    fn name(&self) -> &'static str {
        "empty-dir"
    }

    fn supports(&self, source: &Source<'_>) -> bool {
        source.volume.empty_dir.is_some()
    }

    fn mount<'a>(&'a self, request: &'a MountRequest<'_>) -> BoxFuture<'a, Result<(), Error>> {
        let volume = request.source.volume;
        let source = volume.empty_dir.clone().unwrap_or_default();
        let name = volume.name.clone();
        let path = request.record.clone();
        let group = request.fs_group();
        let page_bytes = page_bytes(request.pod, source.medium.as_deref().unwrap_or_default());
        let size_bytes = memory_bytes(request, source.size_limit.as_ref());
        blocking(move || ensure(&source, &name, &path, group, size_bytes, page_bytes)).boxed()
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

/// The size of a volume in memory: the least of its own limit, the pod's memory limit and the
/// node's allocatable memory.
pub(super) fn memory_bytes(request: &MountRequest<'_>, size_limit: Option<&Quantity>) -> i64 {
    let of_pod = request
        .pod
        .spec
        .as_ref()
        .map(|spec| pod_resources(spec).memory_limit_in_bytes);
    let of_node = request
        .context
        .node
        .allocatable
        .get("memory")
        .and_then(quantity::whole);
    let limits = [size_limit.and_then(quantity::whole), of_pod, of_node]
        .into_iter()
        .flatten();
    limits
        .filter(|bytes| *bytes > 0)
        .min()
        .unwrap_or(request.context.host.memory_bytes)
}

/// Gives a new volume to the pod's `fsGroup`. Files in it inherit the group.
pub(super) fn set_group(path: &Path, group: Option<u32>) -> Result<(), Error> {
    if group.is_none() {
        return Ok(());
    }
    std::os::unix::fs::chown(path, None, group)
        .map_err(file("cannot change the group of", path))?;
    let mode = fs::metadata(path)
        .map_err(file("cannot read the mode of", path))?
        .permissions()
        .mode();
    set_mode(path, mode | SETGID | 0o770)
}

/// The size of the huge pages of a medium: the one that it names, or the only one that the pod has.
fn page_bytes(pod: &Pod, medium: &str) -> Option<i64> {
    let wanted = medium.strip_prefix("HugePages")?.strip_prefix('-');
    let resources = resources_of(pod.spec.as_ref()?);
    let names = resources
        .values()
        .flat_map(|own| own.limits.iter().flat_map(|limits| limits.keys()));
    let mut sizes: BTreeSet<&str> = names
        .filter_map(|name| name.strip_prefix(HUGE_PAGES))
        .collect();
    sizes.retain(|size| wanted.is_none_or(|wanted| wanted == *size));
    quantity::whole(&Quantity(
        sizes.pop_first().filter(|_| sizes.is_empty())?.to_owned(),
    ))
}

fn ensure(
    source: &EmptyDirVolumeSource,
    name: &str,
    path: &Path,
    group: Option<u32>,
    size_bytes: i64,
    page_bytes: Option<i64>,
) -> Result<(), Error> {
    let medium = source.medium.as_deref().unwrap_or_default();
    if path.is_dir() && medium.is_empty() {
        return Ok(());
    }
    make_dir(path, 0o777)?;
    let is_new = match (medium, page_bytes) {
        ("", _) => true,
        ("Memory", _) => {
            mount::ensure_tmpfs(path, size_bytes).map_err(file("cannot mount a tmpfs at", path))?
        }
        (_, Some(bytes)) => mount::ensure_huge_pages(path, bytes)
            .map_err(file("cannot mount a hugetlbfs at", path))?,
        _ if medium.starts_with("HugePages") => {
            return Err(Error::set_up(
                name,
                format!("medium {medium} needs a limit for huge pages of just one size"),
            ));
        }
        _ => {
            return Err(Error::set_up(
                name,
                format!("emptyDir medium {medium} is not supported"),
            ));
        }
    };
    if !is_new {
        return Ok(());
    }
    // A tmpfs keeps its sticky bit.
    let made = if medium == "Memory" {
        Ok(())
    } else {
        set_mode(path, 0o777)
    };
    // The next attempt would take an incomplete volume for a finished one.
    made.and_then(|()| set_group(path, group))
        .inspect_err(|_| drop(skep_cri::remove_tree(path)))
}
