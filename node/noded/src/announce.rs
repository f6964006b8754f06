//! Decides which addresses this node announces: to routers by BGP, and on its links by ARP and
//! neighbour discovery. It also writes the gateways of pods, which follow the egress addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt as _;
use kube::runtime::watcher::Event;
use serde::Deserialize;
use skep_bpf::{Datapath, Gateway, Memberships};
use skep_informer::Events;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::Options;
use crate::egress::{EgressAddress, Gateways, Pods};
use crate::election::{Candidate, Holder, Holders};
use crate::load_balancers::Addresses;
use crate::resources::{Kind, Objects};

/// A node with this label announces no address of a load balancer.
const EXCLUDED: &str = "node.kubernetes.io/exclude-from-external-load-balancers";
/// How long the kernel answers without the daemon.
const VALID: Duration = Duration::from_secs(15);
const RENEW: Duration = Duration::from_secs(5);
/// Neighbours are told of a new address so often, since one packet may be lost.
const REPEATS: u32 = 3;
const REPEAT_AFTER: Duration = Duration::from_secs(1);

/// Which addresses are announced on the links.
#[derive(Clone, Debug, Deserialize)]
struct L2Announcement {
    /// Prefixes; all addresses if there is none.
    #[serde(default)]
    addresses: Vec<String>,
}

impl Kind for L2Announcement {
    const KIND: &str = "L2Announcement";
    const PLURAL: &str = "l2announcements";
}

impl L2Announcement {
    fn covers(&self, address: &IpAddr) -> bool {
        self.addresses.is_empty()
            || self.addresses.iter().any(|text| text.parse().is_ok_and(|prefix: IpNet| prefix.contains(address)))
    }
}

/// The node's labels and what it announces to routers. `None` until both are known.
pub(crate) type Routed = Option<(BTreeMap<String, String>, BTreeSet<IpAddr>)>;

/// The loop, with its inputs and what it has written.
pub(crate) struct Announcer {
    datapath: Arc<Datapath>,
    releases: bool,
    /// Events of this node.
    node: Events<Node>,
    labels: Option<BTreeMap<String, String>>,
    balancers: watch::Receiver<Addresses>,
    layer2: Objects<L2Announcement>,
    egress: Objects<EgressAddress>,
    pods: Pods,
    candidate: Candidate,
    /// Empty in a cluster that needs no election.
    election: JoinSet<()>,
    wanted: watch::Sender<BTreeSet<IpAddr>>,
    holders: watch::Receiver<Holders>,
    routed: watch::Sender<Routed>,
    /// `None` if the kernel may have anything.
    gateways: Option<Gateways>,
    /// With the time since which each is announced.
    on_links: BTreeMap<IpAddr, Instant>,
    renew_at: Option<Instant>,
    memberships: Memberships,
}

impl Announcer {
    pub(crate) fn new(
        options: &Options,
        client: &kube::Client,
        datapath: Arc<Datapath>,
        node: Events<Node>,
        balancers: watch::Receiver<Addresses>,
    ) -> Self {
        let (wanted, holders) = (watch::Sender::default(), watch::Sender::default());
        Self {
            datapath,
            releases: options.teardown,
            node,
            labels: None,
            balancers,
            layer2: Objects::watch(client),
            egress: Objects::watch(client),
            pods: Pods::new(client.clone(), options.name.clone()),
            holders: holders.subscribe(),
            candidate: Candidate {
                client: client.clone(),
                node: options.name.clone(),
                via: options.pod_cidrs.iter().filter_map(|range| range.hosts().nth(1)).collect(),
                wanted: wanted.subscribe(),
                holders,
            },
            election: JoinSet::new(),
            wanted,
            routed: watch::Sender::default(),
            gateways: None,
            on_links: BTreeMap::new(),
            renew_at: None,
            memberships: Memberships::default(),
        }
    }

    pub(crate) fn routed(&self) -> watch::Receiver<Routed> {
        self.routed.subscribe()
    }

    /// Runs until `stop`.
    pub(crate) async fn run(mut self, stop: CancellationToken) {
        loop {
            let mut is_pods = false;
            tokio::select! {
                () = stop.cancelled() => break,
                () = tokio::time::sleep_until(self.renew_at.unwrap_or_else(Instant::now)), if self.renew_at.is_some() => self.renew_at = None,
                () = self.layer2.changed() => {}
                () = self.egress.changed() => {}
                () = self.pods.changed() => is_pods = true,
                Ok(()) = self.balancers.changed() => {}
                Ok(()) = self.holders.changed() => {}
                Some(event) = self.node.next() => if let Event::Apply(node) | Event::InitApply(node) = event {
                    self.labels = Some(node.labels().clone());
                },
            }
            let written = match self.gateways.clone().filter(|_| is_pods) {
                Some(gateways) => self.write_gateways(gateways),
                None => self.reconcile(&stop),
            };
            if let Err(error) = written {
                tracing::warn!(error = &error as &dyn std::error::Error, "addresses not announced; retrying");
                self.renew_at = Some(Instant::now() + RENEW);
            }
        }
        drop(self.node);
        self.election.join_all().await;
    }

