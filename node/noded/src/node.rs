//! Starts and stops the parts of one node.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use futures::StreamExt as _;
use skep_bpf::Datapath;
use skep_cni::{Install, Network};
use skep_cri::{CgroupDriver, Cgroups, Client, Containerd, v1};
use skep_observe::{InspectService, Timing};

use crate::Options;
use crate::bgp::Peers;
use crate::dns;
use crate::endpoints::PodEndpoints;
use crate::links::Links;
use crate::metrics;
use crate::policy::PolicyTables;
use crate::routing;
use crate::services::ServiceTables;
use crate::socket::Socket;

/// The time between SIGTERM and SIGKILL for containers when the whole node stops.
const CONTAINER_GRACE_S: i64 = 2;
const SANDBOXES_AT_ONCE: usize = 8;
const SANDBOXES_TIMEOUT: Duration = Duration::from_secs(30);
const RUNTIME_RETRY: Duration = Duration::from_secs(1);
const DATAPATH_TIMEOUT: Duration = Duration::from_secs(5);
const DATAPATH_INTERVAL: Duration = Duration::from_millis(10);

/// The running parts, in the order in which they start.
pub(crate) struct Node {
    options: Options,
    cgroups: Cgroups,
    /// The cgroup in which the process was started. The process returns to it at the end.
    former_cgroup: String,
    pub(crate) programming: Arc<Timing>,
    pub(crate) policy_timing: Arc<Timing>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) datapath: Option<Arc<Datapath>>,
    pub(crate) links: Option<Arc<Links>>,
    pub(crate) tables: Option<Arc<ServiceTables>>,
    pub(crate) policy_tables: Option<Arc<PolicyTables>>,
    pub(crate) network: Option<Arc<Network>>,
    pub(crate) inspect: Option<InspectService>,
    /// Images that came from files, and the one of the pause container.
    pub(crate) kept_images: Vec<String>,
    socket: Option<Socket>,
    /// Set once the runtime answers.
    cri: Option<Client>,
    containerd: Option<Containerd>,
}

impl Node {
    pub(crate) fn new(options: Options, cgroups: Cgroups) -> Self {
        Node {
            options,
            cgroups,
            former_cgroup: String::new(),
            programming: Arc::default(),
            policy_timing: Arc::default(),
            peers: Arc::default(),
            datapath: None,
            links: None,
            tables: None,
            policy_tables: None,
            network: None,
            inspect: None,
            kept_images: Vec::new(),
            socket: None,
            cri: None,
            containerd: None,
        }
    }

    /// Starts all parts, or adopts those of an earlier daemon. After an error, [`Node::tear_down`]
    /// stops what was started.
    ///
    /// # Errors
    /// A part does not start.
    pub(crate) async fn start(&mut self) -> Result<()> {
        let began = Instant::now();
        self.enter_cgroup()?;
        let overhead = routing::ensure_tunnel_device(&self.options).await?;
        let datapath = Arc::new(self.open_datapath()?);
        self.datapath = Some(Arc::clone(&datapath));
        metrics::register(self.options.pin_dir());
        let forwards_v6 = self.options.pod_cidrs.iter().any(|range| range.addr().is_ipv6());
        let uplinks = Links::open(&datapath, &self.options.links, &self.options.node_ips, forwards_v6).await?;
        let uplinks = Arc::new(uplinks);
        self.links = Some(Arc::clone(&uplinks));
        let tables = Arc::new(ServiceTables::new(Arc::clone(&datapath)));
        self.tables = Some(Arc::clone(&tables));
        let policy_tables = Arc::new(PolicyTables::open(Arc::clone(&datapath), dns::as_pod(&self.options))?);
        self.policy_tables = Some(Arc::clone(&policy_tables));
        let links = Arc::new(PodEndpoints::new(Arc::clone(&datapath), Arc::clone(&policy_tables)));
        let network = skep_cni::Options {
            pod_cidrs: self.options.pod_cidrs.clone(),
            node_ips: self.options.node_ips.clone(),
            link: self.options.links.first().cloned(),
            lease_file: self.options.state_dir.join("cni/leases.json"),
            mtu: None,
            mtu_overhead: overhead,
            netns: None,
        };
        let network = Arc::new(Network::open(network, Arc::clone(&links) as Arc<_>).await?);
        links.retain(&network.attachments().await)?;
        self.network = Some(Arc::clone(&network));
        let inspect = InspectService::new(
            &self.options.name,
            &datapath,
            Some(&network),
            [Arc::clone(&self.programming), Arc::clone(&self.policy_timing)],
            &[tables, links, policy_tables, uplinks],
        )
        .with_bgp(Arc::clone(&self.peers) as _);
        self.inspect = Some(inspect.clone());
        self.socket = Some(Socket::serve(&self.options.socket(), Some(Arc::clone(&network)), inspect)?);
        self.start_runtime().await?;
        tracing::info!(ms = began.elapsed().as_millis(), node = self.options.name, "node is up");
        Ok(())
    }

