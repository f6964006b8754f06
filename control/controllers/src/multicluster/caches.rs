//! The state that the two loops share, and the events that wake them.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Namespace, Node, Secret, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::ServiceCIDR;
use kube::ResourceExt as _;
use parking_lot::Mutex;
use skep_informer::{Index, Informer, Informers, Recorder};
use skep_multicluster::{ClusterLink, IMPORT_NAME, Reserved, ServiceExport, ServiceImport};
use skep_netmodel::slice::{IMPORTER, MANAGED_BY, REMOTE, SERVICE_NAME, Slice};
use skep_reconcile::WorkQueue;

use super::plan::source_of;
use super::quota::Usage;
use super::remote::Remote;
use crate::context::Context;
use crate::objects::{ObjectKey, Objects, namespace};
use crate::options::PodRange;

/// Kubernetes before 1.33 has no ServiceCIDRs.
const SERVICE_CIDR_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct Caches {
    /// This cluster's name.
    pub(super) cluster: String,
    pub(super) secrets: Informer<Secret>,
    pub(super) links: Objects<ClusterLink>,
    pub(super) exports: Objects<ServiceExport>,
    pub(super) imports: Objects<ServiceImport>,
    pub(super) services: Objects<Service>,
    pub(super) slices: Objects<EndpointSlice>,
    /// By `namespace/name` of their Service, or of their import.
    service_slices: Index<EndpointSlice>,
    imported_slices: Index<EndpointSlice>,
    pub(super) namespaces: Informer<Namespace>,
    nodes: Informer<Node>,
    service_cidrs: Informer<ServiceCIDR>,
    pod_ranges: Vec<IpNet>,
    /// Computed on first use after a change.
    reserved: Mutex<Option<Arc<Reserved>>>,
    /// By the name of their link, like `usage`.
    pub(super) remotes: Mutex<BTreeMap<String, Arc<Remote>>>,
    pub(super) usage: Mutex<HashMap<String, Usage>>,
    pub(super) import_queue: WorkQueue<ObjectKey>,
    pub(super) link_queue: WorkQueue<ObjectKey>,
    pub(super) recorder: Recorder,
}

impl Caches {
    /// Returns once the caches are synced.
    pub(super) async fn start(
        context: &Context,
        cluster: &str,
        secrets: Informer<Secret>,
        pod_ranges: &[PodRange],
    ) -> Arc<Self> {
        // Other controllers must not wait for a kind that the cluster may lack.
        let own = || Informers::new(context.client.clone(), context.stop.clone());
        let custom = own();
        let slices = Objects::<EndpointSlice>::namespaced(&context.informers);
        let caches = Arc::new(Self {
            cluster: cluster.to_owned(),
            secrets,
            links: Objects::cluster(&custom),
            exports: Objects::namespaced(&custom),
            imports: Objects::namespaced(&custom),
            services: Objects::namespaced(&context.informers),
            service_slices: slices.informer().index("multicluster-service", |slice| {
                Vec::from_iter(service_of(slice).map(|it| it.to_string()))
            }),
            imported_slices: slices.informer().index("multicluster-import", |slice| {
                Vec::from_iter(import_of(slice).map(|it| it.to_string()))
            }),
            slices,
            namespaces: context.informers.get(),
            nodes: context.informers.get(),
            service_cidrs: own().get(),
            pod_ranges: pod_ranges.iter().map(|it| it.parts().0).collect(),
            reserved: Mutex::default(),
            remotes: Mutex::default(),
            usage: Mutex::default(),
            import_queue: WorkQueue::new("service-import", &context.reconcile),
            link_queue: WorkQueue::new("cluster-link", &context.reconcile),
            recorder: context.recorder("multicluster-controller"),
        });
        caches.watch_services();
        caches.watch_cluster();

        let cidrs = tokio::time::timeout(SERVICE_CIDR_TIMEOUT, caches.service_cidrs.synced());
        let _synced = tokio::join!(custom.synced(), context.informers.synced(), cidrs);
        caches.restore_usage();
        caches
    }

    /// The slices of one of this cluster's Services, sorted by name.
    pub(super) fn slices_of(&self, service: &ObjectKey) -> Vec<Arc<Slice>> {
        let slices = self.service_slices.get(&service.to_string());
        let mut slices = Vec::from_iter(slices.iter().map(|it| Arc::new(Slice::decode(it))));
        slices.sort_by_key(|it| it.name());
        slices
    }

    pub(super) fn slices_of_import(&self, import: &ObjectKey) -> Vec<Arc<EndpointSlice>> {
        self.imported_slices.get(&import.to_string())
    }

    pub(super) fn reserved(&self) -> Arc<Reserved> {
        let mut cached = self.reserved.lock();
        let reserved = cached.get_or_insert_with(|| {
            let cidrs = self.service_cidrs.all();
            let texts = cidrs.iter().flat_map(|it| it.spec.as_ref()?.cidrs.as_ref());
            let services = texts.flatten().flat_map(|it| it.parse()).collect();
            let nodes = self.nodes.all();
            let nodes = nodes.iter().map(AsRef::as_ref);
            Arc::new(Reserved::new(nodes, self.pod_ranges.clone(), services))
        });
        Arc::clone(reserved)
    }

