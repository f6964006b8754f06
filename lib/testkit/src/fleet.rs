//! A cluster with several nodes on this machine. Each node has its own network namespace, daemon,
//! containerd, cgroup and directory in bpffs. A bridge connects them. Control planes are separate
//! processes, each in the network namespace of one node or of its own.
//!
//! The cluster runs in the background. It records its processes on disk, so that another process
//! can open it by name ([`Fleet::open`]) and remove it ([`remove`]).

mod peering;
mod record;
mod switch;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};
use std::{env, fs};

use anyhow::{Context, Result, bail, ensure};
use nix::sys::signal::Signal;

use crate::background::{self, BackgroundProcess};
use crate::cluster::{self, Artifacts, kubeconfig, read, state_dir};
use crate::{Disk, Netns, Process, wait_until};

pub use self::peering::{PEER_INTERFACE, cluster_command, connect, connect_directly};
pub use self::record::{Family, Options, SERVER};
use self::record::{Record, netns_name, rack_netns_name};
use self::switch::Switch;

const API_PORT: u16 = 6443;
const NODES_MAX: u8 = 99;
const SITE_MAX: u8 = 9;
const READY_WITHIN: Duration = Duration::from_secs(120);
const STOP_WITHIN: Duration = Duration::from_secs(60);
const IMAGES_NAMESPACE: &str = "k8s.io";

/// A running cluster. Dropping it stops the cluster, unless [`Fleet::keep_running`] was called.
pub struct Fleet {
    record: Record,
    artifacts: Artifacts,
    keep: bool,
    /// The time from the start of the first process until the last node is Ready.
    pub ready_after: Duration,
    /// Environment variables for the daemons that are started from now on.
    pub environment: Vec<(&'static str, String)>,
}

/// Whether a multi-node cluster with this name, or leftovers of one, exist.
#[must_use]
pub fn exists(name: &str) -> bool {
    Record::path(name).exists()
}

/// The `skep` that started the cluster with this name, unless the cluster or the file is gone.
#[must_use]
pub fn binary(name: &str) -> Option<PathBuf> {
    Record::load(name).ok()?.skep.filter(|skep| skep.exists())
}

impl Fleet {
    /// Creates the network, starts the control plane and the nodes, and returns when all are Ready.
    /// First removes what an earlier cluster with this name left behind.
    ///
    /// # Errors
    /// A process ended, or a node was not Ready in time. The error has the last lines of its log.
    pub fn start(name: &str, artifacts: &Artifacts, options: Options) -> Result<Fleet> {
        ensure!(
            (1..=NODES_MAX).contains(&options.nodes),
            "nodes: 1 to {NODES_MAX}"
        );
        ensure!(
            (1..=NODES_MAX).contains(&options.servers),
            "servers: 1 to {NODES_MAX}"
        );
        ensure!(
            options.site <= SITE_MAX && !(options.racks && options.site > 0),
            "site: 0 to {SITE_MAX}, and 0 with racks"
        );
        remove(name, &artifacts.skep)?;
        let record = Record {
            name: name.to_owned(),
            options,
            skep: Some(artifacts.skep.clone()),
            processes: BTreeMap::new(),
        };
        record.save()?;
        let artifacts = artifacts.clone();
        let mut fleet = Fleet {
            record,
            artifacts,
            keep: false,
            ready_after: Duration::ZERO,
            environment: Vec::new(),
        };
        fleet.switch().create(&fleet.record)?;
        if let Some(size_mib) = fleet.record.options.disk_mib {
            for daemon in fleet.record.daemons() {
                Disk::mount(&state_dir(name).join(daemon), size_mib)?.keep();
            }
        }
        let started = Instant::now();
        let servers = fleet.servers();
        fleet.start_server(SERVER)?;
        if servers.len() > 1 {
            let join = fleet.join_command(&["--server"])?;
            for server in &servers[1..] {
                fleet.start_server_with(server, &join)?;
            }
        }
        let join = fleet.join_command(&[])?;
        for node in fleet.nodes() {
            fleet.start_node_with(&node, &join)?;
        }
        fleet.wait_ready()?;
        fleet.ready_after = started.elapsed();
        Ok(fleet)
    }

