//! Connects the node's loops to their watches and to each other.
//!
//! State captured here outlives a loop's restart. Each run rebuilds everything else.

use std::sync::Arc;

use anyhow::{Context as _, Result};
use skep_bpf::Datapath;
use skep_cni::Network;
use skep_informer::{Feed, Recorder};
use skep_netmodel::NodeIdentity;
use skep_netstream::v1::Kind;
use skep_supervisor::Tasks;
use tokio::sync::watch;

use crate::announce::Announcer;
use crate::directory::PodDirectory;
use crate::encryption::Encryptor;
use crate::inputs::on_own_thread;
use crate::load_balancers::Addresses;
use crate::node::NodeNetwork;
use crate::quarantine::Quarantine;
use crate::reporter::Reporter;
use crate::routing::Routing;
use crate::services::ServiceLoop;
use crate::watches::Watches;
use crate::{
    Options, ZONE, bgp, conntrack, dns, host_ports, policy, proxy_health, services, sleep, stale,
};

/// The loops of a node's network while they are started.
struct Loops<'a> {
    node: &'a NodeNetwork,
    options: &'a Options,
    client: &'a kube::Client,
    watches: &'a mut Watches,
    tasks: &'a mut Tasks,
}

impl NodeNetwork {
    /// Subscribes the loops to `watches`, and adds them to `tasks`.
    ///
    /// # Errors
    /// The network is not open.
    pub fn start_loops(
        &self,
        client: &kube::Client,
        recorder: Recorder,
        watches: &mut Watches,
        tasks: &mut Tasks,
    ) -> Result<()> {
        let datapath = self.datapath.clone().context("the datapath is not open")?;
        let network = self.network.clone().context("the network is not open")?;
        let mut loops = Loops {
            node: self,
            options: &self.options,
            client,
            watches,
            tasks,
        };
        conntrack::start(&datapath, recorder.clone(), &self.options.name, loops.tasks);
        let reporter = loops.start_reporter(recorder);
        let balancers = watch::Sender::default();
        loops.start_announcements(&datapath, &network, balancers.subscribe());
        loops.start_services(&network, &reporter, balancers)?;
        loops.start_policy(&reporter)?;
        if let Some(accounting) = self.accounting.clone() {
            accounting.start(Some(loops.watches.replica.clone()), loops.tasks);
        }
        if let Some(inspect) = self
            .inspect
            .clone()
            .filter(|_| self.options.flow_export.is_on())
        {
            let export = self.options.flow_export.clone();
            loops.tasks.spawn("flow-export", move |stop| {
                export.clone().run(inspect.clone(), stop)
            });
        }
        if self.options.dns_addresses.is_empty() {
            return Ok(());
        }
        dns::start(
            &self.options,
            network,
            loops.watches.replica.clone(),
            Quarantine::new(&reporter),
            loops.tasks,
        )
    }
}