    /// Enqueues an import when something changes that it is made of, or that it has made.
    fn watch_services(self: &Arc<Self>) {
        self.exports
            .enqueue_on_change(&self.import_queue, "ServiceExport");
        self.imports
            .enqueue_on_change(&self.import_queue, "ServiceImport");
        self.on_change(self.services.informer(), |caches, change| {
            for service in change.each() {
                let derived = service.labels().get(IMPORT_NAME);
                let import = derived.map(|name| ObjectKey::new(namespace(&**service), name));
                caches.enqueue(import, Some(ObjectKey::of(&**service)), "Service");
            }
        });
        self.on_change(self.slices.informer(), |caches, change| {
            for slice in change.each() {
                caches.enqueue(import_of(slice), service_of(slice), "EndpointSlice");
            }
        });
    }

    fn enqueue(&self, import: Option<ObjectKey>, service: Option<ObjectKey>, cause: &'static str) {
        let exported = service.filter(|it| self.exports.get(it).is_some());
        for key in import.into_iter().chain(exported) {
            self.import_queue.add(key, cause);
        }
    }

    /// Follows the objects that decide what may be imported.
    fn watch_cluster(self: &Arc<Self>) {
        self.links
            .enqueue_on_change(&self.link_queue, "ClusterLink");
        self.on_change(self.links.informer(), |caches, change| {
            let [old, new] = [&change.old, &change.new].map(|it| it.as_ref().map(|it| &it.spec));
            if old != new {
                caches.import_queue.resync();
            }
        });
        self.on_change(&self.secrets, |caches, _| caches.link_queue.resync());

        self.on_change(&self.namespaces, |caches, change| {
            let Some(created) = change.new.as_ref().filter(|_| change.old.is_none()) else {
                return;
            };
            let remotes = Vec::from_iter(caches.remotes.lock().values().cloned());
            let name = created.name_any();
            for export in remotes.iter().flat_map(|it| it.exports.list(&name)) {
                caches
                    .import_queue
                    .add(ObjectKey::of(&*export), "Namespace");
            }
        });

        self.on_change(&self.service_cidrs, |caches, _| {
            caches.reserved.lock().take();
            caches.import_queue.resync();
        });
        self.on_change(&self.nodes, |caches, change| {
            let alone = |node: Option<&Node>| Reserved::new(node, Vec::new(), Vec::new());
            if alone(change.old.as_deref()) == alone(change.new.as_deref()) {
                return;
            }
            caches.reserved.lock().take();
            caches.link_queue.resync();

            // Only a node within a link's ranges changes what is imported.
            let own = Reserved::new(change.each().map(AsRef::as_ref), Vec::new(), Vec::new());
            let mut ranges = caches
                .links
                .all()
                .into_iter()
                .flat_map(|it| it.spec.ranges());
            if ranges.any(|range| own.conflict(range).is_some()) {
                caches.import_queue.resync();
            }
        });
    }

    /// The shared informers outlive these caches, and must not keep them.
    fn on_change<K: skep_informer::Watchable>(
        self: &Arc<Self>,
        informer: &Informer<K>,
        handler: fn(&Self, &skep_informer::Change<K>),
    ) {
        let caches = Arc::downgrade(self);
        informer.on_change(move |change| {
            if let Some(caches) = caches.upgrade() {
                handler(&caches, change);
            }
        });
    }

    /// Charges what is imported already, so that no new Service takes its room after a restart.
    fn restore_usage(&self) {
        let mut usage = self.usage.lock();
        for import in self.imports.all() {
            let key = ObjectKey::of(&*import);
            for source in &import.status.clusters {
                if self
                    .links
                    .get(&ObjectKey::new("", &source.cluster))
                    .is_some()
                {
                    usage
                        .entry(source.cluster.clone())
                        .or_default()
                        .restore(key.clone(), 0);
                }
            }
            for slice in self.slices_of_import(&key) {
                let link = usage.get_mut(source_of(&slice));
                if let Some(link) = link.filter(|_| slice.labels().contains_key(REMOTE)) {
                    link.restore(key.clone(), slice.endpoints.as_ref().map_or(0, Vec::len));
                }
            }
        }
    }
}

/// The Service of a slice that is not imported.
fn service_of(slice: &EndpointSlice) -> Option<ObjectKey> {
    let name = slice
        .labels()
        .get(SERVICE_NAME)
        .filter(|_| import_of(slice).is_none())?;
    Some(ObjectKey::new(namespace(slice), name))
}

/// The import of a slice that this controller has written.
fn import_of(slice: &EndpointSlice) -> Option<ObjectKey> {
    let labels = slice.labels();
    labels.get(MANAGED_BY).filter(|it| *it == IMPORTER)?;
    Some(ObjectKey::new(namespace(slice), labels.get(IMPORT_NAME)?))
}
