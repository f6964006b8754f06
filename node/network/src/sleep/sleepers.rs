//! The Services that scale to zero. The service loop keeps them for the loops of this module.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::ResourceExt as _;
use kube::runtime::watcher::Event;
use parking_lot::Mutex;
use skep_bpf::Datapath;
use skep_netmodel::sleep::report::Report;
use skep_netmodel::sleep::{Settings, State};
use skep_netmodel::{Model, ObjectName, ServicePods, port_ranges};
use skep_observe::v1;
use tokio::sync::{Notify, watch};

use crate::services::Input;

/// A Service that scales to zero, and is not paused.
#[derive(Clone, Debug)]
pub(super) struct Sleeper {
    pub(super) settings: Settings,
    pub(super) state: State,
    pub(super) pods: ServicePods,
    /// The port ranges of its pods.
    pub(super) ranges: Vec<RangeInclusive<u16>>,
    /// The names of its ports that lead to an ignored port.
    pub(super) ignored_ports: HashSet<String>,
}

/// The state that the service loop shares with the loops for Services that scale to zero.
#[derive(Default)]
pub(crate) struct Sleepers {
    /// Whether such a Service has been seen. The node then has a wait device.
    pub(crate) is_used: watch::Sender<bool>,
    /// Notified after such a Service was written to the kernel.
    pub(crate) written: Notify,
    /// Those with a backend on this node.
    pub(super) local: watch::Sender<BTreeMap<ObjectName, Arc<Sleeper>>>,
    all: Mutex<HashMap<ObjectName, Arc<Sleeper>>>,
    /// What the controller should know.
    pub(super) report: watch::Sender<Report>,
    /// The last measurement, for `skep net`.
    pub(crate) activity: Mutex<Vec<v1::Activity>>,
}

/// Follows the events of one run of the service loop.
#[derive(Default)]
pub(crate) struct SleeperTracker {
    /// Without their pods.
    services: HashMap<ObjectName, Sleeper>,
    changed: HashSet<ObjectName>,
    /// Whether the shared state is complete, except for `changed`.
    is_synced: bool,
    /// Whether the Services are being listed.
    is_listing: bool,
    /// The Services that answer empty connections.
    answering: HashSet<ObjectName>,
    /// Whether the kernel knows of any.
    answers_empty: Option<bool>,
}

impl Sleeper {
    fn of(service: &Service) -> Option<Self> {
        let state = State::of(service)?;
        let settings = Settings::of(service).filter(|settings| !settings.is_paused)?;
        let ranges = port_ranges(service).unwrap_or_default();

        // The number of a named target port is unknown without a pod.
        let ports = service.spec.as_ref()?.ports.iter().flatten();
        let ignored = ports.filter(|port| {
            let number = match &port.target_port {
                Some(IntOrString::String(_)) => 0,
                Some(IntOrString::Int(number)) => *number,
                None => port.port,
            };
            u16::try_from(number).is_ok_and(|number| settings.exclusions.has_port(number))
        });
        Some(Self {
            ignored_ports: ignored
                .map(|port| port.name.clone().unwrap_or_default())
                .collect(),
            ranges: ranges
                .iter()
                .map(|it| it.range.first..=it.range.last)
                .collect(),
            pods: ServicePods::default(),
            settings,
            state,
        })
    }
}

impl Sleepers {
    /// Prepares the host, before the first such Service is written.
    pub(crate) fn prepare(&self, datapath: &Datapath) {
        if !*self.is_used.borrow() {
            ensure_wait_device(datapath);
            self.is_used.send_replace(true);
        }
    }

    pub(super) fn get(&self, service: &ObjectName) -> Option<Arc<Sleeper>> {
        self.all.lock().get(service).cloned()
    }

    fn set(&self, name: ObjectName, sleeper: Option<Arc<Sleeper>>) {
        self.local.send_if_modified(|local| {
            match sleeper.clone().filter(|it| !it.pods.local.is_empty()) {
                Some(sleeper) => {
                    local.insert(name.clone(), sleeper);
                    true
                }
                None => local.remove(&name).is_some(),
            }
        });
        match sleeper {
            Some(sleeper) => self.all.lock().insert(name, sleeper),
            None => self.all.lock().remove(&name),
        };
    }
}

impl SleeperTracker {
    /// `model` must not have handled the input yet.
    pub(crate) fn observe(&mut self, input: &Input, model: &Model) {
        match input {
            Input::Service(Event::Init) => {
                *self = Self::default();
                self.is_listing = true;
            }
            Input::Service(Event::InitDone) => self.is_listing = false,
            Input::Service(Event::Apply(service) | Event::InitApply(service)) => {
                self.set(service, Sleeper::of(service));
            }
            Input::Service(Event::Delete(service)) => self.set(service, None),
            Input::Slice(Event::Apply(slice) | Event::InitApply(slice) | Event::Delete(slice)) => {
                let is_sleeper = |name: &ObjectName| self.services.contains_key(name);
                if !self.services.is_empty() {
                    // A deletion has no labels.
                    let former = model.service_of_slice(&slice.name()).cloned();
                    let names = former.into_iter().chain(slice.service_name());
                    self.changed.extend(names.filter(is_sleeper));
                }
            }
            // A slice that the list lacks is gone.
            Input::Slice(Event::InitDone) => self.is_synced = false,
            _ => {}
        }
    }

    /// Shares the changes since the last call.
    pub(crate) fn publish(&mut self, sleepers: &Sleepers, datapath: &Datapath, model: &Model) {
        if self.is_listing {
            return;
        }
        if !std::mem::replace(&mut self.is_synced, true) {
            self.changed.extend(self.services.keys().cloned());
            self.changed.extend(sleepers.all.lock().keys().cloned());
        }
        for name in self.changed.drain() {
            let with_pods = |sleeper: &Sleeper| Sleeper {
                pods: model.pods_of(&name),
                ..sleeper.clone()
            };
            let sleeper = self.services.get(&name).map(with_pods).map(Arc::new);
            sleepers.set(name, sleeper);
        }

        let answers_empty = !self.answering.is_empty();
        if self.answers_empty != Some(answers_empty) {
            match datapath.set_answers_empty(answers_empty) {
                Ok(()) => self.answers_empty = Some(answers_empty),
                Err(error) => tracing::error!(%error, "failed to write the datapath's flags"),
            }
        }
    }

    fn set(&mut self, service: &Service, sleeper: Option<Sleeper>) {
        if sleeper.is_none() && self.services.is_empty() {
            return;
        }
        let name = ObjectName::new(service.namespace().unwrap_or_default(), service.name_any());
        self.answering.remove(&name);
        match sleeper {
            Some(sleeper) => {
                if sleeper.settings.answers_empty_connections {
                    self.answering.insert(name.clone());
                }
                self.services.insert(name.clone(), sleeper);
            }
            None if self.services.remove(&name).is_some() => {}
            None => return,
        }
        self.changed.insert(name);
    }
}

/// Creates or repairs the device on which the host's own packets wait.
pub(super) fn ensure_wait_device(datapath: &Datapath) {
    if let Err(error) = datapath.ensure_wait_device() {
        let error = &error as &dyn std::error::Error;
        tracing::error!(
            error,
            "failed to set up the wait device; the host cannot connect to sleeping Services"
        );
    }
}
