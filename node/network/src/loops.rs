//! The loops of a node's network, and the modes in which each one runs (ADR 370).
//!
//! A loop is a row in [`LOOPS`] and a function that connects it to its inputs. What that function
//! captures outlives a restart of the loop. Each run rebuilds everything else.

use std::net::IpAddr;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use futures::FutureExt as _;
use k8s_openapi::api::core::v1::Node;
use skep_bpf::Datapath;
use skep_bpf::Phase;
use skep_informer::{EventType, Feed, Recorder};
use skep_netmodel::{NodeIdentity, ZONE};
use skep_netstream::v1::Kind;
use skep_netstream::{Addressing, Watched};
use skep_supervisor::Tasks;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::announce::{Announcer, Routed};
use crate::directory::PodDirectory;
use crate::encryption::Encryptor;
use crate::inputs::on_own_thread;
use crate::kube_proxy::{Lifecycle, Status, Takeover, watch_firewall};
use crate::load_balancers::Addresses;
use crate::mode::Mode::{self, Chained, Network, Observe, ServiceProxy};
use crate::node::NodeNetwork;
use crate::options::Options;
use crate::quarantine::Quarantine;
use crate::reporter::{Notices, Reporter};
use crate::routing::Routing;
use crate::services::ServiceLoop;
use crate::settings::Serve;
use crate::watches::Watches;
use crate::xdp::{XdpIntervals, XdpLoop};
use crate::{
    bgp, conntrack, dns, floods, host_ports, outliers, own_node, paths, policy, proxy_health,
    service_watches, services, sleep, stale,
};

const ALL: &[Mode] = &[Mode::Node, Network, Chained, ServiceProxy, Observe];
/// The modes in which Skep is the CNI plugin.
const CNI: &[Mode] = &[Mode::Node, Network];
/// The modes in which Skep runs beside another CNI plugin.
const PROXY: &[Mode] = &[Chained, ServiceProxy, Observe];
/// The modes in which Skep translates Services.
const SERVING: &[Mode] = &[Mode::Node, Network, Chained, ServiceProxy];
/// The modes in which pods are endpoints.
const POLICY: &[Mode] = &[Mode::Node, Network, Chained];

/// All loops, in the order in which they start.
const LOOPS: &[Loop] = &[
    Loop::new("conntrack", ALL, start_conntrack),
    Loop::new("floods", ALL, start_floods),
    // A service proxy does not watch all Nodes, so proxies cannot agree on who writes Events.
    Loop::new("events", POLICY, start_events),
    Loop::new("routing", CNI, start_routing),
    Loop::new("paths", CNI, start_paths),
    Loop::new("announcements", CNI, start_announcements),
    Loop::new("bgp", CNI, start_bgp),
    Loop::new("stale-sockets", ALL, start_stale_sockets),
    Loop::new("outliers", ALL, start_outliers),
    Loop::new("linked-clusters", SERVING, start_linked_clusters),
    Loop::new("sleep", SERVING, start_sleep),
    Loop::new("activity", SERVING, start_activity),
    Loop::new("activity-report", SERVING, start_activity_report),
    Loop::new("interfaces", ALL, start_interfaces),
    Loop::new("xdp", ALL, start_xdp),
    Loop::new("firewall", PROXY, start_firewall),
    Loop::new("takeover", PROXY, start_takeover),
    // After "takeover", whose state it uses.
    Loop::new("lifecycle", PROXY, start_lifecycle),
    Loop::new("stand-in", PROXY, start_stand_in),
    Loop::new("proxy-health", CNI, start_health),
    Loop::new("health", PROXY, start_health_in_turn),
    Loop::new("services", ALL, start_services),
    Loop::new("network-policy", POLICY, start_policy),
    Loop::new("chained-pods", &[Chained], start_chained_pods),
    Loop::new("foreign-pods", PROXY, start_foreign_pods),
    Loop::new("traffic", ALL, start_traffic),
    Loop::new("flow-counts", ALL, start_flow_counts),
    Loop::new("flow-export", ALL, start_flow_export),
    Loop::new("dns", &[Mode::Node], start_dns),
    // Last, so that every reader of the replica is registered before the first objects arrive.
    Loop::new("watches", &[Network, Chained], start_watches),
];

