//! The loop that keeps a mirror for each ClusterLink, and writes the link's status.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, ObjectReference};
use kube::ResourceExt as _;
use parking_lot::Mutex;
use skep_informer::{Recorder, reference};
use skep_multicluster::{
    CONNECTED, ClusterLink, LinkPath, LinkSpec, LinkStatus, LinkedNode, Reserved, SECRET,
    SECRET_NAMESPACE, WITHIN_QUOTA, credential_keys,
};
use skep_netmodel::{PublicKey, WIREGUARD_KEYS};
use skep_reconcile::{CancellationToken, Reconciler, Requeue, WorkQueue};
use skep_registry::dns1123_subdomain;

use super::caches::Caches;
use super::condition::{Verdict, shortened};
use super::quota::Usage;
use super::remote::{Listener, Origin, Remote};
use crate::context::{Context, now, warning};
use crate::error::Error;
use crate::objects::ObjectKey;

/// The nodes of one linked cluster that the tunnel reaches. Further ones are skipped with an Event.
#[doc(alias = "limit")]
const LINKED_NODES_MAX: usize = 2_000;
/// No event announces that a quota is reached.
const STATUS_INTERVAL: Duration = Duration::from_secs(10);

pub(super) async fn run(context: &Context, caches: Arc<Caches>) {
    let queue = caches.link_queue.clone();
    let controller = Controller {
        caches,
        stop: context.stop.clone(),
        tasks: Mutex::default(),
    };
    context.run(controller, queue).await;
}

struct Controller {
    caches: Arc<Caches>,
    stop: CancellationToken,
    /// Each ends the task that fills a mirror.
    tasks: Mutex<HashMap<String, CancellationToken>>,
}

struct Observed {
    link: Arc<ClusterLink>,
    /// Where its objects come from, or why it cannot work.
    origin: Result<Origin, Verdict>,
    /// The mirror of that origin, once it has been started.
    remote: Option<Arc<Remote>>,
    /// Its nodes, if they are needed and have been listed.
    nodes: Option<Vec<Arc<Node>>>,
    is_short: bool,
    reserved: Arc<Reserved>,
    now: Timestamp,
}

struct Plan {
    status: LinkStatus,
    /// Why nodes are left out.
    skipped: Option<String>,
}

/// The events of one mirror.
struct Events {
    key: ObjectKey,
    link: ObjectReference,
    links: WorkQueue<ObjectKey>,
    imports: WorkQueue<ObjectKey>,
    recorder: Recorder,
}

impl Reconciler for Controller {
    type Key = ObjectKey;
    /// `None` if the link is gone.
    type Observed = Option<Observed>;
    type Plan = Option<Plan>;
    type Applied = ();
    type Error = Error;

    fn keys(&self) -> Vec<ObjectKey> {
        let mut keys = self.caches.links.keys();
        keys.extend(self.tasks.lock().keys().map(|it| ObjectKey::new("", it)));
        keys
    }

    fn regarding(&self, key: &ObjectKey) -> Option<ObjectReference> {
        self.caches.links.regarding(key)
    }

    async fn observe(&self, key: &ObjectKey) -> Result<Option<Self::Observed>, Error> {
        let caches = &self.caches;
        let Some(link) = caches.links.get(key) else {
            return Ok(Some(None));
        };
        let origin = self.origin(&link);
        let remote = caches.remotes.lock().get(&key.name).cloned();
        let remote = remote.filter(|it| origin.as_ref() == Ok(&it.origin));
        let nodes = remote.as_ref().map(|it| &it.nodes);
        let is_short = caches
            .usage
            .lock()
            .get(&key.name)
            .is_some_and(Usage::is_short);
        Ok(Some(Some(Observed {
            link,
            origin,
            nodes: nodes.filter(|it| it.is_synced()).map(|it| it.all()),
            remote,
            is_short,
            reserved: caches.reserved(),
            now: now(),
        })))
    }

    fn plan(observed: &Self::Observed) -> Option<Plan> {
        let observed = observed.as_ref()?;
        let link = &observed.link;
        let mut status = link.status.clone();
        let quota = if observed.is_short {
            let message = "Services or endpoints are skipped: see the Events, and raise \
                spec.maxServices or spec.maxEndpoints";
            Verdict::new(WITHIN_QUOTA, false, "QuotaExceeded", message)
        } else {
            Verdict::new(WITHIN_QUOTA, true, WITHIN_QUOTA, "")
        };
        for verdict in [plan_connected(observed), quota] {
            verdict.set(&mut status.conditions, &link.metadata, observed.now);
        }

        let mut skipped = None;
        if link.spec.path != LinkPath::Tunnel {
            status.nodes.clear();
        } else if let Some(nodes) = &observed.nodes {
            let nodes = nodes.iter().filter_map(|it| linked_node(it)).collect();
            (status.nodes, skipped) = plan_nodes(&link.spec, &observed.reserved, nodes);
        }
        Some(Plan { status, skipped })
    }

