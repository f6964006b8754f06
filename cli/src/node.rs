//! `skep node`: runs only a node, or only one part of a node.

mod chart;
mod proxy;

use std::net::IpAddr;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context as _, Result, anyhow, bail};
use futures::future::OptionFuture;
use skep_join::{CaHash, Identity, Trust};
use skep_noded::Mode;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

use crate::settings::{self, default_state_dir};
use crate::systemd::Manager;

const EXAMPLES: &str = "\
Examples:
  skep node --server https://192.0.2.10:6443 --token abcdef.0123456789abcdef \
                        --ca-cert-hash sha256:…
  skep node --name n2 --server https://192.0.2.10:6443          \
                        after joining, no token or hash is needed
  skep node --server https://192.0.2.10:6443 \
                        --token … --ca-file ca.crt
  skep node --only service-proxy --kubeconfig /etc/kubernetes/skep.conf    replaces kube-proxy, in \
                        any cluster
  skep node --cleanup-kube-proxy                                           removes kube-proxy's \
                        leftover rules

`skep token create --print-join-command` prints the first command in full. It needs the admin kubeconfig.
Under systemd, the node reports its readiness to NOTIFY_SOCKET.";

#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    #[command(flatten)]
    config: crate::config::Flag,
    /// The node's name [default: the hostname].
    #[arg(long)]
    name: Option<String>,
    /// The state directory [default: /var/lib/skep/NAME].
    #[arg(long)]
    state_dir: Option<PathBuf>,
    /// The API servers, https://HOST:PORT. One is enough: the node discovers the others, and fails
    /// over to them.
    #[arg(
        long = "server",
        visible_alias = "join",
        value_name = "URL,…",
        value_delimiter = ',',
        required_unless_present_any = ["only", "cleanup_kube_proxy", "detach"]
    )]
    servers: Vec<String>,
    /// Run only this component, alongside another kubelet.
    #[arg(long, value_enum, value_name = "PART", group = settings::OTHER_RUNTIME, conflicts_with_all = ["token", "ca_cert_hashes", "ca_file"])]
    only: Option<Mode>,
    #[command(flatten)]
    proxy: proxy::ServiceProxy,
    /// Remove and print kube-proxy's leftover chains, tables and interfaces, then exit.
    #[arg(long, conflicts_with = "only")]
    cleanup_kube_proxy: bool,
    /// Remove the programs of a service proxy whose daemon does not run, then exit.
    #[arg(long, group = settings::OTHER_RUNTIME, conflicts_with = "cleanup_kube_proxy")]
    detach: bool,
    /// The bootstrap token that the node uses to request its first certificate.
    #[arg(long, env = "SKEP_TOKEN", hide_env_values = true)]
    token: Option<String>,
    /// Hash of the cluster CA's public key, sha256:HEX. May be repeated.
    #[arg(long = "ca-cert-hash", value_name = "HASH", conflicts_with = "ca_file")]
    ca_cert_hashes: Vec<CaHash>,
    /// Path to the cluster's CA certificate.
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
    /// Run in this network namespace, e.g. /run/netns/node-2.
    #[arg(long)]
    netns: Option<PathBuf>,
    /// The range of cluster IPs, as configured on the server.
    #[arg(
        long,
        default_value = "10.96.0.0/16",
        value_delimiter = ',',
        value_name = "CIDR,…"
    )]
    service_cidr: Vec<ipnet::IpNet>,
    #[command(flatten)]
    node: settings::Node,
    #[command(flatten)]
    log: settings::Log,
}

/// Joins the cluster and runs until SIGINT or SIGTERM.
pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    let manager = Manager::take()?;
    args.log.init("skep-node")?;
    if args.cleanup_kube_proxy {
        settings::enter_netns(args.netns.as_deref())?;
        return proxy::clean_up();
    }
    if args.detach {
        settings::enter_netns(args.netns.as_deref())?;
        return proxy::detach(args);
    }
    if args.only.is_some() {
        settings::enter_netns(args.netns.as_deref())?;
        let run = async {
            report_readiness(manager);
            proxy::run(args).await
        };
        return settings::block_on(run).map(|()| ExitCode::SUCCESS);
    }
    skep_noded::check_host(args.node.has_own_runtime())?;
    let name = args.name()?;
    settings::enter_node(args.netns.as_deref(), &name)?;
    settings::block_on(join_and_run(args, name, manager)).map(|()| ExitCode::SUCCESS)
}

fn report_readiness(manager: Option<Manager>) {
    if let Some(manager) = manager {
        tokio::spawn(manager.report(crate::health::check_datapath));
    }
}

