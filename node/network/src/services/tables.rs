//! Writes Services to the datapath, with this node's ejections and slow starts.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rand::seq::SliceRandom as _;
use skep_bpf::{Applied, Datapath, Drift, Error, OpenConnections};
use skep_clock::InstantExt as _;
use skep_netmodel::slice::ClusterId;
use skep_netmodel::{
    Adjustments, BackendState, Census, Change, Edit, Ejection, ObjectName, Outages, PortName,
    Protocol, ServiceSpec,
};
use skep_observe::{Difference, Inspector, Verify, v1};
use tokio::sync::{Notify, watch};

use super::tracker::TableUpdate;
use crate::linked::LinkedClusters;
use crate::sleep::Sleepers;
use crate::stale::PodNamespaces;

/// A count of open connections is reused for this many times its duration, which bounds the CPU
/// time of those who ask.
const COUNT_REUSE: u32 = 20;
/// The time after which a round of slow starts leaves a namespace's other ports to the next round.
const SLOW_START_TURN: Duration = Duration::from_millis(50);
/// The ports that the outage of a linked cluster rewrites before other changes get a turn.
const OUTAGE_TURN_PORTS: usize = 32;

/// The kernel's service tables.
pub(crate) struct ServiceTables {
    datapath: Arc<Datapath>,
    /// `None` until all Services are known.
    desired: Mutex<Option<Desired>>,
    backends_removed: Arc<Notify>,
    /// Whether another component provides the pod network. Then the datapath learns the local
    /// endpoints from EndpointSlices.
    foreign_pods: bool,
    /// The origin of the times in [`Adjustments`].
    created: Instant,
    /// Set once the pod network is open, which needs the datapath first.
    pub(crate) pods: OnceLock<PodNamespaces>,
    pub(crate) sleepers: Sleepers,
    pub(crate) linked: Arc<LinkedClusters>,
    /// The ready Nodes, for Services with tiers.
    pub(crate) census: watch::Sender<Arc<Census>>,
    /// The last count of open connections, and until when it is reused.
    open: Mutex<Option<(Instant, Arc<OpenConnections>)>>,
}

/// The Services of the last write.
#[derive(Default)]
struct Desired {
    /// As the model has them.
    specs: BTreeMap<PortName, Arc<ServiceSpec>>,
    /// The ports that have adjustments, as the kernel has them.
    adjusted: BTreeMap<PortName, (Adjustments, Arc<ServiceSpec>)>,
    outages: Outages,
}

impl Desired {
    fn written(&self) -> impl Iterator<Item = &Arc<ServiceSpec>> {
        self.specs.values().map(|spec| self.as_written(spec))
    }

    fn as_written<'a>(&'a self, spec: &'a Arc<ServiceSpec>) -> &'a Arc<ServiceSpec> {
        self.adjusted
            .get(&spec.name)
            .map_or(spec, |(_, adjusted)| adjusted)
    }

    /// Records a change of the model, of which `edit` may be the description. Returns both for the
    /// kernel.
    fn change(
        &mut self,
        change: &Change,
        edit: Option<&Edit>,
        now: Duration,
    ) -> (Change, Option<Edit>) {
        let Change::Set(spec) = change else {
            self.specs.remove(change.name());
            self.adjusted.remove(change.name());
            return (change.clone(), None);
        };
        // The first backends of a new port need no slow start.
        let Some(former) = self.specs.insert(spec.name.clone(), Arc::clone(spec)) else {
            return self.adjust(spec, None, now, |_| {});
        };
        // An edit is usable only if it leads from exactly the last version to this one.
        let edit =
            edit.filter(|edit| Arc::ptr_eq(&edit.former, &former) && Arc::ptr_eq(&edit.next, spec));
        self.adjust(spec, edit, now, |adjustments| match edit {
            Some(edit) => adjustments.follow_edit(edit, now),
            None => adjustments.follow(&former, spec, now),
        })
    }