    /// Opens the cluster with this name, which an earlier process started.
    ///
    /// # Errors
    /// No cluster has this name.
    pub fn open(name: &str, artifacts: &Artifacts) -> Result<Fleet> {
        let record = Record::load(name)?;
        Ok(Fleet {
            record,
            artifacts: artifacts.clone(),
            keep: true,
            ready_after: Duration::ZERO,
            environment: Vec::new(),
        })
    }

    /// Keeps the cluster running after this process ends.
    pub fn keep_running(mut self) {
        self.keep = true;
    }

    /// Sets the binary for processes that start from now on.
    pub fn use_binary(&mut self, skep: PathBuf) {
        self.artifacts.skep = skep;
    }

    /// The nodes' names.
    #[must_use]
    pub fn nodes(&self) -> Vec<String> {
        self.record.nodes()
    }

    /// The names of the control planes. The first is [`SERVER`].
    #[must_use]
    pub fn servers(&self) -> Vec<String> {
        self.record.servers()
    }

    /// The name of the node with this name or number.
    ///
    /// # Errors
    /// There is no such node.
    pub fn find(&self, node: &str) -> Result<String> {
        let nodes = self.nodes();
        let by_number = node
            .parse::<usize>()
            .ok()
            .and_then(|number| nodes.get(number.checked_sub(1)?));
        let found = by_number.or_else(|| nodes.iter().find(|name| *name == node));
        found
            .cloned()
            .with_context(|| format!("there is no node {node}: there are {}", nodes.join(", ")))
    }

    /// A node's address. Prefers IPv4.
    ///
    /// # Errors
    /// There is no such node.
    pub fn address(&self, node: &str) -> Result<IpAddr> {
        self.record
            .number(node)
            .map(|number| self.record.address(number))
    }

    /// Runs kubectl and returns its output.
    ///
    /// # Errors
    /// kubectl fails. The error contains its stderr.
    pub fn kubectl(&self, args: &[&str]) -> Result<String> {
        read(&mut self.kubectl_command(args))
    }

    /// Like [`Fleet::kubectl`], through one of the control planes.
    ///
    /// # Errors
    /// kubectl fails. The error contains its stderr.
    pub fn kubectl_at(&self, server: &str, args: &[&str]) -> Result<String> {
        read(
            self.kubectl_command(args)
                .env("KUBECONFIG", self.kubeconfig(server)),
        )
    }

    /// The kubeconfig of the administrator, for one of the control planes.
    #[must_use]
    pub fn kubeconfig(&self, server: &str) -> PathBuf {
        let name = &self.record.name;
        if server == SERVER {
            kubeconfig(name)
        } else {
            state_dir(name).join(format!("{server}.kubeconfig"))
        }
    }

    /// A kubectl command with `args` for this cluster.
    #[must_use]
    pub fn kubectl_command(&self, args: &[&str]) -> Command {
        self.artifacts
            .kubectl_command(&kubeconfig(&self.record.name), args)
    }

    /// Runs skep with `args` for this cluster.
    ///
    /// # Errors
    /// skep fails. The error contains its stderr.
    pub fn skep(&self, args: &[&str]) -> Result<String> {
        read(&mut self.skep_command(args))
    }

    /// A skep command with `args` for this cluster.
    #[must_use]
    pub fn skep_command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(&self.artifacts.skep);
        command
            .args(args)
            .env("KUBECONFIG", kubeconfig(&self.record.name));
        command
    }

    /// A command that runs in a node's network namespace and cgroup. `skep` is the cluster's own
    /// binary, and it uses this node's socket.
    ///
    /// # Errors
    /// The node does not exist.
    pub fn on_node(&self, node: &str, program: &str) -> Result<Command> {
        let program = self
            .artifacts
            .skep
            .to_str()
            .filter(|_| program == "skep")
            .unwrap_or(program);
        let mut command = cluster::on_node(&Netns::existing(&netns_name(node)), node, program)?;
        let own = self.artifacts.skep.parent().map(Path::to_owned);
        let others = env::var_os("PATH").unwrap_or_default();
        command.env(
            "PATH",
            env::join_paths(own.into_iter().chain(env::split_paths(&others)))?,
        );
        command.env("SKEP_SOCKET", self.node_dir(node).join("run/skep.sock"));
        Ok(command)
    }