/// Ends if the node's address changes, as by DHCP, and a new daemon can take over. Certificates,
/// routes and the datapath all derive from that address.
async fn follow_address(interface: String, own: IpAddr, is_restarted: bool) -> anyhow::Error {
    match crate::uplink::renumbered(&interface, own).await {
        Ok(new) if is_restarted => {
            return anyhow!("the address of {interface} changed from {own} to {new}; restarting");
        }
        Ok(new) => {
            tracing::error!(
                interface,
                %own,
                %new,
                "the node's address changed; restart the node to use the new one"
            );
        }
        Err(error) => tracing::warn!(
            error = format!("{error:#}"),
            "changes of the node's address are not detected"
        ),
    }
    std::future::pending().await
}

async fn join_and_run(args: &Args, name: String, manager: Option<Manager>) -> Result<()> {
    let mut node = args.options()?;
    let detected = node
        .interfaces
        .first()
        .cloned()
        .zip(node.node_ips.first().copied())
        .filter(|_| args.node.detects_address());
    let is_restarted = manager.is_some() && !node.teardown;
    let renumbered = OptionFuture::from(
        detected.map(|(interface, own)| follow_address(interface, own, is_restarted)),
    );
    report_readiness(manager);
    crate::pause::provide(&mut node)?;
    skep_wallclock::watch(&node.state_dir);
    let options = args.identity(&node);
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let identity = tokio::select! {
        _ = interrupt.recv() => return Ok(()),
        _ = terminate.recv() => return Ok(()),
        joined = Identity::join(options) => joined.with_context(|| format!("join the cluster as {name}"))?,
    };
    tracing::info!(node = name, "joined the cluster");

    let stop = CancellationToken::new();
    let rotation_stop = CancellationToken::new();
    let rotation = tokio::spawn(identity.clone().rotate(rotation_stop.clone()));
    let clients = (identity.client(), identity.transport());
    let mut running = tokio::spawn(skep_noded::run(
        node,
        clients,
        identity.credentials(),
        stop.clone(),
    ));
    let outcome = tokio::select! {
        _ = interrupt.recv() => Ok(()),
        _ = terminate.recv() => Ok(()),
        Some(reason) = renumbered => Err(reason),
        ended = &mut running => return ended.context("the node panicked")?.and_then(|()| bail!("the node stopped unexpectedly")),
    };
    tracing::info!("stopping");
    stop.cancel();
    let ended = running.await.context("the node panicked")?;
    rotation_stop.cancel();
    rotation.await.context("certificate rotation panicked")?;
    outcome.and(ended)
}

impl Args {
    fn standalone(&self) -> skep_noded::StandaloneSettings {
        let (cni_bin_dir, cni_conf_dir) = self.node.cni_dirs();
        skep_noded::StandaloneSettings {
            cni_bin_dir,
            cni_conf_dir,
            ..self.proxy.standalone.clone()
        }
    }

    /// Whether it runs alongside another kubelet.
    pub(crate) fn is_partial(&self) -> bool {
        self.only.is_some()
    }

    /// The settings of the node. The process must be in the node's network namespace.
    pub(crate) fn options(&self) -> Result<skep_noded::Options> {
        let name = self.name()?;
        let state_dir = self
            .state_dir
            .clone()
            .unwrap_or_else(|| default_state_dir(&name));
        let mut options = self.node.options(&name, state_dir, &self.service_cidr)?;
        options.mode = self.only.unwrap_or_default();
        options.standalone = self.standalone();
        options.traces.clone_from(&self.log.tracing_config_file);
        // A load balancer may have another port than the servers.
        let urls = self
            .servers
            .iter()
            .filter_map(|server| server.parse::<http::Uri>().ok());
        options
            .network
            .failsafe_ports
            .extend(urls.map(|url| url.port_u16().unwrap_or(443)));
        Ok(options)
    }

    /// Returns the options for joining the cluster.
    pub(crate) fn identity(&self, node: &skep_noded::Options) -> skep_join::Options {
        let trust = match (&self.ca_file, self.ca_cert_hashes.as_slice()) {
            (Some(file), _) => Some(Trust::File(file.clone())),
            (None, []) => None,
            (None, hashes) => Some(Trust::Pinned(hashes.to_vec())),
        };
        skep_join::Options {
            servers: self
                .servers
                .iter()
                .map(|server| server.trim_end_matches('/').to_owned())
                .collect(),
            node: node.name.clone(),
            addresses: node.node_ips.clone(),
            dir: node.state_dir.join("identity"),
            token: self.token.clone(),
            trust,
        }
    }

    fn name(&self) -> Result<String> {
        self.name.clone().map_or_else(host_name, Ok)
    }
}

/// Returns the hostname in lower case, as the kubelet does.
pub(crate) fn host_name() -> Result<String> {
    let text = std::fs::read_to_string("/proc/sys/kernel/hostname")
        .context("read the hostname (or pass --name)")?;
    Ok(text.trim().to_ascii_lowercase())
}
