//! The node's own containerd: starts, adopts, supervises and stops it.

mod config;
mod images;
mod launch;
mod mirrors;
mod shims;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

pub use self::images::import_image;
use self::launch::Launch;
use crate::cgroup::{CgroupError, Cgroups};
use crate::client::{self, Client};
use crate::process::Process;
use crate::v1;

/// A containerd that was already running, and does not answer within this time, is replaced.
const ADOPT_TIMEOUT: Duration = Duration::from_secs(30);
/// After a power failure, containerd first cleans up every container. A restart only delays that.
const START_TIMEOUT: Duration = Duration::from_mins(5);
const READY_INTERVAL: Duration = Duration::from_millis(50);
const STOP_GRACE: Duration = Duration::from_secs(10);
const BACKOFF_MIN: Duration = Duration::from_millis(200);
const BACKOFF_MAX: Duration = Duration::from_secs(30);
const LOG_CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// After this much uptime, the restart backoff is reset.
const HEALTHY_AFTER: Duration = Duration::from_secs(60);

/// containerd's paths and settings.
#[derive(Debug, Clone)]
pub struct Options {
    /// The node's directory. `containerd/` and `run/containerd.sock` are created in it.
    pub state_dir: PathBuf,
    /// The node's cgroup, from the root of each hierarchy, such as `/skep-NAME`.
    pub cgroup: String,
    /// The path by which containerd reaches `containerd/state`, where it mounts containers' files.
    pub mounts_dir: PathBuf,
    /// The directory of the CNI plugins.
    pub cni_bin_dir: PathBuf,
    /// The directory of the CNI configuration.
    pub cni_conf_dir: PathBuf,
    /// Whether the pods' network namespaces are mounted in `/var/run/netns`, where CNI add-ons look
    /// for them. Otherwise they are in the state directory.
    pub has_host_netns_dir: bool,
    /// The image of the pause container, which holds a pod's namespaces.
    pub sandbox_image: String,
    /// Variables that override the inherited ones. A change restarts containerd.
    pub environment: BTreeMap<String, String>,
    /// The snapshotter, normally `overlayfs`.
    pub snapshotter: String,
    /// RuntimeClass handlers besides `runc`, each with a runc-compatible binary.
    pub handlers: BTreeMap<String, PathBuf>,
    /// Registries, each with a mirror URL. Mirrors are tried in order, before the registry.
    pub mirrors: Vec<(String, String)>,
}

impl Options {
    /// The default settings for a node with this state directory.
    #[must_use]
    pub fn new(state_dir: &Path, cgroup: &str, sandbox_image: &str) -> Self {
        Options {
            state_dir: state_dir.to_owned(),
            cgroup: cgroup.to_owned(),
            mounts_dir: state_dir.join("containerd/state"),
            cni_bin_dir: state_dir.join("cni/bin"),
            cni_conf_dir: state_dir.join("cni/net.d"),
            has_host_netns_dir: false,
            sandbox_image: sandbox_image.to_owned(),
            environment: BTreeMap::new(),
            snapshotter: "overlayfs".to_owned(),
            handlers: BTreeMap::new(),
            mirrors: Vec::new(),
        }
    }

    /// The path of containerd's CRI socket.
    #[must_use]
    pub fn socket(&self) -> PathBuf {
        self.state_dir.join("run/containerd.sock")
    }
}

