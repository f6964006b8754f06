//! The host paths that published manifests name.
//!
//! A node that shares its machine keeps everything in its state directory, and redirects the pods'
//! `hostPath` volumes there. With [`Options::host_paths`], it uses the machine's own directories.
//!
//! The runtime's paths are always redirected, because the host may run its own containerd. A mount
//! namespace per node would need mount points on the host, and each new daemon would have to enter
//! it. Bind mounts would leave writable submounts in a read-only mount of `/var/log`.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::{fs, io};

use anyhow::{Context as _, Result};
use skep_cni::Install;
use skep_cri::{Cgroups, PodCgroups, mounts_below};
use skep_network::socket_path;

use crate::alias::Alias;
use crate::options::Options;
use crate::preflight::is_installed;

const LOGS_DIR: &str = "/var/log";
const CNI_BIN_DIR: &str = "/opt/cni/bin";
const CNI_CONF_DIR: &str = "/etc/cni/net.d";
const KUBELET_DIR: &str = "/var/lib/kubelet";
const RUNTIME_SOCKET: &str = "/run/containerd/containerd.sock";
/// Where the node's containerd has its mounts. The host's own containerd has the parent.
const RUNTIME_MOUNTS_DIR: &str = "/run/containerd/skep";
/// In the state directory: the directories that the node has created on the host, one per line.
/// Exists while the node uses the host's paths.
const RECORD: &str = "host-paths";

impl Options {
    /// The parent of the pods' logs and of the links to them.
    pub(crate) fn logs_dir(&self) -> PathBuf {
        if self.host_paths {
            LOGS_DIR.into()
        } else {
            self.state_dir.join("logs")
        }
    }

    /// The kubelet's root directory.
    pub(crate) fn kubelet_dir(&self) -> PathBuf {
        let [kubelet, _] = aliases(&self.state_dir, Path::new("/"));
        kubelet.path()
    }

    /// The directory of containerd's bundles and sandboxes.
    pub(crate) fn runtime_mounts_dir(&self) -> PathBuf {
        let [_, runtime] = aliases(&self.state_dir, Path::new("/"));
        runtime.path()
    }

    /// Where the runtime looks for CNI plugins and their configuration.
    #[must_use]
    pub fn cni(&self) -> Install {
        let (bin_dir, conf_dir) = match self.outside_runtime.clone() {
            Some(outside) => (outside.cni_bin_dir, outside.cni_conf_dir),
            None if self.host_paths => (CNI_BIN_DIR.into(), CNI_CONF_DIR.into()),
            None => (
                self.state_dir.join("cni/bin"),
                self.state_dir.join("cni/net.d"),
            ),
        };
        Install {
            bin_dir,
            conf_dir,
            socket: socket_path(&self.state_dir),
        }
    }

    /// The usual paths of the runtime and of CNI, each with the path that pods get instead.
    pub(crate) fn redirects(&self) -> BTreeMap<PathBuf, PathBuf> {
        const TASKS: &str = "io.containerd.runtime.v2.task";
        const RUNTIME: [(&str, &str); 3] = [
            ("/run/containerd", "run"),
            ("/run/containerd/runc", "containerd/runc"),
            ("/var/lib/containerd", "containerd/root"),
        ];
        const CNI: [(&str, &str); 2] = [("/etc/cni", "cni"), ("/opt/cni", "cni")];
        // An external runtime's paths are the administrator's choice.
        if self.outside_runtime.is_some() {
            return BTreeMap::new();
        }

        let all = RUNTIME
            .iter()
            .chain(CNI.iter().filter(|_| !self.host_paths));
        let tasks = (
            Path::new("/run/containerd").join(TASKS),
            self.runtime_mounts_dir().join(TASKS),
        );
        all.map(|(usual, own)| (PathBuf::from(usual), self.state_dir.join(own)))
            .chain([tasks])
            .collect()
    }
}