    fn reconcile(&mut self, stop: &CancellationToken) -> Result<(), skep_bpf::Error> {
        // With an incomplete list, addresses of the last daemon would be withdrawn.
        let (Some(labels), Some(mut balanced)) = (self.labels.clone(), self.balancers.borrow().clone()) else {
            return Ok(());
        };
        if !self.layer2.is_listed() || !self.egress.is_listed() {
            return Ok(());
        }
        if labels.contains_key(EXCLUDED) {
            balanced.clear();
        }
        let selected: Vec<_> = self.layer2.iter().filter(|one| one.selects(&labels)).collect();
        let is_on_link = |address: &&IpAddr| selected.iter().any(|one| one.spec().covers(address));
        let egress: BTreeSet<IpAddr> = self
            .egress
            .iter()
            .filter(|one| one.selects(&labels))
            .flat_map(|one| one.spec().addresses.clone())
            .collect();
        let wanted: BTreeSet<IpAddr> = balanced.iter().filter(is_on_link).chain(&egress).copied().collect();
        self.wanted.send_replace(wanted.clone());
        if self.election.is_empty() && (!wanted.is_empty() || self.egress.iter().next().is_some()) {
            self.election.spawn(self.candidate.clone().run(self.releases, stop.clone()));
        }

        let holders = self.holders.borrow().clone();
        let Some(holders) = holders.or_else(|| self.election.is_empty().then(BTreeMap::new)) else { return Ok(()) };
        let is_own = |address: &&IpAddr| holders.get(address).is_some_and(|holder| holder.node == self.candidate.node);
        let held: BTreeSet<IpAddr> = wanted.iter().filter(is_own).copied().collect();
        let on_links = held.iter().filter(is_on_link).copied().collect();
        // The kernel must know an egress address before packets come to it.
        let gateways = self.plan_gateways(&holders, &held);
        self.pods.follow(self.egress.iter().flat_map(|one| &one.spec().namespaces).collect());
        let written = self.write_gateways(gateways);
        balanced.extend(held.intersection(&egress));
        let routed = Some((labels, balanced));
        self.routed.send_if_modified(|former| std::mem::replace(former, routed) != *former);
        self.write_links(&on_links).and(written)
    }

    /// Of several objects for one namespace, the first one by name counts.
    fn plan_gateways(&self, holders: &BTreeMap<IpAddr, Holder>, held: &BTreeSet<IpAddr>) -> Gateways {
        let mut gateways = Gateways::new();
        for spec in self.egress.iter().map(|one| one.spec()) {
            for address in &spec.addresses {
                let other = holders.get(address).filter(|holder| holder.node != self.candidate.node);
                let via = other.and_then(|holder| holder.via).map_or(Gateway::Missing, Gateway::Via);
                let gateway = if held.contains(address) { Gateway::Here(*address) } else { via };
                for namespace in &spec.namespaces {
                    gateways.entry((namespace.clone(), address.is_ipv4())).or_insert(gateway);
                }
            }
        }
        gateways
    }

    fn write_gateways(&mut self, gateways: Gateways) -> Result<(), skep_bpf::Error> {
        let is_all = self.gateways.take().as_ref() != Some(&gateways);
        if self.pods.is_listed() {
            self.datapath.set_gateways(&self.pods.plan(&gateways, is_all), is_all)?;
            self.gateways = Some(gateways);
        }
        Ok(())
    }

    fn write_links(&mut self, addresses: &BTreeSet<IpAddr>) -> Result<(), skep_bpf::Error> {
        let now = Instant::now();
        let is_same = self.on_links.keys().eq(addresses);
        if is_same && (addresses.is_empty() || self.renew_at.is_some_and(|at| at > now)) {
            return Ok(());
        }
        self.on_links.retain(|address, _| addresses.contains(address));
        for address in addresses {
            self.on_links.entry(*address).or_insert_with(|| {
                tracing::info!(%address, "this node announces an address on its links");
                now
            });
        }
        let fresh = self.on_links.iter().filter(|(_, since)| now - **since < REPEAT_AFTER * REPEATS);
        let fresh: BTreeSet<IpAddr> = fresh.map(|(address, _)| *address).collect();
        self.renew_at = Some(now + if fresh.is_empty() { RENEW } else { REPEAT_AFTER });
        self.datapath.announce(addresses, &fresh, VALID, &mut self.memberships)
    }
}