/// Why containerd could not be started or used.
#[derive(Debug, thiserror::Error)]
pub enum ContainerdError {
    /// A binary is not installed.
    #[error("{binary} is not installed: apt-get install containerd runc")]
    Missing {
        /// The binary's name.
        binary: &'static str,
    },
    /// The state directory's path is too long.
    #[error("{path:?} is too long for a unix socket: choose a shorter state directory")]
    SocketPath {
        /// The socket's path.
        path: PathBuf,
    },
    /// A file could not be used.
    #[error("containerd's {path:?}")]
    File {
        /// The file or directory.
        path: PathBuf,
        /// The system's error.
        source: std::io::Error,
    },
    /// The process did not start, or could not be signalled.
    #[error("containerd's process")]
    Process(#[source] std::io::Error),
    /// containerd started, but did not become ready.
    #[error("containerd did not become ready ({reason}); its log {log:?} ends with: {tail}")]
    NotReady {
        /// The cause.
        reason: String,
        /// The path of its log.
        log: PathBuf,
        /// The last lines of its log.
        tail: String,
    },
    /// The cgroup for containerd could not be created.
    #[error("containerd's cgroup")]
    Cgroup(#[from] CgroupError),
    /// containerd refused to import an image file.
    #[error("import of image {path:?}: {reason}")]
    Import {
        /// The file.
        path: PathBuf,
        /// The output of `ctr`.
        reason: String,
    },
    /// A CRI call failed.
    #[error("containerd's CRI")]
    Cri(#[from] client::Error),
}

/// A running containerd, supervised until [`Containerd::stop`] or [`Containerd::release`]. Dropping
/// it releases it.
#[derive(Debug)]
pub struct Containerd {
    launch: Arc<Launch>,
    current: Arc<Mutex<Arc<Process>>>,
    client: Client,
    adopted: bool,
    supervisor: JoinHandle<()>,
}

impl Containerd {
    /// Adopts the containerd that an earlier daemon started in the same directory, if it is running
    /// with the same settings. Otherwise starts a new one. Containers survive both. Returns when
    /// CRI answers. containerd inherits the caller's namespaces.
    ///
    /// # Errors
    /// A binary is missing, a directory is not writable, or containerd does not become ready.
    pub async fn start(options: Options) -> Result<Self, ContainerdError> {
        let launch = Arc::new(Launch::prepare(options)?);
        let client = Client::connect(launch.socket())?;
        let (process, adopted) = match adopt(&launch, &client).await? {
            Some(process) => (process, true),
            None => (start_and_wait(&launch, &client).await?, false),
        };
        tracing::info!(
            pid = process.pid(),
            adopted,
            socket = ?launch.socket(),
            "containerd is ready"
        );
        let current = Arc::new(Mutex::new(Arc::new(process)));
        let supervisor = tokio::spawn(supervise(
            Arc::clone(&launch),
            Arc::clone(&current),
            client.clone(),
        ));
        Ok(Containerd {
            launch,
            current,
            client,
            adopted,
            supervisor,
        })
    }

    /// A client for this containerd.
    #[must_use]
    pub fn client(&self) -> Client {
        self.client.clone()
    }

    /// The path of its CRI socket.
    #[must_use]
    pub fn socket(&self) -> &Path {
        self.launch.socket()
    }

    /// Whether an earlier daemon started it.
    #[must_use]
    pub fn adopted(&self) -> bool {
        self.adopted
    }

    /// The pid of its current process.
    #[must_use]
    pub fn pid(&self) -> i32 {
        self.current.lock().pid()
    }

    /// Stops supervising it and leaves it running for the next daemon.
    pub fn release(self) {
        self.supervisor.abort();
    }

    /// Stops containerd, its shims and all remaining containers.
    ///
    /// # Errors
    /// Some processes do not exit.
    pub async fn stop(mut self) -> Result<(), ContainerdError> {
        self.supervisor.abort();
        // Waits for the supervisor, so that it cannot restart containerd after this.
        let _ = (&mut self.supervisor).await;
        let process = Arc::clone(&self.current.lock());
        let launch = Arc::clone(&self.launch);
        let end = move || {
            process
                .terminate(STOP_GRACE)
                .map_err(ContainerdError::Process)?;
            launch.end_containers()
        };
        tokio::task::spawn_blocking(end)
            .await
            .map_err(|error| ContainerdError::Process(error.into()))?
    }

    /// Imports an image archive (an OCI layout or the output of `docker save`), and waits until CRI
    /// lists it.
    ///
    /// # Returns
    /// The names of the images in the archive.
    ///
    /// # Errors
    /// containerd refuses the file, or the file names no image.
    pub async fn import_image(&self, path: &Path) -> Result<Vec<String>, ContainerdError> {
        import_image(self.socket(), self.launch.snapshotter(), path).await
    }

    /// The names of all images in containerd.
    ///
    /// # Errors
    /// The CRI call fails.
    pub async fn list_images(&self) -> Result<Vec<String>, ContainerdError> {
        let answer = self
            .client
            .list_images(v1::ListImagesRequest::default())
            .await?;
        let mut names: Vec<String> = answer
            .images
            .into_iter()
            .flat_map(|image| image.repo_tags)
            .collect();
        names.sort();
        Ok(names)
    }
}

impl Drop for Containerd {
    fn drop(&mut self) {
        self.supervisor.abort();
    }
}

/// Returns the running containerd if it has the same settings. A containerd with other settings is
/// stopped first, because two cannot share a directory.
async fn adopt(launch: &Arc<Launch>, client: &Client) -> Result<Option<Process>, ContainerdError> {
    let Some(process) = launch.recorded()? else {
        return Ok(None);
    };
    if launch.config_is_current() {
        match wait_ready(launch, client, &process, ADOPT_TIMEOUT).await {
            Ok(()) => return Ok(Some(process)),
            Err(error) => {
                tracing::warn!(
                    pid = process.pid(),
                    %error,
                    "replacing the containerd of an earlier daemon"
                );
            }
        }
    }
    tokio::task::spawn_blocking(move || process.terminate(STOP_GRACE))
        .await
        .map_err(|error| ContainerdError::Process(error.into()))?
        .map_err(ContainerdError::Process)?;
    Ok(None)
}

async fn start_and_wait(launch: &Launch, client: &Client) -> Result<Process, ContainerdError> {
    launch.write_config()?;
    let process = launch.spawn()?;
    if let Err(error) = wait_ready(launch, client, &process, START_TIMEOUT).await {
        let _ = process.terminate(STOP_GRACE);
        return Err(error);
    }
    Ok(process)
}

async fn wait_ready(
    launch: &Launch,
    client: &Client,
    process: &Process,
    timeout: Duration,
) -> Result<(), ContainerdError> {
    let not_ready = |reason: String| ContainerdError::NotReady {
        reason,
        log: launch.log_path().to_owned(),
        tail: launch.log_tail(),
    };
    let began = Instant::now();
    loop {
        let answer = tokio::select! {
            ended = process.exited() => {
                ended.map_err(ContainerdError::Process)?;
                return Err(not_ready("it exited".to_owned()));
            }
            answer = client.version(v1::VersionRequest::default()) => answer,
        };
        match answer {
            Ok(_) => return Ok(()),
            Err(error) if began.elapsed() > timeout => return Err(not_ready(error.to_string())),
            Err(_) => tokio::time::sleep(READY_INTERVAL).await,
        }
    }
}

/// Restarts containerd whenever it exits. The task ends when its [`Containerd`] is dropped.
async fn supervise(launch: Arc<Launch>, current: Arc<Mutex<Arc<Process>>>, client: Client) {
    skep_supervisor::supervise("containerd", &CancellationToken::new(), || {
        keep_running(&launch, &current, &client)
    })
    .await;
}

async fn keep_running(launch: &Launch, current: &Mutex<Arc<Process>>, client: &Client) {
    let mut backoff = BACKOFF_MIN;
    loop {
        let process = Arc::clone(&current.lock());
        let began = Instant::now();
        let exited = tokio::select! {
            exited = process.exited() => exited,
            never = rotate_log(launch.log_path()) => match never {},
            never = shims::remove_orphans_forever(launch, client) => match never {},
        };
        if let Err(error) = exited {
            tracing::error!(%error, "failed to wait for containerd to exit");
            return;
        }
        tracing::warn!(
            pid = process.pid(),
            tail = launch.log_tail(),
            "containerd exited; restarting it"
        );
        if began.elapsed() > HEALTHY_AFTER {
            backoff = BACKOFF_MIN;
        }
        loop {
            tokio::time::sleep(backoff).await;
            backoff = backoff.saturating_mul(2).min(BACKOFF_MAX);
            match launch.spawn() {
                Ok(process) => {
                    *current.lock() = Arc::new(process);
                    break;
                }
                Err(error) => {
                    tracing::error!(
                        error = &error as &dyn std::error::Error,
                        "failed to start containerd; retrying"
                    );
                }
            }
        }
    }
}

async fn rotate_log(log: &Path) -> std::convert::Infallible {
    loop {
        let path = log.to_owned();
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || launch::rotate_log(&path)).await
        {
            tracing::warn!(?log, %error, "failed to rotate containerd's log");
        }
        tokio::time::sleep(LOG_CHECK_INTERVAL).await;
    }
}

/// Stops the containerd recorded in `state_dir`, kills every process in the node's cgroup, and
/// removes their mounts, sockets, namespaces and cgroups. Keeps containerd's own directory. Use it
/// for a node whose daemon is dead. The caller is not killed, even if it is in the cgroup.
///
/// # Errors
/// Some processes do not exit, or something cannot be removed.
pub fn kill_all(state_dir: &Path, cgroup: &str) -> Result<(), ContainerdError> {
    if let Some(process) = launch::recorded(state_dir)? {
        process
            .terminate(STOP_GRACE)
            .map_err(ContainerdError::Process)?;
    }
    let cgroups = Cgroups::detect()?;
    cgroups.kill(cgroup)?;
    launch::unmount_and_remove_sockets(state_dir)?;
    cgroups.remove(cgroup)?;
    Ok(())
}

/// Does what [`kill_all`] does, then removes containerd's directory with its images and logs.
///
/// # Errors
/// As for [`kill_all`].
pub fn clean(state_dir: &Path, cgroup: &str) -> Result<(), ContainerdError> {
    kill_all(state_dir, cgroup)?;
    launch::remove_dir(state_dir)
}