/// Creates the node's directories and links below `root`, which is `/` except in tests. Leaves what
/// exists alone, such as the socket of the host's own containerd.
///
/// The paths of running pods cannot change. Unless the node `is_idle`, `/var/lib/kubelet` is
/// therefore only a symlink, and mounts are made in the state directory until the next boot.
///
/// # Errors
/// A directory, a link or the record cannot be created.
pub(crate) fn claim(options: &Options, root: &Path, is_idle: bool) -> Result<()> {
    let mut dirs = Vec::new();
    let mut links = vec![(KUBELET_DIR, options.state_dir.clone())];
    if options.outside_runtime.is_none() {
        dirs.extend([CNI_BIN_DIR, CNI_CONF_DIR].map(|dir| below(root, dir)));
        dirs.extend(below(root, RUNTIME_MOUNTS_DIR).parent().map(Path::to_owned));
        // Docker without a containerd of its own would use the one that it finds there.
        if !is_installed("dockerd") {
            links.push((RUNTIME_SOCKET, options.containerd().socket()));
        }
    }
    dirs.extend(
        links
            .iter()
            .filter_map(|(link, _)| below(root, link).parent().map(Path::to_owned)),
    );
    let record = options.state_dir.join(RECORD);
    let mut made = recorded(&record)?.unwrap_or_default();
    made.extend(
        dirs.iter()
            .flat_map(|dir| dir.ancestors())
            .filter(|dir| !dir.exists())
            .map(Path::to_owned),
    );
    let lines: Vec<String> = made.iter().map(|dir| dir.display().to_string()).collect();
    skep_durable::write(&record, lines.join("\n").as_bytes(), 0o600)
        .with_context(|| format!("write {}", record.display()))?;
    for dir in dirs {
        fs::create_dir_all(&dir).with_context(|| format!("create {}", dir.display()))?;
    }
    if is_idle && !has_mounts(&options.state_dir)? {
        let [kubelet, runtime] = aliases(&options.state_dir, root);
        let runtime = options.outside_runtime.is_none().then_some(runtime);
        for alias in std::iter::once(kubelet).chain(runtime) {
            let mounted = alias.mount();
            mounted.with_context(|| format!("mount {}", alias.usual.display()))?;
        }
    }
    for (link, target) in links {
        match symlink(target, below(root, link)) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            linked => linked.with_context(|| format!("create the link {link}"))?,
        }
    }
    Ok(())
}

/// Kills the node's pods in `/kubepods`, and unmounts what they have at the host's paths. `cgroup`
/// is the node's.
///
/// # Errors
/// A process survives, or something cannot be removed.
pub(crate) fn end_pods(state_dir: &Path, cgroup: &str, cgroups: &Cgroups) -> Result<()> {
    if !state_dir.join(RECORD).exists() {
        return Ok(());
    }

    let pods = fs::read_dir(state_dir.join("pods")).into_iter().flatten();
    let uids = pods.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    let removed = PodCgroups::at_root(cgroup).remove_all(cgroups, uids);
    removed.context("remove the pods' cgroups")?;
    unmount_aliases(state_dir, Path::new("/"))
}

/// Removes what the node has put below `root`, if it has used the host's paths. Files of add-ons
/// stay, with their directories.
///
/// # Errors
/// Something cannot be removed.
pub(crate) fn release(state_dir: &Path, root: &Path) -> Result<()> {
    let record = state_dir.join(RECORD);
    let Some(made) = recorded(&record)? else {
        return Ok(());
    };
    unmount_aliases(state_dir, root)?;
    for link in [KUBELET_DIR, RUNTIME_SOCKET].map(|link| below(root, link)) {
        if fs::read_link(&link).is_ok_and(|target| target.starts_with(state_dir)) {
            fs::remove_file(&link).with_context(|| format!("remove {}", link.display()))?;
        }
    }
    for dir in ["pods", "containers"].map(|name| below(root, LOGS_DIR).join(name)) {
        skep_cri::remove_tree(&dir).with_context(|| format!("remove {}", dir.display()))?;
    }
    let bin_dir = below(root, CNI_BIN_DIR);
    let conf_dir = below(root, CNI_CONF_DIR);
    Install {
        bin_dir,
        conf_dir,
        socket: socket_path(state_dir),
    }
    .uninstall()
    .context("remove the CNI plugin")?;
    for dir in made.iter().rev() {
        let _not_empty = fs::remove_dir(dir);
    }
    fs::remove_file(&record).with_context(|| format!("remove {}", record.display()))
}

