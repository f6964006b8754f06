//! A cluster with one node on this machine: `skep up` in a network namespace for the node, and
//! another namespace for a host outside the cluster.

use std::fs::{self, OpenOptions};
use std::io::{ErrorKind, Write};
use std::mem::ManuallyDrop;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::background::{self, BackgroundProcess};
use crate::{Netns, Process, VethEnd, cgroup2_root, connect, wait_until};

/// The image of the pause container, which the demo builds.
pub const PAUSE: &str = "docker.io/library/skep-pause:1";
/// These nodes share their disk with everything else on the machine. With the defaults, they would
/// run no pod on a large disk that is nine tenths full.
pub const SHARED_DISK: [&str; 2] = [
    "--eviction-hard=nodefs.available<100Mi,nodefs.inodesFree<1000",
    "--image-gc-high-threshold=100",
];
/// The node's address.
pub const NODE: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 1);
/// A host outside the cluster on the same subnet.
const OUTSIDE: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 2);
const PREFIX_LEN: u8 = 24;
const INTERFACE: &str = "eth0";
/// The file in the state directory that identifies a `skep up` without an owner.
const KEPT_PROCESS: &str = "up.json";
const READY_WITHIN: Duration = Duration::from_secs(120);
const STOP_WITHIN: Duration = Duration::from_secs(60);

/// The binaries and images that a cluster needs.
#[derive(Clone, Debug)]
pub struct Artifacts {
    /// The skep binary.
    pub skep: PathBuf,
    /// The kubectl binary.
    pub kubectl: PathBuf,
    /// OCI archives to import.
    pub images: Vec<PathBuf>,
}

impl Artifacts {
    pub(crate) fn kubectl_command(&self, kubeconfig: &Path, args: &[&str]) -> Command {
        let mut command = Command::new(&self.kubectl);
        // Collecting garbage takes a fifth of a short run's CPU time.
        command
            .args(args)
            .env("KUBECONFIG", kubeconfig)
            .envs([("GOGC", "off"), ("GOMEMLIMIT", "256MiB")]);
        command
    }
}

/// A running cluster. Dropping it stops the cluster.
pub struct Cluster {
    pub(crate) name: String,
    artifacts: Artifacts,
    listen: SocketAddr,
    options: Vec<String>,
    /// `None` if another process owns the cluster.
    process: Option<Process>,
    kubeconfig: PathBuf,
    /// The time from the start of the process until the node is Ready. Polling adds up to a
    /// quarter.
    pub ready_after: Duration,
    /// A host outside the cluster.
    pub outside: Netns,
    /// The node. Must be dropped after the process that runs in it.
    pub node: Netns,
}

/// The directory for a cluster's persistent state.
#[must_use]
pub fn state_dir(name: &str) -> PathBuf {
    PathBuf::from("/var/lib/skep").join(name)
}

/// The path of a cluster's kubeconfig.
#[must_use]
pub fn kubeconfig(name: &str) -> PathBuf {
    state_dir(name).join("admin.kubeconfig")
}

/// The network namespaces of a cluster: the node's, and the one outside.
#[must_use]
pub fn netns_names(name: &str) -> [String; 2] {
    [format!("skep-{name}"), format!("skep-{name}-out")]
}

impl Cluster {
    /// Creates the network and starts `skep up` in the node's namespace. Returns when the node is
    /// Ready. First removes what an earlier cluster with this name left behind.
    ///
    /// # Errors
    /// The process ended, or the node was not Ready in time. The error has the last lines of the
    /// log.
    pub fn start(name: &str, artifacts: &Artifacts, listen: SocketAddr) -> Result<Cluster> {
        Self::start_with(name, artifacts, listen, &[])
    }