    /// Changes the adjustments of a spec of the model. Returns the change for the kernel, and its
    /// edit if the spec has one.
    fn adjust(
        &mut self,
        spec: &Arc<ServiceSpec>,
        edit: Option<&Edit>,
        now: Duration,
        change: impl FnOnce(&mut Adjustments),
    ) -> (Change, Option<Edit>) {
        let (adjustments, former) = self.adjusted.remove(&spec.name).unzip();
        let mut adjustments = adjustments.unwrap_or_default();
        change(&mut adjustments);
        adjustments.set_outages(spec, &self.outages);
        let edit = edit
            .map(|edit| adjustments.apply_edit(edit, former.as_ref().unwrap_or(&edit.former), now));

        let written = match &edit {
            Some(edit) => Arc::clone(&edit.next),
            None if adjustments.is_empty() => Arc::clone(spec),
            None => Arc::new(adjustments.apply(spec, now)),
        };
        // Most ports have no adjustments, and take no memory here.
        if !adjustments.is_empty() {
            self.adjusted
                .insert(spec.name.clone(), (adjustments, Arc::clone(&written)));
        }
        (Change::Set(written), edit)
    }

    /// The model's specs of a Service.
    fn ports<'a>(&'a self, service: &'a ObjectName) -> impl Iterator<Item = &'a Arc<ServiceSpec>> {
        let first = PortName {
            service: service.clone(),
            port: String::new(),
            external: false,
            v6: false,
        };
        self.specs
            .range(first..)
            .map(|(_, spec)| spec)
            .take_while(|spec| spec.name.service == *service)
    }

    /// The model's specs whose adjustments `is_wanted` accepts.
    fn adjusted(&self, is_wanted: impl Fn(&Adjustments) -> bool) -> Vec<Arc<ServiceSpec>> {
        let wanted = self
            .adjusted
            .iter()
            .filter(|(_, (adjustments, _))| is_wanted(adjustments));
        wanted
            .filter_map(|(name, _)| self.specs.get(name))
            .cloned()
            .collect()
    }
}

/// Probes use TCP, and the only healthy backend of a port is never ejected.
fn may_eject(spec: &ServiceSpec, backend: SocketAddr) -> bool {
    let is_ready = spec
        .backend(backend)
        .is_some_and(|it| it.state != BackendState::Terminating);
    is_ready
        && spec.healthy().len() > 1
        && spec.protocol == Protocol::Tcp
        && !spec.options.keeps_outliers
}

impl ServiceTables {
    pub(crate) fn new(datapath: Arc<Datapath>) -> Self {
        ServiceTables {
            datapath,
            desired: Mutex::default(),
            backends_removed: Arc::default(),
            foreign_pods: false,
            created: Instant::now(),
            pods: OnceLock::new(),
            sleepers: Sleepers::default(),
            linked: Arc::default(),
            census: watch::Sender::default(),
            open: Mutex::default(),
        }
    }

    /// For use beside the pod network of another component.
    pub(crate) fn beside(datapath: Arc<Datapath>) -> Self {
        ServiceTables {
            foreign_pods: true,
            ..ServiceTables::new(datapath)
        }
    }

    pub(crate) fn datapath(&self) -> &Arc<Datapath> {
        &self.datapath
    }

    /// Notified after writes that may have left sockets stale.
    pub(crate) fn backends_removed(&self) -> Arc<Notify> {
        Arc::clone(&self.backends_removed)
    }

    /// Applies `update` and returns the number of table operations. Blocks, as do all other calls.
    ///
    /// # Errors
    /// A write fails, possibly partway. A later [`TableUpdate::Full`] repairs the tables.
    pub(super) fn apply(&self, update: &TableUpdate) -> Result<usize, Error> {
        let mut desired = self.desired.lock();
        let now = self.created.elapsed();
        let desired = desired.get_or_insert_with(|| Desired {
            outages: self.adopt_outages(),
            ..Desired::default()
        });
        let has_sleeper = update.has_sleeper();
        if has_sleeper {
            self.sleepers.prepare(&self.datapath);
        }

        let applied =
            match update {
                TableUpdate::Full { specs, local } => {
                    if self.foreign_pods {
                        self.datapath.sync_foreign_pods(local)?;
                    }
                    // Ports that remain keep their ejections and slow starts.
                    let mut former = std::mem::take(desired);
                    desired.outages = std::mem::take(&mut former.outages);
                    for spec in specs {
                        desired.specs.extend(former.specs.remove_entry(&spec.name));
                        desired
                            .adjusted
                            .extend(former.adjusted.remove_entry(&spec.name));
                        desired.change(&Change::Set(Arc::clone(spec)), None, now);
                    }
                    self.datapath
                        .sync_services(desired.written().map(AsRef::as_ref))?
                }
                TableUpdate::Changes {
                    changes,
                    edits,
                    local,
                } => {
                    if self.foreign_pods {
                        self.datapath.change_foreign_pods(local)?;
                    }
                    let edits: BTreeMap<_, _> =
                        edits.iter().map(|edit| (&edit.next.name, edit)).collect();
                    self.write(changes.iter().map(|change| {
                        desired.change(change, edits.get(change.name()).copied(), now)
                    }))?
                }
            };

        self.backends_removed.notify_one();
        if has_sleeper {
            self.sleepers.written.notify_one();
        }
        Ok(applied.ops)
    }

