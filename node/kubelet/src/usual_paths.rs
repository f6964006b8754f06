//! The host paths that published manifests name, and where this node has them.

use std::path::{Path, PathBuf};

use skep_cri::v1;

use crate::{Options, kubelet_dir};

/// The parent of `pods` and `containers`, as pods know it.
pub(crate) const LOGS_DIR: &str = "/var/log";
/// The directory of containerd's socket, as pods know it.
const RUNTIME_DIR: &str = "/run/containerd";
/// The directories that contain it, each with its relative path there.
const RUNTIME_PARENTS: [(&str, &str); 3] = [
    ("/", "run/containerd"),
    ("/run", "containerd"),
    ("/var/run", "containerd"),
];

/// The path on the node for a `hostPath`.
pub(crate) fn to_node(options: &Options, path: &Path) -> PathBuf {
    let resolved = path
        .strip_prefix("/var/run")
        .map_or_else(|_| path.to_owned(), |rest| Path::new("/run").join(rest));
    let is_pod_logs = |rest: &Path| {
        rest.iter()
            .next()
            .is_none_or(|first| first == "pods" || first == "containers")
    };
    if path.strip_prefix(LOGS_DIR).is_ok_and(is_pod_logs) {
        return kubelet_dir::replace(path, Path::new(LOGS_DIR), &options.logs_dir);
    }
    // A directory sorts before the paths below it, so the last match is the longest.
    match options
        .redirects
        .iter()
        .rfind(|(usual, _)| resolved.starts_with(usual))
    {
        Some((usual, own)) => kubelet_dir::replace(&resolved, usual, own),
        None => kubelet_dir::to_node(&options.root_dir, path),
    }
}

/// Adds the node's runtime directory to each mount of the host's `/run` or `/`, where it would
/// otherwise be the directory of another containerd.
pub(crate) fn add_runtime_mounts(options: &Options, mounts: &mut Vec<v1::Mount>) {
    let usual = Path::new(RUNTIME_DIR);
    // Without a mount point on the host, the runtime would create one or fail.
    if let Some(own) = options.redirects.get(usual).filter(|_| usual.is_dir()) {
        mounts.extend(plan_runtime_mounts(own, mounts));
    }
}

fn plan_runtime_mounts(own: &Path, mounts: &[v1::Mount]) -> Vec<v1::Mount> {
    let nested = |outer: &v1::Mount| {
        let (_, below) = RUNTIME_PARENTS
            .iter()
            .find(|(parent, _)| Path::new(parent) == Path::new(&outer.host_path))?;
        let target = Path::new(&outer.container_path).join(below);
        let is_taken = mounts
            .iter()
            .any(|other| Path::new(&other.container_path).starts_with(&target));
        // Below a bidirectional mount, it would cover the host's own directory.
        (!is_taken && outer.propagation() != v1::MountPropagation::PropagationBidirectional).then(
            || v1::Mount {
                container_path: target.display().to_string(),
                host_path: own.display().to_string(),
                readonly: outer.readonly,
                ..v1::Mount::default()
            },
        )
    };
    mounts.iter().filter_map(nested).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usual_paths_lead_to_the_nodes_own() {
        let mut options = Options::new("n", [192, 0, 2, 1].into(), "/state".into(), "/s".into());
        let redirects = [
            ("/run/containerd", "/state/run"),
            ("/run/containerd/runc", "/state/runc"),
        ];
        options.redirects = redirects
            .map(|(usual, own)| (usual.into(), own.into()))
            .into();
        for (usual, own) in [
            ("/var/log/", "/state/logs"),
            ("/var/log/pods", "/state/logs/pods"),
            ("/var/log/containers/a.log", "/state/logs/containers/a.log"),
            ("/var/log/journal", "/var/log/journal"),
            ("/var/log/pods2", "/var/log/pods2"),
            (
                "/var/run/containerd/containerd.sock",
                "/state/run/containerd.sock",
            ),
            ("/run/containerd/runc/k8s.io", "/state/runc/k8s.io"),
            ("/var/run", "/var/run"),
            ("/var/lib/kubelet/pod-resources", "/state/pod-resources"),
        ] {
            assert_eq!(
                to_node(&options, Path::new(usual)).to_str(),
                Some(own),
                "{usual}"
            );
        }
    }

    #[test]
    fn the_runtime_is_mounted_where_a_pod_would_see_the_hosts() {
        let mount = |host_path: &str, container_path: &str| v1::Mount {
            host_path: host_path.to_owned(),
            container_path: container_path.to_owned(),
            ..v1::Mount::default()
        };
        let both_ways = v1::MountPropagation::PropagationBidirectional as i32;
        let mounts = [
            mount("/", "/host"),
            v1::Mount {
                readonly: true,
                ..mount("/var/run/", "/a")
            },
            v1::Mount {
                propagation: both_ways,
                ..mount("/run", "/b")
            },
            mount("/run", "/c"),
            mount(
                "/state/run/containerd.sock",
                "/c/containerd/containerd.sock",
            ),
            mount("/var", "/d"),
            mount("", "/e"),
        ];
        let expected = [
            mount("/own", "/host/run/containerd"),
            v1::Mount {
                readonly: true,
                ..mount("/own", "/a/containerd")
            },
        ];
        assert_eq!(plan_runtime_mounts(Path::new("/own"), &mounts), expected);
    }
}
