//! The node daemon. It checks the host, then starts, adopts and stops everything that runs on a
//! node.
//!
//! [`run`] registers the Node and waits for its pod CIDR. Then it starts the cgroup, the network
//! and containerd, in this order. Then it runs the kubelet and the loops of [`skep_network`].
//! [`run_network`] runs only the network, and [`run_service_proxy`] only serves Services. [`clean`]
//! removes what a killed node left behind.
//!
//! Invariants: a file lock allows one daemon per state directory. A new daemon adopts the pods, the
//! network and the kernel's tables of the previous one.
//!
//! Tasks: the network's tasks, the local volume driver, the kubelet, the ingress proxy's feeder,
//! the Event writer, and containerd's supervisor. All end before [`run`] returns.

#![forbid(unsafe_code)]
#![cfg_attr(test, allow(clippy::arithmetic_side_effects))]

mod alias;
mod heartbeat;
mod host_paths;
mod inhibitor;
mod kube_proxy;
mod lock;
mod node;
mod options;
mod pod_cidr;
mod preflight;

use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use k8s_openapi::api::core::v1::EventSource;
use kube::runtime::watcher::Config;
use skep_https::{ClusterTrust, ServerTls};
use skep_informer::{Feed, Recorder, SharedWatch};
use skep_netstream::{Replica, Transport};
use skep_network::Watches;
use skep_supervisor::Tasks;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use self::inhibitor::Inhibitor;
use self::lock::Lock;
use self::node::Node;

pub use kube_proxy::remove_kube_proxy;
pub use options::{Options, OutsideRuntime};
pub use skep_cri::CgroupDriver;
pub use skep_ingress::{is_proxy as is_ingress_proxy, proxy_main as ingress_proxy_main};
pub use skep_kubelet::{
    CacheSummary, CredentialProviders, EvictionOptions, ExternalCloud, PullOptions,
    PullVerification, Reserved, ResourceOptions, SecurityOptions, Signal, Threshold,
};
pub use skep_netmodel::{Encryption, RoutingMode, wireguard_ports};
pub use skep_network::{
    DnsSettings, Handover, Mode, NETWORK_READY_REASON, NetworkSettings, PROXY_CONDITION,
    ProxyState, SERVING_LABEL, SWITCH_LABEL, Serve, StandaloneSettings, detach_node,
    dns_server_main, expire_claims, is_dns_server, is_stand_in, remove_chained, remove_wait_device,
    report_ready, stand_by, stand_in_main,
};

/// Checks whether this host can run a node. Changes nothing.
///
/// # Errors
/// The first missing requirement, in one line that says what to do.
pub fn check_host(has_own_runtime: bool) -> Result<()> {
    preflight::check(has_own_runtime).map(|_| ())
}

