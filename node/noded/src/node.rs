//! Starts and stops the components of one node.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use futures::StreamExt as _;
use skep_cri::{CgroupDriver, Cgroups, Client, Containerd, PodCgroups, v1};
use skep_network::NodeNetwork;
use skep_observe::InspectService;

use crate::host_paths;
use crate::options::Options;

/// The time between SIGTERM and SIGKILL for containers when the whole node stops.
const CONTAINER_GRACE_S: i64 = 2;
const SANDBOXES_AT_ONCE: usize = 8;
const SANDBOXES_TIMEOUT: Duration = Duration::from_secs(30);
const RUNTIME_RETRY: Duration = Duration::from_secs(1);

/// The running components, in start order.
pub(crate) struct Node {
    options: Options,
    cgroups: Cgroups,
    /// The cgroup in which the process was started. The process returns to it at the end.
    former_cgroup: String,
    pub(crate) network: NodeNetwork,
    pub(crate) inspect: Option<InspectService>,
    /// Images imported from files, and the pause image.
    pub(crate) kept_images: Vec<String>,
    /// Set once the runtime responds.
    cri: Option<Client>,
    containerd: Option<Containerd>,
}

impl Node {
    pub(crate) fn new(options: Options, cgroups: Cgroups) -> Self {
        Node {
            network: NodeNetwork::new(options.network_options()),
            options,
            cgroups,
            former_cgroup: String::new(),
            inspect: None,
            kept_images: Vec::new(),
            cri: None,
            containerd: None,
        }
    }

    /// Starts all components, or adopts those of an earlier daemon. After an error,
    /// [`Node::tear_down`] stops what was started.
    ///
    /// # Errors
    /// A component fails to start.
    pub(crate) async fn start(&mut self, client: &kube::Client) -> Result<()> {
        let began = Instant::now();
        self.enter_cgroup()?;
        let cgroup = if self.options.serve_host {
            String::new()
        } else {
            self.options.cgroup()
        };
        let cgroup = self.cgroups.unified().dir(&cgroup);
        let pods_cgroup = self.cgroups.unified().dir(&self.pods_ancestor());
        self.inspect = Some(self.network.open(client, &cgroup, &pods_cgroup).await?);
        if self.options.host_paths {
            let pods = self.pod_cgroups();
            let is_empty = |cgroup| self.cgroups.processes(cgroup).is_empty();
            let is_idle = is_empty(pods.all()) && is_empty(pods.former());
            host_paths::claim(&self.options, Path::new("/"), is_idle)?;
        } else {
            host_paths::release(&self.options.state_dir, Path::new("/"))?;
        }
        self.start_runtime().await?;
        tracing::info!(
            ms = began.elapsed().as_millis(),
            node = self.options.name,
            "node is up"
        );
        Ok(())
    }

    /// The runtime's socket.
    pub(crate) fn cri_socket(&self) -> PathBuf {
        let outside = self.options.outside_runtime.as_ref();
        outside.map_or_else(
            || self.options.containerd().socket(),
            |runtime| runtime.socket.clone(),
        )
    }

    fn pod_cgroups(&self) -> PodCgroups {
        if self.options.has_root_cgroup() {
            PodCgroups::at_root(&self.options.cgroup())
        } else {
            PodCgroups::below(&self.options.cgroup())
        }
    }

    /// The cgroup by which the datapath tells pods from the host's own containers.
    fn pods_ancestor(&self) -> String {
        if self.options.has_root_cgroup() {
            self.pod_cgroups().all().to_owned()
        } else {
            self.options.cgroup()
        }
    }

    fn enter_cgroup(&mut self) -> Result<()> {
        let cgroup = self.options.cgroup();
        self.former_cgroup = own_cgroup()?;
        // The process was started in the node's own cgroup, which is removed at the end.
        if self.former_cgroup.starts_with(&cgroup) {
            "/".clone_into(&mut self.former_cgroup);
        }
        self.cgroups.ensure(&cgroup)?;
        self.cgroups.ensure(self.pod_cgroups().all())?;
        // Connections of the daemon to Services are translated too.
        self.cgroups.join_unified(&format!("{cgroup}/daemon"), 0)?;
        Ok(())
    }

    async fn start_runtime(&mut self) -> Result<()> {
        let options = self.options.containerd();
        let install = self.options.cni();
        let socket = self.cri_socket();
        let snapshotter = options.snapshotter.clone();
        let binary = std::env::current_exe().context("find the path of this binary")?;
        // An upgrade may have replaced the binary since this process started.
        let binary = if binary.exists() {
            binary
        } else {
            "/proc/self/exe".into()
        };
        install
            .install_plugins(&binary)
            .context("install the CNI plugin")?;
        self.cri = Some(match self.options.outside_runtime {
            Some(_) => wait_for_runtime(&socket, self.options.cgroup_driver).await?,
            None => self
                .containerd
                .insert(Containerd::start(options).await?)
                .client(),
        });
        for image in &self.options.images {
            let names = skep_cri::import_image(&socket, &snapshotter, image).await?;
            tracing::info!(?names, archive = ?image, "images imported");
            self.kept_images.extend(names);
        }
        self.kept_images.push(self.options.sandbox_image.clone());
        install
            .publish(self.options.outside_runtime.is_some())
            .context("write the CNI configuration")
    }

