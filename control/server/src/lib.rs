//! The control plane in one process: CA, store, API server, controllers, scheduler.
//!
//! [`ControlPlane::start`] is the entry point. Each listener has a task, and so have the store's
//! compaction, the rotation of keys, and the controllers with the scheduler, which work only on one
//! server of the cluster. All of them stop when the given token is cancelled.
//! [`ControlPlane::join`] waits for them, and then closes the store.
//!
//! Invariant: controllers and scheduler reach the API only through [`ControlPlane::client`], like
//! clients outside.

#![forbid(unsafe_code)]

mod cluster_policy;
mod credentials;
mod definition;
mod discovery;
mod gateway;
mod kubeconfig;
mod leader_election;
mod ledger;
mod load_balancer;
mod membership;
mod network_controller;
mod pki;
mod rotation;
mod server_id;
mod signer;
mod site;
mod startup;
mod storage;
mod store;
mod token;
mod without;
mod workers;

use std::net::{IpAddr, SocketAddr, TcpListener};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use futures::FutureExt as _;
use futures::future::LocalBoxFuture;
use ipnet::IpNet;
use kube::Client;
use skep_apiserver::{ApiServer, ComponentPort};
use skep_controllers::{Controller, Signer, TokenSigner};
use skep_dashboard::Dashboard;
use skep_https::{ClientAuth, ServerTls};
use skep_netserver::NetworkServer;
use skep_raft::NodeId;
use skep_registry::Registry;
use skep_store::Storage;
use tokio::net::TcpSocket;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use self::ledger::Ledger;
use self::membership::Membership;
use self::pki::{Ca, CertificateAuthority, Pki};
use self::rotation::Rotation;
use self::signer::{RequestSigner, SecretTokens};
use self::site::SkepSite;
use self::store::ClusterStore;
use self::workers::{Threads, Workers};

pub use credentials::{request_user, revoke_certificate};
pub use discovery::{ca_hash, ca_hashes};
pub use kubeconfig::{kubeconfig, write_kubeconfig};
pub use ledger::{LEDGER_FILE, count_saved_revocations};
pub use membership::{ServerEntry, has_joined, join, list_servers, remove_server};
pub use network_controller::{
    ChartFeatures, publish_cluster_policy, run_chart_features, run_network_controller,
};
pub use pki::{Identity, Phase, Version};
pub use rotation::{RotationStatus, advance_rotation, cluster_trust, rotation_status};
pub use skep_apiserver::{AccessOptions, AuditOptions, ServiceAccountOptions, dns_address};
pub use skep_backup::{Place, Schedule};
pub use skep_controllers::{
    CloudPlugin, IssuedCertificate, PodRange, PodRangeError, ScaleToZeroAddon,
};
pub use skep_etcd::{ClientOptions, Credentials};
pub use skep_https::ClusterTrust;
pub use skep_registry::check_pod;
pub use store::{
    Embedded, OverrideOptions, StoreOptions, StoreServerOptions, restore_store, serve_store,
    store_socket,
};
pub use token::{
    Entry as TokenEntry, Token, TokenError, TokenUse, create_token, delete_token, list_tokens,
};
pub use without::Without;

/// The store member ID of the server that bootstrapped the cluster.
const FOUNDER: NodeId = 1;

/// How long the nodes have to learn that this server stops.
const WITHDRAWAL: Duration = Duration::from_millis(500);
const WITHDRAWAL_TIMEOUT: Duration = Duration::from_secs(3);

