//! A standalone service datapath that replaces kube-proxy. It runs beside a third-party kubelet,
//! container runtime and pod network, with any Kubernetes API server.
//!
//! BPF programs translate the sockets of the host and of all pods at the root of the cgroup
//! hierarchy, and packets from outside at the node's interfaces. Packets to a pod on this node go
//! through the kernel's stack, which has the route and applies the rules of the pod network. A
//! backend on another node sees this node's address as the source.

mod lifecycle;
mod node;
mod status;
mod takeover;

use std::future::ready;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::{Arc, Weak};

use anyhow::{Context as _, Result, ensure};
use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::{once, select};
use k8s_openapi::api::core::v1::{Node, Service};
use kube::Client;
use kube::runtime::watcher::{Config, Event};
use skep_bpf::{Datapath, MapSizes, Phase, Timeouts, Xdp};
use skep_informer::{Events, Recorder, watch};
use skep_netmodel::{NodeIdentity, Options};
use skep_netstream::Item;
use skep_observe::{InspectService, Timing, Verify};
use skep_supervisor::Tasks;
use tokio_stream::wrappers::WatchStream;
use tokio_util::sync::CancellationToken;

use self::lifecycle::Lifecycle;
pub use self::lifecycle::{Handover, Serve, stand_by};
use self::node::NodeState;
use self::status::Status;
pub use self::status::{PROXY_CONDITION, ProxyState, SERVING_LABEL, SWITCH_LABEL};
use self::takeover::Takeover;
use crate::inputs::on_own_thread;
use crate::interfaces::{self, Interfaces};
use crate::node::detach;
use crate::proxy_health::{self, ProxyHealth};
use crate::quarantine::Quarantine;
use crate::reporter::Reporter;
use crate::services::{ServiceLoop, ServiceTables};
use crate::socket::{Socket, socket_path};
use crate::stale::PodNamespaces;
use crate::traffic::Accounting;
use crate::{host_ports, metrics};

/// The longest name of a Node object.
const NAME_LEN_MAX: usize = 253;

/// The options of a service proxy. They do not change while it runs.
#[derive(Debug, Clone)]
pub struct ProxyOptions {
    /// The Node object's name.
    pub name: String,
    /// The directory for `run/skep.sock`.
    pub state_dir: PathBuf,
    /// The node's own addresses, on which node ports are open.
    pub node_ips: Vec<IpAddr>,
    /// The interfaces that clients outside the node use. Missing interfaces are added when they
    /// appear.
    pub interfaces: Vec<String>,
    /// How packets from outside reach backends on other hosts.
    pub xdp: Xdp,
    /// Size of the connection table; `None` to choose it by the machine's memory.
    pub conntrack_max: Option<u32>,
    /// Whether the bytes of connections are counted.
    pub traffic_accounting: bool,
    /// Idle timeouts of tracked connections.
    pub conntrack_timeouts: Timeouts,
    /// Sizes of new maps.
    pub map_sizes: MapSizes,
    /// SNAT source ports; `None` for the default.
    pub snat_ports: Option<RangeInclusive<u16>>,
    /// The API server's range of node ports; `None` for the default.
    pub node_ports: Option<RangeInclusive<u16>>,
    /// The cgroup2 directory below which sockets are translated. If `None`, the whole hierarchy.
    pub cgroup: Option<PathBuf>,
    /// The directory in which the container runtime keeps the pods' network namespaces.
    pub netns_dir: PathBuf,
    /// The address for load balancers' health checks, which is used whenever it is free.
    pub healthz: SocketAddr,
    /// The address for the kubelet's probes.
    pub probes: Option<SocketAddr>,
    /// How it takes turns with kube-proxy. If `None`, it serves at once, and leaves its Node alone.
    pub handover: Option<Handover>,
    /// Whether translation stops with the daemon. Otherwise the next daemon adopts it.
    pub teardown: bool,
}

impl ProxyOptions {
    /// Checks that the options fit together.
    ///
    /// # Errors
    /// The first invalid option, by name.
    pub fn validate(&self) -> Result<()> {
        validate_node_name(&self.name)?;
        ensure!(
            self.state_dir.is_absolute(),
            "state_dir: {:?} is not an absolute path",
            self.state_dir
        );
        ensure!(
            !self.node_ips.is_empty(),
            "node_ips: at least one address is required"
        );
        for v4 in [true, false] {
            let of_family = self.node_ips.iter().filter(|ip| ip.is_ipv4() == v4).count();
            ensure!(
                of_family < 2,
                "node_ips: at most one of each address family is allowed"
            );
        }
        interfaces::validate(&self.interfaces)
    }