    /// Runs `skep net` for a node, and returns its output.
    ///
    /// # Errors
    /// The command fails. The error contains its stderr.
    pub fn net(&self, node: &str, args: &[&str]) -> Result<String> {
        read(self.on_node(node, "skep")?.arg("net").args(args))
    }

    /// A node's network namespace.
    #[must_use]
    pub fn netns(&self, node: &str) -> Netns {
        Netns::existing(&netns_name(node))
    }

    /// A node's state directory.
    #[must_use]
    pub fn node_dir(&self, node: &str) -> PathBuf {
        state_dir(&self.record.name).join(node)
    }

    /// The file system of a node or a control plane.
    ///
    /// # Errors
    /// The cluster was started without [`Options::disk_mib`].
    pub fn disk(&self, daemon: &str) -> Result<Disk> {
        ensure!(
            self.record.options.disk_mib.is_some(),
            "{daemon} has no file system of its own"
        );
        Ok(Disk::existing(state_dir(&self.record.name).join(daemon)))
    }

    /// The host outside the cluster that is the nodes' router.
    #[must_use]
    pub fn router(&self) -> Netns {
        self.switch().into_outside()
    }

    /// The router of a node's rack, in a cluster with [`Options::racks`].
    #[must_use]
    pub fn rack_router(&self, node: &str) -> Netns {
        Netns::existing(&rack_netns_name(node))
    }

    /// The log of a node's daemon.
    #[must_use]
    pub fn node_log(&self, node: &str) -> String {
        fs::read_to_string(self.log_path(node)).unwrap_or_default()
    }

    /// Blocks all traffic between two nodes.
    ///
    /// # Errors
    /// `nft` fails.
    pub fn cut(&self, a: &str, b: &str) -> Result<()> {
        self.switch()
            .cut(self.record.number(a)?, self.record.number(b)?)
    }

    /// Blocks all packets to and from a node.
    ///
    /// # Errors
    /// `nft` fails.
    pub fn isolate(&self, node: &str) -> Result<()> {
        self.switch().isolate(self.record.number(node)?)
    }

    /// Drops the packets between hosts that match a condition of nftables, until [`Fleet::heal`].
    ///
    /// # Errors
    /// `nft` fails.
    pub fn drop_if(&self, condition: &str) -> Result<()> {
        self.switch().drop_if(condition)
    }

    /// Starts kube-proxy in nftables mode on the [router](Fleet::router), with routes to all pods
    /// and to the Service at `target`, which is `ADDRESS:PORT`.
    ///
    /// # Errors
    /// `ip` or kubectl fails, or the binary cannot be started.
    pub fn start_kube_proxy(&self, binary: &Path, target: &str) -> Result<Process> {
        let host = self.router();
        let nodes = self.nodes();
        let name = nodes.first().context("the cluster has no node")?;
        let first = self.address(name)?.to_string();
        host.ip(&[
            "route",
            "add",
            &target.parse::<SocketAddr>()?.ip().to_string(),
            "via",
            &first,
        ])?;
        for node in &nodes {
            let cidr = self.kubectl(&["get", "node", node, "-o", "jsonpath={.spec.podCIDR}"])?;
            host.ip(&[
                "route",
                "add",
                &cidr,
                "via",
                &self.address(node)?.to_string(),
            ])?;
        }
        let mut command = host.command(&binary.to_string_lossy())?;
        command
            .arg("--kubeconfig")
            .arg(self.kubeconfig(SERVER))
            .arg(format!("--master=https://{first}:{API_PORT}"));
        command.args([
            "--proxy-mode=nftables",
            "--oom-score-adj=0",
            "--hostname-override",
            name,
        ]);
        // These settings would change the whole machine.
        let conntrack = [
            "max-per-core",
            "tcp-timeout-established",
            "tcp-timeout-close-wait",
        ];
        command
            .args(conntrack.map(|flag| format!("--conntrack-{flag}=0")))
            .stderr(std::process::Stdio::null());
        Process::spawn(&mut command, Duration::ZERO)
    }

    /// Removes all blocks.
    ///
    /// # Errors
    /// `nft` fails.
    pub fn heal(&self) -> Result<()> {
        self.switch().heal()
    }

    /// Imports an OCI archive on every node.
    ///
    /// # Errors
    /// `ctr` fails.
    pub fn load_image(&self, archive: &Path) -> Result<()> {
        let archive = archive.to_str().context("the path of the archive")?;
        self.nodes()
            .iter()
            .try_for_each(|node| self.images(node, &["import", archive]).map(drop))
    }

