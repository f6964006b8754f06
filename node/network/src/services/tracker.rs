//! Collects the events of the watches and computes the next update of the service tables.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Service;
use kube::ResourceExt;
use kube::runtime::watcher::Event;
use skep_bpf::Room;
use skep_netmodel::slice::Slice;
use skep_netmodel::{
    Census, Change, Edit, HealthCheck, HostPorts, Model, NodeIdentity, ObjectName, Outcome,
    PortName, Problem, ServiceSpec,
};
use skep_netstream::{Backlog, Mark};

use super::steps::{STEP_ENTRIES, Step, plan_steps};
use crate::inputs::Listing;

/// An event of one of the watches, all pods with host ports, all node addresses, or the zone.
pub(crate) enum Input {
    Service(Event<Arc<Service>>),
    Slice(Event<Arc<Slice>>),
    HostPorts(BTreeMap<ObjectName, HostPorts>),
    NodeAddresses(Vec<IpAddr>),
    Zone(Option<String>),
    Census(Arc<Census>),
    /// The end of an update of the network stream.
    End(Mark),
}

/// The next write.
pub(crate) enum TableUpdate {
    /// The complete state. Everything else in the kernel's tables is stale.
    Full {
        /// The ports of all Services.
        specs: Vec<Arc<ServiceSpec>>,
        /// The addresses of the endpoints on this node.
        local: Vec<IpAddr>,
    },
    /// The changes since the last write.
    Changes {
        /// The changed Service ports.
        changes: Vec<Change>,
        /// For some of them, the backends that differ.
        edits: Vec<Edit>,
        /// The addresses of endpoints that were added on this node (`true`) or removed.
        local: Vec<(IpAddr, bool)>,
    },
}

impl TableUpdate {
    /// Whether it writes a Service that scales to zero.
    pub(super) fn has_sleeper(&self) -> bool {
        match self {
            Self::Full { specs, .. } => specs.iter().any(|spec| spec.options.sleep.is_some()),
            Self::Changes { changes, .. } => changes
                .iter()
                .any(|change| matches!(change, Change::Set(spec) if spec.options.sleep.is_some())),
        }
    }
}

/// How far a namespace's change is after a turn.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Progress {
    /// The next update has all that is left of it.
    Done,
    /// Further steps follow.
    Partial,
    /// The next step waits for larger maps.
    NoRoom,
}

/// The rest of a large change, which the model has already made.
struct LargeWrite {
    steps: VecDeque<Step>,
    services: BTreeSet<ObjectName>,
    /// The addresses that those Services had before.
    addresses: HashSet<Address>,
    /// Published after the last step.
    health: Vec<(ObjectName, Option<HealthCheck>)>,
    /// The time of its oldest cause.
    since: Option<Timestamp>,
    entries: u64,
}

/// An IP, or none for the node, and a port. A cluster IP has port 0, because it has one owner.
type Address = (Option<IpAddr>, u16);

/// The state of all watches. Accepts events in any order.
pub(crate) struct ServiceTracker {
    model: Model,
    /// For a list in progress only the names are kept, and each object is processed at once.
    /// Keeping all objects would dominate the daemon's memory.
    services: Listing<ObjectName>,
    slices: Listing<ObjectName>,
    /// Whether the node's host ports are known.
    host_ports_known: bool,
    /// Whether the kernel matches the model, except for `pending` and `large`.
    synced: bool,
    /// The last change of each port. A batch may have many versions of one large Service.
    pending: BTreeMap<PortName, Change>,
    pending_edits: Vec<Edit>,
    pending_local: Vec<(IpAddr, bool)>,
    /// By namespace, whose turns it takes until it is written.
    large: BTreeMap<String, LargeWrite>,
    problems: Vec<Problem>,
    health: Vec<(ObjectName, Option<HealthCheck>)>,
    /// For each EndpointSlice, the time of its last change.
    triggers: HashMap<ObjectName, Timestamp>,
    /// For each Service, the time of its oldest change that is not written yet.
    unwritten: HashMap<ObjectName, Timestamp>,
    /// The same for the Services that have had their turn.
    computed: Vec<Timestamp>,
    started: Timestamp,
    pub(super) backlog: Backlog,
}

