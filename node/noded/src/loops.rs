//! Connects the node's loops to their watches and to each other.
//!
//! What is captured here outlives a restart of a loop. Everything else is built anew by each run.

use std::sync::Arc;

use anyhow::{Context as _, Result};
use k8s_openapi::api::core::v1::EventSource;
use skep_bpf::Datapath;
use skep_cni::Network;
use skep_informer::{Feed, Recorder};
use skep_netmodel::NodeIdentity;
use skep_supervisor::Tasks;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::announce::Announcer;
use crate::load_balancers::Addresses;
use crate::node::Node;
use crate::quarantine::Quarantine;
use crate::reporter::Reporter;
use crate::routing::Routing;
use crate::services::ServiceLoop;
use crate::watches::Watches;
use crate::{Options, ZONE, bgp, dns, host_ports, policy, proxy_health, services, stale};

/// The loops of a node, except for the agent's, while they are started.
pub(crate) struct Loops<'a> {
    pub(crate) node: &'a Node,
    pub(crate) options: &'a Options,
    pub(crate) client: &'a kube::Client,
    pub(crate) watches: &'a mut Watches,
    pub(crate) tasks: &'a mut Tasks,
}

impl Loops<'_> {
    /// Returns the thread of the DNS server, if the node has one.
    ///
    /// # Errors
    /// The node has not started, or the thread cannot be started.
    pub(crate) fn start(mut self, stop: &CancellationToken) -> Result<Option<std::thread::JoinHandle<()>>> {
        let datapath = self.node.datapath.clone().context("the datapath is not open")?;
        let network = self.node.network.clone().context("the network is not open")?;
        let source = EventSource { component: Some("skep-node".to_owned()), host: Some(self.options.name.clone()) };
        let recorder = Recorder::spawn_as(self.client.clone(), source, stop.clone());
        let reporter = self.start_reporter(recorder.clone());
        let balancers = watch::Sender::default();
        self.start_announcements(&datapath, &network, balancers.subscribe());
        self.start_services(datapath, &network, &reporter, balancers)?;
        self.start_policy(&reporter)?;

        let (options, client) = (self.options.clone(), self.client.clone());
        let proxy = skep_ingress::Options { name: options.name.clone(), addresses: options.node_ips.clone() };
        let own = Feed::named(&client, &mut self.watches.nodes, &options.name);
        self.tasks.spawn("ingress", move |stop| {
            skep_ingress::run(proxy.clone(), client.clone(), recorder.clone(), own.events(), stop)
        });
        self.tasks.spawn("local-volumes", move |stop| crate::serve_local_volumes(options.clone(), stop));
        if !self.options.serve_dns {
            return Ok(None);
        }
        let feeds =
            (Feed::all(self.client, &mut self.watches.services), Feed::all(self.client, &mut self.watches.slices));
        dns::start(self.options, network, feeds, Quarantine::new(&reporter), self.tasks, stop).map(Some)
    }

    fn start_reporter(&mut self, recorder: Recorder) -> Reporter {
        let (reporter, notices) = Reporter::new();
        let nodes = Feed::all(self.client, &mut self.watches.nodes);
        let (api, name) = ((self.client.clone(), recorder), self.options.name.clone());
        self.tasks.spawn("events", move |stop| notices.clone().run(api.clone(), name.clone(), nodes.events(), stop));
        reporter
    }

    fn start_announcements(
        &mut self,
        datapath: &Arc<Datapath>,
        network: &Arc<Network>,
        balancers: watch::Receiver<Addresses>,
    ) {
        let (options, kernel, network) = (self.options.clone(), Arc::clone(datapath), Arc::clone(network));
        let nodes = Feed::all(self.client, &mut self.watches.nodes);
        self.tasks.spawn("routing", move |stop| {
            Routing::new(options.clone(), Arc::clone(&kernel), Arc::clone(&network)).run(nodes.events(), stop)
        });
        let (routed, announced) = watch::channel(None);
        let (options, client, kernel) = (self.options.clone(), self.client.clone(), Arc::clone(datapath));
        let own = Feed::named(&client, &mut self.watches.nodes, &options.name);
        self.tasks.spawn("announcements", move |stop| {
            Announcer::new(&options, &client, Arc::clone(&kernel), own.events(), balancers.clone(), routed.clone())
                .run(stop)
        });
        let (options, client, peers) = (self.options.clone(), self.client.clone(), Arc::clone(&self.node.peers));
        self.tasks.spawn("bgp", move |stop| {
            bgp::run(options.clone(), client.clone(), announced.clone(), Arc::clone(&peers), stop)
        });
    }

    fn start_services(
        &mut self,
        datapath: Arc<Datapath>,
        network: &Arc<Network>,
        reporter: &Reporter,
        balancers: watch::Sender<Addresses>,
    ) -> Result<()> {
        let Self { node, options, client, watches, tasks } = self;
        let tables = node.tables.clone().context("the datapath is not open")?;
        let links = node.links.clone().context("the datapath is not open")?;
        let (pods, gone) = (stale::PodNamespaces::Own(Arc::clone(network)), tables.backends_removed());
        tasks.spawn("stale-sockets", move |stop| {
            stale::run(Arc::clone(&datapath), pods.clone(), Arc::clone(&gone), stop)
        });
        let (addresses, attachments) = (links.addresses(), network.subscribe());
        tasks.spawn("links", move |stop| Arc::clone(&links).run(stop));
        let identity = NodeIdentity {
            name: options.name.clone(),
            zone: options.labels.get(ZONE).cloned(),
            addresses: addresses.borrow().clone(),
            dns_addresses: dns::own_addresses(options),
        };
        let (timing, quarantine) = (Arc::clone(&node.programming), Quarantine::new(reporter));
        let writer = ServiceLoop { tables, timing, health: Arc::default(), balancers, quarantine };
        let (name, health) = (options.name.clone(), Arc::clone(&writer.health));
        let own = Feed::named(client, &mut watches.nodes, &name);
        tasks.spawn("proxy-health", move |stop| {
            proxy_health::run(name.clone(), own.events(), Arc::clone(&health), stop)
        });
        let own = Feed::named(client, &mut watches.nodes, &options.name);
        let (services, slices) = (Feed::all(client, &mut watches.services), Feed::all(client, &mut watches.slices));
        tasks.spawn("services", move |stop| {
            let host_ports = host_ports::follow(attachments.clone(), addresses.clone());
            let inputs = writer.follow(services.events(), slices.events(), host_ports, services::zones(own.events()));
            writer.clone().run(inputs, identity.clone(), stop)
        });
        Ok(())
    }

    fn start_policy(&mut self, reporter: &Reporter) -> Result<()> {
        let Self { node, client, watches, tasks, .. } = self;
        let tables = node.policy_tables.clone().context("the datapath is not open")?;
        let (swept, timing, quarantine) =
            (Arc::clone(&tables), Arc::clone(&node.policy_timing), Quarantine::new(reporter));
        let (pods, namespaces) = (Feed::all(client, &mut watches.pods), Feed::all(client, &mut watches.namespaces));
        let policies = Feed::all(client, &mut watches.policies);
        tasks.spawn("network-policy", move |stop| {
            let inputs = policy::follow(&quarantine, pods.events(), namespaces.events(), policies.events());
            policy::run(inputs, Arc::clone(&tables), Arc::clone(&timing), quarantine.clone(), stop)
        });
        tasks.spawn("flow-gc", move |stop| policy::sweep(Arc::clone(&swept), stop));
        Ok(())
    }
}