    /// Runs `ctr images …` for a node's containerd, in the node's network namespace.
    ///
    /// # Errors
    /// `ctr` fails.
    pub fn images(&self, node: &str, args: &[&str]) -> Result<String> {
        let socket = self.node_dir(node).join("run/containerd.sock");
        let mut command = self.on_node(node, "ctr")?;
        command
            .arg("--address")
            .arg(socket)
            .args(["--namespace", IMAGES_NAMESPACE, "images"])
            .args(args);
        read(&mut command).with_context(|| format!("ctr images {} on {node}", args.join(" ")))
    }

    /// Kills a node's daemon with SIGKILL. Its pods and the BPF programs keep running.
    ///
    /// # Errors
    /// The daemon is not running.
    pub fn kill_node(&mut self, node: &str) -> Result<()> {
        self.end(node, Signal::SIGKILL)
    }

    /// Kills a node's daemon, its containerd and all its containers with SIGKILL. This simulates a
    /// power failure.
    ///
    /// # Errors
    /// The daemon is not running, or some processes do not end.
    pub fn power_off(&mut self, node: &str) -> Result<()> {
        self.kill_node(node)?;
        cluster::kill_processes(node)
    }

    /// Stops a node's daemon as Ctrl-C does.
    ///
    /// # Errors
    /// The daemon is not running, or does not end.
    pub fn stop_node(&mut self, node: &str) -> Result<()> {
        self.end(node, Signal::SIGTERM)
    }

    /// Kills a control plane with SIGKILL.
    ///
    /// # Errors
    /// The control plane is not running.
    pub fn kill_server(&mut self, server: &str) -> Result<()> {
        self.end(server, Signal::SIGKILL)
    }

    /// Stops a control plane as Ctrl-C does.
    ///
    /// # Errors
    /// The control plane is not running, or does not end.
    pub fn stop_server(&mut self, server: &str) -> Result<()> {
        self.end(server, Signal::SIGTERM)
    }

    /// Restarts a control plane, and waits until it responds.
    ///
    /// # Errors
    /// The process exited, or does not respond in time.
    pub fn start_server(&mut self, server: &str) -> Result<()> {
        self.start_server_with(server, &[])
    }

    fn start_server_with(&mut self, server: &str, join: &[String]) -> Result<()> {
        self.spawn_server(server, join)?;
        wait_until(&format!("the control plane {server}"), READY_WITHIN, || {
            self.check_processes()?;
            Ok(self.kubeconfig(server).exists()
                && self
                    .kubectl_at(server, &["get", "--raw", "/readyz"])
                    .is_ok())
        })
    }

    /// Starts a control plane, and does not wait for it. `join` is empty unless it is new.
    ///
    /// # Errors
    /// The binary does not start.
    pub fn spawn_server(&mut self, server: &str, join: &[String]) -> Result<()> {
        let name = self.record.name.clone();
        let options = &self.record.options;
        let number = self.record.server_number(server)?;
        let listen = if number == 1 {
            options.listen
        } else {
            ([127, 0, 0, 1], 0).into()
        };
        let mut command = Command::new(&self.artifacts.skep);
        command.args(["server", "--name", &name, "--listen", &listen.to_string()]);
        command.args(["--advertise", &self.server_address(number).to_string()]);
        command
            .arg("--netns")
            .arg(Netns::existing(&netns_name(&self.record.host(number))).path());
        let kubeconfig = self.kubeconfig(server);
        command
            .arg("--state-dir")
            .arg(state_dir(&name).join(server))
            .arg("--kubeconfig")
            .arg(&kubeconfig);
        if options
            .server_args
            .iter()
            .all(|arg| arg != "--cluster-cidr")
        {
            command.args(["--cluster-cidr", &options.cluster_cidr()]);
        }
        command
            .args(["--service-cidr", &options.service_cidr()])
            .args(&options.server_args);
        if !join.is_empty() {
            command
                .args(["--join", &format!("https://{}", self.server_address(1))])
                .args(join);
        }
        // The old kubeconfig names another port.
        if kubeconfig.exists() {
            fs::remove_file(&kubeconfig).context("remove the old kubeconfig")?;
        }
        self.spawn(server, command)
    }