impl ServiceTracker {
    pub(crate) fn new(node: NodeIdentity) -> Self {
        ServiceTracker {
            model: Model::new(node),
            services: Listing::new(),
            slices: Listing::new(),
            host_ports_known: false,
            synced: false,
            pending: BTreeMap::new(),
            pending_edits: Vec::new(),
            pending_local: Vec::new(),
            large: BTreeMap::new(),
            problems: Vec::new(),
            health: Vec::new(),
            triggers: HashMap::new(),
            unwritten: HashMap::new(),
            started: Timestamp::now(),
            computed: Vec::new(),
            backlog: Backlog::default(),
        }
    }

    /// Handles a batch. Its Services go to the backlog. Before a full write, each is computed for
    /// its last event instead. The result of `guard` is held while an input is handled.
    pub(crate) fn handle_all<G>(&mut self, batch: Vec<Input>, mut guard: impl FnMut(&Input) -> G) {
        // Scanned backwards, to find for each event whether a later one is about the same Service.
        let mut later = HashSet::new();
        let has_later = |input| service_of(input).is_some_and(|service| !later.insert(service));
        let has_later: Vec<bool> = batch.iter().rev().map(has_later).collect();

        for (input, has_later) in batch.into_iter().zip(has_later.into_iter().rev()) {
            let _guard = guard(&input);
            self.model.defer(has_later || self.synced);
            self.handle(input);
        }
        if !self.synced {
            let outcome = self.model.flush();
            self.record(outcome);
        }
    }

    /// Computes a Service of the backlog for the next update, or for [`ServiceTracker::take_step`]
    /// if it is large. `written` returns a Service's ports in the tables, sorted by name. Returns
    /// the number of entries.
    pub(super) fn compute(
        &mut self,
        service: &ObjectName,
        written: impl Fn(&ObjectName) -> Vec<Arc<ServiceSpec>>,
    ) -> u64 {
        if let Some(write) = self.large.get(&service.namespace) {
            return write.entries;
        }
        let since = self.unwritten.remove(service);
        let mut outcome = self.model.flush_service(service);
        let entries = outcome.entries;

        // Another namespace that gains or loses by the change would wait for its steps.
        let services = services_of(&outcome);
        let is_own = |other: &&ObjectName| other.namespace == service.namespace;
        if entries <= STEP_ENTRIES || !self.synced || !services.iter().all(is_own) {
            self.computed.extend(since);
            self.record(outcome);
            return entries;
        }

        let services: BTreeSet<ObjectName> = services.into_iter().cloned().collect();
        let former: Vec<_> = services.iter().flat_map(written).collect();
        self.complete_conflicting(&outcome);
        let changes = std::mem::take(&mut outcome.changes);
        let write = LargeWrite {
            steps: plan_steps(&former, &changes, &std::mem::take(&mut outcome.edits)),
            services,
            addresses: addresses_of(former.iter()).collect(),
            health: std::mem::take(&mut outcome.health),
            since,
            entries,
        };
        self.record(outcome);
        self.large.insert(service.namespace.clone(), write);
        entries
    }

    /// Adds the next step of a namespace's large change to the next update. `has_room` gets the
    /// room for that step, and for all that are left.
    pub(super) fn take_step(
        &mut self,
        namespace: &str,
        has_room: impl FnOnce(Room, Room) -> bool,
    ) -> Progress {
        let Some(write) = self.large.get_mut(namespace) else {
            return Progress::Done;
        };
        let rooms = write.steps.iter().map(|step| step.room);
        let rest = rooms.fold(Room::default(), Room::plus);
        let next = write.steps.front();
        if next.is_some_and(|step| !has_room(step.room, rest)) {
            return Progress::NoRoom;
        }

        if write.steps.len() > 1
            && let Some(step) = write.steps.pop_front()
        {
            self.add_pending(step.changes, step.edits);
            return Progress::Partial;
        }
        if let Some(write) = self.large.remove(namespace) {
            self.complete(write);
        }
        Progress::Done
    }

