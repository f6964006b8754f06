use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::sync::{Arc, OnceLock};

use anyhow::{Context as _, ensure};
use k8s_openapi::api::core::v1::{Node, Pod};
use parking_lot::Mutex;
use skep_cri::{Cgroups, v1};
use skep_informer::{Feed, Informer};
use skep_resolvconf::ResolvConf;
use skep_supervisor::supervise;
use tokio::net::TcpListener;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::allocation::Allocations;
use crate::cache::Cache;
use crate::config::{MemoryPolicy, all_pods_resources};
use crate::context::{Context, SharedContext};
use crate::csi::Drivers;
use crate::devices::{self, Devices};
use crate::env::{self, Services};
use crate::event::Recorder;
use crate::eviction::{self, Pressures};
use crate::host_ports::HostPorts;
use crate::image::{Providers, Pulls};
use crate::kubelet_dir::Sockets;
use crate::locks::Locks;
use crate::node::{
    self, MachineInfo, PodCidrTaken, StatusReporter, allocatable, keep_lease, unreserved,
    watch_presence,
};
use crate::options::{CredentialProviders, Options};
use crate::pod::{Backoffs, Mirrors, PodWorkers, RUNTIME_NAME, ensure_cgroup};
use crate::probe::ProbeCounts;
use crate::stats::Stats;
use crate::userns::IdRanges;
use crate::volume::{Measurements, PodCertificates, TrustBundles};
use crate::watches::Watches;
use crate::{log, plugins, qos, rotation, server, shutdown, volume};

/// Runs the kubelet until `stop`, with its own watches. Containers keep running when it exits, and
/// the next kubelet adopts them.
///
/// # Errors
/// The options cannot be used: a directory cannot be created, a port is taken, there is no cgroup2.
/// Later failures are retried, and the status of the node and its pods reports them.
pub async fn run(
    options: Options,
    client: kube::Client,
    stop: CancellationToken,
) -> anyhow::Result<()> {
    let watches = Watches::open(&client, &options.node_name);
    run_with(options, client, watches, stop).await
}

/// As [`run`], with the given watches.
///
/// # Errors
/// As [`run`].
pub async fn run_with(
    options: Options,
    client: kube::Client,
    watches: Watches,
    stop: CancellationToken,
) -> anyhow::Result<()> {
    ensure!(
        options.root_dir.is_absolute(),
        "root_dir {} is not absolute",
        options.root_dir.display()
    );
    // Pod Secrets and logs are stored below these, with file modes meant for users in containers.
    let private = ["pods", "plugins", "plugins_registry", "pod-resources"];
    let private = private.map(|dir| options.root_dir.join(dir));
    let private = private.into_iter().chain([options.pod_logs_dir()]);
    let public = [
        options.root_dir.join("device-plugins"),
        options.log_links_dir(),
    ];
    let modes = private.map(|dir| (dir, 0o750));
    for (dir, mode) in modes.chain(public.map(|dir| (dir, 0o755))) {
        let created = std::fs::create_dir_all(&dir)
            .and_then(|()| std::fs::set_permissions(&dir, Permissions::from_mode(mode)));
        created.with_context(|| format!("cannot create {}", dir.display()))?;
    }
    // CSI drivers in pods mount volumes there.
    for dir in ["pods", "plugins"].map(|dir| options.root_dir.join(dir)) {
        if let Err(error) = skep_cri::make_shared(&dir) {
            tracing::warn!(
                %error,
                dir = %dir.display(),
                "failed to make the mount shared; bidirectional mount propagation is unavailable"
            );
        }
    }
    let listener = match &options.tls {
        None => None,
        Some(_) => {
            let address = (options.node_ip, options.kubelet_port);
            Some(
                TcpListener::bind(address)
                    .await
                    .with_context(|| format!("cannot listen on {address:?}"))?,
            )
        }
    };
    let port = match &listener {
        None => 0,
        Some(listener) => i32::from(listener.local_addr().context("listening socket")?.port()),
    };
    let machine = MachineInfo::read(&options.root_dir);
    let stop = stop.child_token();
    let _guard = stop.clone().drop_guard();
    let recorder = Recorder::spawn(client.clone(), &options.node_name, stop.clone());
    let uid = watch::Sender::new(String::new());
    let cache = Cache::open(&options.cache_parent, client.clone(), stop.clone())
        .context("open the cache of API objects")?;
    let context = context(options, client, recorder, cache, &machine, uid.subscribe())?;
    let _end_device_lists = context.devices.plugins.stop.clone().drop_guard();
    let mut tasks = Tasks {
        set: JoinSet::new(),
        context: context.clone(),
        stop: stop.clone(),
    };
    let Watches {
        pods: pod_feed,
        services,
        node: node_feed,
    } = watches;
    tasks.spawn("service-links", move |context, stop| {
        let events = services();
        stop.run_until_cancelled_owned(async move { context.services.follow(events).await })
    });
    enforce_reservations(&context, &machine)?;
    configure_runtime(&context).await;
    let pods = PodWorkers::new(context.clone());
    tasks.spawn_for_pods(&pods, pod_feed);

    let node = tokio::select! {
        node = node::register(&context.client, &context.options, &machine) => node?,
        () = stop.cancelled() => return Ok(()),
    };
    uid.send_replace(node.metadata.uid.clone().unwrap_or_default());
    tracing::info!(node = context.options.node_name, port, "node registered");
    let gone = Arc::new(Notify::new());
    let (sees, seen) = watch::channel(None);
    let missing = Arc::clone(&gone);
    tasks.spawn("node-presence", move |_, stop| {
        watch_presence(node_feed.events(), missing.clone(), sees.clone(), stop)
    });
    tasks.spawn_for_node(&pods);
    if let (Some(listener), Some(tls)) = (listener, context.options.tls.clone()) {
        let listener = listener.into_std().context("listening socket")?;
        tasks.spawn("kubelet-server", move |context, stop| {
            let listener = listener.try_clone().and_then(TcpListener::from_std);
            let tls = tls.clone();
            let pods = pods.clone();
            async move {
                match listener {
                    Ok(listener) => server::run(listener, tls, context, pods, stop).await,
                    Err(error) => {
                        tracing::error!(%error, "failed to duplicate the listening socket");
                    }
                }
            }
        });
    }
    let reporter = tokio::sync::Mutex::new(StatusReporter {
        context,
        machine,
        node,
        port,
        gone,
        seen,
        uid,
    });
    let failure = OnceLock::new();
    supervise("node-status", &stop, || async {
        if let Err(error) = reporter.lock().await.run(stop.clone()).await {
            failure.get_or_init(|| error);
            stop.cancel();
        }
    })
    .await;
    tasks.set.join_all().await;
    failure
        .into_inner()
        .map_or(Ok(()), |error| Err(error.into()))
}

