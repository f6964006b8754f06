//! Starts a containerd process, and removes what it leaves behind.

use std::ffi::OsString;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use nix::mount::{MntFlags, umount2};

use super::config::{self, Host};
use super::{ContainerdError, Options, mirrors};
use crate::SOCKET_PATH_LEN_MAX;
use crate::cgroup::Cgroups;
use crate::mount::mounts_below;
use crate::process::{Identity, Process};

/// The size of `containerd.log`. A larger log is rotated within a minute; one old file is kept.
#[doc(alias = "limit")]
const LOG_BYTES_MAX: u64 = 16 << 20;
const TAIL_BYTES: u64 = 8 << 10;
const TAIL_LINES: usize = 4;
/// containerd appends this to its own socket's path for the socket that its shims use.
const TTRPC_SUFFIX: &str = ".ttrpc";
/// The directory with a bundle for each task, below containerd's own.
const BUNDLES: &str = "state/io.containerd.runtime.v2.task/k8s.io";
/// The start of the paths of network namespaces outside the state directory.
const HOST_NETNS_PREFIX: &str = "/var/run/netns/cni-";
/// The variables that containerd was started with. They may contain a proxy's password.
const ENVIRONMENT_FILE: &str = "environment";
/// Directories searched for binaries in addition to PATH.
const SYSTEM_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Everything needed to start containerd, already checked.
#[derive(Debug)]
pub(super) struct Launch {
    options: Options,
    settings: String,
    binary: PathBuf,
    path: OsString,
    socket: PathBuf,
    dir: PathBuf,
    log: PathBuf,
    cgroups: Cgroups,
}

impl Launch {
    pub(super) fn prepare(options: Options) -> Result<Self, ContainerdError> {
        let path = search_path();
        let binary = find(&path, "containerd")?;
        for other in ["containerd-shim-runc-v2", "runc", "ctr"] {
            find(&path, other)?;
        }
        let socket = options.socket();
        if socket.as_os_str().len() + TTRPC_SUFFIX.len() > SOCKET_PATH_LEN_MAX {
            return Err(ContainerdError::SocketPath { path: socket });
        }
        let dir = options.state_dir.join("containerd");
        for dir in [
            &dir,
            &options.state_dir.join("run"),
            &options.cni_bin_dir,
            &options.cni_conf_dir,
        ] {
            fs::DirBuilder::new()
                .recursive(true)
                .mode(0o711)
                .create(dir)
                .map_err(|source| file(dir, source))?;
        }
        let hosts = dir.join("certs.d");
        mirrors::write(&hosts, &options.mirrors).map_err(|source| file(&hosts, source))?;
        let cgroups = Cgroups::detect()?;
        let settings = config::render(&options, Host::observe());
        Ok(Launch {
            settings,
            binary,
            path,
            socket,
            log: dir.join("containerd.log"),
            dir,
            cgroups,
            options,
        })
    }

    pub(super) fn socket(&self) -> &Path {
        &self.socket
    }

    pub(super) fn log_path(&self) -> &Path {
        &self.log
    }

    pub(super) fn recorded(&self) -> Result<Option<Process>, ContainerdError> {
        recorded(&self.options.state_dir)
    }

    pub(super) fn config_is_current(&self) -> bool {
        fs::read_to_string(self.dir.join("config.toml")).is_ok_and(|it| it == self.settings)
            && fs::read_to_string(self.dir.join(ENVIRONMENT_FILE)).unwrap_or_default()
                == self.environment()
    }

    pub(super) fn write_config(&self) -> Result<(), ContainerdError> {
        let path = self.dir.join(ENVIRONMENT_FILE);
        skep_durable::write(&path, self.environment().as_bytes(), 0o600)
            .map_err(|source| file(&path, source))?;
        replace(&self.dir.join("config.toml"), self.settings.as_bytes())
    }

    fn environment(&self) -> String {
        self.options
            .environment
            .iter()
            .flat_map(|(name, value)| [name, "=", value, "\n"])
            .collect()
    }