    pub(crate) const fn model(&self) -> &Model {
        &self.model
    }

    /// Whether a change of a Service is not written completely.
    pub(crate) fn is_waiting(&self, service: &ObjectName) -> bool {
        let write = self.large.get(&service.namespace);
        self.model.is_deferred(service) || write.is_some_and(|it| it.services.contains(service))
    }

    /// Completes the large changes that must not be written after `outcome`: those of the same
    /// Services, and those whose former ports may still have one of its addresses.
    fn complete_conflicting(&mut self, outcome: &Outcome) {
        if self.large.is_empty() {
            return;
        }
        let services = services_of(outcome);
        let specs = outcome.changes.iter().filter_map(|change| match change {
            Change::Set(spec) => Some(spec),
            Change::Remove(_) => None,
        });
        let checks = outcome.health.iter().filter_map(|(_, check)| *check);
        let addresses: HashSet<Address> = addresses_of(specs)
            .flat_map(|(ip, port)| [(ip, port), (ip, 0)])
            .chain(checks.map(|check| (None, check.port)))
            .collect();

        let conflicts = |_: &String, write: &mut LargeWrite| {
            services.iter().any(|it| write.services.contains(*it))
                || !addresses.is_disjoint(&write.addresses)
        };
        let conflicting: Vec<_> = self.large.extract_if(.., conflicts).collect();
        for (_, write) in conflicting {
            self.complete(write);
        }
    }

    /// Adds all that is left of a large change to the next update.
    fn complete(&mut self, write: LargeWrite) {
        for step in write.steps {
            self.add_pending(step.changes, step.edits);
        }
        self.health.extend(write.health);
        self.computed.extend(write.since);
    }

    fn add_pending(&mut self, changes: Vec<Change>, edits: Vec<Edit>) {
        let named = changes.into_iter().map(|it| (it.name().clone(), it));
        self.pending.extend(named);
        self.pending_edits.extend(edits);
    }

    fn handle(&mut self, input: Input) {
        let outcome = match input {
            Input::Service(event) => self.handle_service(event),
            Input::Slice(event) => self.handle_slice(event),
            Input::HostPorts(pods) => {
                self.host_ports_known = true;
                self.model.replace_host_ports(&pods)
            }
            Input::NodeAddresses(addresses) => self.model.replace_node_addresses(addresses),
            Input::Zone(zone) => self.model.replace_zone(zone),
            Input::Census(census) => self.model.replace_census(census),
            Input::End(mark) => return self.backlog.end(mark),
        };
        self.record(outcome);
    }

    fn record(&mut self, outcome: Outcome) {
        // Before the first full write, single changes are not needed.
        if self.synced {
            self.complete_conflicting(&outcome);
            self.add_pending(outcome.changes, outcome.edits);
            self.pending_local.extend(outcome.local);
            outcome
                .deferred
                .into_iter()
                .for_each(|service| self.backlog.push(service));
        }
        self.problems.extend(outcome.problems);
        self.health.extend(outcome.health);
    }

    fn handle_service(&mut self, event: Event<Arc<Service>>) -> Outcome {
        match event {
            Event::Apply(service) => self.model.upsert_service(&service),
            Event::Delete(service) => {
                let name = name_of(&*service);
                self.model.remove_service(&name.namespace, &name.name)
            }
            Event::Init => {
                self.services.begin();
                Outcome::default()
            }
            Event::InitApply(service) => {
                self.services.add(name_of(&*service));
                self.model.upsert_service(&service)
            }
            Event::InitDone => self.model.retain_services(&self.services.end()),
        }
    }