    /// Like [`Cluster::start`], with more options of `skep up`.
    ///
    /// # Errors
    /// As for [`Cluster::start`].
    pub fn start_with(
        name: &str,
        artifacts: &Artifacts,
        listen: SocketAddr,
        options: &[&str],
    ) -> Result<Cluster> {
        remove(name, &artifacts.skep)?;
        let [node_name, outside_name] = netns_names(name);
        let node = Netns::create(&node_name)?;
        let outside = Netns::create(&outside_name)?;
        connect(
            &VethEnd {
                netns: &node,
                device: INTERFACE,
                address: (NODE, PREFIX_LEN),
            },
            &VethEnd {
                netns: &outside,
                device: INTERFACE,
                address: (OUTSIDE, PREFIX_LEN),
            },
        )?;
        node.ip(&["route", "add", "default", "via", &OUTSIDE.to_string()])?;

        fs::create_dir_all(state_dir(name))?;
        let started = Instant::now();
        let options: Vec<String> = options.iter().map(|option| (*option).to_owned()).collect();
        let process = Some(spawn(
            name,
            artifacts,
            node.path().as_path(),
            listen,
            &options,
        )?);
        let kubeconfig = kubeconfig(name);
        let name = name.to_owned();
        let artifacts = artifacts.clone();
        let ready_after = Duration::ZERO;
        let mut cluster = Cluster {
            name,
            artifacts,
            listen,
            options,
            process,
            kubeconfig,
            ready_after,
            outside,
            node,
        };
        cluster.wait_ready()?;
        cluster.ready_after = started.elapsed();
        Ok(cluster)
    }

    /// A cluster that another process has started. Dropping this value leaves it running.
    #[must_use]
    pub fn existing(name: &str, artifacts: Artifacts) -> Cluster {
        let [node, outside] = netns_names(name).map(|name| Netns::existing(&name));
        Cluster {
            name: name.to_owned(),
            artifacts,
            listen: (Ipv4Addr::LOCALHOST, 0).into(),
            options: Vec::new(),
            process: None,
            kubeconfig: kubeconfig(name),
            ready_after: Duration::ZERO,
            outside,
            node,
        }
    }

    /// Creates a namespace, and makes it the default of this value's kubectl.
    ///
    /// # Errors
    /// The namespace exists, or gets no service account in time.
    pub fn use_new_namespace(&mut self, namespace: &str) -> Result<()> {
        let own = state_dir(&self.name).join(format!("{namespace}.kubeconfig"));
        fs::copy(&self.kubeconfig, &own).context("copy the kubeconfig")?;
        self.kubeconfig = own;
        self.kubectl(&[
            "config",
            "set-context",
            "--current",
            "--namespace",
            namespace,
        ])?;
        self.kubectl(&["create", "namespace", namespace])?;
        wait_until("a service account", READY_WITHIN, || {
            Ok(self.kubectl(&["get", "sa", "default"]).is_ok())
        })
    }

    /// Kills `skep up` with SIGKILL. Containers and the BPF programs keep running.
    ///
    /// # Errors
    /// The process has already exited.
    pub fn kill(&mut self) -> Result<()> {
        self.process().signal(Signal::SIGKILL)?;
        self.process()
            .child()
            .wait()
            .context("wait for the killed process")?;
        Ok(())
    }

    /// Kills the node's containerd with SIGKILL, and returns when a new one is running.
    ///
    /// # Errors
    /// No containerd is running, or no new one starts.
    pub fn kill_containerd(&self) -> Result<()> {
        let record = state_dir(&self.name).join("containerd/process.json");
        let pid = || -> Result<i32> {
            let record: serde_json::Value = serde_json::from_slice(&fs::read(&record)?)?;
            Ok(i32::try_from(
                record["pid"].as_i64().context("the record has no pid")?,
            )?)
        };
        let first = pid().context("read containerd's record")?;
        kill(Pid::from_raw(first), Signal::SIGKILL).context("kill containerd")?;
        wait_until("another containerd", READY_WITHIN, || {
            Ok(pid().is_ok_and(|pid| pid != first))
        })
    }

    /// Kills every process of the node with SIGKILL: containerd, its shims and all containers. This
    /// simulates a power failure.
    ///
    /// # Errors
    /// The node's cgroup cannot be read, or some processes do not end.
    pub fn kill_processes(&self) -> Result<()> {
        kill_processes(&self.name)
    }

    /// Like [`Cluster::restart`], but with another binary.
    ///
    /// # Errors
    /// As for [`Cluster::start`].
    pub fn restart_as(&mut self, skep: PathBuf) -> Result<()> {
        self.artifacts.skep = skep;
        self.restart()
    }

    /// Starts `skep up` again with the existing state. Returns when the node is Ready.
    ///
    /// # Errors
    /// As for [`Cluster::start`].
    pub fn restart(&mut self) -> Result<()> {
        fs::remove_file(kubeconfig(&self.name)).context("remove the old kubeconfig")?;
        self.process = Some(spawn(
            &self.name,
            &self.artifacts,
            &self.node.path(),
            self.listen,
            &self.options,
        )?);
        self.wait_ready()
    }

