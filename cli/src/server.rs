//! `skep server`: runs only a control plane.

mod members;
mod user;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use jiff::Timestamp;
use skep_join::{CaHash, Trust};
use skep_server::{ClusterTrust, ControlPlane, Without};
use tokio::net::TcpSocket;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::settings::{self, default_state_dir};
use crate::uplink;

/// Renewal interval for the kubeconfigs' certificates, which are valid for a year.
const KUBECONFIG_RENEWAL: Duration = Duration::from_hours(24 * 100);
const KUBECONFIG_RETRY: Duration = Duration::from_secs(10);

const EXAMPLES: &str = "\
Examples:
  skep server                                     at this machine's \
                        address, port 6443
  skep server --advertise 192.0.2.10:6443 --cluster-cidr \
                        10.42.0.0/16,fd00:42::/48
  skep server --without scheduler,controllers     \
                        for upstream's kube-scheduler and kube-controller-manager
  skep server --store \
                        https://192.0.2.1:2379 --store-ca ca.crt --store-cert client.crt \
                        --store-key client.key
  skep token create --print-join-command          prints the command for nodes
  skep token create --server --print-join-command prints the command for more servers

The admin kubeconfig points to 127.0.0.1. On other machines, replace that with the advertised address.";

#[derive(clap::Args)]
#[command(after_help = EXAMPLES, args_conflicts_with_subcommands = true)]
pub(crate) struct Args {
    #[command(subcommand)]
    verb: Option<members::Verb>,
    #[command(flatten)]
    config: crate::config::Flag,
    /// The cluster's name.
    #[arg(long, default_value = "skep")]
    name: String,
    /// The state directory [default: /var/lib/skep/NAME].
    #[arg(long)]
    state_dir: Option<PathBuf>,
    /// The API server address advertised to nodes and pods [default: the address of the default
    /// route's interface, port 6443].
    #[arg(long, value_name = "ADDRESS:PORT")]
    advertise: Option<SocketAddr>,
    /// The address of the API server for kubectl on this machine. Port 0 selects a free one.
    #[arg(long, default_value = "127.0.0.1:6443")]
    pub(crate) listen: SocketAddr,
    /// The path of the admin kubeconfig [default: STATE_DIR/admin.kubeconfig].
    #[arg(long)]
    kubeconfig: Option<PathBuf>,
    /// Drop privileges to this user after binding the API ports. The user becomes the owner of the
    /// state directory, and needs access to all other configured paths.
    #[arg(long, value_name = "NAME")]
    pub(crate) user: Option<String>,
    /// An additional subject alternative name for the serving certificate. May be repeated.
    #[arg(long = "tls-san", value_name = "NAME")]
    names: Vec<String>,
    /// Components to disable: `scheduler`, `controllers`, or single controllers by their
    /// kube-controller-manager names. Kubeconfigs for the upstream binaries are written next to the
    /// admin kubeconfig. `dns` leaves the kube-dns Service to another DNS server, and `dashboard`
    /// disables /ui.
    #[arg(long, value_name = "PART,…")]
    without: Option<Without>,
    /// Serve nodes in this network namespace, e.g. /run/netns/node-1. --listen stays in the
    /// caller's namespace.
    #[arg(long)]
    netns: Option<PathBuf>,
    /// Serve etcd's API at this address, for upstream's kube-apiserver or etcdctl, with the CA and
    /// the client certificate in STATE_DIR/pki/etcd-*.
    #[arg(long, conflicts_with = "endpoints", value_name = "ADDRESS:PORT")]
    store_listen: Option<SocketAddr>,
    #[command(flatten)]
    store: settings::Store,
    /// Join the cluster of these servers, https://HOST:PORT. After joining, neither this flag nor a
    /// token is needed.
    #[arg(long, value_name = "URL,…", value_delimiter = ',')]
    join: Vec<String>,
    /// A token for servers (`skep token create --server`).
    #[arg(long, env = "SKEP_TOKEN", hide_env_values = true, requires = "join")]
    token: Option<String>,
    /// Hash of the cluster CA's public key, sha256:HEX. May be repeated.
    #[arg(long = "ca-cert-hash", value_name = "HASH", requires = "join")]
    ca_cert_hashes: Vec<CaHash>,
    /// The store's peer port, on the --advertise address. 0 disables peering.
    #[arg(long, default_value_t = 2380)]
    peer_port: u16,
    #[command(flatten)]
    cluster: settings::Cluster,
    #[command(flatten)]
    log: settings::Log,
}

/// The renewal schedule of a server's kubeconfigs.
pub(crate) struct Renewal {
    has_failed: bool,
    written: Timestamp,
}

impl Default for Renewal {
    fn default() -> Self {
        Self {
            has_failed: false,
            written: skep_wallclock::now(),
        }
    }
}

impl Renewal {
    /// Waits until the certificates are due for renewal, or the cluster's CAs change.
    pub(crate) async fn due(&self, trust: &mut watch::Receiver<ClusterTrust>) {
        tokio::select! {
            () = self.expiry() => {}
            Ok(()) = trust.changed() => {}
        }
    }

    /// Polls, because the clock may be set meanwhile. Setting it back makes the certificates due.
    async fn expiry(&self) {
        loop {
            tokio::time::sleep(KUBECONFIG_RETRY).await;
            let age = Duration::try_from(skep_wallclock::now().duration_since(self.written));
            if self.has_failed || !age.is_ok_and(|age| age < KUBECONFIG_RENEWAL) {
                return;
            }
        }
    }

    pub(crate) fn finish(&mut self, written: Result<()>) {
        self.written = skep_wallclock::now();
        self.has_failed = written.is_err();
        if let Err(error) = written {
            tracing::warn!(
                error = format!("{error:#}"),
                "failed to renew the kubeconfigs; retrying"
            );
        }
    }
}