    fn handle_slice(&mut self, event: Event<Arc<Slice>>) -> Outcome {
        match event {
            Event::Apply(slice) => {
                self.record_trigger_time(&slice);
                self.model.upsert_slice(&slice)
            }
            Event::Delete(slice) => {
                let name = slice.name();
                self.triggers.remove(&name);
                self.model.remove_slice(&name)
            }
            Event::Init => {
                self.slices.begin();
                Outcome::default()
            }
            Event::InitApply(slice) => {
                self.slices.add(slice.name());
                self.model.upsert_slice(&slice)
            }
            Event::InitDone => self.model.retain_slices(&self.slices.end()),
        }
    }

    /// Records when the change behind this version happened. Uses the time in the annotation if it
    /// is finer than a second, otherwise the current time. Changes from before this daemon's start
    /// are not measured.
    fn record_trigger_time(&mut self, slice: &Slice) {
        let time = slice
            .triggered_at
            .filter(|time| time.subsec_nanosecond() != 0)
            .unwrap_or_else(Timestamp::now);
        if time < self.started {
            return;
        }
        if self.triggers.insert(slice.name(), time) != Some(time)
            && let Some(service) = slice.service_name()
        {
            self.unwritten.entry(service).or_insert(time);
        }
    }

    /// The next write. `None` if there is nothing to write or a list is not complete yet.
    pub(crate) fn next_update(&mut self) -> Option<TableUpdate> {
        if !self.is_complete() {
            return None;
        }

        // Taken in either case, because a full write includes them.
        let changes = std::mem::take(&mut self.pending);
        let local = std::mem::take(&mut self.pending_local);
        let edits = std::mem::take(&mut self.pending_edits);

        if !self.synced {
            self.synced = true;
            let specs = self.model.specs().cloned().collect();
            return Some(TableUpdate::Full {
                specs,
                local: self.model.local().collect(),
            });
        }

        let changes: Vec<Change> = changes.into_values().collect();
        (!changes.is_empty() || !local.is_empty()).then_some(TableUpdate::Changes {
            changes,
            edits,
            local,
        })
    }

    /// A write failed. Its changes are no longer pending, so the next write must be a full one.
    pub(crate) fn resync(&mut self) {
        self.synced = false;
        for write in std::mem::take(&mut self.large).into_values() {
            self.complete(write);
        }
    }

    /// The invalid fields that were found since the last call.
    pub(crate) fn problems(&mut self) -> Vec<Problem> {
        std::mem::take(&mut self.problems)
    }

    /// The changed health checks. Empty until all lists are complete.
    pub(crate) fn health(&mut self) -> Vec<(ObjectName, Option<HealthCheck>)> {
        if self.is_complete() {
            std::mem::take(&mut self.health)
        } else {
            Vec::new()
        }
    }

    /// Whether all lists have been completed once.
    pub(crate) fn is_complete(&self) -> bool {
        self.services.is_complete() && self.slices.is_complete() && self.host_ports_known
    }

    /// The last update is in the kernel. Returns how long each change behind it took.
    pub(crate) fn programming_delays(&mut self) -> Vec<Duration> {
        let now = Timestamp::now();
        // With no Service left to compute, the remaining changes had no effect on the tables.
        if self.backlog.is_empty() {
            self.computed
                .extend(std::mem::take(&mut self.unwritten).into_values());
        }
        let times = self.computed.drain(..);
        times
            .filter_map(|time| Duration::try_from(now.duration_since(time)).ok())
            .collect()
    }
}