/// Runs the node until `stop`. The process must be in the node's network namespace. `transport`
/// carries the network stream. `credentials` are the TLS settings of the kubelet's API, and the
/// rotation of keys that they follow.
///
/// # Errors
/// The host lacks a requirement, another daemon runs the node, or a component fails to start or
/// exits early.
pub async fn run(
    mut options: Options,
    (client, transport): (kube::Client, Transport),
    credentials: (ServerTls, watch::Receiver<ClusterTrust>),
    stop: CancellationToken,
) -> Result<()> {
    options.validate()?;
    let cgroups = preflight::check(options.outside_runtime.is_none())?;
    let _lock = Lock::acquire(&options.state_dir)?;
    let heartbeat = heartbeat::while_starting(&options.state_dir, &options.name, &client);
    if options.pod_cidrs.is_empty() {
        let kubelet = kubelet_options(&options, PathBuf::new());
        let file = options.state_dir.join("cni/ranges");
        options.pod_cidrs = tokio::select! {
            () = stop.cancelled() => return Ok(()),
            ranges = pod_cidr::allocated(kubelet, &client, &file) => ranges?,
        };
        options.validate()?;
    }
    skep_outbound::exempt(&options.no_proxy());
    let mut node = Node::new(options.clone(), cgroups);
    // In a graceful shutdown, the other components must outlive the pods.
    let parts = CancellationToken::new();
    let shutdown = CancellationToken::new();
    let mut inhibitor = Inhibitor::start(options.shutdown_stages.values().sum()).await;
    let begin_end = async |inhibitor: &mut Inhibitor| {
        let is_graceful = tokio::select! {
            () = stop.cancelled() => options.teardown && !options.shutdown_stages.is_empty(),
            () = inhibitor.announced() => true,
        };
        if is_graceful { &shutdown } else { &parts }.cancel();
        std::future::pending::<Result<()>>().await
    };
    let started = tokio::select! {
        () = stop.cancelled() => Ok(false),
        started = node.start(&client) => started.map(|()| true),
    };
    drop(heartbeat);
    let served = match started {
        Ok(true) => tokio::select! {
            served = serve(&node, &options, (client, transport), credentials, shutdown.clone(), &parts) => served,
            never = begin_end(&mut inhibitor) => never,
            never = heartbeat::while_serving(&options.state_dir) => match never {},
        },
        Ok(false) => Ok(()),
        Err(error) => Err(error),
    };
    parts.cancel();
    if !options.teardown && !shutdown.is_cancelled() {
        node.release().await;
        return served;
    }
    heartbeat::take_started(&options.state_dir);
    let ended = node.tear_down().await.context("stop the node");
    drop(inhibitor);
    // If the daemon exited now, systemd might restart it.
    if shutdown.is_cancelled() {
        stop.cancelled().await;
    }
    served.and(ended)
}

/// Only serves Services, until `stop`. The process must be in the node's network namespace.
///
/// # Errors
/// The host lacks a requirement, another daemon serves the node, or a component fails to start.
pub async fn run_service_proxy(
    options: Options,
    client: kube::Client,
    stop: CancellationToken,
) -> Result<()> {
    let options = options.network_options();
    options.validate()?;
    preflight::check_kernel_and_user()?;
    let _lock = Lock::acquire(&options.state_dir)?;
    skep_network::run_service_proxy(options, client, stop).await
}

/// Runs only the network, under another kubelet, until `stop`.
///
/// # Errors
/// The host lacks a requirement, another daemon serves the node, or a component fails to start.
pub async fn run_network(
    options: Options,
    client: kube::Client,
    stop: CancellationToken,
) -> Result<()> {
    skep_network::validate_node_name(&options.name)?;
    let _lock = Lock::acquire(&options.state_dir)?;
    skep_network::run_addon(
        options.network_options(),
        preflight::check_kernel_and_user(),
        client,
        stop,
    )
    .await
}

/// Removes what [`run_network`] leaves besides that which [`remove_service_proxy`] removes.
///
/// # Errors
/// The daemon is running, or something cannot be removed.
pub async fn remove_network(state_dir: &Path, settings: &StandaloneSettings) -> Result<()> {
    let _lock = Lock::acquire(state_dir)?;
    skep_network::remove_addon(state_dir, settings).await
}

/// Removes the programs, maps and files of a service proxy, and its state directory if it is empty.
///
/// # Errors
/// The proxy is running, or something cannot be removed.
pub fn remove_service_proxy(state_dir: &Path, name: &str) -> Result<()> {
    skep_network::validate_node_name(name)?;
    let _lock = Lock::acquire(state_dir)?;
    skep_bpf::detach_all(&skep_bpf::pin_dir(name)).context("detach the datapath")?;
    skep_bpf::remove_wait_device()?;
    skep_cri::remove_tree(&state_dir.join("run")).context("remove the socket")?;
    for inherited in [
        skep_network::ALGORITHM_FILE,
        skep_network::CONNTRACK_FILE,
        skep_network::NODE_PORT_ADDRESSES_FILE,
    ] {
        let _unless_missing = std::fs::remove_file(state_dir.join(inherited));
    }
    std::fs::remove_file(state_dir.join("node.lock")).context("remove the lock file")?;
    let _ = std::fs::remove_dir(state_dir);
    Ok(())
}