impl Loops<'_> {
    fn start_reporter(&mut self, recorder: Recorder) -> Reporter {
        let (reporter, notices) = Reporter::new();
        let nodes = self.watches.replica.clone();
        let api = (self.client.clone(), recorder);
        let name = self.options.name.clone();
        self.tasks.spawn("events", move |stop| {
            notices
                .clone()
                .run(api.clone(), name.clone(), nodes.events(), stop)
        });
        reporter
    }

    fn start_announcements(
        &mut self,
        datapath: &Arc<Datapath>,
        network: &Arc<Network>,
        balancers: watch::Receiver<Addresses>,
    ) {
        let options = self.options.clone();
        let kernel = Arc::clone(datapath);
        let network = Arc::clone(network);
        let nodes = self.watches.replica.reader(&[Kind::Node]);
        let replica = self.watches.replica.clone();
        let client = self.client.clone();
        let wireguard = self.node.wireguard.clone();
        self.tasks.spawn("routing", move |stop| {
            let encryptor = Encryptor::new(client.clone(), wireguard.clone());
            Routing::new(
                options.clone(),
                Arc::clone(&kernel),
                Arc::clone(&network),
                encryptor,
            )
            .run(nodes.items(), stop)
        });
        let (routed, announced) = watch::channel(None);
        let options = self.options.clone();
        let client = self.client.clone();
        let kernel = Arc::clone(datapath);
        let own = Feed::named(&client, &mut self.watches.node, &options.name);
        self.tasks.spawn("announcements", move |stop| {
            let inputs = (own.events(), replica.clone());
            Announcer::new(
                &options,
                &client,
                Arc::clone(&kernel),
                inputs,
                balancers.clone(),
                routed.clone(),
            )
            .run(stop)
        });
        let options = self.options.clone();
        let client = self.client.clone();
        let peers = Arc::clone(&self.node.peers);
        self.tasks.spawn("bgp", move |stop| {
            bgp::run(
                options.clone(),
                client.clone(),
                announced.clone(),
                Arc::clone(&peers),
                stop,
            )
        });
    }

    fn start_services(
        &mut self,
        network: &Arc<Network>,
        reporter: &Reporter,
        balancers: watch::Sender<Addresses>,
    ) -> Result<()> {
        let Self {
            node,
            options,
            client,
            watches,
            tasks,
        } = self;
        let tables = node.tables.clone().context("the datapath is not open")?;
        let interfaces = node
            .interfaces
            .clone()
            .context("the datapath is not open")?;
        services::start_maintenance(
            &tables,
            stale::PodNamespaces::Own(network.subscribe()),
            tasks,
        );
        let sleepers = Arc::clone(&tables);
        let server = watches.stream.clone();
        let replica = watches.replica.clone();
        tasks.spawn("sleep", move |stop| {
            on_own_thread(sleep::run(
                Arc::clone(&sleepers),
                server.clone(),
                replica.clone(),
                stop,
            ))
        });
        let addresses = interfaces.addresses();
        let attachments = network.subscribe();
        tasks.spawn("interfaces", move |stop| Arc::clone(&interfaces).run(stop));
        let identity = NodeIdentity {
            name: options.name.clone(),
            zone: options.labels.get(ZONE).cloned(),
            addresses: addresses.borrow().clone(),
            dns_addresses: options.dns_addresses.clone(),
        };
        let timing = Arc::clone(&node.programming);
        let quarantine = Quarantine::new(reporter);
        let writer = ServiceLoop {
            tables,
            timing,
            health: Arc::clone(&node.health),
            balancers,
            quarantine,
        };
        let name = options.name.clone();
        let health = Arc::clone(&writer.health);
        let own = Feed::named(client, &mut watches.node, &name);
        tasks.spawn("proxy-health", move |stop| {
            proxy_health::run(name.clone(), own.events(), Arc::clone(&health), stop)
        });
        let own = Feed::named(client, &mut watches.node, &options.name);
        let services = watches.replica.reader(&[Kind::Service, Kind::Slice]);
        let nodes = watches.replica.clone();
        tasks.spawn("services", move |stop| {
            let host_ports = host_ports::follow(attachments.clone(), addresses.clone());
            let inputs = writer.follow(
                services.items(),
                host_ports,
                services::zones(own.events()),
                nodes.events(),
            );
            on_own_thread(writer.clone().run(inputs, identity.clone(), stop))
        });
        Ok(())
    }

    fn start_policy(&mut self, reporter: &Reporter) -> Result<()> {
        let Self {
            node,
            watches,
            tasks,
            ..
        } = self;
        let tables = node
            .policy_tables
            .clone()
            .context("the datapath is not open")?;
        let timing = Arc::clone(&node.policy_timing);
        let quarantine = Quarantine::new(reporter);
        if let Some(stream) = watches.stream.clone() {
            tables.set_directory(PodDirectory::new(stream));
        }
        let policies = watches.replica.reader(&[
            Kind::Namespace,
            Kind::Pod,
            Kind::Policy,
            Kind::ClusterPolicy,
        ]);
        tasks.spawn("network-policy", move |stop| {
            let inputs = policy::follow(&quarantine, policies.items());
            on_own_thread(policy::run(
                inputs,
                Arc::clone(&tables),
                Arc::clone(&timing),
                quarantine.clone(),
                stop,
            ))
        });
        Ok(())
    }
}