/// A supervised task.
struct Loop {
    /// The name in logs and metrics.
    name: &'static str,
    modes: &'static [Mode],
    /// Calls [`Wiring::spawn`], unless the options turn the loop off.
    start: fn(&mut Wiring<'_>) -> Result<()>,
}

/// What the loops are connected to while they start.
struct Wiring<'a> {
    node: &'a NodeNetwork,
    options: &'a Options,
    client: &'a kube::Client,
    recorder: Recorder,
    watches: Option<&'a mut Watches>,
    tasks: &'a mut Tasks,
    /// The name of the loop that is being started.
    name: &'static str,
    /// Problems with objects, from any loop to "events". Without that loop they are only logged.
    reporter: Reporter,
    notices: Notices,
    /// The addresses of load balancers, from "services" to "announcements".
    balancers: Channel<Addresses>,
    /// The addresses to advertise, from "announcements" to "bgp".
    routed: Channel<Routed>,
    /// Set by "takeover", for "lifecycle".
    takeover: Option<Arc<Takeover>>,
}

/// Both ends of a `watch` channel. The receiver exists before any loop runs, so it misses no
/// change, whichever loop starts first.
struct Channel<T> {
    sender: watch::Sender<T>,
    receiver: watch::Receiver<T>,
}

/// Adds the loops of the network's mode to `tasks`, and subscribes them to `watches`. A service
/// proxy needs `watches` only for policies: its other loops watch the API server themselves.
///
/// # Errors
/// The network is not open, or a loop of the mode needs `watches`.
pub fn start_loops(
    node: &NodeNetwork,
    client: &kube::Client,
    recorder: Recorder,
    watches: Option<&mut Watches>,
    tasks: &mut Tasks,
) -> Result<()> {
    let (reporter, notices) = Reporter::new();
    let mut wiring = Wiring {
        node,
        options: &node.options,
        client,
        recorder,
        watches,
        tasks,
        name: "",
        reporter,
        notices,
        balancers: Channel::new(),
        routed: Channel::new(),
        takeover: None,
    };
    for row in loops_of(node.options.mode) {
        wiring.name = row.name;
        (row.start)(&mut wiring).with_context(|| format!("start the loop {}", row.name))?;
    }
    Ok(())
}

fn loops_of(mode: Mode) -> impl Iterator<Item = &'static Loop> {
    LOOPS.iter().filter(move |row| row.modes.contains(&mode))
}

impl Loop {
    const fn new(
        name: &'static str,
        modes: &'static [Mode],
        start: fn(&mut Wiring<'_>) -> Result<()>,
    ) -> Self {
        Self { name, modes, start }
    }
}

impl<T: Default> Channel<T> {
    fn new() -> Self {
        let (sender, receiver) = watch::channel(T::default());
        Self { sender, receiver }
    }
}

impl Wiring<'_> {
    /// Starts the current loop. `run` creates one run, and is called again after a panic.
    fn spawn<F: Future + Send>(
        &mut self,
        run: impl Fn(CancellationToken) -> F + Send + Sync + 'static,
    ) {
        self.tasks.spawn(self.name, run);
    }

    fn watches(&mut self) -> Result<&mut Watches> {
        self.watches
            .as_deref_mut()
            .context("this mode has no replica")
    }

    /// A function that writes a Warning about the node, from a reason and a message.
    fn warner(&self) -> impl Fn(&'static str, String) + Clone + Send + Sync + use<> {
        let recorder = self.recorder.clone();
        let node = own_node::reference(&self.options.name);
        move |reason, message| recorder.event(EventType::Warning, node.clone(), reason, message)
    }