    /// The proxy's directory in bpffs.
    fn pin_dir(&self) -> PathBuf {
        skep_bpf::pin_dir(&self.name)
    }

    fn open(&self, sizes: skep_bpf::Sizes) -> Result<Datapath> {
        let cgroup = match &self.cgroup {
            Some(dir) => dir.clone(),
            None => skep_cri::Cgroups::detect()?.unified().dir("/"),
        };
        let mut options = skep_bpf::Options::new(self.pin_dir(), cgroup);
        options.addresses.clone_from(&self.node_ips);
        options.foreign_pods = true;
        options.starts_detached = self.handover.is_some();
        options.xdp = self.xdp;
        options.traffic_accounting = self.traffic_accounting;
        options.timeouts = self.conntrack_timeouts;
        options.sizes = sizes;
        options.sizes.connections = self.conntrack_max.unwrap_or(options.sizes.connections);
        options.sizes.by_name = self.map_sizes;
        options.nat_ports = self.snat_ports.clone().unwrap_or(options.nat_ports);
        options.node_ports = self.node_ports.clone().unwrap_or(options.node_ports);
        // The verifier takes seconds, and a machine with one CPU has no other worker.
        tokio::task::block_in_place(|| Datapath::open(&options)).context("start the datapath")
    }
}

/// Checks that a name is safe as a part of a path.
///
/// # Errors
/// The name is not a DNS subdomain.
pub fn validate_node_name(name: &str) -> Result<()> {
    let fits = |byte: u8| {
        byte.is_ascii_lowercase() || byte.is_ascii_digit() || matches!(byte, b'-' | b'.')
    };
    let edges = name.starts_with(['-', '.']) || name.ends_with(['-', '.']);
    ensure!(
        !name.is_empty() && name.len() <= NAME_LEN_MAX && !edges && name.bytes().all(fits),
        "name: {name:?} is not a DNS subdomain: up to {NAME_LEN_MAX} of a-z, 0-9, '-' and '.', with a letter or digit first and last"
    );
    Ok(())
}

/// Serves Services until `stop`. The options must have passed [`ProxyOptions::validate`].
///
/// # Errors
/// A part does not start.
#[inline(never)]
pub fn run_service_proxy(
    options: ProxyOptions,
    client: Client,
    stop: CancellationToken,
) -> BoxFuture<'static, Result<()>> {
    // Boxed, so that it is compiled in this crate (ADR 361).
    Box::pin(run_service_proxy_unboxed(options, client, stop))
}

async fn run_service_proxy_unboxed(
    options: ProxyOptions,
    client: Client,
    stop: CancellationToken,
) -> Result<()> {
    let datapath =
        Arc::new(options.open(crate::sizes::map_sizes(&client, &options.pin_dir()).await)?);
    let served = serve(&options, &client, &datapath, &stop.child_token()).await;
    if !options.teardown {
        return served;
    }
    let ended = detach(datapath, &options.pin_dir()).await;
    served.and(ended)
}