    /// Starts the daemon of a node that has already joined, with `more` arguments.
    ///
    /// # Errors
    /// The binary does not start.
    pub fn start_node(&mut self, node: &str, more: &[&str]) -> Result<()> {
        let mut command = self.node_command(node)?;
        command.args(more);
        self.spawn(node, command)
    }

    /// Waits until every node is Ready.
    ///
    /// # Errors
    /// A process ended, or a node is not Ready in time.
    pub fn wait_ready(&self) -> Result<()> {
        let query = "jsonpath={range .items[*]}{.metadata.name}={.status.conditions[?(@.type=='Ready')].status} {end}";
        let mut last = String::new();
        let waited = wait_until("all nodes to be Ready", READY_WITHIN, || {
            self.check_processes()?;
            last = self
                .kubectl(&["get", "nodes", "-o", query])
                .unwrap_or_else(|error| format!("{error:#}"));
            Ok(self
                .nodes()
                .iter()
                .all(|node| last.split(' ').any(|one| one == format!("{node}=True"))))
        });
        waited.with_context(|| {
            let logs: Vec<String> = self
                .nodes()
                .iter()
                .map(|node| cluster::tail(&self.log_path(node)))
                .collect();
            format!("the nodes are: {last}\n{}", logs.join("\n"))
        })
    }

    /// Runs `skep node` for a node that does not belong to the cluster, in the first node's network
    /// namespace, until it ends.
    ///
    /// # Errors
    /// The binary does not start.
    pub fn join_unknown_node(&self, dir: &Path, args: &[&str]) -> Result<Output> {
        let first = self.nodes().swap_remove(0);
        let mut command = Command::new(&self.artifacts.skep);
        command.args([
            "node",
            "--name",
            &format!("{}-stranger", self.record.name),
            "--link",
            switch::INTERFACE,
        ]);
        command.args(["--server", &format!("https://{}", self.server_address(1))]);
        command
            .arg("--netns")
            .arg(Netns::existing(&netns_name(&first)).path());
        command
            .arg("--state-dir")
            .arg(dir)
            .args(args)
            .stdin(Stdio::null());
        command.output().context("start skep node")
    }

    fn check_processes(&self) -> Result<()> {
        for (key, process) in &self.record.processes {
            if !process.is_alive() {
                bail!("{key} has ended:\n{}", cluster::tail(&self.log_path(key)));
            }
        }
        Ok(())
    }

    /// The process of a node's daemon, or of a control plane.
    ///
    /// # Errors
    /// The process was never started.
    pub fn node_pid(&self, node: &str) -> Result<i32> {
        Ok(self.running(node)?.pid())
    }

    /// The resident memory of a node's daemon or of a control plane, in MiB.
    ///
    /// # Errors
    /// The process is not running.
    pub fn rss_mib(&self, daemon: &str) -> Result<u64> {
        cluster::rss_mib(self.node_pid(daemon)?.cast_unsigned())
    }

    fn running(&self, key: &str) -> Result<&BackgroundProcess> {
        self.record
            .processes
            .get(key)
            .with_context(|| format!("{key} is not running"))
    }

    fn end(&mut self, key: &str, signal: Signal) -> Result<()> {
        let process = self.running(key)?;
        process.signal(signal)?;
        wait_until(&format!("{key} to exit"), STOP_WITHIN, || {
            Ok(!process.is_alive())
        })?;
        self.record.processes.remove(key);
        self.record.save()
    }

    /// The address of a control plane for the nodes.
    fn server_address(&self, number: u8) -> SocketAddr {
        SocketAddr::new(self.record.address(number), API_PORT)
    }

    fn switch(&self) -> Switch {
        Switch::new(&self.record.name)
    }

    /// The log of a node's daemon, or of a control plane.
    #[must_use]
    pub fn log_path(&self, daemon: &str) -> PathBuf {
        state_dir(&self.record.name).join(format!("{daemon}.log"))
    }

    /// The wall clock of a node's daemon, or of a control plane.
    ///
    /// # Errors
    /// The cluster was started without [`Options::has_clocks`].
    pub fn clock(&self, daemon: &str) -> Result<crate::Clock> {
        ensure!(
            self.record.options.has_clocks,
            "the daemons have the machine's clock"
        );
        crate::Clock::open(&state_dir(&self.record.name), daemon)
    }

