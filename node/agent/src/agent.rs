use std::sync::{Arc, Mutex};

use anyhow::{Context as _, ensure};
use k8s_openapi::api::core::v1::Node;
use skep_cri::{Cgroups, v1};
use skep_informer::Informer;
use tokio::net::TcpListener;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::allocation::Allocations;
use crate::config::{HostDns, MemoryPolicy, all_pods_resources};
use crate::context::{Context, SharedContext};
use crate::csi::Drivers;
use crate::devices::{self, Devices};
use crate::env::{self, Services};
use crate::event::Recorder;
use crate::eviction::{self, Pressures};
use crate::host_ports::HostPorts;
use crate::image::{Providers, Pulls};
use crate::kubelet_dir::Sockets;
use crate::node::{
    self, MachineInfo, PodCidrTaken, StatusReporter, allocatable, keep_lease, unreserved, watch_presence,
};
use crate::options::{CredentialProviders, Options};
use crate::pod::{Backoffs, Mirrors, PodWorkers, RUNTIME_NAME, ensure_cgroup};
use crate::probe::ProbeCounts;
use crate::userns::IdRanges;
use crate::volume::Questions;
use crate::watches::Watches;
use crate::{log, plugins, server, shutdown, volume};

/// Runs the agent until `stop`, with watches of its own. Containers keep running when it ends, and
/// the next agent adopts them.
///
/// # Errors
/// The options cannot be used: a directory cannot be created, a port is taken, there is no cgroup2.
/// Later failures are retried, and the status of the node and its pods reports them.
pub async fn run(options: Options, client: kube::Client, stop: CancellationToken) -> anyhow::Result<()> {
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
    ensure!(options.root_dir.is_absolute(), "root_dir {} is not absolute", options.root_dir.display());
    for dir in ["pods", "logs/pods", "plugins", "plugins_registry"] {
        let dir = options.root_dir.join(dir);
        std::fs::create_dir_all(&dir).with_context(|| format!("cannot make {}", dir.display()))?;
    }
    // CSI drivers in pods mount volumes there.
    for dir in ["pods", "plugins"].map(|dir| options.root_dir.join(dir)) {
        if let Err(error) = skep_cri::make_shared(&dir) {
            tracing::warn!(%error, dir = %dir.display(), "containers cannot pass mounts on to the node");
        }
    }
    let listener = match &options.tls {
        None => None,
        Some(_) => {
            let address = (options.node_ip, options.kubelet_port);
            Some(TcpListener::bind(address).await.with_context(|| format!("cannot listen on {address:?}"))?)
        }
    };
    let port = match &listener {
        None => 0,
        Some(listener) => i32::from(listener.local_addr().context("listening socket")?.port()),
    };
    let machine = MachineInfo::read(&options.root_dir);
    let mut tasks = JoinSet::new();
    let stop = stop.child_token();
    let _guard = stop.clone().drop_guard();
    let recorder = Recorder::spawn(client.clone(), &options.node_name, stop.clone());
    let uid = watch::Sender::new(String::new());
    let services = Services::new(Informer::new());
    let context = context(options, client, recorder, services, &machine, uid.subscribe())?;
    let (follower, ends) = (context.clone(), stop.clone());
    tasks.spawn(async move {
        ends.run_until_cancelled(follower.services.follow(watches.services)).await;
    });
    enforce_reservations(&context, &machine)?;
    configure_runtime(&context).await;
    let (shares, ends) = (devices::cpus::reconcile(context.clone()), stop.clone());
    tasks.spawn(async move { ends.run_until_cancelled(shares).await.unwrap_or(()) });
    // Containers get environment variables for Services. Without the first list, these would be
    // missing.
    let (synced, mut registered) = (context.clone(), uid.subscribe());
    let ready = async move {
        synced.services.synced().await;
        // The sender lives as long as the agent.
        let _ended = registered.wait_for(|uid| !uid.is_empty()).await;
    };
    let pods = PodWorkers::new(context.clone());
    let workers = tokio::spawn(pods.clone().run(watches.pods, ready, stop.clone()));
    tasks.spawn(devices::plugin::serve(context.clone(), stop.clone()));
    tasks.spawn(shutdown::run(context.clone(), pods.clone(), stop.clone()));

    let node = tokio::select! {
        node = node::register(&context.client, &context.options, &machine) => node?,
        () = stop.cancelled() => return Ok(()),
    };
    uid.send_replace(node.metadata.uid.clone().unwrap_or_default());
    let gone = Arc::new(Notify::new());
    tracing::info!(node = context.options.node_name, port, "node registered");
    tasks.spawn(keep_lease(context.clone(), uid.subscribe(), stop.clone()));
    let (sees, seen) = watch::channel(None);
    tasks.spawn(watch_presence(watches.node, Arc::clone(&gone), sees, stop.clone()));
    tasks.spawn(plugins::run(context.clone(), stop.clone()));
    tasks.spawn(volume::release_volumes(context.clone(), stop.clone()));
    let reporter = StatusReporter { context: context.clone(), machine, node, port, gone, seen, uid };
    let (reports, ends) = (stop.clone(), stop.clone());
    let mut reporter = tokio::spawn(async move {
        let outcome = reporter.run(reports).await;
        ends.cancel();
        outcome
    });
    tasks.spawn(log::rotate(context.clone(), pods.clone(), stop.clone()));
    tasks.spawn(eviction::run(context.clone(), pods.clone(), stop.clone()));
    if let (Some(listener), Some(tls)) = (listener, context.options.tls.clone()) {
        tasks.spawn(server::run(listener, tls, context.clone(), pods.clone(), stop.clone()));
    }
    workers.await.context("the pod workers panicked")?;
    stop.cancel();
    while tasks.join_next().await.is_some() {}
    let reported = (&mut reporter).await.context("the status reporter panicked")?;
    reported.map_err(anyhow::Error::from)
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
    services: Services,
    machine: &MachineInfo,
    node_uid: watch::Receiver<String>,
) -> anyhow::Result<SharedContext> {
    let cri = skep_cri::Client::connect(&options.cri_socket)?;
    let resolv = std::fs::read_to_string(&options.resolv_conf).unwrap_or_default();
    let cgroups = Cgroups::detect()?;
    let memory = memory_policy(&options, &cgroups, machine)?;
    Ok(Arc::new(Context {
        cri,
        client,
        recorder,
        services,
        cgroups,
        host: machine.host(memory),
        host_dns: HostDns::parse(&resolv),
        drivers: Drivers::default(),
        sockets: Sockets::open(&options.root_dir).context("open the agent's directory")?,
        devices: Devices::open(&options).context("read which devices pods have")?,
        id_ranges: IdRanges::open(&options.root_dir).context("read which user ids pods have")?,
        questions: Questions::default(),
        allocations: Allocations::new(&allocatable(&options, machine), options.resources.has_static_cpus),
        host_ports: HostPorts::default(),
        pressures: Pressures::default(),
        node_uid,
        mirrors: Mirrors::default(),
        node: env::NodeInfo { ip: options.node_ip, allocatable: allocatable(&options, machine) },
        probe_counts: ProbeCounts::default(),
        pulls: Pulls::open(&options.root_dir).context("read which images were pulled")?,
        providers: match &options.credential_providers {
            Some(CredentialProviders { config, dir }) => Providers::open(config, dir)?,
            None => Providers::default(),
        },
        image_backoffs: Mutex::new(Backoffs::default()),
        options,
    }))
}