    /// The runtime's socket.
    pub(crate) fn cri_socket(&self) -> PathBuf {
        let outside = self.options.outside_runtime.as_ref();
        outside.map_or_else(|| self.containerd_options().socket(), |runtime| runtime.socket.clone())
    }

    fn enter_cgroup(&mut self) -> Result<()> {
        let cgroup = self.options.cgroup();
        self.former_cgroup = own_cgroup()?;
        // The process was started in the node's own cgroup, which is removed at the end.
        if self.former_cgroup.starts_with(&cgroup) {
            "/".clone_into(&mut self.former_cgroup);
        }
        self.cgroups.ensure(&cgroup)?;
        self.cgroups.ensure(&skep_cri::child_cgroup(&cgroup, "pods"))?;
        // Connections of the daemon to Services are translated too.
        self.cgroups.join_unified(&format!("{cgroup}/daemon"), 0)?;
        Ok(())
    }

    fn open_datapath(&self) -> Result<Datapath> {
        let cgroup = if self.options.serve_host { String::new() } else { self.options.cgroup() };
        let cgroup = self.cgroups.unified().dir(&cgroup);
        let mut options = skep_bpf::Options::new(self.options.pin_dir(), cgroup);
        options.overlay = routing::overlay(&self.options);
        options.masquerade = self.options.masquerade;
        options.xdp = self.options.xdp;
        options.addresses.clone_from(&self.options.node_ips);
        Datapath::open(&options).context("start the datapath")
    }

    fn containerd_options(&self) -> skep_cri::Options {
        let Options { state_dir, sandbox_image, runtime_handlers, registry_mirrors, .. } = &self.options;
        let usual = skep_cri::Options::new(state_dir, &self.options.cgroup(), sandbox_image);
        skep_cri::Options { handlers: runtime_handlers.clone(), mirrors: registry_mirrors.clone(), ..usual }
    }

    async fn start_runtime(&mut self) -> Result<()> {
        let (mut options, install, socket) = (self.containerd_options(), self.install(), self.cri_socket());
        let snapshotter = options.snapshotter.clone();
        let program = std::env::current_exe().context("find the path of this program")?;
        // An upgrade may have replaced the binary since this process started.
        let program = if program.exists() { program } else { "/proc/self/exe".into() };
        install.install_plugins(&program).context("install the CNI plugin")?;
        options.kept_socket = dns::reserve(&self.options).await?.map(Arc::new);
        self.cri = Some(match self.options.outside_runtime {
            Some(_) => wait_for_runtime(&socket, self.options.cgroup_driver).await?,
            None => self.containerd.insert(Containerd::start(options).await?).client(),
        });
        for image in &self.options.images {
            let names = skep_cri::import_image(&socket, &snapshotter, image).await?;
            tracing::info!(?names, archive = ?image, "images imported");
            self.kept_images.extend(names);
        }
        self.kept_images.push(self.options.sandbox_image.clone());
        install.publish().context("write the CNI configuration")
    }

    fn install(&self) -> Install {
        let own = self.containerd_options();
        let (bin_dir, conf_dir) = match self.options.outside_runtime.clone() {
            Some(outside) => (outside.cni_bin_dir, outside.cni_conf_dir),
            None => (own.cni_bin_dir, own.cni_conf_dir),
        };
        Install { bin_dir, conf_dir, socket: self.options.socket() }
    }

    /// Stops the daemon's parts. Pods, their network and containerd keep running.
    pub(crate) async fn release(&mut self) {
        if let Some(socket) = self.socket.take() {
            socket.close().await;
        }
        if let Some(containerd) = self.containerd.take() {
            containerd.release();
        }
    }

    /// Stops everything, each part before the parts that it uses.
    ///
    /// # Errors
    /// The first error. The other parts are stopped all the same.
    pub(crate) async fn tear_down(&mut self) -> Result<()> {
        let mut outcome = Ok(());
        let cgroup = self.options.cgroup();
        // The runtime is outside, or the start was interrupted: containerd may be running, with
        // containers of an earlier daemon.
        let unknown = self.containerd.is_none();
        if let Some(cri) = self.cri.take() {
            keep_first_error(&mut outcome, stop_sandboxes(&cri).await);
        }
        if let Some(containerd) = self.containerd.take() {
            keep_first_error(&mut outcome, containerd.stop().await.context("stop containerd"));
        }
        // Closed after the pods end, because containerd needs it to release their network.
        keep_first_error(&mut outcome, self.install().withdraw().context("remove the CNI configuration"));
        if let Some(network) = self.network.take() {
            keep_first_error(&mut outcome, network.remove_all().await.context("remove pods' interfaces"));
            keep_first_error(&mut outcome, routing::remove_routes(&network).await);
            keep_first_error(&mut outcome, dns::remove_addresses(&self.options).await);
        }
        if let Some(socket) = self.socket.take() {
            socket.close().await;
        }
        (self.tables, self.policy_tables, self.links) = (None, None, None);
        if let Some(datapath) = self.datapath.take() {
            keep_first_error(&mut outcome, detach(datapath, &self.options.pin_dir()).await);
        }
        let former_cgroup = std::mem::take(&mut self.former_cgroup);
        keep_first_error(&mut outcome, self.cgroups.join_unified(&former_cgroup, 0).context("leave the node's cgroup"));
        if unknown {
            let state_dir = &self.options.state_dir;
            keep_first_error(
                &mut outcome,
                skep_cri::kill_all(state_dir, &cgroup).context("remove what is left of containers"),
            );
        }
        keep_first_error(
            &mut outcome,
            self.cgroups.kill(&cgroup).context("kill the remaining processes in the node's cgroup"),
        );
        keep_first_error(&mut outcome, self.cgroups.remove(&cgroup).context("remove the node's cgroup"));
        outcome
    }
}