    /// Subscribes to the node's own Node object.
    fn own_node(&mut self) -> Result<Feed<Node>> {
        let client = self.client;
        let name = &self.options.name;
        Ok(Feed::named(client, &mut self.watches()?.node, name))
    }
}

fn start_conntrack(wiring: &mut Wiring<'_>) -> Result<()> {
    let datapath = wiring.node.datapath()?;
    let recorder = wiring.recorder.clone();
    let node = own_node::reference(&wiring.options.name);

    wiring.spawn(move |stop| {
        conntrack::run(Arc::clone(&datapath), recorder.clone(), node.clone(), stop)
    });
    Ok(())
}

fn start_floods(wiring: &mut Wiring<'_>) -> Result<()> {
    let datapath = wiring.node.datapath()?;
    let recorder = wiring.recorder.clone();
    let reporter = wiring.reporter.clone();
    let node = own_node::reference(&wiring.options.name);

    wiring.spawn(move |stop| {
        let datapath = Arc::clone(&datapath);
        floods::run(
            datapath,
            recorder.clone(),
            reporter.clone(),
            node.clone(),
            stop,
        )
    });
    Ok(())
}

fn start_events(wiring: &mut Wiring<'_>) -> Result<()> {
    let notices = wiring.notices.clone();
    let replica = wiring.watches()?.replica.clone();
    let api = (wiring.client.clone(), wiring.recorder.clone());
    let name = wiring.options.name.clone();

    wiring.spawn(move |stop| {
        notices
            .clone()
            .run(api.clone(), name.clone(), replica.events(), stop)
    });
    Ok(())
}

fn start_routing(wiring: &mut Wiring<'_>) -> Result<()> {
    let options = wiring.options.clone();
    let datapath = wiring.node.datapath()?;
    let network = wiring.node.network()?;
    let client = wiring.client.clone();
    let wireguard = wiring.node.wireguard.clone();
    let paths = Arc::clone(&wiring.node.paths);
    let nodes = wiring.watches()?.replica.reader(&[Kind::Node]);

    wiring.spawn(move |stop| {
        let encryptor = Encryptor::new(client.clone(), wireguard.clone());
        let routing = Routing::new(
            options.clone(),
            Arc::clone(&datapath),
            Arc::clone(&network),
            encryptor,
            Arc::clone(&paths),
            client.clone(),
        );
        routing.run(nodes.items(), stop)
    });
    Ok(())
}

fn start_paths(wiring: &mut Wiring<'_>) -> Result<()> {
    if wiring.options.settings.no_path_probes {
        return Ok(());
    }
    let full_size = wiring.node.network()?.mtu() + wiring.options.overhead();
    let paths = Arc::clone(&wiring.node.paths);
    paths.register_metrics();

    wiring.spawn(move |stop| {
        stop.run_until_cancelled_owned(paths::run(Arc::clone(&paths), full_size))
    });
    Ok(())
}

fn start_announcements(wiring: &mut Wiring<'_>) -> Result<()> {
    let options = wiring.options.clone();
    let client = wiring.client.clone();
    let datapath = wiring.node.datapath()?;
    let own_node = wiring.own_node()?;
    let replica = wiring.watches()?.replica.clone();
    let balancers = wiring.balancers.receiver.clone();
    let routed = wiring.routed.sender.clone();

    wiring.spawn(move |stop| {
        let announcer = Announcer::new(
            &options,
            &client,
            Arc::clone(&datapath),
            (own_node.events(), replica.clone()),
            balancers.clone(),
            routed.clone(),
        );
        announcer.run(stop)
    });
    Ok(())
}