/// Runs all parts until `stop`, or until probes cannot be served. All have ended when this
/// returns.
async fn serve(
    options: &ProxyOptions,
    client: &Client,
    datapath: &Arc<Datapath>,
    stop: &CancellationToken,
) -> Result<()> {
    let is_stuck = options.handover.is_none() && datapath.phase() != Phase::Serving;
    ensure!(
        !is_stuck,
        "an earlier daemon left this node to kube-proxy: pass --takeover"
    );
    let interfaces =
        Arc::new(Interfaces::open(datapath, &options.interfaces, &options.node_ips, &[]).await?);
    let tables = Arc::new(ServiceTables::beside(Arc::clone(datapath)));
    metrics::register(options.pin_dir(), Arc::downgrade(&tables), Vec::new());
    let timing = Arc::<Timing>::default();
    let pods = PodNamespaces::In(options.netns_dir.clone());
    let accounting = options
        .traffic_accounting
        .then(|| Accounting::new(&options.name, datapath, pods.clone(), Weak::new()));
    let inspect = InspectService::new(
        &options.name,
        datapath,
        None,
        [Arc::clone(&timing), Arc::default()],
        &[
            Arc::clone(&tables) as Arc<dyn Verify>,
            Arc::clone(&interfaces) as _,
        ],
    )
    .with_traffic(accounting.as_ref().map(|it| Arc::clone(&it.traffic)));
    let socket = Socket::serve(&socket_path(&options.state_dir), None, inspect)?;
    let mut tasks = Tasks::new(stop);
    let recorder = Recorder::spawn(client.clone(), "skep-service-proxy", stop.clone());
    crate::conntrack::start(tables.datapath(), recorder, &options.name, &mut tasks);
    crate::services::start_maintenance(&tables, pods, &mut tasks);
    if let Some(accounting) = accounting {
        accounting.start(None, &mut tasks);
    }
    tasks.spawn("interfaces", move |stop| Arc::clone(&interfaces).run(stop));
    tracing::info!(node = options.name, phase = ?datapath.phase(), "service proxy started");
    let health = Arc::<ProxyHealth>::default();
    start_lifecycle(options, client, datapath, &health, &mut tasks, stop);
    let healthz = options.healthz;
    let shared = Arc::clone(&health);
    tasks.spawn("health", move |stop| {
        stop.run_until_cancelled_owned(proxy_health::serve_in_turn(healthz, Arc::clone(&shared)))
    });
    // Without a watch of all Nodes, the proxies cannot agree on who writes Events.
    let quarantine = Quarantine::new(&Reporter::new().0);
    let writer = ServiceLoop {
        tables,
        timing,
        health: Arc::clone(&health),
        balancers: Default::default(),
        quarantine,
    };
    let name = options.name.clone();
    let api = client.clone();
    tasks.spawn("services", move |stop| {
        follow(name.clone(), api.clone(), writer.clone(), stop)
    });
    let answered = proxy_health::serve_probes(options.probes, health, stop.clone()).await;
    stop.cancel();
    tasks.stop().await;
    socket.close().await;
    answered
}

fn start_lifecycle(
    options: &ProxyOptions,
    client: &Client,
    datapath: &Arc<Datapath>,
    health: &Arc<ProxyHealth>,
    tasks: &mut Tasks,
    stop: &CancellationToken,
) {
    let may_serve = options.handover.is_none_or(|it| it.serve != Serve::Never)
        || datapath.phase() != Phase::Observing;
    let pods = PodNamespaces::In(options.netns_dir.clone());
    let takeover = may_serve.then(|| Takeover::start(datapath, pods, client, &options.name, tasks));
    let Some(handover) = options.handover else {
        return;
    };
    health.yield_ports(true);
    let datapath = Arc::clone(datapath);
    let health = Arc::clone(health);
    let status = Arc::new(Status::new(client, &options.name, stop));
    let examined = Arc::clone(&datapath);
    let unfit = Arc::new(move || skep_observe::Preflight::error_messages(&examined));
    let lifecycle = Lifecycle {
        handover,
        datapath,
        takeover,
        health,
        status,
        unfit,
    };
    let client = client.clone();
    let name = options.name.clone();
    tasks.spawn("lifecycle", move |stop| {
        lifecycle.clone().run(client.clone(), name.clone(), stop)
    });
}

/// Excludes headless Services and those of another proxy.
const OURS: &str = "!service.kubernetes.io/service-proxy-name,!service.kubernetes.io/headless";

/// Serves Services for the node's zone until `stop`.
async fn follow(name: String, client: Client, writer: ServiceLoop, stop: CancellationToken) {
    let (watching, mut seen) = node::watch(&client, &name, stop.clone());
    let writing = async {
        let Ok(Some(own)) = seen.wait_for(Option::is_some).await.map(|own| own.clone()) else {
            return;
        };
        writer.health.set_eligible(own.eligible);
        let identity = NodeIdentity {
            name: name.clone(),
            zone: own.zone,
            addresses: own.addresses,
            ..NodeIdentity::default()
        };
        let reported = Arc::clone(&writer.health);
        let zones = WatchStream::new(seen)
            .filter_map(ready)
            .map(move |own: NodeState| {
                reported.set_eligible(own.eligible);
                own.zone
            });
        let ours = || Config::default().labels(OURS);
        let (services, nodes) = with_nodes(watch(&client, ours()), client.clone());
        let items = select(
            services.map(Item::Service),
            watch(&client, ours()).map(Item::Slice),
        );
        let inputs = writer.follow(items.boxed(), host_ports::none(), zones.boxed(), nodes);
        on_own_thread(writer.run(inputs, identity, stop)).await;
    };
    tokio::join!(watching, writing);
}

