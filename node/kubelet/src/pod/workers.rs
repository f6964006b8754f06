//! All pods of the node, each with its worker. The watch updates the workers, and changes in the
//! runtime wake them.

use std::collections::BTreeMap;
use std::path::Path;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use futures::{FutureExt as _, StreamExt};
use k8s_openapi::api::core::v1::{Pod, PodSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::runtime::watcher::Event;
use parking_lot::Mutex;
use skep_informer::Events;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::PodKey;
use super::manifest::Manifests;
use super::mirror::{self, Name, is_mirror, name_of};
use super::observe::relist;
use super::relist::pace;
use super::worker::{self, Desired};
use crate::context::SharedContext;
use crate::log::GonePod;

const READ_MANIFESTS: Duration = Duration::from_secs(1);
/// The loop counts as stuck if no iteration has begun for this long, as upstream.
const STUCK: Duration = Duration::from_secs(5 * 60);
/// How long a new kubelet waits for the API's list of pods, before it runs those in its cache.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);
/// The grace period of a pod that the API does not know.
const ORPHAN_GRACE_S: i64 = 1;

/// The pod workers, by the pod's uid.
#[derive(Clone)]
pub(crate) struct PodWorkers {
    context: SharedContext,
    handles: Arc<Mutex<BTreeMap<String, Handle>>>,
    /// Cancelled when the first list of the API has arrived.
    pub(crate) listed: CancellationToken,
    /// When the last iteration of the loop began.
    iterated: Arc<Mutex<Instant>>,
}

struct Handle {
    desired: watch::Sender<Desired>,
    wake: Arc<Notify>,
    eviction: Arc<OnceLock<Eviction>>,
    /// Whether the pod comes from a manifest on the node.
    is_static: bool,
}

/// The reason and the grace period of an eviction.
#[derive(Debug)]
pub(crate) struct Eviction {
    /// For the pod's status, e.g. `Evicted`.
    pub(crate) reason: &'static str,
    pub(crate) message: String,
    /// The cap on the pod's own grace period.
    pub(crate) grace_s: i64,
}

impl PodWorkers {
    pub(crate) fn new(context: SharedContext) -> Self {
        let iterated = Arc::new(Mutex::new(Instant::now()));
        Self {
            context,
            handles: Arc::default(),
            listed: CancellationToken::new(),
            iterated,
        }
    }

    /// Whether the loop makes progress: upstream's health check `syncloop`.
    pub(crate) fn is_healthy(&self) -> bool {
        self.iterated.lock().elapsed() < STUCK
    }

    /// The pods, as the API last sent them.
    pub(crate) fn pods(&self) -> Vec<Arc<Pod>> {
        self.pods_if(|_| true)
    }

    /// The pods, without static pods.
    pub(crate) fn api_pods(&self) -> Vec<Arc<Pod>> {
        self.pods_if(|handle| !handle.is_static)
    }

    /// The pods that are not being evicted.
    pub(crate) fn unevicted_pods(&self) -> Vec<Arc<Pod>> {
        self.pods_if(|handle| handle.eviction.get().is_none())
    }

    fn pods_if(&self, is_wanted: fn(&&Handle) -> bool) -> Vec<Arc<Pod>> {
        let present = |handle: &Handle| match &*handle.desired.borrow() {
            Desired::Present(pod) => Some(pod.clone()),
            Desired::Gone(_) => None,
        };
        self.handles
            .lock()
            .values()
            .filter(is_wanted)
            .filter_map(present)
            .collect()
    }

    /// Evicts a pod. The first reason wins.
    pub(crate) fn evict(&self, pod: &Pod, eviction: Eviction) {
        if let Some(handle) = self
            .handles
            .lock()
            .get(pod.metadata.uid.as_deref().unwrap_or_default())
            && handle.eviction.set(eviction).is_ok()
        {
            handle.wake.notify_one();
        }
    }

    /// Finds a pod by its name.
    pub(crate) fn find(&self, namespace: &str, name: &str) -> Option<Arc<Pod>> {
        let fits = |pod: &Arc<Pod>| {
            pod.metadata.namespace.as_deref() == Some(namespace)
                && pod.metadata.name.as_deref() == Some(name)
        };
        self.pods().into_iter().find(fits)
    }

    /// Runs all workers until `stop`. Containers keep running. Pods of the API wait until `ready`;
    /// static and cached ones need nothing but the node.
    pub(crate) async fn run(
        self,
        mut events: Events<Pod>,
        ready: impl Future<Output = ()>,
        stop: CancellationToken,
    ) {
        // After a panic of this loop, its workers are gone and its list is stale.
        self.handles.lock().clear();
        let options = &self.context.options;
        let mut manifests = Manifests::new(
            options.manifests_dir.clone(),
            &options.node_name,
            options.check_pod,
        );
        let mut ready = pin!(ready);
        let mut is_ready = false;
        let mut overdue = pin!(tokio::time::sleep(LIST_TIMEOUT).fuse());
        let mut workers: JoinSet<String> = JoinSet::new();
        let mut tick = tokio::time::interval(READ_MANIFESTS);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let relist_due = Arc::new(Notify::new());
        let mut pacer = JoinSet::new();
        pacer.spawn(pace(self.context.cri.clone(), Arc::clone(&relist_due)));
        let mut fingerprints: BTreeMap<PodKey, u64> = BTreeMap::new();
        let mut listing: Option<Vec<Arc<Pod>>> = None;
        let mut is_listed = false;
        let mut relisted = None;
        loop {
            *self.iterated.lock() = Instant::now();
            tokio::select! {
                () = stop.cancelled() => return,
                () = &mut ready, if !is_ready => is_ready = true,
                () = &mut overdue, if !is_listed => self.run_cached(&mut workers),
                event = events.next(), if is_ready => match event {
                    Some(Event::Init) => listing = Some(Vec::new()),
                    Some(Event::InitApply(pod)) => match &mut listing {
                        Some(listing) => listing.push(pod),
                        None => self.apply(&mut workers, pod),
                    },
                    Some(Event::InitDone) => {
                        self.replace(&mut workers, listing.take().unwrap_or_default());
                        if !std::mem::replace(&mut is_listed, true) {
                            self.remove_orphaned_dirs(&mut workers);
                        }
                        self.listed.cancel();
                        // Only now can orphans be recognised, so all pods are compared again.
                        fingerprints.clear();
                        relist_due.notify_one();
                    }
                    Some(Event::Apply(pod)) => self.apply(&mut workers, pod),
                    Some(Event::Delete(pod)) if is_mirror(&pod) => {
                        self.context.mirrors.remove(&pod);
                        self.wake_static(&name_of(&pod));
                    }
                    Some(Event::Delete(pod)) => self.update(&mut workers, Desired::Gone(pod), false),
                    None => return,
                },
                _ = pacer.join_next() => return,
                Some(ended) = workers.join_next(), if !workers.is_empty() => {
                    if let Ok(uid) = ended {
                        self.handles.lock().remove(&uid);
                        self.context.stats.forget(&uid);
                        self.context.probe_counts.forget(&uid);
                        fingerprints.retain(|key, _| key.uid != uid);
                    }
                }
                _ = tick.tick() => self.sync_static(&mut workers, manifests.pods()),
                () = relist_due.notified() => {
                    // Otherwise an adopted static pod would look like an orphan.
                    self.sync_static(&mut workers, manifests.pods());
                    let began = Instant::now();
                    let listed = relist(&self.context.cri).await;
                    crate::stats::observe_relist(began, relisted.replace(began));
                    match listed {
                        Ok(now) => {
                            self.sync_runtime(&mut workers, &fingerprints, &now, is_listed);
                            fingerprints = now;
                        }
                        Err(error) => tracing::debug!(%error, "failed to list pods in the runtime"),
                    }
                }
            }
        }
    }

    /// Starts workers for the cached pods. This list is incomplete, so no other pod is removed.
    fn run_cached(&self, workers: &mut JoinSet<String>) {
        let mut pods = self.context.cache.pods();
        // After a rollback, a daemon without the cache may have removed pods.
        pods.retain(|pod| self.context.options.pod_dir(&PodKey::of(pod).uid).exists());
        if !pods.is_empty() {
            tracing::warn!(
                pods = pods.len(),
                "no list of pods from the API server yet; running the cached ones"
            );
            self.context.cache.set_online(false);
        }
        pods.into_iter()
            .for_each(|pod| self.update(workers, Desired::Present(pod), false));
    }

    /// Applies a pod as the API has it.
    fn apply(&self, workers: &mut JoinSet<String>, pod: Arc<Pod>) {
        if !is_mirror(&pod) {
            return self.update(workers, Desired::Present(pod), false);
        }
        let name = name_of(&pod);
        self.context.mirrors.insert(pod);
        self.wake_static(&name);
    }

    fn wake_static(&self, name: &Name) {
        let handles = self.handles.lock();
        let fitting = handles
            .values()
            .filter(|handle| handle.is_static && name_of(handle.desired.borrow().pod()) == *name);
        fitting.for_each(|handle| handle.wake.notify_one());
    }

    /// Starts and stops static pods to match the manifests. A changed manifest is a new pod, which
    /// starts once the old one has terminated.
    fn sync_static(&self, workers: &mut JoinSet<String>, pods: &[Arc<Pod>]) {
        let current: Vec<Arc<Pod>> = {
            let handles = self.handles.lock();
            let current = handles.values().filter(|handle| handle.is_static);
            current
                .map(|handle| handle.desired.borrow().pod().clone())
                .collect()
        };
        let is_in = |list: &[Arc<Pod>], pod: &Pod| {
            list.iter()
                .any(|other| other.metadata.uid == pod.metadata.uid)
        };
        for pod in current.iter().filter(|pod| !is_in(pods, pod)) {
            self.update(workers, Desired::Gone(pod.clone()), true);
        }
        let is_named =
            |list: &[Arc<Pod>], name: &Name| list.iter().any(|pod| name_of(pod) == *name);
        for pod in pods.iter().filter(|pod| !is_named(&current, &name_of(pod))) {
            self.update(workers, Desired::Present(pod.clone()), true);
        }
        for orphan in self
            .context
            .mirrors
            .take_orphans(|name| is_named(pods, name) || is_named(&current, name))
        {
            let client = self.context.client.clone();
            tokio::spawn(async move {
                if let Err(error) = mirror::delete(&client, &orphan).await {
                    tracing::warn!(
                        pod = orphan.metadata.name,
                        %error,
                        "failed to delete an orphaned mirror pod"
                    );
                }
            });
        }
    }

    /// Applies a complete list of pods. Pods that are not in it are gone.
    fn replace(&self, workers: &mut JoinSet<String>, pods: Vec<Arc<Pod>>) {
        let mut missing: BTreeMap<String, Arc<Pod>> = {
            let handles = self.handles.lock();
            let current = handles.iter().filter(|(_, handle)| !handle.is_static);
            current
                .map(|(uid, handle)| (uid.clone(), handle.desired.borrow().pod().clone()))
                .collect()
        };
        self.context.mirrors.clear();
        for pod in pods {
            missing.remove(pod.metadata.uid.as_deref().unwrap_or_default());
            self.apply(workers, pod);
        }
        for pod in missing.into_values() {
            self.update(workers, Desired::Gone(pod), false);
        }
        let cached = self
            .context
            .cache
            .pods()
            .into_iter()
            .map(|pod| PodKey::of(&pod).uid);
        cached
            .filter(|uid| !self.handles.lock().contains_key(uid))
            .for_each(|uid| self.context.cache.forget(&uid));
        self.handles
            .lock()
            .values()
            .filter(|handle| handle.is_static)
            .for_each(|handle| handle.wake.notify_one());
    }

    /// Starts workers for pods that have only directories left, to remove these.
    fn remove_orphaned_dirs(&self, workers: &mut JoinSet<String>) {
        let pods_dir = self.context.options.root_dir.join("pods");
        let logs_dir = self.context.options.pod_logs_dir();
        let names = |dir: &Path| -> Vec<String> {
            let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
            entries
                .filter_map(|entry| entry.file_name().into_string().ok())
                .collect()
        };
        let kept = |name: &String| GonePod::read(&logs_dir.join(name)).is_some();
        let logs = names(&logs_dir)
            .into_iter()
            .filter(|name| !kept(name))
            .filter_map(|name| {
                let mut parts = name.splitn(3, '_').map(str::to_owned);
                Some(PodKey {
                    namespace: parts.next()?,
                    name: parts.next()?,
                    uid: parts.next()?,
                })
            });
        let nameless = |uid| PodKey {
            namespace: String::new(),
            name: String::new(),
            uid,
        };
        for key in logs.chain(names(&pods_dir).into_iter().map(nameless)) {
            if !self.handles.lock().contains_key(&key.uid) {
                self.update(workers, Desired::Gone(Arc::new(orphan(&key))), false);
            }
        }
    }

    fn update(&self, workers: &mut JoinSet<String>, desired: Desired, is_static: bool) {
        let uid = desired.pod().metadata.uid.clone().unwrap_or_default();
        match &desired {
            Desired::Present(pod) => self.context.cache.track(pod, is_static),
            Desired::Gone(_) => self.context.cache.forget(&uid),
        }
        let mut handles = self.handles.lock();
        if let Some(handle) = handles.get(&uid) {
            handle.desired.send_replace(desired);
            return;
        }
        let wake = Arc::new(Notify::new());
        let (sender, receiver) = watch::channel(desired);
        let eviction = Arc::new(OnceLock::new());
        let handle = Handle {
            desired: sender,
            wake: wake.clone(),
            eviction: Arc::clone(&eviction),
            is_static,
        };
        handles.insert(uid.clone(), handle);
        let worker = worker::supervise(self.context.clone(), receiver, wake, eviction, is_static);
        workers.spawn(async move {
            worker.await;
            uid
        });
    }

    /// Wakes the workers of pods that changed in the runtime. Pods that the API does not know get a
    /// worker that ends them.
    fn sync_runtime(
        &self,
        workers: &mut JoinSet<String>,
        before: &BTreeMap<PodKey, u64>,
        now: &BTreeMap<PodKey, u64>,
        is_listed: bool,
    ) {
        for key in before
            .keys()
            .chain(now.keys())
            .filter(|key| before.get(key) != now.get(key))
        {
            if let Some(handle) = self.handles.lock().get(&key.uid) {
                handle.wake.notify_one();
                continue;
            }
            if is_listed && now.contains_key(key) {
                tracing::info!(pod = %key, uid = key.uid, "pod not found in the API; stopping it");
                self.update(workers, Desired::Gone(Arc::new(orphan(key))), false);
            }
        }
    }
}

/// A pod of which only the runtime's labels are known.
fn orphan(key: &PodKey) -> Pod {
    Pod {
        metadata: ObjectMeta {
            name: Some(key.name.clone()),
            namespace: Some(key.namespace.clone()),
            uid: Some(key.uid.clone()),
            ..ObjectMeta::default()
        },
        spec: Some(PodSpec {
            termination_grace_period_seconds: Some(ORPHAN_GRACE_S),
            ..PodSpec::default()
        }),
        status: None,
    }
}