fn start_bgp(wiring: &mut Wiring<'_>) -> Result<()> {
    let options = wiring.options.clone();
    let client = wiring.client.clone();
    let routed = wiring.routed.receiver.clone();
    let peers = Arc::clone(&wiring.node.peers);

    wiring.spawn(move |stop| {
        bgp::run(
            options.clone(),
            client.clone(),
            routed.clone(),
            Arc::clone(&peers),
            stop,
        )
    });
    Ok(())
}

fn start_stale_sockets(wiring: &mut Wiring<'_>) -> Result<()> {
    let datapath = wiring.node.datapath()?;
    let pods = wiring.node.pod_namespaces();
    let removed = wiring.node.tables()?.backends_removed();

    wiring.spawn(move |stop| {
        stale::run(
            Arc::clone(&datapath),
            pods.clone(),
            Arc::clone(&removed),
            stop,
        )
    });
    Ok(())
}

fn start_outliers(wiring: &mut Wiring<'_>) -> Result<()> {
    let tables = wiring.node.tables()?;

    wiring.spawn(move |stop| outliers::run(Arc::clone(&tables), stop));
    Ok(())
}

fn start_linked_clusters(wiring: &mut Wiring<'_>) -> Result<()> {
    let tables = wiring.node.tables()?;
    tables.linked.register_metrics();

    wiring.spawn(move |stop| {
        let linked = Arc::clone(&tables.linked);
        let tables = Arc::clone(&tables);
        let write = move |cluster| outliers::blocking(&tables, move |it| it.follow_outage(cluster));
        stop.run_until_cancelled_owned(async move { linked.run(write).await })
    });
    Ok(())
}

fn start_sleep(wiring: &mut Wiring<'_>) -> Result<()> {
    let tables = wiring.node.tables()?;
    let watches = wiring.watches.as_deref();
    let server = watches.and_then(|it| it.stream.clone());
    let replica = watches.map(|it| it.replica.clone());

    wiring.spawn(move |stop| {
        on_own_thread(sleep::waiting::run(
            Arc::clone(&tables),
            server.clone(),
            replica.clone(),
            stop,
        ))
    });
    Ok(())
}

fn start_activity(wiring: &mut Wiring<'_>) -> Result<()> {
    let tables = wiring.node.tables()?;
    let pods = wiring.node.pod_namespaces();

    wiring.spawn(move |stop| {
        let run = sleep::activity::run(Arc::clone(&tables), pods.clone());
        on_own_thread(stop.run_until_cancelled_owned(run).map(drop))
    });
    Ok(())
}

fn start_activity_report(wiring: &mut Wiring<'_>) -> Result<()> {
    let tables = wiring.node.tables()?;
    let client = wiring.client.clone();
    let name = wiring.options.name.clone();

    wiring.spawn(move |stop| {
        let run = sleep::report::run(Arc::clone(&tables), client.clone(), name.clone());
        stop.run_until_cancelled_owned(run)
    });
    Ok(())
}

fn start_interfaces(wiring: &mut Wiring<'_>) -> Result<()> {
    let interfaces = wiring.node.interfaces()?;

    wiring.spawn(move |stop| Arc::clone(&interfaces).run(stop));
    Ok(())
}

fn start_xdp(wiring: &mut Wiring<'_>) -> Result<()> {
    let interfaces = wiring.node.interfaces()?;
    let xdp = XdpLoop::new(
        wiring.node.datapath()?,
        &interfaces,
        wiring.node.xdp.clone(),
        XdpIntervals::default(),
    );
    let warn = wiring.warner();

    wiring.spawn(move |stop| xdp.clone().run(warn.clone(), stop));
    Ok(())
}