    /// A port of the Service that has this backend, as the kernel has it. `None` if the backend is
    /// not one that may be ejected.
    pub(crate) fn ejecting(
        &self,
        service: &ObjectName,
        backend: SocketAddr,
    ) -> Option<Arc<ServiceSpec>> {
        let desired = self.desired.lock();
        let desired = desired.as_ref()?;
        desired
            .ports(service)
            .find(|spec| may_eject(spec, backend))
            .map(|spec| Arc::clone(desired.as_written(spec)))
    }

    /// The backend to probe for a connection to `end`. A closed port of a range is no failure, so
    /// the listed port stands in for it.
    pub(crate) fn probed(&self, service: &ObjectName, end: SocketAddr) -> Option<SocketAddr> {
        let listed = self.ejecting(service, end).map(|_| end);
        listed.or_else(|| {
            let of_range =
                |spec: &Arc<ServiceSpec>| spec.range_backend(end).filter(|it| may_eject(spec, *it));
            self.desired
                .lock()
                .as_ref()?
                .ports(service)
                .find_map(of_range)
        })
    }

    /// Records that a backend has failed, or with `None` that it has recovered.
    pub(crate) fn set_failure(
        &self,
        service: &ObjectName,
        backend: SocketAddr,
        failure: Option<Ejection>,
    ) {
        self.adjust(
            |desired, _| {
                let recorded =
                    |spec: &ServiceSpec| desired.adjusted.get(&spec.name)?.0.failure(backend);
                let changed = desired
                    .ports(service)
                    .filter(|spec| recorded(spec) != failure);
                changed
                    .filter(|spec| failure.is_none() || may_eject(spec, backend))
                    .cloned()
                    .collect()
            },
            |adjustments, now| adjustments.set_failure(backend, failure, now),
        );
    }

    /// Raises the weights of the backends in slow start. The lock is held for one port at a time.
    pub(crate) fn advance_slow_starts(&self) {
        let now = self.created.elapsed();
        let mut due: Vec<_> = self
            .desired
            .lock()
            .iter()
            .flat_map(|all| all.adjusted(|it| it.is_due(now)))
            .collect();
        for namespace in
            due.chunk_by_mut(|a, b| a.name.service.namespace == b.name.service.namespace)
        {
            // In random order, so that a namespace that runs out of time does not always skip the
            // same ports.
            namespace.shuffle(&mut rand::rng());
            let began = Instant::now();
            for spec in namespace
                .iter()
                .take_while(|_| began.elapsed() < SLOW_START_TURN)
            {
                self.adjust(
                    |desired, _| Vec::from_iter(desired.specs.get(&spec.name).cloned()),
                    |_, _| {},
                );
            }
        }
    }

    /// Writes the ports with backends in a linked cluster, after a change of its outage.
    pub(crate) fn follow_outage(&self, cluster: ClusterId) {
        let mut ports = Vec::new();
        if let Some(desired) = &mut *self.desired.lock() {
            desired.outages = self.linked.outages();
            let affected = desired.specs.values().filter(|it| it.has_cluster(cluster));
            ports.extend(affected.map(|spec| spec.name.clone()));
        }

        for turn in ports.chunks(OUTAGE_TURN_PORTS) {
            let specs = |desired: &Desired, _| {
                let current = turn.iter().filter_map(|port| desired.specs.get(port));
                current.cloned().collect()
            };
            self.adjust(specs, |_, _| {});
        }
        // UDP ports no longer list the backends of an unreachable cluster.
        self.backends_removed.notify_one();
    }

