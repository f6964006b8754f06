//! Keeps a BGP session with each `BGPPeer` that selects this node.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures::future::join_all;
use kube::ResourceExt as _;
use serde::Deserialize;
use skep_bgp::{Session, Settings, Status};
use skep_observe::v1;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::Options;
use crate::announce::Routed;
use crate::resources::{Kind, Object, Objects};

/// Interval for rereading the password files.
const RESYNC: Duration = Duration::from_secs(10);

type BgpPeer = Object<Spec>;

/// A router.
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
}

impl Kind for Spec {
    const KIND: &str = "BGPPeer";
    const PLURAL: &str = "bgppeers";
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
                address: peer.spec().address.clone(),
                asn: peer.spec().peer_asn,
                state: held.map_or_else(|| "Idle".to_owned(), |status| format!("{:?}", status.state)),
                for_s: held.map_or(0, |status| status.since.elapsed().as_secs()),
                announced: held.iter().flat_map(|status| &status.announced).map(ToString::to_string).collect(),
                error: status.map_or_else(Clone::clone, |status| status.error),
            }
        };
        self.0.lock().unwrap_or_else(PoisonError::into_inner).iter().map(row).collect()
    }
}

/// Runs until `stop`. Routers are then notified, unless the pods keep running without the daemon.
pub(crate) async fn run(
    options: Options,
    client: kube::Client,
    mut routed: watch::Receiver<Routed>,
    shown: Arc<Peers>,
    stop: CancellationToken,
) {
    let (mut peers, mut sessions) = (Objects::<Spec>::watch(&client), BTreeMap::new());
    let announced = watch::Sender::new(BTreeSet::new());
    loop {
        let has_peers = peers.iter().next().is_some();
        tokio::select! {
            () = stop.cancelled() => break,
            () = tokio::time::sleep(RESYNC), if has_peers => {}
            Ok(()) = routed.changed() => {}
            () = peers.changed() => {}
        }
        let Some((labels, addresses)) = routed.borrow().clone() else { continue };
        announced.send_if_modified(|held| std::mem::replace(held, addresses) != *held);
        let selected = peers.iter().filter(|peer| peer.selects(&labels));
        let planned = selected.map(|peer| (Arc::clone(peer), settings(peer.spec(), &options))).collect();
        let statuses = apply(&mut sessions, planned, &announced).await;
        *shown.0.lock().unwrap_or_else(PoisonError::into_inner) = statuses;
    }
    if options.teardown {
        join_all(sessions.into_values().map(|(_, session)| session.cease())).await;
    }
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
        // Any nonzero number is valid (RFC 6286), but some routers require a valid host address.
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