fn start_takeover(wiring: &mut Wiring<'_>) -> Result<()> {
    let datapath = wiring.node.datapath()?;
    // An observer needs this loop only to hand back a node that an earlier daemon served.
    let never_serves = wiring
        .options
        .handover()
        .is_some_and(|it| it.serve == Serve::Never);
    if never_serves && datapath.phase() == Phase::Observing {
        return Ok(());
    }

    let takeover = Arc::new(Takeover::new(datapath, wiring.node.pod_namespaces()));
    wiring.takeover = Some(Arc::clone(&takeover));
    let client = wiring.client.clone();
    let name = wiring.options.name.clone();
    let has_sleepers = wiring.node.tables()?.sleepers.is_used.subscribe();

    wiring.spawn(move |stop| {
        let run = Arc::clone(&takeover).run(client.clone(), name.clone(), has_sleepers.clone());
        stop.run_until_cancelled_owned(run)
    });
    Ok(())
}

fn start_firewall(wiring: &mut Wiring<'_>) -> Result<()> {
    // Only the lifecycle reads objections.
    if wiring.options.handover().is_none() {
        return Ok(());
    }
    let datapath = wiring.node.datapath()?;
    let objections = wiring.node.objections.clone();

    wiring.spawn(move |stop| {
        stop.run_until_cancelled_owned(watch_firewall(Arc::clone(&datapath), objections.clone()))
    });
    Ok(())
}

fn start_lifecycle(wiring: &mut Wiring<'_>) -> Result<()> {
    let Some(handover) = wiring.options.handover() else {
        return Ok(());
    };
    let client = wiring.client.clone();
    let name = wiring.options.name.clone();
    let lifecycle = Lifecycle {
        handover,
        datapath: wiring.node.datapath()?,
        takeover: wiring.takeover.clone(),
        health: Arc::clone(&wiring.node.health),
        status: Arc::new(Status::new(&client, &name, wiring.recorder.clone())),
        algorithm: Arc::clone(&wiring.node.algorithm),
        interfaces: wiring.node.interfaces()?,
        objections: wiring.node.objections.clone(),
        stand_in: Arc::clone(&wiring.node.stand_in),
        api_server: wiring.options.standalone.api_server.clone(),
        state_dir: wiring.options.state_dir.clone(),
    };

    wiring.spawn(move |stop| lifecycle.clone().run(client.clone(), name.clone(), stop));
    Ok(())
}

fn start_stand_in(wiring: &mut Wiring<'_>) -> Result<()> {
    // A datapath that ends with its daemon needs none.
    if wiring.options.handover().is_none() || wiring.options.teardown {
        return Ok(());
    }
    let stand_in = Arc::clone(&wiring.node.stand_in);

    wiring.spawn(move |stop| stop.run_until_cancelled_owned(Arc::clone(&stand_in).run()));
    Ok(())
}

fn start_health(wiring: &mut Wiring<'_>) -> Result<()> {
    let name = wiring.options.name.clone();
    let own_node = wiring.own_node()?;
    let health = Arc::clone(&wiring.node.health);

    wiring.spawn(move |stop| {
        proxy_health::run(name.clone(), own_node.events(), Arc::clone(&health), stop)
    });
    Ok(())
}

fn start_health_in_turn(wiring: &mut Wiring<'_>) -> Result<()> {
    let address = wiring.options.standalone.healthz_bind_address;
    let health = Arc::clone(&wiring.node.health);

    wiring.spawn(move |stop| {
        stop.run_until_cancelled_owned(proxy_health::serve_in_turn(address, Arc::clone(&health)))
    });
    Ok(())
}