/// After a restart of the host, a runtime outside may come later than the node.
async fn wait_for_runtime(socket: &Path, driver: CgroupDriver) -> Result<Client> {
    let client = Client::connect(socket)?;
    while let Err(error) = client.version(v1::VersionRequest::default()).await {
        tracing::warn!(?socket, %error, "waiting for the container runtime");
        tokio::time::sleep(RUNTIME_RETRY).await;
    }
    // Runtimes from before KEP-4033 do not tell.
    let told = client.runtime_config(v1::RuntimeConfigRequest {}).await.ok().and_then(|config| config.linux);
    let told = told.map_or(driver, |linux| match linux.cgroup_driver() {
        v1::CgroupDriver::Systemd => CgroupDriver::Systemd,
        v1::CgroupDriver::Cgroupfs => CgroupDriver::Cgroupfs,
    });
    ensure!(
        told == driver,
        "the runtime uses another cgroup driver: start the node with --cgroup-driver {}",
        told.name()
    );
    Ok(client)
}

/// Closes a datapath and removes it from the kernel.
///
/// # Errors
/// It is still in use, or a pinned object cannot be removed.
pub(crate) async fn detach(datapath: Arc<Datapath>, pin_dir: &Path) -> Result<()> {
    drop(datapath);
    let began = Instant::now();
    loop {
        match skep_bpf::detach_all(pin_dir) {
            // The last connection may hold it for a moment.
            Err(skep_bpf::Error::Busy { .. }) if began.elapsed() < DATAPATH_TIMEOUT => {
                tokio::time::sleep(DATAPATH_INTERVAL).await;
            }
            ended => return ended.context("detach the datapath"),
        }
    }
}

fn keep_first_error(outcome: &mut Result<()>, next: Result<()>) {
    match (outcome.is_ok(), next) {
        (true, next) => *outcome = next,
        (false, Err(error)) => tracing::warn!(error = format!("{error:#}"), "another part did not stop cleanly"),
        (false, Ok(())) => {}
    }
}

/// The caller's cgroup in cgroup2, from the root of the hierarchy.
fn own_cgroup() -> Result<String> {
    let text = std::fs::read_to_string("/proc/self/cgroup").context("read /proc/self/cgroup")?;
    let own =
        text.lines().find_map(|line| line.strip_prefix("0::")).context("/proc/self/cgroup has no line of cgroup2")?;
    Ok(own.to_owned())
}

/// Stops every container with SIGTERM, then every sandbox, so that each sandbox releases its
/// network.
async fn stop_sandboxes(client: &Client) -> Result<()> {
    let stop = async {
        let containers = client.list_containers(v1::ListContainersRequest::default()).await?.containers;
        let containers = futures::stream::iter(containers).map(|container| async move {
            let request = v1::StopContainerRequest { container_id: container.id, timeout: CONTAINER_GRACE_S };
            client.stop_container(request).await
        });
        // A container that does not stop ends with its sandbox.
        containers.buffer_unordered(SANDBOXES_AT_ONCE).for_each(|_| std::future::ready(())).await;
        let sandboxes = client.list_pod_sandbox(v1::ListPodSandboxRequest::default()).await?.items;
        let sandboxes = futures::stream::iter(sandboxes).map(|sandbox| async move {
            let pod_sandbox_id = sandbox.id;
            client.stop_pod_sandbox(v1::StopPodSandboxRequest { pod_sandbox_id: pod_sandbox_id.clone() }).await?;
            client.remove_pod_sandbox(v1::RemovePodSandboxRequest { pod_sandbox_id }).await
        });
        let mut ends = std::pin::pin!(sandboxes.buffer_unordered(SANDBOXES_AT_ONCE));
        let mut outcome = Ok(());
        while let Some(ended) = ends.next().await {
            outcome = outcome.and(ended.map(|_| ()));
        }
        outcome
    };
    let stopped = tokio::time::timeout(SANDBOXES_TIMEOUT, stop).await.context("pods did not end in time")?;
    stopped.context("stop pods")
}
