//! `skep node --only`, `--detach` and `--cleanup-kube-proxy`.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, Result, ensure};
use kube::{Client, Config};
use skep_noded::{Handover, Mode, StandaloneSettings};
use skep_server::{ChartFeatures, ScaleToZeroAddon};
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

use super::chart;
use crate::settings::default_state_dir;

#[derive(clap::Args)]
pub(super) struct ServiceProxy {
    /// Path to a kubeconfig [default: the in-cluster service account].
    #[arg(long, requires = "only", value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    #[command(flatten)]
    pub(super) standalone: StandaloneSettings,
    /// Remove what this component left on the node. With --probe-address, then wait for a signal.
    #[arg(long, requires = "only", env = chart::REMOVE)]
    remove: bool,
    /// Run the chart's pre-delete hook.
    #[arg(long, requires = "only", hide = true)]
    uninstall_chart: bool,
    /// Run the chart's controller. It withdraws the expired claims of service proxies, or creates
    /// the network's CRDs and assigns load balancer addresses.
    #[arg(long, requires = "only", hide = true)]
    controller: bool,
    /// The namespaces in which the chart's controller scales workloads to zero.
    #[arg(long, requires = "controller", value_delimiter = ',', hide = true)]
    scale_to_zero_namespaces: Vec<String>,
    /// Let the chart's controller import the Services of linked clusters.
    #[arg(long, requires = "controller", hide = true)]
    multicluster: bool,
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
        return run_controller(args, stop).await;
    }
    if args.proxy.remove {
        return remove(args, stop).await;
    }
    if args.only == Some(Mode::Network) {
        return Box::pin(skep_noded::run_network(
            args.options()?,
            client(args)?,
            stop,
        ))
        .await;
    }
    run_service_proxy(args, stop).await
}

async fn run_controller(args: &super::Args, stop: CancellationToken) -> Result<()> {
    let client = client(args)?;
    let name = args.name()?;
    let namespaces = &args.proxy.scale_to_zero_namespaces;
    let scale_to_zero = (!namespaces.is_empty()).then(|| ScaleToZeroAddon {
        namespaces: namespaces.iter().cloned().collect(),
        takes_turns: handover(args).is_some(),
        has_policies: matches!(args.only, Some(Mode::Chained | Mode::Network)),
    });
    let features = ChartFeatures {
        scale_to_zero,
        multicluster: args.proxy.multicluster,
    };
    let Some(handover) = handover(args) else {
        return skep_server::run_network_controller(client, name, features, stop).await;
    };

    let publishing = skep_server::publish_cluster_policy(client.clone());
    let expiring = skep_noded::expire_claims(client.clone(), handover.claim_timeout, stop.clone());
    let claims = async {
        tokio::select! {
            () = expiring => {}
            () = publishing, if args.only == Some(Mode::Chained) => {}
        }
        anyhow::Ok(())
    };
    let features = skep_server::run_chart_features(client, name, features, stop);
    tokio::try_join!(claims, features).map(drop)
}

/// A proxy that takes turns with kube-proxy reports a failed start on its Node, which brings
/// kube-proxy back, and tries again. Any other proxy exits.
async fn run_service_proxy(args: &super::Args, stop: CancellationToken) -> Result<()> {
    let name = args.name()?;
    let client = client(args)?;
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
            &name,
            &client,
            handover,
            args.proxy.standalone.probe_address,
            &error,
        );
        match stop.run_until_cancelled(waiting).await {
            Some(waited) => waited?,
            None => return Ok(()),
        }
    }
}

fn handover(args: &super::Args) -> Option<Handover> {
    args.proxy.standalone.handover(args.only?)
}

async fn remove(args: &super::Args, stop: CancellationToken) -> Result<()> {
    let name = args.name()?;
    let state_dir = args
        .state_dir
        .clone()
        .unwrap_or_else(|| default_state_dir(&name));
    let settings = &args.standalone();
    match args.only {
        Some(Mode::Network) => skep_noded::remove_network(&state_dir, settings).await?,
        Some(Mode::Chained) => skep_noded::remove_chained(&name, &state_dir, settings)?,
        _ => {}
    }
    skep_noded::remove_service_proxy(&state_dir, &name)?;
    tracing::info!("removed Skep from this node");
    if args.proxy.standalone.probe_address.is_none() {
        return Ok(());
    }
    // The kubelet created this volume's directory. A pod cannot remove it by its own mount point.
    let own = Path::new("/var/lib/skep");
    let on_host = Path::new("/proc/1/root/var/lib/skep");
    let identity = |path: &Path| path.metadata().map(|it| (it.dev(), it.ino())).ok();
    if identity(own) == identity(on_host) {
        let _unless_in_use = std::fs::remove_dir(on_host);
    }
    skep_noded::report_ready(args.proxy.standalone.probe_address, stop).await
}

async fn serve(args: &super::Args, client: &Client, stop: &CancellationToken) -> Result<()> {
    let mut options = args.options()?;
    let url = api_config(args)?.cluster_url;
    let port = url.port_u16().unwrap_or(443);
    options.standalone.api_server = url.host().map(|host| format!("{host}:{port}"));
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
    let config = api_config(args)?;
    if args.proxy.kubeconfig.is_none() {
        skep_outbound::exempt(config.cluster_url.host().unwrap_or_default());
    }
    skep_kubeconfig::client(config).context("create an API client")
}

fn api_config(args: &super::Args) -> Result<Config> {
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
    Ok(config)
}

/// Removes the programs of a service proxy that has no daemon.
pub(super) fn detach(args: &super::Args) -> Result<ExitCode> {
    let name = args.name()?;
    if skep_noded::detach_node(&name, &args.standalone())? {
        println!("detached Skep from {name}");
    } else {
        println!("Skep has no programs for a node named {name} here");
    }
    Ok(ExitCode::SUCCESS)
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
