//! Keeps the totals of bytes current (ADR 344).

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::StreamExt as _;
use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt as _;
use kube::runtime::watcher::Event;
use skep_bpf::{Datapath, Error, Inspector};
use skep_netmodel::ZONE;
use skep_netstream::Replica;
use skep_observe::{Traffic, TrafficPods, Verify as _};
use skep_telemetry::Component;
use tokio::sync::watch;

use crate::foreign_pods::ForeignPods;
use crate::policy::PolicyTables;
use crate::stale::PodNamespaces;

/// The pause after a reading is this many times its duration, within the two limits below.
const PAUSE_FACTOR: u32 = 200;
const INTERVAL_MIN: Duration = Duration::from_secs(10);
const INTERVAL_MAX: Duration = Duration::from_mins(1);

struct Pods {
    namespaces: PodNamespaces,
    policy: Weak<PolicyTables>,
    foreign: Arc<ForeignPods>,
}

/// The tasks of traffic accounting.
#[derive(Clone)]
pub(crate) struct Accounting {
    pub(crate) traffic: Arc<Traffic>,
    datapath: Weak<Datapath>,
    pods: PodNamespaces,
    foreign: Arc<ForeignPods>,
}

impl TrafficPods for Pods {
    fn netns(&self) -> Vec<PathBuf> {
        self.namespaces.list()
    }

    fn pod_at(&self, address: IpAddr) -> Option<String> {
        let local = self.foreign.pod_at(address);
        local.or_else(|| self.policy.upgrade()?.pod_at(address))
    }

    fn backend_pod(&self, service: &str, address: IpAddr) -> Option<String> {
        self.foreign.backend_pod(service, address)
    }
}

impl Accounting {
    /// Also registers the metrics. `names` knows the pods of other nodes.
    pub(crate) fn new(
        node: &str,
        datapath: &Arc<Datapath>,
        pods: PodNamespaces,
        names: Weak<PolicyTables>,
        foreign: Arc<ForeignPods>,
    ) -> Self {
        let known = Pods {
            namespaces: pods.clone(),
            policy: names,
            foreign: Arc::clone(&foreign),
        };
        let traffic = Arc::new(Traffic::new(node, Box::new(known)));
        let weak = Arc::downgrade(&traffic);
        Component::Node.registry().add_source(move |text| {
            if let Some(traffic) = weak.upgrade() {
                traffic.write_metrics(text);
            }
        });
        Self {
            traffic,
            datapath: Arc::downgrade(datapath),
            pods,
            foreign,
        }
    }

    /// Updates the totals, and never returns. Without `nodes`, all zones are unknown.
    pub(crate) async fn run(self, nodes: Option<Replica>) {
        tokio::join!(self.read(), self.follow_pods(), self.follow_zones(nodes));
    }

    async fn read(&self) {
        loop {
            let took = self.call(Traffic::update).await.unwrap_or(INTERVAL_MAX);
            tokio::time::sleep(
                took.saturating_mul(PAUSE_FACTOR)
                    .clamp(INTERVAL_MIN, INTERVAL_MAX),
            )
            .await;
        }
    }

    async fn follow_pods(&self) {
        match self.pods.clone() {
            PodNamespaces::Own(pods) => self.note_pods_on(pods).await,
            PodNamespaces::In(_) => self.note_pods_on(self.foreign.written.subscribe()).await,
        }
    }

    async fn note_pods_on<T>(&self, mut changes: watch::Receiver<T>) {
        while changes.changed().await.is_ok() {
            self.call(Traffic::note_pods).await;
        }
    }

    async fn follow_zones(&self, nodes: Option<Replica>) {
        let Some(mut events) = nodes.map(|nodes| nodes.events::<Node>()) else {
            return;
        };
        let mut unlisted = BTreeSet::new();
        while let Some(event) = events.next().await {
            let mut zones = self.traffic.zones();
            match event {
                // Zones stay known during a new list. Those that it lacks go at its end.
                Event::Init => unlisted = zones.keys().cloned().collect(),
                Event::InitDone => zones.retain(|node, _| !unlisted.contains(node)),
                Event::Apply(node) | Event::InitApply(node) => {
                    let name = node.name_any();
                    let zone = node.labels().get(ZONE).filter(|zone| !zone.is_empty());
                    unlisted.remove(&name);
                    zones.remove(&name);
                    zones.extend(zone.map(|zone| (name, zone.clone())));
                }
                Event::Delete(node) => drop(zones.remove(&node.name_any())),
            }
        }
    }

    async fn call<T: Send + 'static>(
        &self,
        call: fn(&Traffic, &Inspector) -> Result<T, Error>,
    ) -> Option<T> {
        let traffic = Arc::clone(&self.traffic);
        let kernel = self.datapath.upgrade()?.inspect();
        let result = tokio::task::spawn_blocking(move || call(&traffic, &kernel))
            .await
            .ok()?;
        let warn = |error: &Error| {
            tracing::warn!(
                error = error as &dyn std::error::Error,
                "failed to read traffic counters; totals are stale"
            );
        };
        result.inspect_err(warn).ok()
    }
}
