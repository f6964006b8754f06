//! Decides which addresses this node announces: to routers by BGP, and on its interfaces by ARP and
//! neighbor discovery. Also writes the pods' egress gateways.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::OptionFuture;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use kube::runtime::watcher::Event;
use kube::{Resource as _, ResourceExt as _};
use serde::Deserialize;
use skep_bpf::{Datapath, Gateway, Memberships};
use skep_clock::InstantExt as _;
use skep_informer::Events;
use skep_netstream::Replica;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::egress::{EgressAddress, Gateways, Pods};
use crate::election::{Candidate, Holder, Holders};
use crate::load_balancers::Addresses;
use crate::options::Options;
use crate::resources::{Kind, Objects};

/// A node with this label announces no load balancer address.
const EXCLUDED: &str = "node.kubernetes.io/exclude-from-external-load-balancers";
/// How long the kernel answers ARP and neighbor solicitations without a renewal by the daemon.
const ANNOUNCEMENT_TTL: Duration = Duration::from_secs(4);
const RENEW_INTERVAL: Duration = Duration::from_secs(1);
/// For this long, a new address is announced again at each renewal, since a packet may be lost.
const REPEAT_FOR: Duration = Duration::from_secs(3);

/// The addresses to announce at layer 2.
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
            || self.addresses.iter().any(|text| {
                text.parse()
                    .is_ok_and(|prefix: IpNet| prefix.contains(address))
            })
    }
}

/// The node's labels and what it announces to routers. `None` until both are known.
pub(crate) type Routed = Option<(BTreeMap<String, String>, BTreeSet<IpAddr>)>;

/// The announcement loop, with its inputs and last written state.
pub(crate) struct Announcer {
    datapath: Arc<Datapath>,
    releases_on_stop: bool,
    service_cidrs: Vec<IpNet>,
    /// Egress addresses that were refused.
    in_use: Vec<IpAddr>,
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
    /// `None` if the kernel's state is unknown.
    gateways: Option<Gateways>,
    /// Announced addresses, each with its start time. `None` if the kernel's state is unknown.
    on_interfaces: Option<BTreeMap<IpAddr, Instant>>,
    renew_at: Option<Instant>,
    memberships: Memberships,
}

impl Announcer {
    pub(crate) fn new(
        options: &Options,
        client: &kube::Client,
        datapath: Arc<Datapath>,
        (node, replica): (Events<Node>, Replica),
        balancers: watch::Receiver<Addresses>,
        routed: watch::Sender<Routed>,
    ) -> Self {
        let wanted = watch::Sender::default();
        let holders = watch::Sender::default();
        Self {
            datapath,
            releases_on_stop: options.teardown,
            service_cidrs: options.service_cidrs.clone(),
            in_use: Vec::new(),
            node,
            labels: None,
            balancers,
            layer2: Objects::watch(client),
            egress: Objects::watch(client),
            pods: Pods::new(replica, options.name.clone()),
            holders: holders.subscribe(),
            candidate: Candidate {
                client: client.clone(),
                node: options.name.clone(),
                via: options
                    .pod_cidrs
                    .iter()
                    .filter_map(|range| range.hosts().nth(1))
                    .collect(),
                owner: watch::Sender::default(),
                wanted: wanted.subscribe(),
                holders,
            },
            election: JoinSet::new(),
            wanted,
            routed,
            gateways: None,
            on_interfaces: None,
            renew_at: None,
            memberships: Memberships::default(),
        }
    }

    /// Runs until `stop`.
    pub(crate) async fn run(mut self, stop: CancellationToken) {
        loop {
            let mut only_pods_changed = false;
            let renewal = OptionFuture::from(self.renew_at.map(tokio::time::sleep_until));
            tokio::select! {
                () = stop.cancelled() => break,
                Some(()) = renewal => self.renew_at = None,
                () = self.layer2.changed() => {}
                () = self.egress.changed() => {}
                () = self.pods.changed() => only_pods_changed = true,
                Ok(()) = self.balancers.changed() => {}
                Ok(()) = self.holders.changed() => {}
                Some(event) = self.node.next() => {
                    if let Event::Apply(node) | Event::InitApply(node) = event {
                        self.labels = Some(node.labels().clone());
                        self.candidate.owner.send_replace(node.owner_ref(&()));
                    }
                }
            }

            // A pod's change cannot move an address, so the last plan still holds.
            let written = match self.gateways.clone().filter(|_| only_pods_changed) {
                Some(gateways) => self.write_gateways(gateways),
                None => self.reconcile(&stop),
            };
            if let Err(error) = written {
                tracing::warn!(
                    error = &error as &dyn std::error::Error,
                    "failed to announce addresses; retrying"
                );
                self.renew_at = Some(Instant::now().plus(RENEW_INTERVAL));
            }
        }

        // A subscriber that no longer reads would block the shared watch while the election ends.
        drop(self.node);
        self.election.join_all().await;
    }