/// The kubelet's loops. Each is restarted if it panics or ends before `stop`.
struct Tasks {
    set: JoinSet<()>,
    context: SharedContext,
    stop: CancellationToken,
}

impl Tasks {
    fn spawn<F: Future + Send>(
        &mut self,
        name: &'static str,
        start: impl Fn(SharedContext, CancellationToken) -> F + Send + Sync + 'static,
    ) {
        let context = self.context.clone();
        let stop = self.stop.clone();
        self.set.spawn(async move {
            supervise(name, &stop, || start(context.clone(), stop.clone())).await;
        });
    }

    /// The loops that pods need without the API, which run before the node is registered.
    fn spawn_for_pods(&mut self, pods: &PodWorkers, feed: Feed<Pod>) {
        self.spawn("shared-cpus", |context, stop| async move {
            // This loop only runs with the static CPU policy.
            stop.run_until_cancelled(devices::cpus::reconcile(context))
                .await;
            stop.cancelled().await;
        });
        self.spawn("qos-cgroups", |context, stop| {
            stop.run_until_cancelled_owned(qos::run(context))
        });
        let workers = pods.clone();
        self.spawn("pods", move |context, stop| {
            // Containers get environment variables for Services. Without the first list, these
            // would be missing.
            let ready = async move {
                context.services.synced().await;
                // The sender lives as long as the kubelet.
                let _ended = context
                    .node_uid
                    .clone()
                    .wait_for(|uid| !uid.is_empty())
                    .await
                    .is_err();
            };
            workers.clone().run(feed.events(), ready, stop)
        });
        self.spawn("device-plugins", devices::plugin::serve);
        let listed = pods.clone();
        self.spawn("pod-resources", move |context, stop| {
            devices::pod_resources::serve(context, listed.clone(), stop)
        });
        self.spawn("cache", |context, stop| {
            stop.run_until_cancelled_owned(
                async move { context.cache.save(&context.services).await },
            )
        });
        self.spawn("plugin-registration", plugins::run);
        let [rotated, evicted, pods] = [(); 3].map(|()| pods.clone());
        self.spawn("log-rotation", move |context, stop| {
            log::rotate(context, rotated.clone(), stop)
        });
        self.spawn("eviction", move |context, stop| {
            eviction::run(context, evicted.clone(), stop)
        });
        self.spawn("shutdown", move |context, stop| {
            shutdown::run(context, pods.clone(), stop)
        });
    }

    fn spawn_for_node(&mut self, pods: &PodWorkers) {
        self.spawn("node-lease", |context, stop| {
            keep_lease(context.clone(), context.node_uid.clone(), stop)
        });
        self.spawn("volume-release", volume::release_volumes);
        let with_tokens = pods.clone();
        self.spawn("ca-rotation", move |context, stop| {
            stop.run_until_cancelled_owned(rotation::report(context, with_tokens.clone()))
        });
    }
}

/// Registers the Node, or adopts an existing one, and returns it. For callers that need the Node
/// before the runtime starts; [`run`] registers it again.
///
/// # Errors
/// The pod CIDR in the options belongs to another node.
pub async fn register(options: &Options, client: &kube::Client) -> Result<Node, PodCidrTaken> {
    node::register(client, options, &MachineInfo::read(&options.root_dir)).await
}

