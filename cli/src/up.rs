//! `skep up`: runs a control plane and a node in one process.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result, bail};
use skep_server::ControlPlane;
use tokio::net::TcpSocket;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

use crate::settings::{self, default_state_dir};

const EXAMPLES: &str = "\
Examples:
  skep up                                         a cluster on this machine's own network
  skep up --kubeconfig ~/.kube/skep --image web.tar
  skep up --name n1 --netns /run/netns/n1 --interface eth0 --listen 127.0.0.1:0

More nodes join with `skep node`; `skep token create --print-join-command` prints the command.";

#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    #[command(flatten)]
    config: crate::config::Flag,
    /// The name of the cluster and of the node.
    #[arg(long, default_value = "skep")]
    name: String,
    /// The state directory [default: /var/lib/skep/NAME].
    #[arg(long)]
    state_dir: Option<PathBuf>,
    /// The address of the API server for kubectl on this machine. Port 0 selects a free one.
    #[arg(long, default_value = "127.0.0.1:6443")]
    listen: SocketAddr,
    /// The path of the admin kubeconfig [default: STATE_DIR/admin.kubeconfig].
    #[arg(long)]
    kubeconfig: Option<PathBuf>,
    /// Run the node in this network namespace, e.g. /run/netns/node-1. --listen stays in the
    /// caller's namespace.
    #[arg(long)]
    netns: Option<PathBuf>,
    /// The port of the API server on the node's address.
    #[arg(long, default_value_t = 6443)]
    api_port: u16,
    #[command(flatten)]
    cluster: settings::Cluster,
    #[command(flatten)]
    node: settings::Node,
    #[command(flatten)]
    log: settings::Log,
}

/// Runs the cluster until SIGINT or SIGTERM.
pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    args.log.init("skep-up")?;
    skep_noded::check_host(args.node.has_own_runtime())?;
    // A socket stays in the network namespace in which it was created, here the caller's.
    let outside = settings::bind(args.listen)?;
    settings::enter_node(args.netns.as_deref(), &args.name)?;
    settings::block_on(up(args, outside)).map(|()| ExitCode::SUCCESS)
}

impl Args {
    /// The settings of the node. The process must be in the node's network namespace.
    pub(crate) fn node_options(&self) -> Result<skep_noded::Options> {
        let state_dir = self.state_dir.clone();
        let state_dir = state_dir.unwrap_or_else(|| default_state_dir(&self.name));
        self.node
            .options(&self.name, state_dir, &self.cluster.service_cidr)
    }
}

async fn up(args: &Args, outside: TcpSocket) -> Result<()> {
    let stop = CancellationToken::new();
    let mut node = args.node_options()?;
    let state_dir = node.state_dir.clone();
    let kubeconfig = args
        .kubeconfig
        .clone()
        .unwrap_or_else(|| state_dir.join("admin.kubeconfig"));
    node.traces.clone_from(&args.log.tracing_config_file);
    crate::pause::provide(&mut node)?;
    let own = *node.node_ips.first().context("the node has no address")?;
    let advertise = SocketAddr::from((own, args.api_port));
    let server = format!("https://{}", outside.local_addr()?);

    if args.netns.is_none() {
        settings::ensure_distinct(args.listen, advertise)?;
    }
    let sockets = vec![settings::bind(advertise)?, outside];
    let names = vec![format!(
        "kubernetes.default.svc.{}",
        node.dns.cluster_domain
    )];
    skep_wallclock::watch(&state_dir);
    let mut control = args.cluster.control_plane(state_dir, advertise, names)?;
    control.without.dns = !node.dns.serve_dns;
    let mut plane = ControlPlane::start(control, sockets, stop.clone()).await?;
    let mut trust = plane.trust();
    let mut renewal = crate::server::Renewal::default();
    let write_kubeconfig = async |plane: &ControlPlane| {
        let cas = plane.trust().borrow().ca_bundle.clone();
        skep_server::write_kubeconfig(
            &kubeconfig,
            &args.name,
            &server,
            &cas,
            &plane.admin().await?,
        )
    };
    write_kubeconfig(&plane).await?;
    tracing::info!(kubeconfig = %kubeconfig.display(), %server, "control plane is up");

    let clients = plane.node_clients(&args.name);
    let credentials = (plane.node_tls(&args.name, &node.node_ips)?, plane.trust());
    // Stop the control plane last: the node still writes its own and its pods' final status.
    let node_stop = CancellationToken::new();
    let mut node = tokio::spawn(skep_noded::run(
        node,
        clients,
        credentials,
        node_stop.clone(),
    ));
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let outcome = loop {
        tokio::select! {
            _ = interrupt.recv() => break Ok(()),
            _ = terminate.recv() => break Ok(()),
            ended = &mut node => return ended.context("the node panicked")?.and_then(|()| bail!("the node stopped unexpectedly")),
            failed = plane.failed() => {
                break failed.and_then(|()| bail!("a control plane component stopped unexpectedly"));
            }
            () = renewal.due(&mut trust) => renewal.finish(write_kubeconfig(&plane).await),
        }
    };
    tracing::info!("stopping");
    node_stop.cancel();
    let node_outcome = node.await.context("the node panicked")?;
    stop.cancel();
    outcome.and(node_outcome).and(plane.join().await)
}
