//! `skep node --only` and `--cleanup-kube-proxy`.

use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use kube::{Client, Config};
use skep_noded::{Handover, Serve};
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

use super::{Only, chart};
use crate::settings::{self, default_state_dir};

#[derive(clap::Args)]
pub(super) struct ServiceProxy {
    /// Path to a kubeconfig [default: the in-cluster service account].
    #[arg(long, requires = "only", value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// The cgroup v2 directory whose sockets are load-balanced [default: the root cgroup].
    #[arg(long, requires = "only", value_name = "DIR")]
    cgroup_root: Option<PathBuf>,
    /// The directory in which the container runtime keeps the pods' network namespaces.
    #[arg(
        long,
        requires = "only",
        default_value = "/run/netns",
        value_name = "DIR"
    )]
    netns_dir: PathBuf,
    /// With --only network, the ranges that contain all nodes' pod CIDRs.
    #[arg(long, requires = "only", value_delimiter = ',', value_name = "CIDR,…")]
    cluster_cidr: Vec<ipnet::IpNet>,
    /// The address for /healthz and /livez.
    #[arg(
        long,
        requires = "only",
        default_value = "[::]:10256",
        value_name = "ADDRESS:PORT"
    )]
    healthz_bind_address: SocketAddr,
    /// The address for the kubelet's probes, /livez and /readyz.
    #[arg(long, requires = "only", value_name = "ADDRESS:PORT")]
    pub(super) probe_address: Option<SocketAddr>,
    /// Take turns with kube-proxy, and report the state in the Node's condition SkepNetwork
    /// [default: serve at once, and report nothing].
    #[arg(long, requires = "only", value_enum, value_name = "WHEN")]
    takeover: Option<Takeover>,
    /// How long a node that returns to kube-proxy waits for the connections that Skep translates.
    #[arg(long, requires = "only", default_value = "3m", value_name = "DURATION", value_parser = settings::duration)]
    drain_timeout: Duration,
    /// The API server's --service-node-port-range [default: 30000-32767].
    #[arg(long, requires = "only", value_name = "FIRST-LAST", value_parser = settings::port_range::<1>)]
    node_port_range: Option<RangeInclusive<u16>>,
    /// Remove what this component left on the node. With --probe-address, then wait for a signal.
    #[arg(long, requires = "only", env = chart::REMOVE)]
    remove: bool,
    /// Run the chart's pre-delete hook.
    #[arg(long, requires = "only", hide = true)]
    uninstall_chart: bool,
    /// Run the chart's controller, which creates the CRDs and assigns load balancer addresses.
    #[arg(long, requires = "only", hide = true)]
    controller: bool,
}

#[derive(Clone, Copy, clap::ValueEnum)]
enum Takeover {
    /// While the Node has the label network.skep.io/service-proxy=skep.
    Label,
    /// As soon as the tables are complete.
    Always,
}

impl ServiceProxy {
    /// On a host with cgroup v1, the hierarchy of v2 is a subdirectory.
    pub(super) fn cgroup(&self) -> Option<PathBuf> {
        let root = self.cgroup_root.clone()?;
        let is_hybrid = !root.join("cgroup.controllers").exists() && root.join("unified").exists();
        Some(if is_hybrid {
            root.join("unified")
        } else {
            root
        })
    }
}

/// Runs a component until SIGINT or SIGTERM.
pub(super) async fn run(args: &super::Args) -> Result<()> {
    if args.proxy.uninstall_chart {
        return chart::uninstall(client(args)?, handover(args)).await;
    }
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let stop = CancellationToken::new();
    let stopping = stop.clone();
    tokio::spawn(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
        tracing::info!("stopping");
        stopping.cancel();
    });
    if args.proxy.controller {
        return skep_server::run_network_controller(client(args)?, args.name()?, stop).await;
    }
    if args.proxy.remove {
        return remove(args, stop).await;
    }
    if args.only == Some(Only::Network) {
        let place = (
            args.proxy.cgroup(),
            args.proxy.cluster_cidr.clone(),
            args.proxy.probe_address,
        );
        let options = skep_noded::Options {
            node_ports: args.proxy.node_port_range.clone(),
            ..args.options()?
        };
        return Box::pin(skep_noded::run_network(options, place, client(args)?, stop)).await;
    }
    let name = args.name()?;
    let client = client(args)?;
    let began = Instant::now();
    loop {
        let (error, handover) = match (serve(args, &client, &stop).await, handover(args)) {
            (Err(error), Some(handover)) if !stop.is_cancelled() => (error, handover),
            (ended, _) => return ended,
        };
        tracing::error!(
            error = format!("{error:#}"),
            "failed to start the service proxy; retrying"
        );
        let waiting = skep_noded::stand_by(
            (&name, &client),
            handover,
            args.proxy.probe_address,
            (&error, began.elapsed()),
        );
        match stop.run_until_cancelled(waiting).await {
            Some(waited) => waited?,
            None => return Ok(()),
        }
    }
}