    async fn apply(
        &self,
        key: &ObjectKey,
        observed: &Self::Observed,
        _: &Option<Plan>,
    ) -> Result<(), Error> {
        if observed.as_ref().is_some_and(|it| it.remote.is_some()) {
            return Ok(());
        }
        self.caches.remotes.lock().remove(&key.name);
        let former = self.tasks.lock().remove(&key.name);
        former.iter().for_each(CancellationToken::cancel);

        match observed {
            Some(Observed {
                link,
                origin: Ok(origin),
                ..
            }) => self.start(link, origin.clone()),
            Some(_) => {}
            None => drop(self.caches.usage.lock().remove(&key.name)),
        }
        Ok(())
    }

    async fn report(
        &self,
        _: &ObjectKey,
        observed: &Self::Observed,
        plan: &Option<Plan>,
        _: &Result<(), Error>,
    ) -> Result<Requeue, Error> {
        let (Some(Observed { link, .. }), Some(plan)) = (observed, plan) else {
            return Ok(Requeue::No);
        };
        if let Some(message) = &plan.skipped {
            let recorder = &self.caches.recorder;
            warning(
                recorder,
                reference(&**link),
                "NodeSkipped",
                shortened(message),
            );
        }
        let set = |link: &mut ClusterLink| link.status = plan.status.clone();
        self.caches.links.update_status(link, set).await?;
        Ok(Requeue::After(STATUS_INTERVAL))
    }
}

impl Controller {
    fn origin(&self, link: &ClusterLink) -> Result<Origin, Verdict> {
        let name = link.name_any();
        if name == self.caches.cluster {
            let message = "this is the name of this cluster";
            return Err(Verdict::new(CONNECTED, false, "InvalidName", message));
        }

        let secret = self.caches.secrets.get(SECRET_NAMESPACE, SECRET);
        let data = secret.as_ref().and_then(|it| it.data.as_ref());
        let keys = credential_keys(&name);
        let [Some(token), Some(ca)] = keys.each_ref().map(|key| data?.get(key)) else {
            let message = format!(
                "the Secret {SECRET_NAMESPACE}/{SECRET} lacks {}; run skep cluster link",
                keys.join(" or ")
            );
            return Err(Verdict::new(CONNECTED, false, "NoCredentials", &message));
        };
        Ok(Origin::new(&link.spec, &token.0, &ca.0))
    }

    fn start(&self, link: &ClusterLink, origin: Origin) {
        let remote = Remote::new(origin);
        let events = Arc::new(Events {
            key: ObjectKey::of(link),
            link: reference(link),
            links: self.caches.link_queue.clone(),
            imports: self.caches.import_queue.clone(),
            recorder: self.caches.recorder.clone(),
        });
        events.follow(&remote);

        let stop = self.stop.child_token();
        let name = link.name_any();
        self.tasks.lock().insert(name.clone(), stop.clone());
        self.caches.remotes.lock().insert(name, Arc::clone(&remote));
        tokio::spawn(async move {
            let fill = || stop.run_until_cancelled(remote.run(&*events));
            skep_supervisor::supervise("cluster-link", &stop, fill).await;
        });
    }
}

impl Events {
    /// Enqueues the imports of the objects that change.
    fn follow(self: &Arc<Self>, remote: &Remote) {
        let events = Arc::clone(self);
        remote.exports.on_change(move |change| {
            if let Some(export) = change.latest() {
                events
                    .imports
                    .add(ObjectKey::of(&**export), "linked ServiceExport");
            }
        });

        let imports = self.imports.clone();
        let exports = remote.exports.clone();
        let enqueue = move |namespace: &str, name: &str| {
            if exports.get(namespace, name).is_some() {
                imports.add(ObjectKey::new(namespace, name), "linked Service");
            }
        };
        let for_slices = enqueue.clone();
        remote.services.on_change(move |change| {
            let key = change.latest().map(|it| ObjectKey::of(&**it));
            key.iter().for_each(|it| enqueue(&it.namespace, &it.name));
        });
        remote.slices.on_change(move |change| {
            let services = change.each().filter_map(|it| it.service_name());
            services.for_each(|it| for_slices(&it.namespace, &it.name));
        });

        let events = Arc::clone(self);
        remote.nodes.on_change(move |change| {
            let [old, new] = [&change.old, &change.new].map(|it| linked_node(it.as_ref()?));
            if old != new {
                events.links.add(events.key.clone(), "linked Node");
            }
        });
    }
}

