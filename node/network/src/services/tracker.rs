//! Collects the events of the watches and computes the next update of the service tables.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Service;
use kube::ResourceExt;
use kube::runtime::watcher::Event;
use skep_netmodel::slice::{Origin, Slice};
use skep_netmodel::{
    Census, Change, Edit, HealthCheck, HostPorts, Model, NodeIdentity, ObjectName, Outcome,
    PortName, Problem, ServiceSpec,
};
use skep_netstream::{Backlog, Mark};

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

/// The state of all watches. Accepts events in any order.
pub(crate) struct ServiceTracker {
    model: Model,
    /// For a list in progress only the names are kept, and each object is processed at once.
    /// Keeping all objects would dominate the daemon's memory.
    services: Listing<ObjectName>,
    slices: Listing<Origin>,
    /// Whether the node's host ports are known.
    host_ports_known: bool,
    /// Whether the kernel matches the model, except for `pending`.
    synced: bool,
    /// The last change of each port. A batch may have many versions of one large Service.
    pending: BTreeMap<PortName, Change>,
    pending_edits: Vec<Edit>,
    pending_local: Vec<(IpAddr, bool)>,
    problems: Vec<Problem>,
    health: Vec<(ObjectName, Option<HealthCheck>)>,
    /// For each EndpointSlice, the time of its last change.
    triggers: HashMap<Origin, Timestamp>,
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

    /// Computes a Service of the backlog for the next update. Returns the number of entries.
    pub(crate) fn compute(&mut self, service: &ObjectName) -> u64 {
        self.computed.extend(self.unwritten.remove(service));
        let outcome @ Outcome { entries, .. } = self.model.flush_service(service);
        self.record(outcome);
        entries
    }

    /// Whether a change of a Service waits for its turn.
    pub(crate) fn is_waiting(&self, service: &ObjectName) -> bool {
        self.model.is_deferred(service)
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
            self.pending.extend(
                outcome
                    .changes
                    .into_iter()
                    .map(|change| (change.name().clone(), change)),
            );
            self.pending_edits.extend(outcome.edits);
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
                let origin = slice.origin();
                self.triggers.remove(&origin);
                self.model.remove_slice(&origin)
            }
            Event::Init => {
                self.slices.begin();
                Outcome::default()
            }
            Event::InitApply(slice) => {
                self.slices.add(slice.origin());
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
        if self.triggers.insert(slice.origin(), time) != Some(time)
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
        assert!(tracker.compute(&service) > 0 && tracker.backlog.is_empty());
        let Some(TableUpdate::Changes { changes, .. }) = tracker.next_update() else {
            panic!("a change is a change")
        };
        assert!(changes[0].to_string().ends_with("[10.42.0.6:8080]"));
    }
}