    fn reconcile(&mut self, stop: &CancellationToken) -> Result<(), skep_bpf::Error> {
        // With an incomplete list, addresses of the last daemon would be withdrawn.
        let (Some(labels), Some(mut load_balancer_ips)) =
            (self.labels.clone(), self.balancers.borrow().clone())
        else {
            return Ok(());
        };
        if !self.layer2.is_listed() || !self.egress.is_listed() {
            return Ok(());
        }
        if labels.contains_key(EXCLUDED) {
            load_balancer_ips.clear();
        }

        let selected: Vec<_> = self
            .layer2
            .iter()
            .filter(|object| object.selects(&labels))
            .collect();
        let is_on_link =
            |address: &&IpAddr| selected.iter().any(|object| object.spec().covers(address));
        let own = self
            .egress
            .iter()
            .filter(|object| object.selects(&labels))
            .flat_map(|object| &object.spec().addresses);
        // If some nodes announce an address on their interfaces, its holder must be one of them.
        let can_announce = |address: &&IpAddr| {
            is_on_link(address)
                || !self
                    .layer2
                    .iter()
                    .any(|object| object.spec().covers(address))
        };
        let mut egress: BTreeSet<IpAddr> = own.filter(can_announce).copied().collect();

        // If the lookup fails, the address counts as taken.
        let is_node_address =
            |address: &IpAddr| self.datapath.belongs_to_node(*address).unwrap_or(true);
        let is_service_address = |address: &IpAddr| {
            load_balancer_ips.contains(address)
                || self
                    .service_cidrs
                    .iter()
                    .any(|range| range.contains(address))
        };
        let in_use: Vec<IpAddr> = egress
            .extract_if(.., |address| {
                is_node_address(address) || is_service_address(address)
            })
            .collect();
        if in_use != self.in_use {
            tracing::warn!(
                addresses = ?in_use,
                "ignoring egress addresses that nodes, pods or Services already use"
            );
            self.in_use = in_use;
        }

        let on_interfaces = load_balancer_ips
            .iter()
            .filter(is_on_link)
            .filter(|address| !is_node_address(address));
        let wanted: BTreeSet<IpAddr> = on_interfaces.chain(&egress).copied().collect();
        self.wanted.send_replace(wanted.clone());
        // A node that holds no address still needs the holders, to find the egress gateways.
        if self.election.is_empty() && (!wanted.is_empty() || self.egress.iter().next().is_some()) {
            let election =
                run_election(self.candidate.clone(), self.releases_on_stop, stop.clone());
            self.election.spawn(election);
        }

        let holders = self.holders.borrow().clone();
        // A running election must first list its Leases. Without one, nobody holds an address.
        let Some(holders) = holders.or_else(|| self.election.is_empty().then(BTreeMap::new)) else {
            return Ok(());
        };
        let is_own = |address: &&IpAddr| {
            holders
                .get(address)
                .is_some_and(|holder| holder.node == self.candidate.node)
        };
        let owned: BTreeSet<IpAddr> = wanted.iter().filter(is_own).copied().collect();
        let on_interfaces = owned.iter().filter(is_on_link).copied().collect();

        // The kernel must know an egress address before packets come to it.
        let gateways = self.plan_gateways(&holders, &owned);
        self.pods.follow(
            self.egress
                .iter()
                .flat_map(|object| &object.spec().namespaces)
                .collect(),
        );
        let written = self.write_gateways(gateways);

        load_balancer_ips.extend(owned.intersection(&egress));
        let routed = Some((labels, load_balancer_ips));
        self.routed
            .send_if_modified(|former| std::mem::replace(former, routed) != *former);
        self.write_interfaces(&on_interfaces).and(written)
    }

    /// If several objects name one namespace, the first by name counts.
    fn plan_gateways(
        &self,
        holders: &BTreeMap<IpAddr, Holder>,
        owned: &BTreeSet<IpAddr>,
    ) -> Gateways {
        let mut gateways = Gateways::new();
        for spec in self.egress.iter().map(|object| object.spec()) {
            for address in &spec.addresses {
                let other = holders
                    .get(address)
                    .filter(|holder| holder.node != self.candidate.node);
                let via = other
                    .and_then(|holder| holder.via)
                    .map_or(Gateway::Missing, Gateway::Via);
                let gateway = if owned.contains(address) {
                    Gateway::Here(*address)
                } else {
                    via
                };
                for namespace in &spec.namespaces {
                    gateways
                        .entry((namespace.clone(), address.is_ipv4()))
                        .or_insert(gateway);
                }
            }
        }
        gateways
    }

    fn write_gateways(&mut self, gateways: Gateways) -> Result<(), skep_bpf::Error> {
        // Taken, so that a failed write is followed by a full one.
        let is_full = self.gateways.take().as_ref() != Some(&gateways);
        if self.pods.is_listed() {
            self.datapath
                .set_gateways(&self.pods.plan(&gateways, is_full), is_full)?;
            self.gateways = Some(gateways);
        }
        Ok(())
    }

    fn write_interfaces(&mut self, addresses: &BTreeSet<IpAddr>) -> Result<(), skep_bpf::Error> {
        let now = Instant::now();
        let is_same = self
            .on_interfaces
            .as_ref()
            .is_some_and(|interface| interface.keys().eq(addresses));
        if is_same && (addresses.is_empty() || self.renew_at.is_some_and(|at| at > now)) {
            return Ok(());
        }

        let current = self.on_interfaces.get_or_insert_default();
        current.retain(|address, _| addresses.contains(address));
        for address in addresses {
            current.entry(*address).or_insert_with(|| {
                tracing::info!(%address, "announcing address at layer 2");
                now
            });
        }

        let fresh = current
            .iter()
            .filter(|(_, since)| now - **since < REPEAT_FOR);
        let fresh: BTreeSet<IpAddr> = fresh.map(|(address, _)| *address).collect();
        self.renew_at = Some(now.plus(RENEW_INTERVAL));
        self.datapath
            .announce(addresses, &fresh, ANNOUNCEMENT_TTL, &mut self.memberships)
    }
}

/// Runs the election until `stop`, and restarts it after a panic.
async fn run_election(candidate: Candidate, releases_on_stop: bool, stop: CancellationToken) {
    let run = || candidate.clone().run(releases_on_stop, stop.clone());
    skep_supervisor::supervise("address-election", &stop, run).await;
}