/// Settings of the control plane.
#[derive(Debug)]
pub struct Options {
    /// The directory of all state: `store/`, `pki/`.
    pub state_dir: PathBuf,
    /// The address at which pods and nodes reach the API server.
    pub advertise: SocketAddr,
    /// The peer address of this store member. `None` means that no other server can join.
    pub peer: Option<SocketAddr>,
    /// Address ranges for Services: one range, or one for each IP family, the default first.
    pub service_cidrs: Vec<IpNet>,
    /// Address ranges for pods, one for each IP family. They are divided into blocks for nodes.
    pub pod_ranges: Vec<PodRange>,
    /// The longest lifetime of certificates that are issued on request.
    pub signing_lifetime: Duration,
    /// Whether requests without credentials are served, as user `system:anonymous`. Health checks
    /// always are.
    pub anonymous_auth: bool,
    /// The keys for stored objects, an `EncryptionConfiguration`. `None` means
    /// `pki/encryption.yaml` in the state directory, which the first start creates.
    pub encryption_config: Option<PathBuf>,
    /// Authentication and authorization beyond nodes, service accounts and client certificates.
    pub access: AccessOptions,
    /// Whether the admission plugin `DenyServiceExternalIPs` is on.
    pub deny_external_ips: bool,
    /// The CIDRs in which Services may have external IPs without a permission.
    pub external_ip_cidrs: Vec<IpNet>,
    /// The audit log. `None` disables auditing.
    pub audit: Option<AuditOptions>,
    /// Additional names of the API server, for its certificate.
    pub names: Vec<String>,
    /// The scheduler's profiles and extenders, a `KubeSchedulerConfiguration`.
    pub scheduler_config: Option<PathBuf>,
    /// Whether Gateways and Ingresses of the class `skep` are served.
    pub ingress: bool,
    /// The cloud provider plugin.
    pub cloud: Option<CloudPlugin>,
    /// Components that do not run in this process.
    pub without: Without,
    /// The store that holds the cluster's state.
    pub store: StoreOptions,
    /// Other stores for some resources.
    pub overrides: Vec<OverrideOptions>,
}

/// A running control plane.
pub struct ControlPlane {
    api: ApiServer,
    network: NetworkServer,
    pki: Arc<Pki>,
    trust: watch::Receiver<ClusterTrust>,
    revoked: skep_https::Revoked,
    store: ClusterStore,
    tasks: JoinSet<Result<()>>,
    _threads: Threads,
}

fn network_settings(options: &Options, sockets: &[TcpSocket]) -> skep_netserver::Settings {
    let external = if let StoreOptions::Etcd { client, .. } = &options.store {
        Some(client)
    } else {
        None
    };
    let endpoints = options
        .overrides
        .iter()
        .map(|other| &other.client)
        .chain(external)
        .flat_map(|it| &it.endpoints);
    let etcd = endpoints.map(|url| {
        let port = url
            .trim_end_matches('/')
            .rsplit(':')
            .next()
            .and_then(|port| port.parse().ok());
        port.unwrap_or(if url.starts_with("https:") { 443 } else { 80 })
    });
    let bound = sockets
        .iter()
        .filter_map(|socket| socket.local_addr().ok())
        .filter(|own| !own.ip().is_loopback());
    let own = bound
        .chain([options.advertise])
        .chain(options.peer)
        .map(|own| own.port());
    skep_netserver::Settings {
        failsafe_ports: own
            .chain(etcd)
            .collect::<std::collections::BTreeSet<_>>()
            .into_iter()
            .collect(),
        pod_ranges: options
            .pod_ranges
            .iter()
            .map(|range| range.parts().0)
            .collect(),
    }
}

