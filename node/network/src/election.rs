//! Per-address leader election: the node that holds an address's Lease owns it (ADR 276).
//!
//! Such a Lease is never renewed. Each holder renews one Lease of its own instead, its heartbeat.
//! An address passes to another node in one write, so a store that refuses writes moves none.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, RandomState};
use std::net::IpAddr;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::join_all;
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta, OwnerReference};
use kube::api::{DeleteParams, Patch, PatchParams, PostParams, Preconditions};
use kube::runtime::WatchStreamExt as _;
use kube::runtime::watcher::{Config, watcher};
use kube::{Api, ResourceExt as _};
use skep_clock::InstantExt as _;
use skep_netmodel::election::{HEARTBEAT_PREFIX, LABEL, NAMESPACE, VIA, lease_address, lease_name};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::inputs::{Listing, Update};

const TICK: Duration = Duration::from_millis(100);
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(400);
/// A holder is dead if the watch shows no heartbeat for this long, and the API server then shows
/// none for as long again.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_millis(600);
/// Candidates wait for a random part of this, so that addresses are spread over them.
const JITTER_MS: u64 = 100;
/// After a write, the time for the watch to show it.
const WRITE_SETTLE: Duration = Duration::from_millis(300);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// The node that has an address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Holder {
    pub(crate) node: String,
    /// An address in its pod CIDR of that family.
    pub(crate) via: Option<IpAddr>,
    /// The Lease's resource version.
    version: Option<String>,
}

/// `None` until the Leases are listed.
pub(crate) type Holders = Option<BTreeMap<IpAddr, Holder>>;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Action {
    Heartbeat,
    Acquire(IpAddr),
    Release(IpAddr),
    /// Takes over a dead holder's addresses that this node wants.
    Check(String),
}

/// This node as a candidate.
#[derive(Clone)]
pub(crate) struct Candidate {
    pub(crate) client: kube::Client,
    pub(crate) node: String,
    /// An address of each of its pod CIDRs.
    pub(crate) via: Vec<IpAddr>,
    /// The Node, which owns the Leases for garbage collection. It may register anew.
    pub(crate) owner: watch::Sender<Option<OwnerReference>>,
    /// The addresses that this node could hold.
    pub(crate) wanted: watch::Receiver<BTreeSet<IpAddr>>,
    pub(crate) holders: watch::Sender<Holders>,
}