fn start_services(wiring: &mut Wiring<'_>) -> Result<()> {
    let options = wiring.options;
    let writer = ServiceLoop {
        tables: wiring.node.tables()?,
        timing: Arc::clone(&wiring.node.programming),
        health: Arc::clone(&wiring.node.health),
        balancers: wiring.balancers.sender.clone(),
        quarantine: Quarantine::new(&wiring.reporter),
    };

    // A service proxy has no Services in a replica, and leaves host ports to the pods' CNI plugin.
    if !options.mode.has_pod_network() {
        let name = options.name.clone();
        let client = wiring.client.clone();
        let algorithm = Arc::clone(&wiring.node.algorithm);
        let pods = Arc::clone(&wiring.node.foreign_pods);
        wiring.spawn(move |stop| {
            service_watches::run(
                name.clone(),
                client.clone(),
                writer.clone(),
                Arc::clone(&algorithm),
                Arc::clone(&pods),
                stop,
            )
        });
        return Ok(());
    }

    let addresses = wiring.node.interfaces()?.addresses();
    let attachments = wiring.node.network()?.subscribe();
    let identity = NodeIdentity {
        name: options.name.clone(),
        zone: options.labels.get(ZONE).cloned(),
        addresses: addresses.borrow().clone(),
        dns_addresses: options.dns_addresses().to_vec(),
    };
    let own_node = wiring.own_node()?;
    let replica = wiring.watches()?.replica.clone();
    let services = replica.reader(&[Kind::Service, Kind::Slice]);

    wiring.spawn(move |stop| {
        let host_ports = host_ports::follow(attachments.clone(), addresses.clone());
        let zones = services::zones(own_node.events());
        let inputs = writer.follow(services.items(), host_ports, zones, replica.events());
        on_own_thread(writer.clone().run(inputs, identity.clone(), stop))
    });
    Ok(())
}

fn start_policy(wiring: &mut Wiring<'_>) -> Result<()> {
    let tables = wiring.node.policy_tables()?;
    let timing = Arc::clone(&wiring.node.policy_timing);
    let quarantine = Quarantine::new(&wiring.reporter);
    let watches = wiring.watches()?;
    // The stream has only the pods that this node needs. The names of others are asked for.
    if let Some(stream) = watches.stream.clone() {
        tables.set_directory(PodDirectory::new(stream));
    }
    let kinds = [
        Kind::Namespace,
        Kind::Pod,
        Kind::Tombstone,
        Kind::Policy,
        Kind::ClusterPolicy,
    ];
    let policies = watches.replica.reader(&kinds);

    wiring.spawn(move |stop| {
        let inputs = policy::follow(&quarantine, policies.items());
        let tables = Arc::clone(&tables);
        let timing = Arc::clone(&timing);
        on_own_thread(policy::run(
            inputs,
            tables,
            timing,
            quarantine.clone(),
            stop,
        ))
    });
    Ok(())
}

fn start_chained_pods(wiring: &mut Wiring<'_>) -> Result<()> {
    let chained = wiring.node.chained()?;
    let client = wiring.client.clone();
    let name = wiring.options.name.clone();
    let warn = wiring.warner();

    wiring.spawn(move |stop| {
        let run = Arc::clone(&chained).run(client.clone(), name.clone(), warn.clone());
        stop.run_until_cancelled_owned(on_own_thread(run))
    });
    Ok(())
}

fn start_foreign_pods(wiring: &mut Wiring<'_>) -> Result<()> {
    let pods = Arc::clone(&wiring.node.foreign_pods);
    let client = wiring.client.clone();
    let name = wiring.options.name.clone();
    let datapath = wiring.node.datapath()?;
    let namespaces = wiring.node.pod_namespaces();

    wiring.spawn(move |stop| {
        stop.run_until_cancelled_owned(Arc::clone(&pods).run(
            client.clone(),
            name.clone(),
            Arc::clone(&datapath),
            namespaces.clone(),
        ))
    });
    Ok(())
}

fn start_traffic(wiring: &mut Wiring<'_>) -> Result<()> {
    let Some(accounting) = wiring.node.accounting.clone() else {
        return Ok(());
    };
    let nodes = wiring.watches.as_ref().map(|it| it.replica.clone());

    wiring.spawn(move |stop| stop.run_until_cancelled_owned(accounting.clone().run(nodes.clone())));
    Ok(())
}

fn start_flow_counts(wiring: &mut Wiring<'_>) -> Result<()> {
    let inspect = wiring.node.inspect()?;

    wiring.spawn(move |stop| stop.run_until_cancelled_owned(inspect.clone().sample_flows()));
    Ok(())
}