fn handover(args: &super::Args) -> Option<Handover> {
    let serve = match (args.only?, args.proxy.takeover) {
        (Only::Observe, _) => Serve::Never,
        (Only::ServiceProxy, Some(Takeover::Label)) => Serve::ByLabel,
        (Only::ServiceProxy, Some(Takeover::Always)) => Serve::Always,
        _ => return None,
    };
    Some(Handover {
        serve,
        drain_timeout: args.proxy.drain_timeout,
        healthz: args.proxy.healthz_bind_address,
    })
}

async fn remove(args: &super::Args, stop: CancellationToken) -> Result<()> {
    let name = args.name()?;
    let state_dir = args
        .state_dir
        .clone()
        .unwrap_or_else(|| default_state_dir(&name));
    if args.only == Some(Only::Network) {
        skep_noded::remove_network(&state_dir).await?;
    }
    skep_noded::remove_service_proxy(&state_dir, &name)?;
    tracing::info!("removed Skep from this node");
    if args.proxy.probe_address.is_none() {
        return Ok(());
    }
    // The kubelet created this volume's directory. A pod cannot remove it by its own mount point.
    let own = Path::new("/var/lib/skep");
    let hosts = Path::new("/proc/1/root/var/lib/skep");
    let identity = |path: &Path| path.metadata().map(|it| (it.dev(), it.ino())).ok();
    if identity(own) == identity(hosts) {
        let _unless_in_use = std::fs::remove_dir(hosts);
    }
    skep_noded::report_ready(args.proxy.probe_address, stop).await
}

async fn serve(args: &super::Args, client: &Client, stop: &CancellationToken) -> Result<()> {
    let name = args.name()?;
    let (interfaces, node_ips, keep) = args.node.interfaces_and_addresses()?;
    let options = skep_noded::ProxyOptions {
        state_dir: args
            .state_dir
            .clone()
            .unwrap_or_else(|| default_state_dir(&name)),
        name,
        node_ips,
        interfaces,
        xdp: args.node.xdp,
        conntrack_max: args.node.conntrack_max,
        traffic_accounting: !args.node.no_traffic_accounting,
        conntrack_timeouts: args.node.conntrack_timeouts.unwrap_or_default(),
        map_sizes: args.node.bpf_map_sizes.unwrap_or_default(),
        snat_ports: args.node.snat_port_range.clone(),
        node_ports: args.proxy.node_port_range.clone(),
        cgroup: args.proxy.cgroup(),
        handover: handover(args),
        netns_dir: args.proxy.netns_dir.clone(),
        healthz: args.proxy.healthz_bind_address,
        probes: args.proxy.probe_address,
        teardown: !keep,
    };
    tokio::spawn(skep_noded::run_service_proxy(
        options,
        client.clone(),
        stop.clone(),
    ))
    .await
    .context("the proxy panicked")??;
    ensure!(stop.is_cancelled(), "the proxy stopped unexpectedly");
    Ok(())
}

pub(super) fn client(args: &super::Args) -> Result<Client> {
    let mut config = match &args.proxy.kubeconfig {
        Some(path) => skep_kubeconfig::infer(Some(path), None)
            .with_context(|| format!("use {}", path.display()))?,
        None => {
            Config::incluster().context("no in-cluster service account found: pass --kubeconfig")?
        }
    };
    if let Some(server) = args.servers.first() {
        config.cluster_url = server
            .parse()
            .with_context(|| format!("--server {server}"))?;
    }
    if args.proxy.kubeconfig.is_none() {
        skep_outbound::exempt(config.cluster_url.host().unwrap_or_default());
    }
    skep_kubeconfig::client(config).context("create an API client")
}

/// Removes and prints kube-proxy's leftover state.
pub(super) fn clean_up() -> Result<ExitCode> {
    let removed = skep_noded::remove_kube_proxy()?;
    for line in &removed {
        println!("removed {line}");
    }
    if removed.is_empty() {
        println!("no kube-proxy state found");
    }
    Ok(ExitCode::SUCCESS)
}
