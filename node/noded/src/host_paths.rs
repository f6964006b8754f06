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
use skep_network::socket_path;

use crate::options::Options;
use crate::preflight::is_installed;

const LOGS_DIR: &str = "/var/log";
const CNI_BIN_DIR: &str = "/opt/cni/bin";
const CNI_CONF_DIR: &str = "/etc/cni/net.d";
const KUBELET_DIR: &str = "/var/lib/kubelet";
const RUNTIME_SOCKET: &str = "/run/containerd/containerd.sock";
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
        const RUNTIME: [(&str, &str); 4] = [
            ("/run/containerd", "run"),
            (
                "/run/containerd/io.containerd.runtime.v2.task",
                "containerd/state/io.containerd.runtime.v2.task",
            ),
            ("/run/containerd/runc", "containerd/runc"),
            ("/var/lib/containerd", "containerd/root"),
        ];
        const CNI: [(&str, &str); 2] = [("/etc/cni", "cni"), ("/opt/cni", "cni")];
        // An external runtime's paths are the administrator's choice.
        let all = RUNTIME
            .iter()
            .chain(CNI.iter().filter(|_| !self.host_paths));
        let own = all.filter(|_| self.outside_runtime.is_none());
        own.map(|(usual, own)| (PathBuf::from(usual), self.state_dir.join(own)))
            .collect()
    }
}

/// Creates the node's directories and links below `root`, which is `/` except in tests. Leaves what
/// exists alone, such as the socket of the host's own containerd.
///
/// # Errors
/// A directory, a link or the record cannot be created.
pub(crate) fn claim(options: &Options, root: &Path) -> Result<()> {
    let mut dirs = Vec::new();
    let mut links = vec![(KUBELET_DIR, options.state_dir.clone())];
    if options.outside_runtime.is_none() {
        dirs.extend([CNI_BIN_DIR, CNI_CONF_DIR].map(|dir| below(root, dir)));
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
    for (link, target) in links {
        match symlink(target, below(root, link)) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            linked => linked.with_context(|| format!("create the link {link}"))?,
        }
    }
    Ok(())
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
        for _restart in 0..2 {
            claim(&options, root).unwrap();
            install.install_plugins(Path::new("/bin/true")).unwrap();
            install.publish(false).unwrap();
        }
        fs::create_dir_all(below(root, "/var/log/pods/a_b_c")).unwrap();
        assert_eq!(
            fs::read_link(below(root, KUBELET_DIR)).unwrap(),
            state.path()
        );
        release(state.path(), root).unwrap();
        assert_eq!(tree(root), before);
        assert_eq!(
            fs::read_to_string(below(root, RUNTIME_SOCKET)).unwrap(),
            "the host's"
        );
    }
}