/// Runs until `stop`, or until the kubelet has failed or has finished the `shutdown`.
async fn serve(
    node: &Node,
    options: &Options,
    (client, transport): (kube::Client, Transport),
    (tls, trust): (ServerTls, watch::Receiver<ClusterTrust>),
    shutdown: CancellationToken,
    stop: &CancellationToken,
) -> Result<()> {
    let stream = skep_netstream::Client::new(transport);
    let replica = Replica::new(&options.name);
    let mut watches = Watches {
        stream: Some(stream.clone()),
        replica: replica.clone(),
        node: SharedWatch::default(),
    };
    let mut tasks = Tasks::new(stop);
    let source = EventSource {
        component: Some("skep-node".to_owned()),
        host: Some(options.name.clone()),
    };
    let recorder = Recorder::spawn_as(client.clone(), source, stop.clone());
    skep_network::start_loops(
        &node.network,
        &client,
        recorder.clone(),
        Some(&mut watches),
        &mut tasks,
    )?;
    let proxy = skep_ingress::Options {
        addresses: options.node_ips.clone(),
        dir: proxy_dir(&options.state_dir),
        traces: options.traces.clone(),
    };
    let tracer = skep_ingress::Tracer::default();
    let proxy = (options.name.clone(), proxy, tracer.clone());
    let api = client.clone();
    let slices = replica.clone();
    let own_node = Feed::named(&client, &mut watches.node, &options.name);
    tasks.spawn("ingress", move |stop| {
        skep_ingress::run(
            proxy.clone(),
            api.clone(),
            recorder.clone(),
            (own_node.events(), slices.clone()),
            stop,
        )
    });
    let volumes = options.clone();
    tasks.spawn("local-volumes", move |stop| {
        serve_local_volumes(volumes.clone(), stop)
    });
    let mut kubelet = skep_kubelet::Options {
        tls: Some(tls),
        trust,
        ..kubelet_options(options, node.cri_socket())
    };
    kubelet.eviction.kept_images.clone_from(&node.kept_images);
    kubelet.shutdown = skep_kubelet::Shutdown {
        begin: shutdown,
        stages: options.shutdown_stages.clone(),
    };
    kubelet.routes = node
        .inspect
        .clone()
        .map(skep_observe::routes)
        .unwrap_or_default();
    if let Some(inspect) = &node.inspect {
        inspect.set_lookups(lookups(&kubelet, tracer));
    }
    kubelet.network = Some(stream.clone());
    let own =
        skep_kubelet::Watches::share(&client, &options.name, replica.clone(), &mut watches.node);
    let api = client.clone();
    tasks.spawn("network-stream", move |stop| {
        let stream = stream.clone();
        let replica = replica.clone();
        let api = api.clone();
        stop.run_until_cancelled_owned(async move { stream.run(&replica, &api).await })
    });
    let own_node = skep_informer::watch(
        &client,
        Config::default().fields(&format!("metadata.name={}", options.name)),
    );
    let _watching = AbortOnDropHandle::new(tokio::spawn(watches.node.run(own_node)));
    let ended = skep_kubelet::run_with(kubelet, client, own, stop.clone())
        .await
        .context("kubelet");
    tasks.stop().await;
    ended
}

/// The directory of the ingress proxy.
fn proxy_dir(state_dir: &Path) -> PathBuf {
    state_dir.join("proxy")
}

/// The directory of local volumes.
fn volumes_dir(state_dir: &Path) -> PathBuf {
    state_dir.join("volumes")
}

/// Runs the local volume CSI driver. Without it, the node can still run all other pods.
async fn serve_local_volumes(options: Options, stop: CancellationToken) {
    let driver = skep_localvolume::Options {
        node_name: options.name,
        volumes_dir: volumes_dir(&options.state_dir),
        root_dir: options.state_dir,
    };
    if let Err(error) = skep_localvolume::serve(driver, stop).await {
        tracing::error!(
            error = format!("{:#}", anyhow::Error::from(error)),
            "local volume driver failed"
        );
    }
}