/// Adds a watch of all Nodes, which begins with the first Service that has tiers.
fn with_nodes(services: Events<Service>, client: Client) -> (Events<Service>, Events<Node>) {
    let needed = CancellationToken::new();
    let nodes = once(needed.clone().cancelled_owned())
        .flat_map(move |()| watch(&client, Config::default()));
    let services = services.inspect(move |event| {
        if let Event::Apply(service) | Event::InitApply(service) = event
            && service
                .metadata
                .annotations
                .as_ref()
                .is_some_and(|all| Options::parse(all).0.has_tiers())
        {
            needed.cancel();
        }
    });
    (services.boxed(), nodes.boxed())
}

/// Reads the state of the Node.
fn read(node: &Node) -> NodeState {
    let labels = node.metadata.labels.as_ref();
    let has = |(key, value): (&str, &str)| {
        labels
            .and_then(|labels| labels.get(key))
            .is_some_and(|it| it == value)
    };
    let mut conditions = node
        .status
        .iter()
        .flat_map(|status| status.conditions.iter().flatten());
    let addresses = node
        .status
        .iter()
        .flat_map(|status| status.addresses.iter().flatten());
    NodeState {
        addresses: addresses.filter_map(|it| it.address.parse().ok()).collect(),
        is_switched: has(SWITCH_LABEL),
        is_serving: has((SERVING_LABEL, "true")),
        message: conditions
            .find(|it| it.type_ == PROXY_CONDITION)
            .and_then(|it| it.message.clone()),
        zone: labels.and_then(|labels| labels.get(crate::ZONE)).cloned(),
        eligible: proxy_health::is_eligible(node),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_bad_option_is_named() {
        let good = || ProxyOptions {
            name: "ip-192-0-2-1.example".to_owned(),
            state_dir: PathBuf::from("/var/lib/skep/x"),
            node_ips: vec!["192.0.2.1".parse().unwrap()],
            interfaces: vec!["eth0".to_owned()],
            xdp: Xdp::default(),
            conntrack_max: None,
            traffic_accounting: true,
            conntrack_timeouts: Timeouts::default(),
            map_sizes: MapSizes::default(),
            snat_ports: None,
            node_ports: None,
            cgroup: None,
            netns_dir: PathBuf::from("/run/netns"),
            healthz: ([127, 0, 0, 1], 0).into(),
            probes: None,
            handover: None,
            teardown: false,
        };
        good().validate().unwrap();
        assert!(good().pin_dir().ends_with("ip-192-0-2-1_example"));
        let two = ["192.0.2.1", "192.0.2.2"].map(|text| text.parse().unwrap());
        for (bad, field) in [
            (
                ProxyOptions {
                    name: "../x".to_owned(),
                    ..good()
                },
                "name",
            ),
            (
                ProxyOptions {
                    name: "..".to_owned(),
                    ..good()
                },
                "name",
            ),
            (
                ProxyOptions {
                    name: String::new(),
                    ..good()
                },
                "name",
            ),
            (
                ProxyOptions {
                    state_dir: PathBuf::from("x"),
                    ..good()
                },
                "state_dir",
            ),
            (
                ProxyOptions {
                    node_ips: Vec::new(),
                    ..good()
                },
                "node_ips",
            ),
            (
                ProxyOptions {
                    node_ips: two.to_vec(),
                    ..good()
                },
                "node_ips",
            ),
            (
                ProxyOptions {
                    interfaces: vec![String::new()],
                    ..good()
                },
                "interfaces",
            ),
        ] {
            let error = bad.validate().unwrap_err().to_string();
            assert!(error.starts_with(&format!("{field}: ")), "{error}");
        }
    }

    #[test]
    fn a_node_that_is_about_to_go_takes_nothing_new() {
        let node = |json| skep_codec::from_value::<Node>(json).unwrap();
        let plain = read(&node(
            serde_json::json!({"metadata": {"labels": {"topology.kubernetes.io/zone": "a"}}}),
        ));
        assert_eq!(
            plain,
            NodeState {
                zone: Some("a".to_owned()),
                eligible: true,
                ..NodeState::default()
            }
        );
        let taint =
            serde_json::json!({"key": "ToBeDeletedByClusterAutoscaler", "effect": "NoSchedule"});
        assert!(
            !read(&node(
                serde_json::json!({"metadata": {}, "spec": {"taints": [taint]}})
            ))
            .eligible
        );
        let going = serde_json::json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}});
        assert!(!read(&node(going)).eligible);
    }
}
