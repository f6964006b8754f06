//! Keeps a BGP session with each `BGPPeer` that selects this node.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures::StreamExt as _;
use futures::future::join_all;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use kube::ResourceExt as _;
use kube::core::{ClusterResourceScope, Selector, SelectorExt as _};
use kube::runtime::watcher::{Config, Event};
use serde::Deserialize;
use skep_bgp::{Session, Settings, Status};
use skep_informer::Events;
use skep_observe::v1;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::Options;
use crate::inputs::{Listing, Update};
use crate::load_balancers::{Addresses, LoadBalancers};
use crate::watches::Watches;

/// A node with this label announces nothing.
const EXCLUDED: &str = "node.kubernetes.io/exclude-from-external-load-balancers";
/// How often the files with passwords are read again.
const RESYNC: Duration = Duration::from_secs(10);

/// A router, as a custom resource. Its definition has the defaults.
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct BgpPeer {
    metadata: ObjectMeta,
    spec: Spec,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Spec {
    address: String,
    port: u16,
    #[serde(rename = "peerASN")]
    peer_asn: u32,
    #[serde(rename = "localASN")]
    local_asn: u32,
    hold_time_seconds: u16,
    graceful_restart_seconds: u16,
    #[serde(default)]
    communities: Vec<String>,
    password_file: Option<String>,
    node_selector: Option<LabelSelector>,
}

impl k8s_openapi::Resource for BgpPeer {
    const API_VERSION: &str = "skep.io/v1alpha1";
    const GROUP: &str = "skep.io";
    const KIND: &str = "BGPPeer";
    const VERSION: &str = "v1alpha1";
    const URL_PATH_SEGMENT: &str = "bgppeers";
    type Scope = ClusterResourceScope;
}

impl k8s_openapi::Metadata for BgpPeer {
    type Ty = ObjectMeta;

    fn metadata(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn metadata_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

/// A peer with its session's status, or with the reason why it has no session.
type Shown = (Arc<BgpPeer>, Result<watch::Receiver<Status>, String>);

/// The peers that select this node, for `skep net bgp`.
#[derive(Default)]
pub(crate) struct Peers(Mutex<Vec<Shown>>);

impl skep_observe::Bgp for Peers {
    fn sessions(&self) -> Vec<v1::BgpSession> {
        let row = |(peer, status): &Shown| {
            let status = status.as_ref().map(|status| status.borrow().clone());
            let held = status.as_ref().ok();
            v1::BgpSession {
                peer: peer.name_any(),
                address: peer.spec.address.clone(),
                asn: peer.spec.peer_asn,
                state: held.map_or_else(|| "Idle".to_owned(), |status| format!("{:?}", status.state)),
                for_s: held.map_or(0, |status| status.since.elapsed().as_secs()),
                announced: held.iter().flat_map(|status| &status.announced).map(ToString::to_string).collect(),
                error: status.map_or_else(Clone::clone, |status| status.error),
            }
        };
        self.0.lock().unwrap_or_else(PoisonError::into_inner).iter().map(row).collect()
    }
}

/// What the sessions depend on.
pub(crate) struct Inputs {
    peers: Events<BgpPeer>,
    /// Those of this node.
    node: Events<Node>,
    addresses: watch::Receiver<Addresses>,
}

impl Inputs {
    pub(crate) fn new(name: &str, client: &kube::Client, watches: &mut Watches, balancers: &LoadBalancers) -> Self {
        let name = Some(name.to_owned());
        Self {
            peers: skep_informer::watch(client, Config::default()),
            node: watches.nodes.subscribe_to(move |node| node.metadata.name == name),
            addresses: balancers.subscribe(),
        }
    }
}

/// Runs until `stop`. Routers are told of the end, unless the pods go on without the daemon.
pub(crate) async fn run(options: Options, mut inputs: Inputs, shown: Arc<Peers>, stop: CancellationToken) {
    let (mut listing, mut peers) = (Listing::new(), BTreeMap::<String, Arc<BgpPeer>>::new());
    let (mut labels, mut sessions) = (None::<BTreeMap<String, String>>, BTreeMap::new());
    let announced = watch::Sender::new(BTreeSet::new());
    loop {
        tokio::select! {
            () = stop.cancelled() => break,
            () = tokio::time::sleep(RESYNC), if !peers.is_empty() => {}
            Ok(()) = inputs.addresses.changed() => {}
            Some(event) = inputs.node.next() => if let Event::Apply(node) | Event::InitApply(node) = event {
                labels = Some(node.labels().clone());
            },
            Some(event) = inputs.peers.next() => match listing.update(event) {
                Some(Update::Apply(peer)) => drop(peers.insert(peer.name_any(), peer)),
                Some(Update::Delete(peer)) => drop(peers.remove(&peer.name_any())),
                Some(Update::Replace(all)) => peers = all.into_iter().map(|peer| (peer.name_any(), peer)).collect(),
                None => {}
            },
        }
        // With an incomplete list, a router would forget routes of the last daemon too early.
        let Some((labels, addresses)) = labels.as_ref().zip(inputs.addresses.borrow().clone()) else { continue };
        let wanted = if labels.contains_key(EXCLUDED) { BTreeSet::new() } else { addresses };
        announced.send_if_modified(|held| std::mem::replace(held, wanted) != *held);
        let selected = peers.values().filter(|peer| selects(peer, labels));
        let planned = selected.map(|peer| (Arc::clone(peer), settings(&peer.spec, &options))).collect();
        let statuses = apply(&mut sessions, planned, &announced).await;
        *shown.0.lock().unwrap_or_else(PoisonError::into_inner) = statuses;
    }
    drop(inputs);
    if options.teardown {
        join_all(sessions.into_values().map(|(_, session)| session.cease())).await;
    }
}

fn selects(peer: &BgpPeer, labels: &BTreeMap<String, String>) -> bool {
    Selector::try_from(peer.spec.node_selector.clone().unwrap_or_default())
        .is_ok_and(|selector| selector.matches(labels))
}

fn settings(spec: &Spec, options: &Options) -> Result<Settings> {
    let password = spec.password_file.as_ref().map(|name| {
        let file = options.state_dir.join("bgp").join(name);
        std::fs::read(&file).with_context(|| format!("read the password in {}", file.display()))
    });
    let own = options.node_ips.iter().find_map(|ip| if let IpAddr::V4(ip) = ip { Some(*ip) } else { None });
    let mut hash = DefaultHasher::new();
    options.node_ips.hash(&mut hash);
    Ok(Settings {
        peer: (spec.address.parse::<IpAddr>().context("address")?, spec.port).into(),
        peer_asn: spec.peer_asn,
        local_asn: spec.local_asn,
        // Any number but 0 will do (RFC 6286). Some routers want one that could be a host's.
        router_id: own.unwrap_or_else(|| Ipv4Addr::from(10 << 24 | hash.finish() as u32 >> 8)),
        next_hops: options.node_ips.clone(),
        hold_time_s: spec.hold_time_seconds,
        restart_time_s: spec.graceful_restart_seconds,
        communities: spec.communities.iter().map(|text| text.parse()).collect::<Result<_, _>>()?,
        password: password.transpose()?.unwrap_or_default().trim_ascii_end().to_vec(),
    })
}

/// Ends the sessions whose settings are not the planned ones, and starts those that are missing.
async fn apply(
    sessions: &mut BTreeMap<String, (Settings, Session)>,
    planned: Vec<(Arc<BgpPeer>, Result<Settings>)>,
    announced: &watch::Sender<BTreeSet<IpAddr>>,
) -> Vec<Shown> {
    let is_planned = |name: &String, held: &Settings| {
        planned
            .iter()
            .any(|(peer, settings)| peer.name_any() == *name && settings.as_ref().is_ok_and(|new| new == held))
    };
    let ended: Vec<_> = sessions.extract_if(.., |name, (held, _)| !is_planned(name, held)).collect();
    join_all(ended.into_iter().map(|(_, (_, session))| session.cease())).await;
    let start = |(peer, settings): (Arc<BgpPeer>, Result<Settings>)| {
        let status = settings.map_err(|error| format!("{error:#}")).map(|settings| {
            let start = || (settings.clone(), Session::start(settings, announced.subscribe()));
            sessions.entry(peer.name_any()).or_insert_with(start).1.status()
        });
        (peer, status)
    };
    planned.into_iter().map(start).collect()
}