fn lookups(kubelet: &skep_kubelet::Options, tracer: skep_ingress::Tracer) -> skep_observe::Lookups {
    let dns = skep_resolvconf::NodeDns {
        cluster_dns: kubelet.cluster_dns.clone(),
        cluster_domain: kubelet.cluster_domain.clone(),
        host: skep_resolvconf::ResolvConf::parse(
            &std::fs::read_to_string(&kubelet.resolv_conf).unwrap_or_default(),
        ),
    };
    skep_observe::Lookups {
        dns,
        route: Box::new(move |request| Box::pin(tracer.clone().trace(request))),
    }
}

fn kubelet_options(options: &Options, cri_socket: PathBuf) -> skep_kubelet::Options {
    skep_kubelet::Options {
        pod_cidrs: options.pod_cidrs.iter().map(ToString::to_string).collect(),
        second_node_ip: options.node_ips.get(1).copied(),
        cgroup_parent: options.cgroup(),
        has_root_cgroup: options.has_root_cgroup(),
        labels: options.labels.clone(),
        logs_dir: options.logs_dir(),
        redirects: options.redirects(),
        kept_logs_bytes: options.kept_logs_bytes,
        pods_max: options.pods_max,
        version: concat!("v1.37.0+skep.", env!("CARGO_PKG_VERSION")).to_owned(),
        kubelet_port: options.kubelet_port,
        cluster_dns: options.dns.cluster_dns.clone(),
        cluster_domain: options.dns.cluster_domain.clone(),
        resolv_conf: options.dns.resolv_conf().to_owned(),
        register_taints: options.register_taints.clone(),
        cloud: options.cloud.clone(),
        resources: options.resources,
        security: options.security.clone(),
        eviction: options.eviction.clone(),
        credential_providers: options.credential_providers.clone(),
        pulls: options.pulls.clone(),
        manifests_dir: options
            .manifests_dir
            .clone()
            .unwrap_or_else(|| options.state_dir.join("manifests")),
        check_pod: options.check_pod,
        cache_parent: options.state_dir.clone(),
        ..skep_kubelet::Options::new(
            options.name.clone(),
            options
                .node_ips
                .first()
                .copied()
                .unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED)),
            options.kubelet_dir(),
            cri_socket,
        )
    }
}

/// Removes what a killed node left behind: containers, containerd, pinned objects, mounts, cgroups
/// and its files. Keeps local volumes, and the cluster's store and keys in the same directory.
///
/// # Errors
/// The node is running, or something cannot be removed.
pub fn clean(state_dir: &Path, name: &str) -> Result<()> {
    skep_network::validate_node_name(name)?;
    let _lock = if state_dir.exists() {
        Some(Lock::acquire(state_dir)?)
    } else {
        None
    };
    // Stop the slice first: containerd's files can only be removed once nothing runs.
    let cgroups = skep_cri::Cgroups::detect()?;
    let slice = CgroupDriver::Systemd.node_cgroup(name);
    let cgroup = CgroupDriver::Cgroupfs.node_cgroup(name);
    for cgroup in [&slice, &cgroup] {
        host_paths::end_pods(state_dir, cgroup, &cgroups)?;
    }
    cgroups
        .kill(&slice)
        .and_then(|()| cgroups.remove(&slice))
        .context("stop the node's slice")?;
    skep_cri::clean(state_dir, &cgroup).context("stop what the node left running")?;
    skep_bpf::detach_all(&skep_bpf::pin_dir(name)).context("detach the datapath")?;
    skep_localvolume::remove_devices(&volumes_dir(state_dir))
        .context("remove the volumes' loop devices")?;
    host_paths::release(state_dir, Path::new("/"))?;
    let plugins = [
        "plugins",
        "plugins_registry",
        "device-plugins",
        "pod-resources",
    ];
    for part in [
        "run",
        "cni",
        "dns",
        "proxy",
        "pods",
        "logs",
        skep_kubelet::CACHE_DIR,
    ]
    .into_iter()
    .chain(plugins)
    {
        let path = state_dir.join(part);
        skep_cri::remove_tree(&path).with_context(|| format!("remove {}", path.display()))?;
    }
    Ok(())
}