/// Runs the control plane until SIGINT or SIGTERM.
pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    if let Some(verb) = &args.verb {
        return settings::block_on(members::run(verb));
    }
    let manager = crate::systemd::Manager::take()?;
    args.log.init("skep-server")?;
    let outside = settings::bind(args.listen)?;
    settings::enter_netns(args.netns.as_deref())?;
    settings::block_on(serve(args, outside, manager)).map(|()| ExitCode::SUCCESS)
}

/// Fetches the cluster's keys from another server, if `--join` is set and this one has not joined.
pub(crate) async fn join(args: &Args, options: &skep_server::Options) -> Result<()> {
    if args.join.is_empty() || skep_server::has_joined(&options.state_dir)? {
        return Ok(());
    }
    // Use the default mode, so that `--user` can traverse the parent directories.
    std::fs::create_dir_all(&options.state_dir)
        .with_context(|| format!("create {}", options.state_dir.display()))?;
    // Holds the CA certificate until the server has its own files.
    let dir = options.state_dir.join("join");
    let trusted = skep_join::Options {
        servers: args
            .join
            .iter()
            .map(|server| server.trim_end_matches('/').to_owned())
            .collect(),
        node: String::new(),
        addresses: Vec::new(),
        dir: dir.clone(),
        token: args.token.clone(),
        trust: Some(args.ca_cert_hashes.clone())
            .filter(|hashes| !hashes.is_empty())
            .map(Trust::Pinned),
    };
    let client = skep_join::connect(&trusted).await?;
    skep_server::join(&client, options).await?;
    std::fs::remove_dir_all(&dir).with_context(|| format!("remove {}", dir.display()))?;
    tracing::info!("joined the cluster");
    Ok(())
}

impl Args {
    /// Returns the control plane's options. Binds `store_listen` immediately.
    pub(crate) fn options(&self, store_listen: Option<SocketAddr>) -> Result<skep_server::Options> {
        let advertise = match self.advertise {
            Some(advertise) => {
                settings::is_reached_from_pods("--advertise", advertise.ip())
                    .context("set --advertise to an address that nodes can reach")?;
                advertise
            }
            None => {
                let interface = uplink::default_interface()
                    .context("set --advertise to an address that nodes can reach")?;
                SocketAddr::from((uplink::address_of(&interface)?, 6443))
            }
        };
        let store = self
            .store
            .options(&self.state_dir(), store_listen, &self.names)?;
        let mut options =
            self.cluster
                .control_plane(self.state_dir(), advertise, self.names.clone())?;
        (options.store, options.overrides) = (store, self.store.overrides());
        options.peer =
            Some(SocketAddr::new(advertise.ip(), self.peer_port)).filter(|peer| peer.port() != 0);
        options.without = self.without.clone().unwrap_or_default();
        Ok(options)
    }

    pub(crate) fn kubeconfig(&self) -> PathBuf {
        self.kubeconfig
            .clone()
            .unwrap_or_else(|| self.state_dir().join("admin.kubeconfig"))
    }

    fn state_dir(&self) -> PathBuf {
        self.state_dir
            .clone()
            .unwrap_or_else(|| default_state_dir(&self.name))
    }
}

async fn serve(
    args: &Args,
    outside: TcpSocket,
    manager: Option<crate::systemd::Manager>,
) -> Result<()> {
    let options = args.options(args.store_listen)?;
    let advertise = options.advertise;
    let kubeconfig = args.kubeconfig();
    let server = format!("https://{}", outside.local_addr()?);
    if args.netns.is_none() {
        settings::ensure_distinct(args.listen, advertise)?;
    }
    let sockets = vec![settings::bind(advertise)?, outside];
    if let Some(name) = &args.user {
        user::switch_to(name, &options).with_context(|| format!("--user {name}"))?;
    }
    skep_wallclock::watch(&options.state_dir);
    let components = options.without.components();
    join(args, &options).await.context("join the cluster")?;
    let stop = CancellationToken::new();
    let mut plane = ControlPlane::start(options, sockets, stop.clone()).await?;
    let mut trust = plane.trust();
    let write_kubeconfigs = async |plane: &ControlPlane| -> Result<()> {
        let cas = plane.trust().borrow().ca_bundle.clone();
        for name in &components {
            let path = kubeconfig.with_file_name(format!("{name}.kubeconfig"));
            skep_server::write_kubeconfig(
                &path,
                &args.name,
                &server,
                &cas,
                &plane.component(name)?,
            )?;
        }
        skep_server::write_kubeconfig(
            &kubeconfig,
            &args.name,
            &server,
            &cas,
            &plane.admin().await?,
        )
    };
    write_kubeconfigs(&plane).await?;
    let hash = skep_server::ca_hash(&trust.borrow().ca_bundle)?;
    tracing::info!(
        kubeconfig = %kubeconfig.display(),
        %server,
        %advertise,
        ca_cert_hash = hash,
        "control plane is up"
    );
    if let Some(manager) = manager {
        let kubeconfig = kubeconfig.clone();
        tokio::spawn(manager.report(move || {
            let kubeconfig = kubeconfig.clone();
            async move { crate::health::check_api(&kubeconfig).await }
        }));
    }

    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut renewal = Renewal::default();
    let outcome = loop {
        tokio::select! {
            _ = interrupt.recv() => break Ok(()),
            _ = terminate.recv() => break Ok(()),
            failed = plane.failed() => {
                break failed.and_then(|()| bail!("a control plane component stopped unexpectedly"));
            }
            () = renewal.due(&mut trust) => renewal.finish(write_kubeconfigs(&plane).await),
        }
    };
    tracing::info!("stopping");
    plane.withdraw().await;
    stop.cancel();
    outcome.and(plane.join().await)
}