impl Listener for Events {
    fn on_health(&self) {
        self.links.add(self.key.clone(), "health");
    }

    fn on_synced(&self) {
        self.links.add(self.key.clone(), "synced");
        self.imports.resync();
    }

    fn on_skipped(&self, message: String) {
        let link = self.link.clone();
        warning(&self.recorder, link, "ObjectSkipped", shortened(&message));
    }
}

fn plan_connected(observed: &Observed) -> Verdict {
    let remote = observed.remote.as_deref();
    match (&observed.origin, remote.and_then(Remote::failure)) {
        (Err(verdict), _) => verdict.clone(),
        (_, Some(failure)) => Verdict::new(CONNECTED, false, "RequestFailed", &failure),
        _ if remote.is_some_and(Remote::is_synced) => Verdict::new(CONNECTED, true, CONNECTED, ""),
        _ => Verdict::new(CONNECTED, false, "Listing", "its objects are being listed"),
    }
}

/// The fields of a Node that the tunnel needs. `None` until it has an address and a pod CIDR.
fn linked_node(node: &Node) -> Option<LinkedNode> {
    let addresses = node.status.as_ref()?.addresses.as_ref()?.iter();
    let internal = addresses.filter(|it| it.type_ == "InternalIP");
    let internal = internal.filter_map(|it| Some(it.address.parse::<IpAddr>().ok()?.into()));
    let cidrs = node.spec.as_ref()?.pod_cidrs.as_ref()?.iter();
    let cidrs = cidrs.filter_map(|it| Some(it.parse::<IpNet>().ok()?.trunc()));
    let key = |slot| PublicKey::parse(node.annotations().get(slot)?);

    let node = LinkedNode {
        name: node.name_any(),
        addresses: one_per_family(internal)
            .map(|it| it.addr().to_string())
            .collect(),
        pod_cidrs: one_per_family(cidrs).map(|it| it.to_string()).collect(),
        keys: Vec::from(
            WIREGUARD_KEYS.map(|slot| key(slot).map(|it| it.to_string()).unwrap_or_default()),
        ),
    };
    (!node.addresses.is_empty() && !node.pod_cidrs.is_empty()).then_some(node)
}

fn one_per_family(all: impl Iterator<Item = IpNet>) -> impl Iterator<Item = IpNet> {
    let mut is_seen = [false; 2];
    all.filter(move |it| !std::mem::replace(&mut is_seen[usize::from(it.addr().is_ipv6())], true))
}

/// The nodes that the link allows, and why the first of the others is left out.
pub(super) fn plan_nodes(
    link: &LinkSpec,
    reserved: &Reserved,
    mut nodes: Vec<LinkedNode>,
) -> (Vec<LinkedNode>, Option<String>) {
    let [pod_ranges, node_ranges] = [link.ranges(), link.node_ranges()];
    let refusal = |node: &LinkedNode| {
        let addresses = node.addresses.iter().flat_map(|it| it.parse::<IpAddr>());
        let addresses = addresses.map(|it| (it.into(), &node_ranges, "nodeAddresses"));
        let cidrs = node.pod_cidrs.iter().flat_map(|it| it.parse::<IpNet>());
        let cidrs = cidrs.map(|it| (it, &pod_ranges, "addresses"));
        let mut refusals = addresses
            .chain(cidrs)
            .filter_map(|(prefix, allowed, field)| match reserved.conflict(prefix) {
                Some(owner) => Some(format!("{prefix} overlaps {owner}")),
                None if allowed.iter().any(|range| range.contains(&prefix)) => None,
                None => Some(format!(
                    "{prefix} is outside spec.{field} of the ClusterLink"
                )),
            });
        let is_named = dns1123_subdomain(&node.name).is_empty();
        refusals
            .next()
            .or_else(|| (!is_named).then(|| "its name is invalid".to_owned()))
    };

    nodes.sort_by(|a, b| a.name.cmp(&b.name));
    let mut admitted = Vec::new();
    let mut skipped = None;
    for node in nodes {
        let is_full = admitted.len() >= LINKED_NODES_MAX;
        let full = || is_full.then(|| format!("a link has at most {LINKED_NODES_MAX} nodes"));
        match refusal(&node).or_else(full) {
            Some(cause) => {
                skipped.get_or_insert(format!("skipped the node {}: {cause}", node.name));
            }
            None => admitted.push(node),
        }
    }
    (admitted, skipped)
}