/// Namespace and name of the Service that an input is about.
fn service_of(input: &Input) -> Option<(&String, &String)> {
    match input {
        Input::Service(
            Event::Apply(service) | Event::InitApply(service) | Event::Delete(service),
        ) => service
            .metadata
            .namespace
            .as_ref()
            .zip(service.metadata.name.as_ref()),
        Input::Slice(Event::Apply(slice) | Event::InitApply(slice) | Event::Delete(slice)) => slice
            .metadata
            .namespace
            .as_ref()
            .zip(slice.service.as_ref()),
        _ => None,
    }
}

/// The Services whose ports or health checks have changed.
fn services_of(outcome: &Outcome) -> BTreeSet<&ObjectName> {
    let changed = outcome.changes.iter().map(|change| &change.name().service);
    let mut services: Vec<_> = changed.collect();
    // The changes of a Service follow each other.
    services.dedup();
    services.extend(outcome.health.iter().map(|(service, _)| service));
    services.into_iter().collect()
}

fn addresses_of<'a>(
    specs: impl Iterator<Item = &'a Arc<ServiceSpec>>,
) -> impl Iterator<Item = Address> {
    specs.flat_map(|spec| &spec.frontends).map(|frontend| {
        let ip = frontend.address.ip().map(|ip| ip.to_canonical());
        let is_whole = frontend.address.is_internal();
        (ip, if is_whole { 0 } else { frontend.port })
    })
}

fn name_of(object: &impl ResourceExt) -> ObjectName {
    ObjectName::new(object.namespace().unwrap_or_default(), object.name_any())
}

#[cfg(test)]
mod tests {
    use skep_netmodel::slice::TRIGGER_TIME;

    use super::*;

    fn service(name: &str) -> Arc<Service> {
        let json = serde_json::json!({
            "metadata": { "name": name, "namespace": "a" },
            "spec": { "clusterIP": "10.96.0.5", "clusterIPs": ["10.96.0.5"], "type": "ClusterIP",
                "ports": [{ "port": 80, "protocol": "TCP", "targetPort": 8080 }] },
        });
        skep_codec::from_value(json).unwrap()
    }

    fn slice(service: &str, address: &str, trigger: &str) -> Arc<Slice> {
        let json = serde_json::json!({
            "metadata": {
                "name": format!("{service}-x"),
                "namespace": "a",
                "labels": { "kubernetes.io/service-name": service },
                "annotations": { TRIGGER_TIME: trigger },
            },
            "addressType": "IPv4",
            "endpoints": [{ "addresses": [address], "conditions": { "ready": true } }],
            "ports": [{ "port": 8080, "protocol": "TCP", "name": "" }],
        });
        skep_codec::from_value(json).unwrap()
    }

    fn listed(tracker: &mut ServiceTracker) {
        tracker.handle(Input::HostPorts(BTreeMap::new()));
        tracker.handle(Input::Service(Event::Init));
        tracker.handle(Input::Service(Event::InitApply(service("web"))));
        tracker.handle(Input::Service(Event::InitDone));
    }

    #[test]
    fn nothing_is_written_before_all_is_known() {
        let mut tracker = ServiceTracker::new(NodeIdentity::default());
        listed(&mut tracker);
        assert!(tracker.next_update().is_none());
        tracker.handle(Input::Slice(Event::Init));
        tracker.handle(Input::Slice(Event::InitApply(slice(
            "web",
            "10.42.0.5",
            "",
        ))));
        assert!(tracker.next_update().is_none());
        tracker.handle(Input::Slice(Event::InitDone));
        let Some(TableUpdate::Full { specs, .. }) = tracker.next_update() else {
            panic!("the first update is a full one")
        };
        assert_eq!((specs.len(), specs[0].backends.len()), (1, 1));
        assert!(tracker.next_update().is_none());
    }