impl Candidate {
    /// Runs until `stop`. With `releases`, other nodes can then take over its addresses at once.
    pub(crate) async fn run(self, releases: bool, stop: CancellationToken) {
        let mut leases = watcher(self.api(), Config::default().labels(LABEL))
            .default_backoff()
            .boxed();
        let mut listing = Listing::new();
        let mut last_heartbeats = BTreeMap::new();
        let mut work = JoinSet::new();
        let mut in_flight = BTreeSet::new();
        let mut tick = tokio::time::interval(TICK);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                () = stop.cancelled() => break,
                Some(done) = work.join_next() => match done {
                    Ok(done) => drop(in_flight.remove(&done)),
                    // An action has panicked, and would stay in flight. The election is restarted.
                    Err(_) => return,
                },
                Some(event) = leases.next() => match event {
                    Ok(event) => {
                        if let Some(update) = listing.update(event) {
                            self.observe(update, &mut last_heartbeats);
                        }
                    }
                    Err(error) => tracing::warn!(%error, "failed to watch address Leases"),
                },
                _ = tick.tick() => {
                    for action in self.due_actions(&last_heartbeats) {
                        if in_flight.insert(action.clone()) {
                            work.spawn(self.clone().apply(action));
                        }
                    }
                }
            }
        }

        // Stopped first, or an action could acquire an address after its release.
        work.shutdown().await;
        if releases {
            let _late = timeout(REQUEST_TIMEOUT, self.delete(self.owned_by(&self.node))).await;
        }
    }

    /// Nothing is due before the Leases are listed.
    fn due_actions(&self, last_heartbeats: &BTreeMap<String, Instant>) -> BTreeSet<Action> {
        match &*self.holders.borrow() {
            Some(holders) => plan(&self.node, &self.wanted.borrow(), holders, last_heartbeats),
            None => BTreeSet::new(),
        }
    }

    fn api(&self) -> Api<Lease> {
        Api::namespaced(self.client.clone(), NAMESPACE)
    }

    fn observe(&self, update: Update<Lease>, last_heartbeats: &mut BTreeMap<String, Instant>) {
        match update {
            Update::Replace(all) => drop(
                self.holders
                    .send_replace(Some(all.iter().filter_map(decode).collect())),
            ),
            Update::Apply(lease) => {
                // Any write of a Lease shows that its holder is alive.
                last_heartbeats.extend(
                    lease
                        .spec
                        .as_ref()
                        .and_then(|spec| Some((spec.holder_identity.clone()?, Instant::now()))),
                );
                self.set_holder(&lease, decode(&lease).map(|(_, holder)| holder));
            }
            Update::Delete(lease) => self.set_holder(&lease, None),
        }
    }

    fn set_holder(&self, lease: &Lease, holder: Option<Holder>) {
        let Some(address) = lease_address(&lease.name_any()) else {
            return;
        };
        self.holders.send_modify(|all| {
            let all = all.get_or_insert_default();
            all.remove(&address);
            all.extend(holder.map(|holder| (address, holder)));
        });
    }

    async fn apply(self, action: Action) -> Action {
        let began = Instant::now();
        let done = timeout(REQUEST_TIMEOUT.saturating_add(HEARTBEAT_TIMEOUT), async {
            match &action {
                Action::Heartbeat => self.renew_heartbeat().await,
                Action::Acquire(address) => self.acquire(*address).await,
                Action::Release(address) => {
                    let mut owned = self.owned_by(&self.node);
                    owned.retain(|(owned, _)| owned == address);
                    self.delete(owned).await
                }
                Action::Check(node) => self.check(node).await,
            }
        });
        match done.await {
            // Another node was quicker.
            Ok(Err(kube::Error::Api(status))) if matches!(status.code, 404 | 409) => {}
            Ok(Err(error)) => {
                tracing::warn!(?action, %error, "failed to write an address election Lease");
                // Once writes work again, a late heartbeat would look like a dead holder.
                if action != Action::Heartbeat {
                    sleep(HEARTBEAT_TIMEOUT).await;
                }
            }
            // After a timeout, the next plan repeats the action if it is still needed.
            Ok(Ok(())) | Err(_) => {}
        }

        // An action stays in flight until this returns, which sets the rate of its repetition.
        let repeat_at = if action == Action::Heartbeat {
            // Half a tick early, so that the tick that is due does not find it still in flight.
            let half_tick = TICK.checked_div(2).unwrap_or_default();
            began.plus(HEARTBEAT_INTERVAL).minus(half_tick)
        } else {
            Instant::now().plus(WRITE_SETTLE)
        };
        tokio::time::sleep_until(repeat_at).await;
        action
    }

    fn lease(&self, name: String) -> Lease {
        let now = Some(MicroTime(jiff::Timestamp::now()));
        let via = self
            .via
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
            .join(",");
        Lease {
            metadata: ObjectMeta {
                name: Some(name),
                labels: Some([(LABEL.to_owned(), String::new())].into()),
                annotations: Some([(VIA.to_owned(), via)].into()),
                owner_references: self.owner.borrow().clone().map(|owner| vec![owner]),
                ..ObjectMeta::default()
            },
            spec: Some(LeaseSpec {
                holder_identity: Some(self.node.clone()),
                renew_time: now,
                ..LeaseSpec::default()
            }),
        }
    }

    async fn renew_heartbeat(&self) -> kube::Result<()> {
        let api = self.api();
        let mut lease = self.lease(format!("{HEARTBEAT_PREFIX}{}", self.node));
        match api
            .patch(
                &lease.name_any(),
                &PatchParams::default(),
                &Patch::Merge(&lease),
            )
            .await
        {
            Err(kube::Error::Api(status)) if status.code == 404 => {
                api.create(&PostParams::default(), &lease).await
            }
            // A patch keeps the labels and annotations that others have added, which admission
            // refuses.
            Err(kube::Error::Api(status)) if matches!(status.code, 403 | 422) => {
                let name = lease.name_any();
                lease.metadata.resource_version = api.get(&name).await?.resource_version();
                api.replace(&name, &PostParams::default(), &lease).await
            }
            patched => patched,
        }
        .map(drop)
    }

    async fn acquire(&self, address: IpAddr) -> kube::Result<()> {
        if self.version_after_jitter(address).await.is_some() {
            return Ok(());
        }
        let api = self.api();
        let name = lease_name(address);
        match api
            .create(&PostParams::default(), &self.lease(name.clone()))
            .await
        {
            Err(kube::Error::Api(status)) if status.code == 409 => {}
            created => return created.map(drop),
        }

        // Usually another node was quicker. But a Lease that the election cannot see, or that names
        // no holder, would keep the address from everybody.
        let found = api.get(&name).await?;
        if found.labels().contains_key(LABEL) && decode(&found).is_some() {
            return Ok(());
        }
        tracing::warn!(%address, "replacing a malformed address election Lease");
        self.replace(address, found.resource_version()).await
    }

    /// The version of an address's Lease after a random delay, in which another node may win.
    async fn version_after_jitter(&self, address: IpAddr) -> Option<String> {
        let jitter_ms = RandomState::new().hash_one(address) % JITTER_MS;
        sleep(Duration::from_millis(jitter_ms)).await;
        let holders = self.holders.borrow();
        holders.as_ref()?.get(&address)?.version.clone()
    }

    /// Becomes the holder, unless the Lease has changed since this version.
    async fn replace(&self, address: IpAddr, version: Option<String>) -> kube::Result<()> {
        let name = lease_name(address);
        let mut lease = self.lease(name.clone());
        lease.metadata.resource_version = version;
        let api = self.api();
        api.replace(&name, &PostParams::default(), &lease).await?;
        Ok(())
    }

    /// Takes over a node's addresses if its heartbeat has not changed between two reads. This
    /// node's own heartbeat must succeed first: while the API server takes no writes, no node can
    /// renew.
    async fn check(&self, node: &str) -> kube::Result<()> {
        let api = self.api();
        let name = format!("{HEARTBEAT_PREFIX}{node}");
        let mut owned = self.owned_by(node);
        self.renew_heartbeat().await?;
        let first = api.get_opt(&name).await?;
        sleep(HEARTBEAT_TIMEOUT).await;
        if api.get_opt(&name).await? != first {
            return Ok(());
        }

        owned.retain(|(address, _)| self.wanted.borrow().contains(address));
        tracing::info!(
            node,
            addresses = owned.len(),
            "node missed its heartbeats; taking over its addresses"
        );
        let each = owned.into_iter().map(async |(address, version)| {
            if self.version_after_jitter(address).await != version {
                return Ok(());
            }
            self.replace(address, version).await
        });
        join_all(each).await.into_iter().collect()
    }

    fn owned_by(&self, node: &str) -> Vec<(IpAddr, Option<String>)> {
        let all = self.holders.borrow();
        let own = all
            .iter()
            .flatten()
            .filter(|(_, holder)| holder.node == node);
        own.map(|(address, holder)| (*address, holder.version.clone()))
            .collect()
    }

    async fn delete(&self, leases: Vec<(IpAddr, Option<String>)>) -> kube::Result<()> {
        let each = leases.into_iter().map(async |(address, resource_version)| {
            // The version keeps a late request from deleting the next holder's Lease.
            let params = DeleteParams::default().preconditions(Preconditions {
                uid: None,
                resource_version,
            });
            self.api()
                .delete(&lease_name(address), &params)
                .await
                .map(drop)
        });
        join_all(each).await.into_iter().collect()
    }
}