    /// Without this, a restart would send connections to an unreachable cluster until it is probed.
    fn adopt_outages(&self) -> Outages {
        self.linked.adopt(|| {
            let services = self.datapath.inspect().services().unwrap_or_default();
            let backends = services.into_iter().flat_map(|service| service.backends);
            backends.map(|it| (it.address, it.state)).collect()
        });
        self.linked.outages()
    }

    /// Ends all ejections and slow starts.
    pub(crate) fn clear_adjustments(&self) {
        self.adjust(
            |desired, _| desired.adjusted(|_| true),
            |adjustments, _| adjustments.clear(),
        );
    }

    /// Applies `change` to the adjustments of the ports that `select` returns, and writes them.
    fn adjust(
        &self,
        select: impl FnOnce(&Desired, Duration) -> Vec<Arc<ServiceSpec>>,
        change: impl Fn(&mut Adjustments, Duration),
    ) {
        let mut desired = self.desired.lock();
        let now = self.created.elapsed();
        let Some(desired) = &mut *desired else { return };
        let specs = select(desired, now);
        let changes = specs.iter().map(|spec| {
            desired.adjust(spec, Edit::unchanged(spec).as_ref(), now, |it| {
                change(it, now);
            })
        });
        if !specs.is_empty()
            && let Err(error) = self.write(changes)
        {
            let error = format!("{:#}", anyhow::Error::new(error));
            tracing::error!(
                error,
                "failed to write ejections and slow starts; run skep net verify --repair"
            );
        }
    }

    fn write(
        &self,
        changes: impl Iterator<Item = (Change, Option<Edit>)>,
    ) -> Result<Applied, Error> {
        let (changes, edits): (Vec<_>, Vec<_>) = changes.unzip();
        self.datapath
            .edit_services(&changes, &Vec::from_iter(edits.into_iter().flatten()))
    }

    /// The ports of a Service, as the model has them.
    pub(crate) fn specs_of(&self, service: &ObjectName) -> Vec<Arc<ServiceSpec>> {
        self.desired
            .lock()
            .iter()
            .flat_map(|desired| desired.ports(service))
            .cloned()
            .collect()
    }

    /// The service ports as the kernel has them.
    pub(crate) fn written(&self) -> Vec<Arc<ServiceSpec>> {
        self.desired
            .lock()
            .iter()
            .flat_map(Desired::written)
            .cloned()
            .collect()
    }

    /// See [`Datapath::correct_connections`].
    pub(crate) fn correct_connections(&self, drift: &mut Drift) -> Result<(), Error> {
        self.datapath
            .correct_connections(drift, || self.count_connections())
    }

    fn count_connections(&self) -> Result<OpenConnections, Error> {
        self.datapath
            .inspect()
            .open_connections(&self.pods.get().map(PodNamespaces::list).unwrap_or_default())
    }
}

impl Verify for ServiceTables {
    fn verify(&self, kernel: &Inspector) -> Result<Vec<Difference>, Error> {
        match &*self.desired.lock() {
            Some(desired) => kernel.verify_services(desired.written().map(AsRef::as_ref)),
            None => Ok(vec![Difference::unknown("SVC")]),
        }
    }

    fn repair(&self) -> Result<(), Error> {
        let Some(desired) = &*self.desired.lock() else {
            return Ok(());
        };
        self.datapath
            .repair_services(desired.written().map(AsRef::as_ref))
            .map(drop)
    }

    fn cluster_at(&self, address: IpAddr) -> Option<String> {
        Some(self.linked.cluster_at(address)?.to_string())
    }

    fn linked_clusters(&self) -> Vec<v1::LinkedCluster> {
        self.linked.rows()
    }

    fn activity(&self) -> Vec<v1::Activity> {
        self.sleepers.activity.lock().clone()
    }

    fn open_connections(&self) -> Option<Arc<OpenConnections>> {
        let mut last = self.open.lock();
        let began = Instant::now();
        if last.as_ref().is_none_or(|(until, _)| *until <= began) {
            let counted = self.count_connections();
            let open = counted
                .inspect_err(|error| tracing::debug!(%error, "failed to count connections"))
                .ok()?;
            *last = Some((
                began.plus(began.elapsed().saturating_mul(COUNT_REUSE)),
                Arc::new(open),
            ));
        }
        last.as_ref().map(|(_, open)| Arc::clone(open))
    }
}
