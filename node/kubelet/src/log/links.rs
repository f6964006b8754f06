//! `/var/log/containers`: a symlink to the log of each container, named after its pod. Log shippers
//! parse these names (`pkg/kubelet/kuberuntime/legacy.go`).

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::{fs, io};

use skep_cri::v1;

use crate::Options;
use crate::config::LABEL;
use crate::context::Context;
use crate::pod::{PodKey, Runtime, State};
use crate::usual_paths::LOGS_DIR;

const SUFFIX: &str = ".log";
/// Linux's limit for a file name.
const NAME_BYTES_MAX: usize = 255;

/// The links of one pod: their targets, by name.
#[derive(Default)]
pub(crate) struct LogLinks(BTreeMap<String, PathBuf>);

impl LogLinks {
    /// Links the logs of the pod's started containers, and unlinks those of removed ones. A failure
    /// is logged, and retried at the next call.
    pub(crate) async fn sync(&mut self, options: &Options, key: &PodKey, runtime: &Runtime) {
        // The newest comes last, and wins if truncated names are equal.
        let started = runtime
            .containers
            .iter()
            .rev()
            .filter(|container| container.state != State::Created);
        let pod_dir = Path::new(LOGS_DIR)
            .join("pods")
            .join(format!("{}_{}_{}", key.namespace, key.name, key.uid));
        let wanted: BTreeMap<String, PathBuf> = started
            .map(|it| {
                let name = link_name(&key.name, &key.namespace, &it.name, &it.id);
                (
                    name,
                    pod_dir
                        .join(&it.name)
                        .join(format!("{}{SUFFIX}", it.attempt)),
                )
            })
            .collect();
        if wanted == self.0 {
            return;
        }
        let dir = options.log_links_dir();
        let current = self.0.clone();
        let applied =
            tokio::task::spawn_blocking(move || apply(&dir, &current, &wanted).map(|()| wanted))
                .await;
        match applied.unwrap_or_else(|error| Err(error.into())) {
            Ok(wanted) => self.0 = wanted,
            Err(error) => {
                tracing::warn!(
                    pod = %key,
                    %error,
                    "failed to link container logs; log shippers miss them"
                );
            }
        }
    }
}

/// Removes the links of containers that were removed while no kubelet ran.
pub(super) async fn remove_orphans(context: &Context) -> Result<(), skep_cri::Error> {
    // Listed before the containers, so that no link is newer than that list.
    let links: Vec<_> = fs::read_dir(context.options.log_links_dir())
        .into_iter()
        .flatten()
        .flatten()
        .collect();
    let containers = context
        .cri
        .list_containers(v1::ListContainersRequest::default())
        .await?
        .containers;
    let name = |it: &v1::Container| {
        let label = |name: &str| it.labels.get(name);
        Some(link_name(
            label(LABEL.pod_name)?,
            label(LABEL.pod_namespace)?,
            label(LABEL.container)?,
            &it.id,
        ))
    };
    let names: BTreeSet<String> = containers.iter().filter_map(name).collect();
    for link in links
        .iter()
        .filter(|link| link.file_type().is_ok_and(|kind| kind.is_symlink()))
    {
        if !names.contains(&*link.file_name().to_string_lossy()) {
            // A pod worker may remove it at the same moment.
            let _gone = fs::remove_file(link.path());
        }
    }
    Ok(())
}

fn link_name(pod: &str, namespace: &str, container: &str, id: &str) -> String {
    let mut name = format!("{pod}_{namespace}_{container}-{id}").replace('/', "_");
    name.truncate(name.floor_char_boundary(NAME_BYTES_MAX - SUFFIX.len()));
    name + SUFFIX
}

/// Leaves correct links untouched, because a shipper would read their logs again.
fn apply(
    dir: &Path,
    current: &BTreeMap<String, PathBuf>,
    wanted: &BTreeMap<String, PathBuf>,
) -> io::Result<()> {
    for (name, target) in current
        .iter()
        .filter(|(name, _)| !wanted.contains_key(*name))
    {
        // Another pod may have the same truncated name.
        if fs::read_link(dir.join(name)).is_ok_and(|found| found == *target) {
            fs::remove_file(dir.join(name))?;
        }
    }
    for (name, target) in wanted {
        let link = dir.join(name);
        match fs::read_link(&link) {
            Ok(found) if found == *target => continue,
            Ok(_) => fs::remove_file(&link)?,
            Err(_) => {}
        }
        symlink(target, link)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_upstreams() {
        assert_eq!(
            link_name("web-0", "shop", "main", "0a1b"),
            "web-0_shop_main-0a1b.log"
        );
        assert_eq!(
            link_name(&"p".repeat(253), "shop", "main", "0a1b"),
            format!("{}.log", "p".repeat(251))
        );
    }

    #[test]
    fn links_follow_the_containers_and_spare_those_of_other_pods() {
        let dir = tempfile::tempdir().unwrap();
        let links = |all: &[(&str, &str)]| -> BTreeMap<String, PathBuf> {
            all.iter()
                .map(|&(name, target)| (name.to_owned(), target.into()))
                .collect()
        };
        let first = links(&[("gone", "/0"), ("restarted", "/0"), ("shared", "/own")]);
        apply(dir.path(), &links(&[]), &first).unwrap();
        apply(dir.path(), &links(&[]), &links(&[("shared", "/other")])).unwrap();
        apply(dir.path(), &first, &links(&[("restarted", "/1")])).unwrap();
        let found = fs::read_dir(dir.path()).unwrap().flatten();
        let found = found.map(|link| {
            (
                link.file_name().into_string().unwrap(),
                fs::read_link(link.path()).unwrap(),
            )
        });
        assert_eq!(
            BTreeMap::from_iter(found),
            links(&[("restarted", "/1"), ("shared", "/other")])
        );
    }
}