    #[test]
    fn host_ports_of_a_former_daemon_stay_until_they_are_known() {
        let mut tracker = ServiceTracker::new(NodeIdentity {
            addresses: vec![[192, 0, 2, 1].into()],
            ..NodeIdentity::default()
        });
        for done in [
            Input::Service(Event::Init),
            Input::Service(Event::InitDone),
            Input::Slice(Event::Init),
        ] {
            tracker.handle(done);
        }
        tracker.handle(Input::Slice(Event::InitDone));
        assert!(
            tracker.next_update().is_none(),
            "the node's own pods are not known yet"
        );
        let ports = skep_netmodel::HostPort {
            host_ip: None,
            host_port: 8080,
            container_port: 80,
            protocol: "tcp".to_owned(),
        };
        let pod = HostPorts {
            pod: vec![[10, 42, 0, 5].into()],
            ports: vec![ports],
        };
        tracker.handle(Input::HostPorts(BTreeMap::from([(
            ObjectName::new("a", "p"),
            pod,
        )])));
        let Some(TableUpdate::Full { specs, .. }) = tracker.next_update() else {
            panic!("the first update is a full one")
        };
        assert_eq!(specs[0].name.to_string(), "a/pod/p:8080-tcp");
    }

    #[test]
    fn updates_are_incremental_and_a_failure_forces_a_full_sync() {
        let mut tracker = ServiceTracker::new(NodeIdentity::default());
        listed(&mut tracker);
        tracker.handle(Input::Slice(Event::Init));
        tracker.handle(Input::Slice(Event::InitDone));
        assert!(matches!(
            tracker.next_update(),
            Some(TableUpdate::Full { .. })
        ));
        let now = Timestamp::now().to_string();
        tracker.handle(Input::Slice(Event::Apply(slice("web", "10.42.0.5", &now))));
        let Some(TableUpdate::Changes { changes, .. }) = tracker.next_update() else {
            panic!("a change is a change")
        };
        assert_eq!(changes.len(), 1);
        assert_eq!(tracker.programming_delays().len(), 1);
        tracker.handle(Input::Slice(Event::Apply(slice("web", "10.42.0.6", &now))));
        tracker.next_update().unwrap();
        assert_eq!(
            tracker.programming_delays().len(),
            0,
            "the same moment counts once"
        );
        tracker.resync();
        assert!(matches!(
            tracker.next_update(),
            Some(TableUpdate::Full { .. })
        ));
    }

    #[test]
    fn a_relist_removes_deleted_objects() {
        let mut tracker = ServiceTracker::new(NodeIdentity::default());
        listed(&mut tracker);
        tracker.handle(Input::Slice(Event::Init));
        tracker.handle(Input::Slice(Event::InitDone));
        tracker.next_update().unwrap();
        tracker.handle(Input::Service(Event::Init));
        assert!(
            tracker.next_update().is_none(),
            "an unfinished list removes nothing"
        );
        tracker.handle(Input::Service(Event::InitDone));
        let Some(TableUpdate::Changes { changes, .. }) = tracker.next_update() else {
            panic!("a removal is a change")
        };
        assert!(matches!(changes.as_slice(), [Change::Remove(_)]));
    }

    #[test]
    fn a_changed_service_is_computed_once_in_its_turn() {
        let mut tracker = ServiceTracker::new(NodeIdentity::default());
        let now = std::time::Instant::now();
        listed(&mut tracker);
        tracker.handle(Input::Slice(Event::InitDone));
        tracker.next_update().unwrap();
        for address in ["10.42.0.5", "10.42.0.6"] {
            tracker.handle_all(
                vec![Input::Slice(Event::Apply(slice("web", address, "")))],
                |_| (),
            );
        }
        assert!(tracker.next_update().is_none());
        let (_turn, service) = tracker.backlog.pop(now).unwrap();
        assert!(tracker.compute(&service, |_| Vec::new()) > 0 && tracker.backlog.is_empty());
        let Some(TableUpdate::Changes { changes, .. }) = tracker.next_update() else {
            panic!("a change is a change")
        };
        assert!(changes[0].to_string().ends_with("[10.42.0.6:8080]"));
    }

