//! Keeps a BGP session with each `BGPPeer` that selects this node, and BFD where it is enabled.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io;
use std::net::{AddrParseError, IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use ipnet::IpNet;
use kube::ResourceExt as _;
use parking_lot::Mutex;
use serde::Deserialize;
use skep_bgp::{
    BfdSession, BfdState, BfdStatus, BfdTimers, CommunityError, Session, Settings, State, Status,
};
use skep_observe::v1;
use skep_telemetry::{Component, Sample, labels, write_metric};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::announce::Routed;
use crate::options::Options;
use crate::resources::{Kind, Object, Objects};

/// Interval for rereading the password files.
const RESYNC_INTERVAL: Duration = Duration::from_secs(10);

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
    #[serde(default, rename = "announcePodCIDRs")]
    announce_pod_cidrs: bool,
    bfd: Option<BfdSpec>,
}

#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct BfdSpec {
    transmit_interval_milliseconds: u32,
    receive_interval_milliseconds: u32,
    detect_multiplier: u8,
}

impl Kind for Spec {
    const KIND: &str = "BGPPeer";
    const PLURAL: &str = "bgppeers";
}

/// Why a `BGPPeer` gets no session. `skep net bgp` shows only the message, so it includes the
/// cause.
#[derive(Debug, thiserror::Error)]
enum PeerError {
    #[error("address: {0}")]
    Address(AddrParseError),
    #[error(transparent)]
    Community(#[from] CommunityError),
    #[error("read the password in {}: {error}", file.display())]
    Password { file: PathBuf, error: io::Error },
}

/// A peer with the status of its sessions.
struct PeerStatus {
    peer: Arc<BgpPeer>,
    /// An error is the reason why the peer has no session.
    bgp: Result<watch::Receiver<Status>, PeerError>,
    bfd: Option<watch::Receiver<BfdStatus>>,
}

/// The peers that select this node, for `skep net bgp` and the metrics.
#[derive(Default)]
pub(crate) struct Peers(Mutex<Vec<PeerStatus>>);

impl skep_observe::Bgp for Peers {
    fn sessions(&self) -> Vec<v1::BgpSession> {
        let row = |PeerStatus { peer, bgp, bfd }: &PeerStatus| {
            let status = bgp.as_ref().map(|status| status.borrow().clone());
            let current = status.as_ref().ok();
            let bfd = bfd.as_ref().map(|status| status.borrow().clone());
            let text = |prefix: &IpNet| {
                if prefix.prefix_len() == prefix.max_prefix_len() {
                    prefix.addr().to_string()
                } else {
                    prefix.to_string()
                }
            };
            v1::BgpSession {
                peer: peer.name_any(),
                address: peer.spec().address.clone(),
                asn: peer.spec().peer_asn,
                state: current
                    .map_or_else(|| "Idle".to_owned(), |status| format!("{:?}", status.state)),
                for_s: current.map_or(0, |status| status.since.elapsed().as_secs()),
                announced: current
                    .iter()
                    .flat_map(|status| &status.announced)
                    .map(text)
                    .collect(),
                error: status.map_or_else(ToString::to_string, |status| status.error),
                bfd_state: bfd
                    .as_ref()
                    .map(|status| format!("{:?}", status.state))
                    .unwrap_or_default(),
                bfd_error: bfd.map(|status| status.error).unwrap_or_default(),
            }
        };
        self.0.lock().iter().map(row).collect()
    }
}

impl Peers {
    pub(crate) fn register_metrics(self: &Arc<Self>) {
        let peers = Arc::downgrade(self);
        Component::Node.registry().add_source(move |text| {
            let Some(peers) = peers.upgrade() else { return };
            let peers_status = peers.0.lock();
            let mut write = |name, kind, help, of: fn(&PeerStatus) -> Option<u64>| {
                let sample = |status: &PeerStatus| {
                    Some(Sample::new(
                        labels([("peer", &*status.peer.name_any())]),
                        of(status)? as f64,
                    ))
                };
                write_metric(
                    text,
                    name,
                    kind,
                    help,
                    peers_status.iter().filter_map(sample),
                );
            };
            write(
                "skep_bgp_session_up",
                "gauge",
                "1 while the BGP session is established",
                |status| {
                    Some(
                        status
                            .bgp
                            .as_ref()
                            .is_ok_and(|status| status.borrow().state == State::Established)
                            .into(),
                    )
                },
            );
            write(
                "skep_bfd_session_up",
                "gauge",
                "1 while the BFD session is up",
                |status| Some((status.bfd.as_ref()?.borrow().state == BfdState::Up).into()),
            );
            write(
                "skep_bfd_session_downs_total",
                "counter",
                "How often the BFD session went down",
                |status| Some(status.bfd.as_ref()?.borrow().downs),
            );
        });
    }
}

/// The running sessions.
#[derive(Default)]
struct Sessions {
    /// By the peer's name.
    bgp: BTreeMap<String, Speaker>,
    /// By the router's address, since a router has only one BFD session with a node.
    bfd: BTreeMap<IpAddr, BfdSession>,
}

struct Speaker {
    settings: Settings,
    prefixes: watch::Sender<BTreeSet<IpNet>>,
    session: Session,
}

/// The desired sessions with a peer.
struct Plan {
    settings: Settings,
    prefixes: BTreeSet<IpNet>,
    bfd: Option<BfdTimers>,
}

type Planned = Vec<(Arc<BgpPeer>, Result<Plan, PeerError>)>;

/// Runs until `stop`. Routers are then notified, unless the pods keep running without the daemon.
pub(crate) async fn run(
    options: Options,
    client: kube::Client,
    mut routed: watch::Receiver<Routed>,
    peers_status: Arc<Peers>,
    stop: CancellationToken,
) {
    let mut peers = Objects::<Spec>::watch(&client);
    let mut sessions = Sessions::default();
    loop {
        let has_peers = peers.iter().next().is_some();
        tokio::select! {
            () = stop.cancelled() => break,
            () = tokio::time::sleep(RESYNC_INTERVAL), if has_peers => {}
            Ok(()) = routed.changed() => {}
            () = peers.changed() => {}
        }

        // A session that started without its addresses would withdraw those of the last daemon.
        let Some((labels, addresses)) = routed.borrow().clone() else {
            continue;
        };
        let selected = peers.iter().filter(|peer| peer.selects(&labels));
        let planned = selected
            .map(|peer| (Arc::clone(peer), plan(peer.spec(), &options, &addresses)))
            .collect();
        let statuses = sessions.apply(planned).await;
        *peers_status.0.lock() = statuses;
    }

    if options.teardown {
        sessions.apply(Vec::new()).await;
    } else {
        sessions.release().await;
    }
}

fn plan(spec: &Spec, options: &Options, addresses: &BTreeSet<IpAddr>) -> Result<Plan, PeerError> {
    let pod_cidrs = options
        .pod_cidrs
        .iter()
        .filter(|_| spec.announce_pod_cidrs)
        .map(IpNet::trunc);
    Ok(Plan {
        settings: settings(spec, options)?,
        prefixes: addresses
            .iter()
            .copied()
            .map(IpNet::from)
            .chain(pod_cidrs)
            .collect(),
        bfd: spec.bfd.map(|bfd| BfdTimers {
            transmit_ms: bfd.transmit_interval_milliseconds,
            receive_ms: bfd.receive_interval_milliseconds,
            multiplier: bfd.detect_multiplier,
        }),
    })
}

fn settings(spec: &Spec, options: &Options) -> Result<Settings, PeerError> {
    let address: IpAddr = spec.address.parse().map_err(PeerError::Address)?;
    let communities = spec.communities.iter().map(|text| text.parse());
    let communities = communities.collect::<Result<_, _>>()?;
    let password = match &spec.password_file {
        Some(name) => {
            let file = options.state_dir.join("bgp").join(name);
            std::fs::read(&file).map_err(|error| PeerError::Password { file, error })?
        }
        None => Vec::new(),
    };

    Ok(Settings {
        peer: (address, spec.port).into(),
        peer_asn: spec.peer_asn,
        local_asn: spec.local_asn,
        router_id: router_id(&options.node_ips),
        next_hops: options.node_ips.clone(),
        hold_time_s: spec.hold_time_seconds,
        restart_time_s: spec.graceful_restart_seconds,
        communities,
        // Editors end a file with a newline, which is not part of the password.
        password: password.trim_ascii_end().to_vec(),
    })
}

/// The node's IPv4 address, or else an address in 10.0.0.0/8 that is derived from its IPv6 one. Any
/// nonzero number is valid (RFC 6286), but some routers require a valid host address.
fn router_id(node_ips: &[IpAddr]) -> Ipv4Addr {
    if let Some(IpAddr::V4(address)) = node_ips.iter().find(|address| address.is_ipv4()) {
        return *address;
    }
    let mut hash = DefaultHasher::new();
    node_ips.hash(&mut hash);
    Ipv4Addr::from(10 << 24 | hash.finish() as u32 >> 8)
}

impl Sessions {
    /// Ends the sessions whose settings differ from the plan, and starts those that are missing.
    async fn apply(&mut self, planned: Planned) -> Vec<PeerStatus> {
        let is_planned = |name: &String, it: &Settings| {
            planned.iter().any(|(peer, plan)| {
                peer.name_any() == *name && plan.as_ref().is_ok_and(|new| new.settings == *it)
            })
        };
        let ended: Vec<_> = self
            .bgp
            .extract_if(.., |name, it| !is_planned(name, &it.settings))
            .collect();
        join_all(ended.into_iter().map(|(_, it)| it.session.cease())).await;
        self.apply_bfd(&planned).await;

        let show = |(peer, plan): (Arc<BgpPeer>, Result<Plan, PeerError>)| {
            let with_bfd = plan.as_ref().ok().filter(|plan| plan.bfd.is_some());
            let bfd = with_bfd
                .and_then(|plan| self.bfd.get(&plan.settings.peer.ip()))
                .map(BfdSession::status);
            let bgp = plan.map(|plan| self.ensure_bgp(peer.name_any(), plan));
            PeerStatus { peer, bgp, bfd }
        };
        planned.into_iter().map(show).collect()
    }