/// The kubelet's directory, and that of containerd's mounts.
fn aliases(state_dir: &Path, root: &Path) -> [Alias; 2] {
    let kubelet = Alias {
        own: state_dir.to_owned(),
        usual: below(root, KUBELET_DIR),
    };
    let runtime = Alias {
        own: state_dir.join("containerd/state"),
        usual: below(root, RUNTIME_MOUNTS_DIR),
    };
    [kubelet, runtime]
}

fn unmount_aliases(state_dir: &Path, root: &Path) -> Result<()> {
    aliases(state_dir, root).iter().try_for_each(|alias| {
        let unmounted = alias.unmount();
        unmounted.with_context(|| format!("unmount {}", alias.usual.display()))
    })
}

/// Whether a volume or a container is mounted in the state directory itself.
fn has_mounts(state_dir: &Path) -> Result<bool> {
    let state_dir = fs::canonicalize(state_dir).context("find the state directory")?;
    let mounts = mounts_below(&state_dir).context("list mounts")?;
    let parents = ["pods", "plugins", "containerd/state"].map(|dir| state_dir.join(dir));
    let is_of_pod = |mount: &PathBuf| parents.iter().any(|parent| mount.starts_with(parent));
    Ok(mounts.iter().any(is_of_pod))
}

fn recorded(record: &Path) -> Result<Option<BTreeSet<PathBuf>>> {
    match fs::read_to_string(record) {
        Ok(text) => Ok(Some(text.lines().map(PathBuf::from).collect())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error).with_context(|| format!("read {}", record.display())),
    }
}

fn below(root: &Path, path: &str) -> PathBuf {
    root.join(path.trim_start_matches('/'))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tree(dir: &Path) -> BTreeSet<PathBuf> {
        let entries = fs::read_dir(dir).into_iter().flatten().flatten();
        entries
            .flat_map(|entry| tree(&entry.path()).into_iter().chain([entry.path()]))
            .collect()
    }

    #[test]
    fn the_host_is_left_as_it_was_found() {
        let state = tempfile::tempdir().unwrap();
        let root = tempfile::tempdir().unwrap();
        let options = Options {
            state_dir: state.path().into(),
            ..Options::default()
        };
        let root = root.path();
        for file in [RUNTIME_SOCKET, "/opt/cni/bin/loopback", "/var/log/syslog"]
            .map(|file| below(root, file))
        {
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, "the host's").unwrap();
        }
        let before = tree(root);
        let bin_dir = below(root, CNI_BIN_DIR);
        let conf_dir = below(root, CNI_CONF_DIR);
        let install = Install {
            bin_dir,
            conf_dir,
            socket: "/s".into(),
        };
        fs::write(state.path().join("own"), "").unwrap();
        // An upgrade with running pods, a reboot, and restarts.
        for (is_idle, is_link) in [(false, true), (true, false), (false, false), (true, false)] {
            claim(&options, root, is_idle).unwrap();
            assert_eq!(below(root, KUBELET_DIR).is_symlink(), is_link);
            assert!(below(root, KUBELET_DIR).join("own").exists());
            install.install_plugins(Path::new("/bin/true")).unwrap();
            install.publish(false).unwrap();
        }
        fs::create_dir_all(below(root, "/var/log/pods/a_b_c")).unwrap();
        assert_eq!(mounts_below(root).unwrap().len(), 2);
        release(state.path(), root).unwrap();
        assert_eq!(tree(root), before);
        assert_eq!(
            fs::read_to_string(below(root, RUNTIME_SOCKET)).unwrap(),
            "the host's"
        );
    }
}