    /// A tracker, and the ports that its updates have written.
    struct Node {
        tracker: ServiceTracker,
        written: BTreeMap<PortName, Arc<ServiceSpec>>,
    }

    impl Node {
        fn new() -> Self {
            let mut tracker = ServiceTracker::new(NodeIdentity::default());
            listed(&mut tracker);
            tracker.handle(Input::Slice(Event::InitDone));
            tracker.next_update().unwrap();
            let written = BTreeMap::new();
            Self { tracker, written }
        }

        /// Sets the only Service of a namespace.
        fn apply(&mut self, namespace: &str, address: &str, ports: u16) {
            let port = |it| serde_json::json!({ "name": format!("p{it}"), "port": it });
            let json = serde_json::json!({
                "metadata": { "name": "web", "namespace": namespace },
                "spec": { "clusterIP": address, "ports": Vec::from_iter((1..=ports).map(port)) },
            });
            let event = Event::Apply(skep_codec::from_value(json).unwrap());
            self.tracker.handle_all(vec![Input::Service(event)], |_| ());
        }

        /// Takes the next turn as the loop does. Returns its namespace.
        fn turn(&mut self, has_room: bool) -> Option<String> {
            let now = std::time::Instant::now();
            let cost = Duration::from_millis(1);
            let (turn, service) = self.tracker.backlog.pop(now)?;
            let namespace = service.namespace.clone();
            self.tracker.compute(&service, |service| {
                let all = self.written.values().cloned();
                all.filter(|spec| spec.name.service == *service).collect()
            });
            match self.tracker.take_step(&namespace, |_, _| has_room) {
                Progress::Done => self.tracker.backlog.finish(turn, 0, cost, now),
                _ => self.tracker.backlog.suspend(turn, service, cost, now),
            }

            if let Some(TableUpdate::Changes { changes, .. }) = self.tracker.next_update() {
                for change in changes {
                    match change {
                        Change::Set(spec) => self.written.insert(spec.name.clone(), spec),
                        Change::Remove(name) => self.written.remove(&name),
                    };
                }
            }
            Some(namespace)
        }

        fn ports(&self, namespace: &str) -> usize {
            let names = self.written.keys();
            names.filter(|it| it.service.namespace == namespace).count()
        }
    }

    #[test]
    fn another_namespace_is_served_while_a_large_service_is_written_or_waits_for_room() {
        let mut node = Node::new();
        let large = ObjectName::new("large", "web");
        node.apply("large", "10.96.1.1", 1_000);
        node.turn(true);
        let first = node.ports("large");
        assert!((1..200).contains(&first), "{first}");

        node.apply("small", "10.96.1.2", 1);
        assert_eq!(node.turn(true).unwrap(), "small");
        assert_eq!(node.turn(false).unwrap(), "large");
        node.apply("other", "10.96.1.3", 1);
        assert_eq!(node.turn(false).unwrap(), "other");
        let ports = ["large", "small", "other"].map(|it| node.ports(it));
        assert_eq!(ports, [first, 1, 1]);
        assert!(node.tracker.is_waiting(&large));

        // A change in between follows the write that has begun.
        node.apply("large", "10.96.1.1", 900);
        while node.turn(true).is_some() {}
        assert_eq!(node.ports("large"), 900);
        assert!(!node.tracker.is_waiting(&large));
    }

    #[test]
    fn a_cluster_ip_is_given_up_entirely_when_another_service_gets_it() {
        let mut node = Node::new();
        node.apply("large", "10.96.1.1", 1_000);
        while node.turn(true).is_some() {}
        node.apply("large", "None", 0);
        node.turn(true);
        assert!((1..1_000).contains(&node.ports("large")));

        node.apply("small", "10.96.1.1", 1);
        assert_eq!(node.turn(true).unwrap(), "small");
        assert_eq!(["large", "small"].map(|it| node.ports(it)), [0, 1]);
    }
}