fn memory_policy(options: &Options, cgroups: &Cgroups, machine: &MachineInfo) -> anyhow::Result<MemoryPolicy> {
    let (wanted, pods) = (options.resources, options.pods_cgroup());
    cgroups.ensure(&pods)?;
    let has = |file: &str| cgroups.unified().dir(&pods).join(file).exists();
    ensure!(!wanted.has_swap || has("memory.swap.max"), "swap for pods needs the memory controller in cgroup2");
    ensure!(!wanted.has_memory_qos || has("memory.high"), "memory QoS needs the memory controller in cgroup2");
    Ok(MemoryPolicy {
        swap_bytes: has("memory.swap.max").then_some(if wanted.has_swap { machine.swap_bytes } else { 0 }),
        throttled_below: wanted.has_memory_qos.then(|| unreserved(options, machine).memory),
    })
}

/// Limits all pods together to what is not reserved.
fn enforce_reservations(context: &Context, machine: &MachineInfo) -> anyhow::Result<()> {
    let limits = all_pods_resources(unreserved(&context.options, machine));
    ensure!(limits.memory_limit_in_bytes > 0, "all of the machine's memory is reserved: none is left for pods");
    // If the pods use more already, they are evicted by and by.
    if let Err(error) = ensure_cgroup(&context.cgroups, &context.options.pods_cgroup(), &limits, None) {
        tracing::warn!(error, "pods may use what is reserved");
    }
    Ok(())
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
    let network_config = Some(v1::NetworkConfig { pod_cidr: context.options.pod_cidrs.join(",") });
    let request = v1::UpdateRuntimeConfigRequest { runtime_config: Some(v1::RuntimeConfig { network_config }) };
    if let Err(error) = context.cri.update_runtime_config(request).await {
        tracing::warn!(%error, "the runtime refused the pod CIDR");
    }
}