impl ControlPlane {
    /// Opens the store, serves the API on all sockets, and starts the controllers and the
    /// scheduler. The sockets must be bound, and refuse connections until the cache is loaded.
    ///
    /// # Errors
    /// The state cannot be read or written. The error names the directory.
    #[inline(never)]
    pub fn start(
        options: Options,
        sockets: Vec<TcpSocket>,
        stop: CancellationToken,
    ) -> LocalBoxFuture<'static, Result<ControlPlane>> {
        // Boxed, so that it is compiled in this crate (ADR 361).
        Box::pin(Self::start_unboxed(options, sockets, stop))
    }

    async fn start_unboxed(
        mut options: Options,
        sockets: Vec<TcpSocket>,
        stop: CancellationToken,
    ) -> Result<ControlPlane> {
        exempt_from_proxy(&options);
        let scheduler = skep_scheduler::Options::read(options.scheduler_config.as_deref()).await?;
        let scheduler = (!options.without.scheduler).then_some(scheduler);
        let pki = Arc::new(Pki::open(options.state_dir.join("pki"))?);
        let clients = pki.authority(Ca::Cluster)?;
        let nodes = pki.authority(Ca::Nodes)?;
        let mut tasks = JoinSet::new();
        let settings = membership::settings(&options);
        let of_network = network_settings(&options, &sockets);
        let store = std::mem::take(&mut options.store);
        let store_quota_bytes = store.shared_bytes();
        let store = ClusterStore::open(
            store,
            options.peer,
            (&options.state_dir, &pki),
            &mut tasks,
            &stop,
        )
        .await?;
        let identity = server_id::server_id(&options.state_dir)?;
        let components = listen_for_components(&options);
        let mut overrides = Vec::new();
        for other in &options.overrides {
            overrides.push(other.open(&mut tasks, &stop).await?);
        }
        let start = || {
            start_api(
                &options,
                &components,
                &identity,
                &pki,
                (store.storage(), overrides.clone()),
                store_quota_bytes,
            )
        };
        let mut api = startup::retry(start).await?;
        let publisher = api.client("system:apiserver", &["system:masters"]);
        if !options.without.dashboard {
            api = api.with_site(Arc::new(Dashboard::start(&publisher, &stop)));
        }
        let network = NetworkServer::start(&api, &identity, of_network, &stop);
        api = network.add_to(api);
        let members = store.embedded();
        let member = membership::member_id(&options.state_dir)?.unwrap_or(FOUNDER);
        let rotation = Arc::new(Rotation {
            pki: Arc::clone(&pki),
            store: store.storage(),
            server: if members.is_some() {
                member.to_string()
            } else {
                identity.clone()
            },
            members: members.clone(),
            url: format!("https://{}", options.advertise),
            api: api.clone(),
            client: publisher.clone(),
            trust: watch::Sender::default(),
            progress: Default::default(),
        });
        startup::retry(|| rotation.load()).await?;
        let trust = rotation.trust.subscribe();
        // Other servers can join if they can share the store.
        let is_shared = members.is_none() || options.peer.is_some();
        let client = publisher.clone();
        let encryption_config = encryption_config(&options)?;
        let membership = Membership {
            store: members,
            client,
            pki: Arc::clone(&pki),
            encryption_config,
            settings,
        };
        let site = SkepSite {
            membership: is_shared.then(|| Arc::new(membership)),
            rotation: Arc::clone(&rotation),
        };
        api = api.with_site(Arc::new(site));
        let (api, revoked) =
            Ledger::start(api, &options.state_dir, &mut tasks, stop.clone()).await?;
        let listeners = sockets
            .into_iter()
            .map(listen)
            .collect::<Result<Vec<_>>>()?;
        let tls = serving_tls(&options, &clients, &listeners)?;
        serve(&api, listeners, components, &tls, &mut tasks, &stop);
        let signer = RequestSigner {
            clients,
            nodes,
            lifetime_max: options.signing_lifetime,
        };
        let controllers = skep_controllers::Options {
            ingress: options.ingress && !options.without.controllers.contains(&Controller::Gateway),
            cloud: options.cloud,
            disabled: options.without.controllers,
            trust: Some(trust.clone()),
            pod_ranges: options.pod_ranges.clone(),
            signer: Some(Signer(Arc::new(signer))),
            token_signer: Some(TokenSigner(Arc::new(SecretTokens(api.clone())))),
            ..Default::default()
        };
        let has_local_volumes = !controllers.disabled.contains(&Controller::LocalVolume);
        let threads = Threads::start()?;
        let workers = Workers {
            threads: threads.handle.clone(),
            api: api.clone(),
            identity,
            controllers,
            scheduler,
        };
        startup::retry(|| rotation.sync()).await?;
        tasks.spawn(rotation.supervise(stop.clone()).map(Ok));
        if has_local_volumes {
            startup::retry(|| storage::publish(&publisher)).await?;
        }
        startup::retry(|| load_balancer::publish(&publisher)).await?;
        cluster_policy::publish(&publisher).await;
        if workers.controllers.ingress {
            gateway::publish(publisher).await;
        }
        // Controllers wait for the objects above.
        tasks.spawn(workers.run(stop).map(Ok));
        Ok(ControlPlane {
            api,
            network,
            pki,
            trust,
            revoked,
            store,
            tasks,
            _threads: threads,
        })
    }

    /// A client in this process that acts as `user` in `groups`.
    #[must_use]
    pub fn client(&self, user: &str, groups: &[&str]) -> Client {
        self.api.client(user, groups)
    }

    /// A client and a transport of the network stream for a node in this process.
    #[must_use]
    pub fn node_clients(&self, node: &str) -> (Client, skep_netstream::Transport) {
        let user = format!("system:node:{node}");
        let groups = ["system:nodes"];
        let caller = self
            .api
            .caller(skep_apiserver::UserInfo::authenticated(&user, &groups));
        (
            self.api.client(&user, &groups),
            self.network.transport(caller),
        )
    }

    /// Issues a certificate for the cluster's administrator.
    ///
    /// # Errors
    /// Signing failed, or the store is unavailable.
    pub async fn admin(&self) -> Result<Identity> {
        let client = self.api.client("system:apiserver", &["system:masters"]);
        let authority = self.pki.authority(Ca::Cluster)?;
        startup::retry(|| {
            credentials::issue_admin(&client, &authority, self.pki.dir(), &self.revoked)
        })
        .await
    }

    /// Issues a certificate for an upstream component that runs in a process of its own, e.g.
    /// `kube-scheduler`.
    ///
    /// # Errors
    /// Signing failed.
    pub fn component(&self, name: &str) -> Result<Identity> {
        self.pki
            .authority(Ca::Cluster)?
            .issue_client(&format!("system:{name}"), &[])
    }

    /// The CAs that clients trust. After a change, kubeconfigs need new certificates.
    #[must_use]
    pub fn trust(&self) -> watch::Receiver<ClusterTrust> {
        self.trust.clone()
    }

    /// TLS settings for a node's server. Only the control plane may connect to it.
    ///
    /// # Errors
    /// Signing failed.
    pub fn node_tls(&self, node: &str, addresses: &[IpAddr]) -> Result<ServerTls> {
        let clients = self.pki.authority(Ca::Cluster)?;
        let node = node.to_owned();
        let addresses = addresses.to_vec();
        self.pki
            .authority(Ca::Nodes)?
            .server_tls(&clients, ClientAuth::Optional, move |ca| {
                ca.issue_server(
                    &format!("system:node:{node}"),
                    &["system:nodes"],
                    &[&node],
                    &addresses,
                )
            })
    }

    /// Drains clients to the other servers before this one stops. Returns at once if there are
    /// none.
    pub async fn withdraw(&self) {
        if let Ok(true) = tokio::time::timeout(WITHDRAWAL_TIMEOUT, self.api.withdraw()).await {
            tokio::time::sleep(WITHDRAWAL).await;
        }
    }

    /// Waits until all tasks have stopped, and closes the store.
    ///
    /// # Errors
    /// The error of the first task that failed.
    pub async fn join(mut self) -> Result<()> {
        let mut outcome = Ok(());
        while let Some(task) = self.tasks.join_next().await {
            outcome = outcome.and(task.context("a control plane task panicked").flatten());
        }
        self.api.shutdown();
        self.store.shutdown().await?;
        outcome
    }

    /// Waits until a task ends. Tasks end early only if they fail.
    ///
    /// # Errors
    /// The task's error.
    pub async fn failed(&mut self) -> Result<()> {
        match self.tasks.join_next().await {
            Some(task) => task.context("a control plane task panicked").flatten(),
            None => Ok(()),
        }
    }
}