    fn wait_ready(&mut self) -> Result<()> {
        let name = self.name.clone();
        let kubeconfig = kubeconfig(&self.name);
        wait_until("the node to be Ready", READY_WITHIN, || {
            if let Some(status) = self.process().try_wait()? {
                bail!("skep up ended with {status}:\n{}", log_tail(&name));
            }
            let status = "jsonpath={.items[*].status.conditions[?(@.type=='Ready')].status}";
            Ok(kubeconfig.exists()
                && self
                    .kubectl(&["get", "nodes", "-o", status])
                    .is_ok_and(|text| text == "True"))
        })
        .with_context(|| log_tail(&name))
    }

    /// Runs kubectl and returns its output.
    ///
    /// # Errors
    /// kubectl fails. The error contains its stderr.
    pub fn kubectl(&self, args: &[&str]) -> Result<String> {
        read(&mut self.kubectl_command(args))
    }

    /// A kubectl command with `args` for this cluster.
    #[must_use]
    pub fn kubectl_command(&self, args: &[&str]) -> Command {
        self.artifacts.kubectl_command(&self.kubeconfig, args)
    }

    /// Runs `skep net …` for this node.
    ///
    /// # Errors
    /// The command fails. The error contains its stderr.
    pub fn skep_net(&self, args: &[&str]) -> Result<String> {
        read(&mut self.skep_net_command(args))
    }

    /// A `skep net` command with `args` for this node.
    #[must_use]
    pub fn skep_net_command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(&self.artifacts.skep);
        command
            .arg("net")
            .arg("--socket")
            .arg(state_dir(&self.name).join("run/skep.sock"))
            .args(args);
        command
    }

    /// A command that runs in the node's network namespace and cgroup.
    ///
    /// # Errors
    /// The namespace or the cgroup does not exist.
    pub fn on_node(&self, program: &str) -> Result<Command> {
        on_node(&self.node, &self.name, program)
    }

    /// The resident memory of `skep up`, in MiB.
    ///
    /// # Errors
    /// The process has ended.
    pub fn rss_mib(&self) -> Result<u64> {
        rss_mib(
            self.process
                .as_ref()
                .context("another process owns the cluster")?
                .id(),
        )
    }

    /// The process of `skep up`.
    ///
    /// # Panics
    /// The cluster is from [`Cluster::existing`].
    pub fn process(&mut self) -> &mut Process {
        self.process
            .as_mut()
            .expect("only the owner of a cluster controls its process")
    }

    /// Keeps the cluster running after this process ends, until [`remove`].
    ///
    /// # Errors
    /// The process has ended, or cannot be recorded.
    pub fn keep_running(mut self) -> Result<()> {
        let process = serde_json::to_vec(&BackgroundProcess::of(self.process().id())?)?;
        fs::write(state_dir(&self.name).join(KEPT_PROCESS), process)
            .context("record the process")?;
        let _kept = ManuallyDrop::new(self);
        Ok(())
    }

    /// Stops `skep up` as Ctrl-C does, and checks that it removed everything.
    ///
    /// # Errors
    /// The process exited with an error.
    pub fn stop(mut self) -> Result<()> {
        let status = self.process().stop()?;
        if !status.success() {
            bail!("skep up ended with {status}:\n{}", log_tail(&self.name));
        }
        let name = self.name.clone();
        let skep = self.artifacts.skep.clone();
        drop(self);
        remove(&name, &skep)
    }
}

pub(crate) fn rss_mib(pid: u32) -> Result<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("VmRSS:"))
        .context("no VmRSS in the process' status")?;
    let kib: u64 = line
        .trim()
        .trim_end_matches(" kB")
        .trim()
        .parse()
        .context("parse VmRSS")?;
    Ok(kib / 1024)
}

/// Kills every process in a node's cgroup.
pub(crate) fn kill_processes(node: &str) -> Result<()> {
    let cgroup = cgroup2_root()?.join(format!("skep-{node}"));
    wait_until("the node's processes to exit", STOP_WITHIN, || {
        let pids = processes(&cgroup)?;
        for pid in &pids {
            // An error means that the process has ended in the meantime.
            let _ended = kill(Pid::from_raw(*pid), Signal::SIGKILL);
        }
        Ok(pids.is_empty())
    })
}