    /// Starts containerd in its own session and in the node's cgroup, and records its process.
    pub(super) fn spawn(&self) -> Result<Process, ContainerdError> {
        let cgroup = format!("{}/containerd", self.options.cgroup);
        self.cgroups.ensure(&self.options.cgroup)?;
        self.cgroups.ensure_unified(&cgroup)?;
        let procs_path = self.cgroups.unified().dir(&cgroup).join("cgroup.procs");
        let procs = OpenOptions::new()
            .write(true)
            .open(&procs_path)
            .map_err(|source| file(&procs_path, source))?;
        let log = self.open_log()?;
        let mut command = Command::new(&self.binary);
        command
            .arg("--config")
            .arg(self.dir.join("config.toml"))
            .envs(&self.options.environment)
            .env("PATH", &self.path)
            .env_remove("NOTIFY_SOCKET")
            .current_dir("/")
            .stdin(Stdio::null())
            .stdout(log.try_clone().map_err(|source| file(&self.log, source))?)
            .stderr(log);
        let procs_fd = procs.as_raw_fd();
        // SAFETY: setsid and write are async-signal-safe; the descriptor stays open in the parent
        // until after the fork, and the closure owns nothing.
        unsafe {
            command.pre_exec(move || {
                nix::unistd::setsid()?;
                if libc::write(procs_fd, c"0".as_ptr().cast(), 1) != 1 {
                    return Err(io::Error::last_os_error());
                }
                Ok(())
            });
        }
        let child = command.spawn().map_err(ContainerdError::Process)?;
        drop(procs);
        let pid = i32::try_from(child.id())
            .map_err(|error| ContainerdError::Process(io::Error::other(error)))?;
        let identity = Identity::of(pid).map_err(ContainerdError::Process)?;
        let process = identity
            .map(|identity| Process::open(&identity))
            .transpose()
            .map_err(ContainerdError::Process)?;
        let Some(process) = process.flatten() else {
            return Err(ContainerdError::NotReady {
                reason: "it exited immediately".to_owned(),
                log: self.log.clone(),
                tail: self.log_tail(),
            });
        };
        let record = serde_json::to_vec(process.identity())
            .expect("a struct of numbers and strings always encodes");
        // No later daemon could adopt or stop a process that is not recorded.
        replace(&self.dir.join("process.json"), &record)
            .inspect_err(|_| drop(process.terminate(Duration::ZERO)))?;
        Ok(process)
    }

    /// The processes in containerd's cgroup: itself, its shims, and the commands that they run.
    pub(super) fn processes(&self) -> Vec<i32> {
        self.cgroups
            .processes(&format!("{}/containerd", self.options.cgroup))
    }

    /// Whether containerd has a task with this ID, or is creating one. True if that is unknown.
    pub(super) fn has_bundle(&self, id: &str) -> bool {
        self.dir.join(BUNDLES).join(id).try_exists().unwrap_or(true)
    }

    /// Kills every process in the cgroups of containerd and of the pods below the node's.
    pub(super) fn end_containers(&self) -> Result<(), ContainerdError> {
        let pods = crate::PodCgroups::below(&self.options.cgroup);
        let parts = [
            pods.all().to_owned(),
            pods.former().to_owned(),
            format!("{}/containerd", self.options.cgroup),
        ];
        parts
            .iter()
            .try_for_each(|cgroup| self.cgroups.kill(cgroup))?;
        unmount_and_remove_sockets(&self.options.state_dir)?;
        parts
            .iter()
            .try_for_each(|cgroup| self.cgroups.remove(cgroup))?;
        let record = self.dir.join("process.json");
        fs::remove_file(&record).map_err(|source| file(&record, source))
    }

    fn open_log(&self) -> Result<File, ContainerdError> {
        let open = OpenOptions::new()
            .create(true)
            .append(true)
            .mode(0o640)
            .open(&self.log);
        open.map_err(|source| file(&self.log, source))
    }

    /// The end of the log, for an error message.
    pub(super) fn log_tail(&self) -> String {
        let read = || -> io::Result<String> {
            let mut log = File::open(&self.log)?;
            let len = log.metadata()?.len();
            log.seek(SeekFrom::Start(len.saturating_sub(TAIL_BYTES)))?;
            let mut bytes = Vec::new();
            log.take(TAIL_BYTES).read_to_end(&mut bytes)?;
            Ok(String::from_utf8_lossy(&bytes).into_owned())
        };
        let text = read().unwrap_or_default();
        let complaints = |line: &&str| {
            line.contains("level=error") || line.contains("level=fatal") || !line.contains("level=")
        };
        let mut lines: Vec<&str> = text.lines().filter(complaints).collect();
        if lines.is_empty() {
            lines = text.lines().collect();
        }
        lines[lines.len().saturating_sub(TAIL_LINES)..].join(" | ")
    }

    pub(super) fn snapshotter(&self) -> &str {
        &self.options.snapshotter
    }
}

/// Copies a log that exceeds [`LOG_BYTES_MAX`] to `NAME.log.1` and truncates it. It cannot be
/// renamed, because containerd never reopens it.
pub(super) fn rotate_log(log: &Path) -> io::Result<()> {
    if fs::metadata(log)?.len() <= LOG_BYTES_MAX {
        return Ok(());
    }
    // On a full disk, the old lines are lost.
    let copied = fs::copy(log, log.with_extension("log.1"));
    OpenOptions::new().write(true).open(log)?.set_len(0)?;
    copied.map(drop)
}