    fn ensure_bgp(&mut self, name: String, plan: Plan) -> watch::Receiver<Status> {
        let Plan {
            settings, prefixes, ..
        } = plan;
        let speaker = self.bgp.entry(name).or_insert_with(|| {
            let (prefixes, announced) = watch::channel(prefixes.clone());
            Speaker {
                session: Session::start(settings.clone(), announced),
                settings,
                prefixes,
            }
        });
        speaker
            .prefixes
            .send_if_modified(|it| std::mem::replace(it, prefixes) != *it);
        speaker.session.status()
    }

    /// If several peers have one address, the first by name sets the timers.
    async fn apply_bfd(&mut self, planned: &Planned) {
        // Reversed, because the last entry for a key stays in the map.
        let plans = planned
            .iter()
            .rev()
            .filter_map(|(_, plan)| plan.as_ref().ok());
        let wanted: BTreeMap<_, _> = plans
            .filter_map(|plan| Some((plan.settings.peer.ip(), plan.bfd?)))
            .collect();
        let ended: Vec<_> = self
            .bfd
            .extract_if(.., |address, _| !wanted.contains_key(address))
            .collect();
        join_all(ended.into_iter().map(|(_, session)| session.disable())).await;

        for (address, timers) in wanted {
            if let Some(session) = self.bfd.get(&address) {
                session.set_timers(timers);
                continue;
            }
            match BfdSession::start(address, timers) {
                Ok(session) => drop(self.bfd.insert(address, session)),
                Err(error) => {
                    tracing::warn!(peer = %address, %error, "failed to start BFD; retrying");
                }
            }
        }
    }

    /// Leaves the routes to the next daemon: BFD pauses for as long as graceful restart keeps them.
    /// AdminDown would not do, because older routers treat it as a failure.
    async fn release(self) {
        let pause = |(address, session): (IpAddr, BfdSession)| {
            let settings = self
                .bgp
                .values()
                .map(|speaker| &speaker.settings)
                .filter(|settings| settings.peer.ip() == address);
            let restart_time_s = settings.map(|settings| settings.restart_time_s).max();
            session.pause(Duration::from_secs(restart_time_s.unwrap_or(0).into()))
        };
        join_all(self.bfd.into_iter().map(pause)).await;
    }
}