/// The processes in a cgroup and below it.
pub(crate) fn processes(cgroup: &Path) -> Result<Vec<i32>> {
    let text = fs::read_to_string(cgroup.join("cgroup.procs"))
        .with_context(|| format!("read {}", cgroup.display()))?;
    let mut pids: Vec<i32> = text.lines().filter_map(|line| line.parse().ok()).collect();
    for entry in fs::read_dir(cgroup).with_context(|| format!("read {}", cgroup.display()))? {
        let path = entry?.path();
        if path.is_dir() {
            pids.extend(processes(&path)?);
        }
    }
    Ok(pids)
}

/// A command in a node's network namespace and cgroup.
pub(crate) fn on_node(netns: &Netns, name: &str, program: &str) -> Result<Command> {
    let mut command = netns.command(program)?;
    let procs = cgroup2_root()?.join(format!("skep-{name}/host"));
    fs::create_dir_all(&procs)?;
    let procs = procs.join("cgroup.procs");
    // SAFETY: between fork and exec the closure only opens a file and writes one byte; it allocates
    // nothing shared.
    unsafe {
        command.pre_exec(move || OpenOptions::new().write(true).open(&procs)?.write_all(b"0"))
    };
    Ok(command)
}

fn spawn(
    name: &str,
    artifacts: &Artifacts,
    netns: &Path,
    listen: SocketAddr,
    options: &[String],
) -> Result<Process> {
    let mut command = Command::new(&artifacts.skep);
    command
        .arg("up")
        .args(["--name", name])
        .arg("--netns")
        .arg(netns)
        .arg("--state-dir")
        .arg(state_dir(name));
    command.args([
        "--node-ip",
        &NODE.to_string(),
        "--link",
        INTERFACE,
        "--listen",
        &listen.to_string(),
    ]);
    command
        .arg("--kubeconfig")
        .arg(kubeconfig(name))
        .args(["--sandbox-image", PAUSE]);
    command.args(SHARED_DISK).args(options);
    for archive in &artifacts.images {
        command.arg("--image").arg(archive);
    }
    let log = OpenOptions::new()
        .create(true)
        .append(true)
        .open(log_path(name))
        .context("open the log")?;
    command
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log);
    Process::spawn(&mut command, STOP_WITHIN)
}

/// The path of the log of `skep up`.
#[must_use]
pub fn log_path(name: &str) -> PathBuf {
    state_dir(name).join("up.log")
}

/// The last lines of the log, for an error message.
#[must_use]
pub fn log_tail(name: &str) -> String {
    tail(&log_path(name))
}

pub(crate) fn tail(log: &Path) -> String {
    let text = fs::read_to_string(log).unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    let tail = lines[lines.len().saturating_sub(25)..].join("\n");
    format!("the last lines of {}:\n{tail}", log.display())
}

/// Removes everything that a cluster with this name left behind: processes, pinned objects,
/// cgroups, mounts, namespaces and state.
///
/// # Errors
/// A part cannot be removed. The error names the first one.
pub fn remove(name: &str, skep: &Path) -> Result<()> {
    let state = state_dir(name);
    if let Ok(process) = fs::read(state.join(KEPT_PROCESS)) {
        background::stop(&[&serde_json::from_slice(&process)?], STOP_WITHIN)?;
    }
    if state.exists() && skep.exists() {
        read(
            Command::new(skep)
                .args(["clean", "--name", name, "--state-dir"])
                .arg(&state),
        )
        .context("clean up")?;
    }
    for netns in netns_names(name) {
        Netns::remove_stale(&netns)?;
    }
    match fs::remove_dir_all(&state) {
        // Keeps a directory on which someone has mounted a disk, but empties it.
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::ResourceBusy) => {
            Ok(())
        }
        removed => removed.with_context(|| format!("remove {}", state.display())),
    }
}

/// Runs a command and returns its output.
///
/// # Errors
/// The command fails. The error contains its stderr.
pub fn read(command: &mut Command) -> Result<String> {
    let output = command
        .stdin(Stdio::null())
        .output()
        .with_context(|| format!("start {}", command.get_program().display()))?;
    if !output.status.success() {
        let words: Vec<_> = command
            .get_args()
            .map(|word| word.to_string_lossy())
            .collect();
        bail!(
            "{} {}: {}",
            command.get_program().display(),
            words.join(" "),
            String::from_utf8_lossy(if output.stderr.is_empty() {
                &output.stdout
            } else {
                &output.stderr
            })
            .trim()
        );
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