fn file(path: &Path, source: io::Error) -> ContainerdError {
    ContainerdError::File {
        path: path.to_owned(),
        source,
    }
}

pub(super) fn search_path() -> OsString {
    let mut path = std::env::var_os("PATH").unwrap_or_default();
    if !path.is_empty() {
        path.push(":");
    }
    path.push(SYSTEM_PATH);
    path
}

fn find(path: &OsString, binary: &'static str) -> Result<PathBuf, ContainerdError> {
    std::env::split_paths(path)
        .map(|dir| dir.join(binary))
        .find(|candidate| candidate.is_file())
        .ok_or(ContainerdError::Missing { binary })
}

/// Replaces a file atomically: readers see either the old or the new content.
fn replace(path: &Path, content: &[u8]) -> Result<(), ContainerdError> {
    skep_durable::write(path, content, 0o644).map_err(|source| file(path, source))
}

/// The containerd recorded in `state_dir`, if it is running.
pub(super) fn recorded(state_dir: &Path) -> Result<Option<Process>, ContainerdError> {
    let path = state_dir.join("containerd/process.json");
    let record = match fs::read(&path) {
        Ok(record) => record,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(file(&path, source)),
    };
    let Ok(identity) = serde_json::from_slice::<Identity>(&record) else {
        tracing::warn!(
            ?path,
            "ignoring the unreadable record of containerd's process"
        );
        return Ok(None);
    };
    Process::open(&identity).map_err(ContainerdError::Process)
}

/// Removes the shims' sockets, the sandboxes' network namespaces and the mounts below `state_dir`.
pub(super) fn unmount_and_remove_sockets(state_dir: &Path) -> Result<(), ContainerdError> {
    remove_shim_sockets(&state_dir.join("containerd"));
    remove_host_netns(&state_dir.join("containerd"));
    unmount_below(state_dir)
}

/// Removes containerd's directory. Nothing may be mounted below it.
pub(super) fn remove_dir(state_dir: &Path) -> Result<(), ContainerdError> {
    let dir = state_dir.join("containerd");
    crate::remove_tree(&dir).map_err(|error| file(&dir, error))
}

/// A shim's socket is outside our directory. The file `address` in its bundle holds the socket's
/// path.
fn remove_shim_sockets(dir: &Path) {
    for bundle in fs::read_dir(dir.join(BUNDLES))
        .into_iter()
        .flatten()
        .flatten()
    {
        let Ok(address) = fs::read_to_string(bundle.path().join("address")) else {
            continue;
        };
        if let Some(socket) = address.trim().strip_prefix("unix://") {
            let _ = fs::remove_file(socket);
        }
    }
}

/// A sandbox's network namespace may be mounted outside our directory. The OCI spec in its bundle
/// holds the path.
fn remove_host_netns(dir: &Path) {
    for bundle in fs::read_dir(dir.join(BUNDLES))
        .into_iter()
        .flatten()
        .flatten()
    {
        let spec = fs::read(bundle.path().join("config.json")).unwrap_or_default();
        let spec: serde_json::Value = serde_json::from_slice(&spec).unwrap_or_default();
        let paths = spec["linux"]["namespaces"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(|one| one["path"].as_str());
        for path in paths.filter(|path| path.starts_with(HOST_NETNS_PREFIX)) {
            let _ = umount2(path, MntFlags::MNT_DETACH);
            let _ = fs::remove_file(path);
        }
    }
}

fn unmount_below(state_dir: &Path) -> Result<(), ContainerdError> {
    let base = fs::canonicalize(state_dir).unwrap_or_else(|_| state_dir.to_owned());
    let mounts = mounts_below(&base).map_err(|source| file(&base, source))?;
    for mount in mounts.into_iter().filter(|mount| *mount != base) {
        umount2(&mount, MntFlags::MNT_DETACH).map_err(|error| file(&mount, error.into()))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn the_log_is_rotated_while_it_is_open() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("containerd.log");
        let mut log = OpenOptions::new()
            .create(true)
            .append(true)
            .open(&path)
            .unwrap();
        log.set_len(LOG_BYTES_MAX).unwrap();
        for _ in 0..2 {
            rotate_log(&path).unwrap();
            log.write_all(b"x").unwrap();
        }
        assert_eq!(fs::read(&path).unwrap(), b"x");
        assert_eq!(
            fs::metadata(path.with_extension("log.1")).unwrap().len(),
            LOG_BYTES_MAX + 1
        );
    }

    #[test]
    fn a_long_path_is_refused_by_name() {
        let state_dir = Path::new("/tmp").join("d".repeat(100));
        let error = Launch::prepare(Options::new(&state_dir, "/skep-x", "pause")).unwrap_err();
        assert!(
            matches!(error, ContainerdError::SocketPath { .. }),
            "{error}"
        );
    }
}