    /// Stops the daemon's components. Pods, their network, the DNS server and containerd keep
    /// running.
    pub(crate) async fn release(&mut self) {
        self.network.release().await;
        if let Some(containerd) = self.containerd.take() {
            containerd.release();
        }
    }

    /// Stops all components, in reverse dependency order.
    ///
    /// # Errors
    /// The first error. The other components are still stopped.
    pub(crate) async fn tear_down(&mut self) -> Result<()> {
        let mut outcome = Ok(());
        let cgroup = self.options.cgroup();
        // The runtime is external, or the start was interrupted: containerd may be running, with
        // containers of an earlier daemon.
        let unknown = self.containerd.is_none();
        if let Some(cri) = self.cri.take() {
            keep_first_error(&mut outcome, stop_sandboxes(&cri).await);
        }
        if let Some(containerd) = self.containerd.take() {
            keep_first_error(
                &mut outcome,
                containerd.stop().await.context("stop containerd"),
            );
        }
        // Closed after the pods end, because containerd needs it to release their network.
        keep_first_error(
            &mut outcome,
            self.options
                .cni()
                .withdraw()
                .context("remove the CNI configuration"),
        );
        self.network
            .tear_down(|next| keep_first_error(&mut outcome, next))
            .await;
        let former_cgroup = std::mem::take(&mut self.former_cgroup);
        keep_first_error(
            &mut outcome,
            self.cgroups
                .join_unified(&former_cgroup, 0)
                .context("leave the node's cgroup"),
        );
        if self.options.host_paths {
            let state_dir = &self.options.state_dir;
            keep_first_error(
                &mut outcome,
                host_paths::end_pods(state_dir, &cgroup, &self.cgroups),
            );
        }
        if unknown {
            let state_dir = &self.options.state_dir;
            keep_first_error(
                &mut outcome,
                skep_cri::kill_all(state_dir, &cgroup).context("remove what is left of containers"),
            );
        }
        keep_first_error(
            &mut outcome,
            self.cgroups
                .kill(&cgroup)
                .context("kill the remaining processes in the node's cgroup"),
        );
        keep_first_error(
            &mut outcome,
            self.cgroups
                .remove(&cgroup)
                .context("remove the node's cgroup"),
        );
        outcome
    }
}

/// After a reboot, an external runtime may start later than the node.
async fn wait_for_runtime(socket: &Path, driver: CgroupDriver) -> Result<Client> {
    let client = Client::connect(socket)?;
    while let Err(error) = client.version(v1::VersionRequest::default()).await {
        tracing::warn!(?socket, %error, "waiting for the container runtime");
        tokio::time::sleep(RUNTIME_RETRY).await;
    }
    // Runtimes that predate KEP-4033 do not report their cgroup driver.
    let told = client
        .runtime_config(v1::RuntimeConfigRequest {})
        .await
        .ok()
        .and_then(|config| config.linux);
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

fn keep_first_error(outcome: &mut Result<()>, next: Result<()>) {
    match (outcome.is_ok(), next) {
        (true, next) => *outcome = next,
        (false, Err(error)) => tracing::warn!(
            error = format!("{error:#}"),
            "failed to stop another component"
        ),
        (false, Ok(())) => {}
    }
}

/// The caller's cgroup in cgroup2, from the root of the hierarchy.
fn own_cgroup() -> Result<String> {
    let text = std::fs::read_to_string("/proc/self/cgroup").context("read /proc/self/cgroup")?;
    let own = text
        .lines()
        .find_map(|line| line.strip_prefix("0::"))
        .context("/proc/self/cgroup has no cgroup2 entry")?;
    Ok(own.to_owned())
}

/// Stops every container with SIGTERM, then every sandbox, so that each sandbox releases its
/// network.
async fn stop_sandboxes(client: &Client) -> Result<()> {
    let stop = async {
        let containers = client
            .list_containers(v1::ListContainersRequest::default())
            .await?
            .containers;
        let containers = futures::stream::iter(containers).map(|container| async move {
            let request = v1::StopContainerRequest {
                container_id: container.id,
                timeout: CONTAINER_GRACE_S,
            };
            client.stop_container(request).await
        });
        // A container that fails to stop is killed with its sandbox.
        containers
            .buffer_unordered(SANDBOXES_AT_ONCE)
            .for_each(|_| std::future::ready(()))
            .await;
        let sandboxes = client
            .list_pod_sandbox(v1::ListPodSandboxRequest::default())
            .await?
            .items;
        let sandboxes = futures::stream::iter(sandboxes).map(|sandbox| async move {
            let pod_sandbox_id = sandbox.id;
            client
                .stop_pod_sandbox(v1::StopPodSandboxRequest {
                    pod_sandbox_id: pod_sandbox_id.clone(),
                })
                .await?;
            client
                .remove_pod_sandbox(v1::RemovePodSandboxRequest { pod_sandbox_id })
                .await
        });
        let mut ends = std::pin::pin!(sandboxes.buffer_unordered(SANDBOXES_AT_ONCE));
        let mut outcome = Ok(());
        while let Some(ended) = ends.next().await {
            outcome = outcome.and(ended.map(|_| ()));
        }
        outcome
    };
    let stopped = tokio::time::timeout(SANDBOXES_TIMEOUT, stop)
        .await
        .context("timed out waiting for pods to stop")?;
    stopped.context("stop pods")
}