fn context(
    options: Options,
    client: kube::Client,
    recorder: Recorder,
    cache: Cache,
    machine: &MachineInfo,
    node_uid: watch::Receiver<String>,
) -> anyhow::Result<SharedContext> {
    let cri = skep_cri::Client::connect(&options.cri_socket)?;
    let resolv = std::fs::read_to_string(&options.resolv_conf).unwrap_or_default();
    let cgroups = Cgroups::detect()?;
    let memory = memory_policy(&options, &cgroups, machine)?;
    Ok(Arc::new(Context {
        cri,
        trust_bundles: TrustBundles::new(client.clone()),
        pod_certificates: PodCertificates::default(),
        client,
        recorder,
        cache,
        services: Services::new(Informer::new()),
        cgroups,
        host: machine.host(memory),
        host_dns: ResolvConf::parse(&resolv),
        drivers: Drivers::default(),
        sockets: Sockets::open(&options.root_dir).context("open the kubelet's directory")?,
        devices: Devices::open(&options).context("read device allocations")?,
        id_ranges: IdRanges::open(&options.root_dir).context("read user ID allocations")?,
        creating: Locks::default(),
        mounting: Locks::default(),
        measurements: Measurements::default(),
        allocations: Allocations::new(
            &allocatable(&options, machine),
            options.resources.has_static_cpus,
        ),
        host_ports: HostPorts::default(),
        pressures: Pressures::default(),
        node_uid,
        mirrors: Mirrors::default(),
        node: env::NodeInfo {
            ips: options.node_ips(),
            allocatable: allocatable(&options, machine),
        },
        probe_counts: ProbeCounts::default(),
        stats: Stats::new(machine.clone()),
        pulls: Pulls::open(&options).context("read image pull records")?,
        providers: match &options.credential_providers {
            Some(CredentialProviders { config, dir }) => Providers::open(config, dir)?,
            None => Providers::default(),
        },
        image_backoffs: Mutex::new(Backoffs::default()),
        options,
    }))
}

fn memory_policy(
    options: &Options,
    cgroups: &Cgroups,
    machine: &MachineInfo,
) -> anyhow::Result<MemoryPolicy> {
    let wanted = options.resources;
    let pods = options.pods_cgroup();
    cgroups.ensure(&pods)?;
    let has = |file: &str| cgroups.unified().dir(&pods).join(file).exists();
    ensure!(
        !wanted.has_swap || has("memory.swap.max"),
        "swap for pods needs the memory controller in cgroup2"
    );
    ensure!(
        !wanted.has_memory_qos || has("memory.high"),
        "memory QoS needs the memory controller in cgroup2"
    );
    Ok(MemoryPolicy {
        swap_bytes: has("memory.swap.max").then_some(if wanted.has_swap {
            machine.swap_bytes
        } else {
            0
        }),
        has_oom_group: has("memory.oom.group"),
        page_bytes: nix::unistd::sysconf(nix::unistd::SysconfVar::PAGE_SIZE)?.unwrap_or_default(),
        throttled_below: wanted
            .has_memory_qos
            .then(|| unreserved(options, machine).memory),
    })
}

/// Limits the pods' cgroup to the unreserved resources.
fn enforce_reservations(context: &Context, machine: &MachineInfo) -> anyhow::Result<()> {
    let limits = all_pods_resources(unreserved(&context.options, machine));
    ensure!(
        limits.memory_limit_in_bytes > 0,
        "all of the machine's memory is reserved: none is left for pods"
    );
    // If the pods already use more, eviction brings their usage down.
    if let Err(error) = ensure_cgroup(
        &context.cgroups,
        &context.options.pods_cgroup(),
        &limits,
        pids_max(),
    ) {
        tracing::warn!(
            error,
            "failed to set limits on the pods' cgroup; reservations are not enforced"
        );
    }
    Ok(())
}

/// The number of tasks that the kernel allows.
fn pids_max() -> Option<u32> {
    let read = |name: &str| {
        let text = std::fs::read_to_string(format!("/proc/sys/kernel/{name}")).ok()?;
        text.trim().parse().ok()
    };
    ["pid_max", "threads-max"]
        .into_iter()
        .filter_map(read)
        .min()
}

/// Asks the runtime for its name, and sends it the pod CIDR, for network plugins that it configures
/// itself.
async fn configure_runtime(context: &Context) {
    if let Ok(version) = context.cri.version(v1::VersionRequest::default()).await {
        RUNTIME_NAME.get_or_init(|| version.runtime_name);
    }
    if context.options.pod_cidrs.is_empty() {
        return;
    }
    let network_config = Some(v1::NetworkConfig {
        pod_cidr: context.options.pod_cidrs.join(","),
    });
    let request = v1::UpdateRuntimeConfigRequest {
        runtime_config: Some(v1::RuntimeConfig { network_config }),
    };
    if let Err(error) = context.cri.update_runtime_config(request).await {
        tracing::warn!(%error, "failed to send the pod CIDR to the runtime");
    }
}