    fn spawn(&mut self, key: &str, mut command: Command) -> Result<()> {
        if self.record.options.has_clocks {
            command.envs(self.clock(key)?.environment());
        }
        command.envs(self.environment.clone());
        let process = BackgroundProcess::spawn(command, &self.log_path(key))?;
        self.record.processes.insert(key.to_owned(), process);
        self.record.save()
    }

    /// The arguments with which a node joins, besides the server: token and hash. With `--server`,
    /// those of a control plane.
    ///
    /// # Errors
    /// The API server does not respond.
    pub fn join_command(&self, more: &[&str]) -> Result<Vec<String>> {
        let line = self.skep(&[&["token", "create", "--print-join-command"], more].concat())?;
        let words: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
        let from = words
            .iter()
            .position(|word| word == "--token")
            .context("the join command has no --token")?;
        Ok(words[from..].to_vec())
    }

    fn start_node_with(&mut self, node: &str, join: &[String]) -> Result<()> {
        let mut command = self.node_command(node)?;
        command.args(join);
        self.spawn(node, command)
    }

    /// The `skep node` command of a node, without the arguments for joining.
    ///
    /// # Errors
    /// There is no such node.
    pub fn node_command(&self, node: &str) -> Result<Command> {
        let mut command = Command::new(&self.artifacts.skep);
        command.args([
            "node",
            "--name",
            node,
            "--server",
            &format!("https://{}", self.server_address(1)),
        ]);
        command
            .arg("--netns")
            .arg(Netns::existing(&netns_name(node)).path());
        command.arg("--state-dir").arg(self.node_dir(node));
        let addresses = self.record.addresses(self.record.number(node)?);
        command.args(["--link", switch::INTERFACE, "--node-ip", &addresses]);
        command.args(["--service-cidr", &self.record.options.service_cidr()]);
        // Without archives, the node uses its built-in pause image.
        if !self.artifacts.images.is_empty() {
            command.args(["--sandbox-image", cluster::PAUSE]);
        }
        command
            .args(cluster::SHARED_DISK)
            .args(&self.record.options.node_args);
        for archive in &self.artifacts.images {
            command.arg("--image").arg(archive);
        }
        Ok(command)
    }
}

impl Drop for Fleet {
    fn drop(&mut self) {
        if self.keep {
            return;
        }
        if let Err(error) = remove(&self.record.name, &self.artifacts.skep) {
            eprintln!("cluster {} left behind: {error:#}", self.record.name);
        }
    }
}

/// Stops a cluster and removes everything that it left behind: processes, pinned objects, cgroups,
/// mounts, namespaces and state. Only kills processes that the cluster started, by pid. A missing
/// cluster is not an error.
///
/// # Errors
/// A part cannot be removed. The error names the first one.
pub fn remove(name: &str, skep: &Path) -> Result<()> {
    if !exists(name) {
        return Ok(());
    }
    let record = Record::load(name)?;
    let names = record.servers();
    let (servers, nodes): (Vec<_>, Vec<_>) = record
        .processes
        .iter()
        .partition(|(key, _)| names.contains(key));
    // Control planes stop last, because nodes write their final status and that of their pods.
    for processes in [nodes, servers] {
        background::stop(
            &processes
                .into_iter()
                .map(|(_, process)| process)
                .collect::<Vec<_>>(),
            STOP_WITHIN,
        )?;
    }
    for node in record.nodes() {
        let dir = state_dir(name).join(&node);
        if dir.exists() {
            read(
                Command::new(skep)
                    .args(["clean", "--name", &node, "--state-dir"])
                    .arg(&dir),
            )
            .context("clean up")?;
        }
    }
    if record.options.disk_mib.is_some() {
        record
            .daemons()
            .iter()
            .try_for_each(|daemon| Disk::existing(state_dir(name).join(daemon)).unmount())?;
    }
    for host in record.hosts() {
        [netns_name(&host), rack_netns_name(&host)]
            .iter()
            .try_for_each(|name| Netns::remove_stale(name))?;
    }
    Switch::new(name).remove()?;
    fs::remove_dir_all(state_dir(name))
        .with_context(|| format!("remove {}", state_dir(name).display()))
}