fn start_flow_export(wiring: &mut Wiring<'_>) -> Result<()> {
    let export = wiring.options.settings.flow_export();
    if !export.is_on() {
        return Ok(());
    }
    let inspect = wiring.node.inspect()?;

    wiring.spawn(move |stop| export.clone().run(inspect.clone(), stop));
    Ok(())
}

fn start_dns(wiring: &mut Wiring<'_>) -> Result<()> {
    if wiring.options.dns_addresses().is_empty() {
        return Ok(());
    }
    let network = wiring.node.network()?;
    let replica = wiring.watches()?.replica.clone();
    let quarantine = Quarantine::new(&wiring.reporter);
    let linked = Arc::clone(&wiring.node.tables()?.linked);
    let dns = dns::DnsLoop::new(wiring.options, network, replica, linked, quarantine)?;

    wiring.spawn(move |stop| stop.run_until_cancelled_owned(dns.clone().run()));
    Ok(())
}

/// Fills the replica from the API server, in a cluster that has no network stream (ADR 351).
fn start_watches(wiring: &mut Wiring<'_>) -> Result<()> {
    let client = wiring.client.clone();
    let replica = wiring.watches()?.replica.clone();
    let datapath = wiring.node.datapath()?;
    let ranges = Addressing {
        pod_ranges: wiring.options.standalone.cluster_cidr.clone(),
        service_ranges: wiring.options.service_cidrs.clone(),
        uses_pod_cidrs: wiring.options.mode.has_pod_network(),
        internal_ips: Vec::new(),
    };
    let kinds = if wiring.options.mode.has_pod_network() {
        Watched::All
    } else {
        Watched::PodPolicies
    };

    wiring.spawn(move |stop| {
        let client = client.clone();
        let replica = replica.clone();
        let addressing = Addressing {
            internal_ips: internal_ips(&datapath),
            ..ranges.clone()
        };
        stop.run_until_cancelled_owned(async move {
            skep_netstream::follow_watches(&client, &replica, addressing, kinds).await;
        })
    });
    Ok(())
}

/// The addresses of nodes in the kernel, with their names. Without them, it is only unknown who had
/// an address first.
fn internal_ips(datapath: &Datapath) -> Vec<(IpAddr, String)> {
    let rows = datapath.inspect().remotes().unwrap_or_default().into_iter();
    let hosts = rows.filter(|row| row.prefix.prefix_len() == row.prefix.max_prefix_len());
    hosts.map(|row| (row.prefix.addr(), row.name)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(mode: Mode) -> Vec<&'static str> {
        loops_of(mode).map(|row| row.name).collect()
    }

    /// The chart's role for a service proxy grants only what these loops need.
    #[test]
    fn a_service_proxy_runs_only_the_loops_for_services() {
        let expected = "conntrack floods stale-sockets outliers interfaces xdp firewall takeover \
                        lifecycle stand-in health services foreign-pods traffic flow-counts \
                        flow-export";
        assert_eq!(names(Observe).join(" "), expected);

        let mut added = names(ServiceProxy);
        added.retain(|name| !names(Observe).contains(name));
        let expected = "linked-clusters sleep activity activity-report";
        assert_eq!(added.join(" "), expected);
    }

    #[test]
    fn the_chained_mode_is_a_service_proxy_with_policies_and_flows() {
        let mut added = names(Chained);
        added.retain(|name| !names(ServiceProxy).contains(name));
        let expected = "events network-policy chained-pods watches";
        assert_eq!(added.join(" "), expected);
    }

    #[test]
    fn the_addon_is_a_node_with_watches_and_without_dns() {
        let mut expected = names(Mode::Node);
        expected.retain(|name| *name != "dns");
        expected.push("watches");
        assert_eq!(names(Network), expected);
    }
}
