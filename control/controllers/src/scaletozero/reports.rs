//! The nodes' reports, from their Leases (ADR 411).

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use k8s_openapi::api::coordination::v1::Lease;
use parking_lot::Mutex;
use skep_balancing::sleep::report::{Activity, LEASE_PREFIX, Report, Wake};
use skep_balancing::sleep::{Phase, State};
use skep_netmodel::election::NAMESPACE;

use super::member::Member;
use super::plan::Answer;
use crate::objects::{ObjectKey, Objects, name, namespace};

/// The last report of each node. It ends with the Lease, and that with its Node.
#[derive(Clone, Default)]
pub(super) struct Reports(Arc<Mutex<HashMap<String, Report>>>);

impl Reports {
    /// Follows the Leases. `on_activity` gets a node and each Service about which it says
    /// something else, and `on_wake` each new request.
    pub(super) fn follow(
        leases: &Objects<Lease>,
        on_activity: impl Fn(&str, ObjectKey) + Send + Sync + 'static,
        on_wake: impl Fn(ObjectKey, &Wake) + Send + Sync + 'static,
    ) -> Self {
        let reports = Self::default();
        let shared = reports.clone();
        leases.informer().on_change(move |change| {
            let Some(node) = change.latest().and_then(|lease| node_of(lease)) else {
                return;
            };

            let new = change.new.as_deref().and_then(Report::of);
            let old = shared.replace(node, new.clone()).unwrap_or_default();
            let new = new.unwrap_or_default();
            for (service, _) in
                changed(&old.services, &new.services).chain(changed(&new.services, &old.services))
            {
                on_activity(node, service);
            }
            for (service, wake) in changed(&old.wakes, &new.wakes) {
                on_wake(service, wake);
            }
        });

        // Another controller may have started the informer.
        for lease in leases.list(NAMESPACE) {
            if let Some((node, report)) = node_of(&lease).zip(Report::of(&lease)) {
                reports.0.lock().entry(node.to_owned()).or_insert(report);
            }
        }
        reports
    }

    /// What the nodes of the members' pods say. Other nodes have no voice.
    pub(super) fn answer(&self, members: &[Member]) -> Answer {
        let reports = self.0.lock();
        let mut all = Answer::Idle;
        for member in members {
            let service = ObjectKey::of(member.service.as_ref()).to_string();
            for node in &member.nodes {
                let activity = reports.get(node).and_then(|it| it.services.get(&service));
                all = all.max(evaluate(node, activity.copied(), &member.state));
            }
        }
        all
    }

    pub(super) fn replace(&self, node: &str, report: Option<Report>) -> Option<Report> {
        match report {
            Some(report) => self.0.lock().insert(node.to_owned(), report),
            None => self.0.lock().remove(node),
        }
    }
}

fn node_of(lease: &Lease) -> Option<&str> {
    name(lease)
        .strip_prefix(LEASE_PREFIX)
        .filter(|_| namespace(lease) == NAMESPACE)
}

/// The entries of `new` that `old` lacks.
fn changed<'a, V: PartialEq>(
    old: &'a BTreeMap<String, V>,
    new: &'a BTreeMap<String, V>,
) -> impl Iterator<Item = (ObjectKey, &'a V)> {
    let differing = new
        .iter()
        .filter(|(key, value)| old.get(*key) != Some(value));
    differing.filter_map(|(key, value)| {
        let (namespace, name) = key.split_once('/')?;
        Some((ObjectKey::new(namespace, name), value))
    })
}

fn evaluate(node: &str, activity: Option<Activity>, state: &State) -> Answer {
    match activity {
        None => Answer::Silent(node.to_owned()),
        Some(Activity::Busy) => Answer::Busy,
        Some(Activity::Unmeasured(failure)) => Answer::Unmeasured(node.to_owned(), failure),
        Some(Activity::Drained(since_s)) if since_s == state.since.as_second() => Answer::Idle,
        Some(_) if state.phase == Phase::Draining => Answer::Behind(node.to_owned()),
        Some(Activity::Idle | Activity::Drained(_)) => Answer::Idle,
    }
}