fn exempt_from_proxy(options: &Options) {
    let ranges = options
        .pod_ranges
        .iter()
        .map(|range| range.parts().0)
        .chain(options.service_cidrs.iter().copied());
    ranges.for_each(|range| skep_outbound::exempt(&range.to_string()));
    skep_outbound::exempt(&format!("{},.svc,.cluster.local", options.advertise.ip()));
}

/// Opens the metrics ports of the components that run here. An upstream binary that replaces one
/// needs the port for itself.
fn listen_for_components(options: &Options) -> Vec<(ComponentPort, TcpListener)> {
    let replaced = options.without.components();
    let listen = |port: ComponentPort| {
        let address = SocketAddr::new(options.advertise.ip(), port.port);
        let listener = TcpListener::bind(address).inspect_err(|error| {
            tracing::warn!(
                %address,
                %error,
                "failed to listen; only the API server has the metrics of {}",
                port.name
            );
        });
        Some((port, listener.ok()?))
    };
    ComponentPort::ALL
        .into_iter()
        .filter(|port| !replaced.contains(&port.name))
        .filter_map(listen)
        .collect()
}

/// A client that is refused tries another server at once. One that connected earlier would wait,
/// and once the backlog is full, TCP would delay its next attempt by up to 16 s.
fn listen(socket: TcpSocket) -> Result<TcpListener> {
    let address = socket.local_addr()?;
    // The kernel lowers it to `net.core.somaxconn`.
    let listener = socket
        .listen(i32::MAX.unsigned_abs())
        .and_then(tokio::net::TcpListener::into_std);
    listener
        .with_context(|| format!("listen on {address}: stop the process that uses it (ss -ltnp)"))
}

