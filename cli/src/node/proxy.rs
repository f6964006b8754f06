//! `skep node --only service-proxy` and `--cleanup-kube-proxy`.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context as _, Result, bail};
use kube::Config;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

use crate::settings::default_state_dir;

#[derive(clap::Args)]
pub(super) struct ServiceProxy {
    /// Path to a kubeconfig [default: the in-cluster service account].
    #[arg(long, requires = "only", value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// The cgroup v2 directory whose sockets are load-balanced [default: the root cgroup].
    #[arg(long, requires = "only", value_name = "DIR")]
    cgroup_root: Option<PathBuf>,
    /// The directory in which the container runtime keeps the pods' network namespaces.
    #[arg(long, requires = "only", default_value = "/run/netns", value_name = "DIR")]
    netns_dir: PathBuf,
    /// The address for /healthz and /livez.
    #[arg(long, requires = "only", default_value = "[::]:10256", value_name = "ADDRESS:PORT")]
    healthz_bind_address: SocketAddr,
    /// The address for the kubelet's probes, /livez and /readyz.
    #[arg(long, requires = "only", value_name = "ADDRESS:PORT")]
    pub(super) probe_address: Option<SocketAddr>,
}

/// Serves Services until SIGINT or SIGTERM.
pub(super) async fn run(args: &super::Args) -> Result<()> {
    let (mut interrupt, mut terminate) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    let name = args.name()?;
    let (links, node_ips, keep) = args.node.links_and_addresses()?;
    let options = skep_noded::ProxyOptions {
        state_dir: args.state_dir.clone().unwrap_or_else(|| default_state_dir(&name)),
        name,
        node_ips,
        links,
        xdp: args.node.xdp,
        conntrack_max: args.node.conntrack_max,
        traffic_accounting: !args.node.no_traffic_accounting,
        conntrack_timeouts: args.node.conntrack_timeouts.unwrap_or_default(),
        map_sizes: args.node.bpf_map_sizes.unwrap_or_default(),
        snat_ports: args.node.snat_port_range.clone(),
        cgroup: args.proxy.cgroup_root.clone(),
        netns_dir: args.proxy.netns_dir.clone(),
        healthz: args.proxy.healthz_bind_address,
        probes: args.proxy.probe_address,
        teardown: !keep,
    };
    let client = skep_kubeconfig::client(config(args)?).context("create an API client")?;
    let stop = CancellationToken::new();
    let mut running = tokio::spawn(skep_noded::run_service_proxy(options, client, stop.clone()));
    tokio::select! {
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
        ended = &mut running => return ended.context("the proxy panicked")?.and_then(|()| bail!("the proxy stopped unexpectedly")),
    }
    tracing::info!("stopping");
    stop.cancel();
    running.await.context("the proxy panicked")?
}

fn config(args: &super::Args) -> Result<Config> {
    let mut config = match &args.proxy.kubeconfig {
        Some(path) => skep_kubeconfig::infer(Some(path), None).with_context(|| format!("use {}", path.display()))?,
        None => Config::incluster().context("no in-cluster service account found: pass --kubeconfig")?,
    };
    if let Some(server) = args.servers.first() {
        config.cluster_url = server.parse().with_context(|| format!("--server {server}"))?;
    }
    if args.proxy.kubeconfig.is_none() {
        skep_outbound::exempt(config.cluster_url.host().unwrap_or_default());
    }
    Ok(config)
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