fn plan(
    own: &str,
    wanted: &BTreeSet<IpAddr>,
    holders: &BTreeMap<IpAddr, Holder>,
    last_heartbeats: &BTreeMap<String, Instant>,
) -> BTreeSet<Action> {
    let free = wanted
        .iter()
        .filter(|address| !holders.contains_key(address));
    let mut actions: BTreeSet<Action> = free.map(|address| Action::Acquire(*address)).collect();
    for (address, Holder { node, .. }) in holders {
        actions.extend(match (node == own, wanted.contains(address)) {
            (true, true) => Some(Action::Heartbeat),
            (true, false) => Some(Action::Release(*address)),
            (false, true) => last_heartbeats
                .get(node)
                .is_none_or(|at| at.elapsed() > HEARTBEAT_TIMEOUT)
                .then(|| Action::Check(node.clone())),
            (false, false) => None,
        });
    }
    actions
}

fn decode(lease: &Lease) -> Option<(IpAddr, Holder)> {
    let address = lease_address(&lease.name_any())?;
    let mut via = lease
        .annotations()
        .get(VIA)?
        .split(',')
        .filter_map(|via| via.parse::<IpAddr>().ok());
    let via = via.find(|via| via.is_ipv4() == address.is_ipv4());
    Some((
        address,
        Holder {
            node: lease.spec.as_ref()?.holder_identity.clone()?,
            via,
            version: lease.resource_version(),
        },
    ))
}