fn serve(
    api: &ApiServer,
    listeners: Vec<TcpListener>,
    components: Vec<(ComponentPort, TcpListener)>,
    tls: &ServerTls,
    tasks: &mut JoinSet<Result<()>>,
    stop: &CancellationToken,
) {
    for listener in listeners {
        let api = api.clone();
        let tls = tls.clone();
        let stop = stop.clone();
        tasks.spawn(async move {
            api.serve(listener, tls, stop)
                .await
                .context("serve the API")
        });
    }
    for (port, listener) in components {
        let api = api.clone();
        let tls = tls.clone();
        let stop = stop.clone();
        tasks.spawn(async move {
            api.serve_component(port, listener, tls, stop)
                .await
                .context("serve metrics")
        });
    }
}

fn encryption_config(options: &Options) -> Result<PathBuf> {
    let usual = || pki::encryption_config(&options.state_dir.join("pki"));
    options.encryption_config.clone().map_or_else(usual, Ok)
}

async fn start_api(
    options: &Options,
    components: &[(ComponentPort, TcpListener)],
    identity: &str,
    pki: &Pki,
    (store, overrides): (Arc<dyn Storage>, Vec<skep_apiserver::StoreOverride>),
    store_quota_bytes: Option<u64>,
) -> Result<ApiServer> {
    let clients = pki.authority(Ca::Cluster)?;
    let nodes = pki.authority(Ca::Nodes)?;
    let proxies = pki.authority(Ca::FrontProxy)?;
    let kubelet = clients.client_tls(&nodes, |ca| {
        ca.issue_client("kube-apiserver-kubelet-client", &["system:masters"])
    })?;
    let proxy = proxies.client_tls(&proxies, |ca| ca.issue_client(discovery::FRONT_PROXY, &[]))?;
    let encryption = encryption_config(options)?;
    let api = skep_apiserver::Options {
        service_cidrs: options.service_cidrs.clone(),
        pod_ranges: options
            .pod_ranges
            .iter()
            .map(|range| range.parts())
            .collect(),
        allocates_pod_cidrs: !options.without.controllers.contains(&Controller::NodeIpam),
        deny_external_ips: options.deny_external_ips,
        external_ip_cidrs: options.external_ip_cidrs.clone(),
        store_quota_bytes,
        anonymous_auth: options.anonymous_auth,
        advertise: Some(options.advertise),
        identity: Some(identity.to_owned()),
        component_ports: components.iter().map(|(port, _)| *port).collect(),
        dns_address: options
            .service_cidrs
            .first()
            .and_then(dns_address)
            .filter(|_| !options.without.dns),
        kubelet_client: Some(kubelet),
        proxy_identity: Some(Arc::clone(&proxy.client_auth_cert_resolver)),
        service_account_key: Some(pki.token_keys()?),
        encryption_config: Some(encryption),
        access: options.access.clone(),
        audit: options.audit.clone(),
        overrides,
        ..Default::default()
    };
    ApiServer::start(api, Arc::new(Registry::builtin()), store)
        .await
        .context("start the API server")
}

fn serving_tls(
    options: &Options,
    authority: &Arc<CertificateAuthority>,
    listeners: &[TcpListener],
) -> Result<ServerTls> {
    let mut addresses = vec![options.advertise.ip(), IpAddr::from([127, 0, 0, 1])];
    // The Service `kubernetes` has the first address of the range.
    addresses.extend(
        options
            .service_cidrs
            .iter()
            .filter_map(skep_apiserver::own_address),
    );
    for listener in listeners {
        let address = listener.local_addr().context("get listener address")?.ip();
        addresses.extend(Some(address).filter(|address| !address.is_unspecified()));
    }
    addresses.sort();
    addresses.dedup();
    let own = [
        "localhost",
        "kubernetes",
        "kubernetes.default",
        "kubernetes.default.svc",
        "kubernetes.default.svc.cluster.local",
    ];
    let mut names: Vec<String> = own.map(str::to_owned).to_vec();
    names.extend(options.names.iter().cloned());
    names.dedup();
    authority.server_tls(authority, ClientAuth::Optional, move |ca| {
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        ca.issue_server("kube-apiserver", &[], &names, &addresses)
    })
}
