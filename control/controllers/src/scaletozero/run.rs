//! The controller. Its keys are workloads, with a scale target as their name.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{Deployment, StatefulSet};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{ObjectReference, Pod, PodTemplateSpec, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::ResourceExt as _;
use parking_lot::Mutex;
use skep_balancing::BACKUP;
use skep_balancing::sleep::{Phase, State, Target};
use skep_informer::{Index, Recorder, reference};
use skep_netmodel::slice::SERVICE_NAME;
use skep_reconcile::{Options, Reconciler, Requeue, WorkQueue};
use skep_telemetry::{Component, Counter, Family, Labels, Sample, labels, write_metric};

use super::addon::{Addon, ScaleToZeroAddon};
use super::health::Obstacle;
use super::member::Member;
use super::plan::{self, Observed, Plan, Unreadable};
use super::reports::Reports;
use super::workload::{BeforeSleep, Release, Workload, Workloads, template_hash};
use crate::context::{Context, normal, now, report, warning};
use crate::endpointslice;
use crate::error::Error;
use crate::objects::{ObjectKey, Objects, Writable, name, namespace};

/// Connections wait meanwhile.
pub(super) const BACKOFF_MAX: Duration = Duration::from_secs(10);
const DEPLOYMENTS: &str = "deployments.apps";
const STATEFUL_SETS: &str = "statefulsets.apps";

/// `addon` is for a cluster without Skep's API server.
pub(crate) async fn run(context: Context, addon: Option<ScaleToZeroAddon>) {
    let queue = context.queue::<Controller>("scale-to-zero");
    let services = Objects::<Service>::namespaced(&context.informers);
    let slices = Objects::<EndpointSlice>::namespaced(&context.informers);
    let leases = Objects::<Lease>::namespaced(&context.informers);
    let addon = addon.map(|options| Addon::new(&context, options, &queue));

    let triggers = Triggers {
        services: services.clone(),
        slices: endpointslice::by_service(&slices),
        changes: Changes::default(),
        queue: queue.clone(),
    };
    let reported = triggers.clone();
    let waker = addon.clone();
    let reports = Reports::follow(
        &leases,
        move |node, service| reported.add_reported(node, &service),
        move |service, wake| waker.iter().for_each(|it| it.request(&service, wake)),
    );

    let help = "Events of Services that scale to zero, by reason";
    let registry = Component::ControllerManager.registry();
    let controller = Controller {
        by_workload: services.informer().index("scale-target", |it| {
            workload_key(it).iter().map(ToString::to_string).collect()
        }),
        by_backup: services.informer().index("backup", |it| {
            backup_key(it).iter().map(ToString::to_string).collect()
        }),
        slices: triggers.slices.clone(),
        changes: Arc::clone(&triggers.changes),
        services: services.clone(),
        deployments: Objects::namespaced(&context.informers),
        stateful_sets: Objects::namespaced(&context.informers),
        pods: Objects::namespaced(&context.informers),
        workloads: Workloads::new(context.client.clone()),
        reports,
        addon: addon.clone(),
        recorder: context.recorder("scale-to-zero-controller"),
        events: registry.counters("skep_scale_to_zero_events", help),
    };
    triggers.follow(&slices);
    triggers.follow_workloads(
        &controller.deployments,
        DEPLOYMENTS,
        &controller.by_workload,
        |it| it.status.as_ref()?.observed_generation,
    );
    triggers.follow_workloads(
        &controller.stateful_sets,
        STATEFUL_SETS,
        &controller.by_workload,
        |it| it.status.as_ref()?.observed_generation,
    );

    let _exported = export_metrics(&services);
    let options = Options {
        backoff_max: BACKOFF_MAX,
        ..context.reconcile.clone()
    };
    let admission = async {
        if let Some(addon) = addon {
            addon.run(&context).await;
        }
    };
    tokio::join!(context.run_with(controller, queue, options), admission);
}

/// When the endpoints of each Service that scales to zero last changed.
type Changes = Arc<Mutex<HashMap<ObjectKey, Timestamp>>>;

struct Controller {
    services: Objects<Service>,
    deployments: Objects<Deployment>,
    stateful_sets: Objects<StatefulSet>,
    pods: Objects<Pod>,
    by_workload: Index<Service>,
    by_backup: Index<Service>,
    slices: Index<EndpointSlice>,
    changes: Changes,
    workloads: Workloads,
    reports: Reports,
    addon: Option<Addon>,
    recorder: Recorder,
    events: Family<Labels, Counter>,
}

/// Queues the workloads that a change concerns.
#[derive(Clone)]
struct Triggers {
    services: Objects<Service>,
    slices: Index<EndpointSlice>,
    changes: Changes,
    queue: WorkQueue<ObjectKey>,
}

impl Reconciler for Controller {
    type Key = ObjectKey;
    type Observed = (Observed, Option<Workload>);
    type Plan = Plan;
    type Applied = ();
    type Error = Error;

    fn keys(&self) -> Vec<ObjectKey> {
        let key = |text: String| {
            text.split_once('/')
                .map(|(namespace, target)| ObjectKey::new(namespace, target))
        };
        self.by_workload
            .keys()
            .into_iter()
            .filter_map(key)
            .collect()
    }

    fn regarding(&self, key: &ObjectKey) -> Option<ObjectReference> {
        self.by_workload
            .get(&key.to_string())
            .first()
            .map(|service| reference(service.as_ref()))
    }

    async fn observe(&self, key: &ObjectKey) -> Result<Option<Self::Observed>, Error> {
        let members = self.members(key);
        let Some(target) = members.first().map(|it| &it.state.target) else {
            return Ok(None);
        };
        let is_suspended = self.addon.as_ref().is_some_and(Addon::is_suspended);
        let unserved = self.addon.as_ref().and_then(Addon::unserved);
        let obstacle = self.backup(&members).or(unserved);

        // A workload that sleeps costs no request.
        let sleeps = |it: &Member| !it.has_pods && it.is_settled_in(Phase::Asleep);
        if members.iter().all(sleeps)
            && obstacle.is_none()
            && !is_suspended
            && self.is_unchanged(&key.namespace, target)
        {
            return Ok(None);
        }

        let read = self.workloads.read(&key.namespace, target).await;
        let replicas = read
            .as_ref()
            .map(|it| it.replicas)
            .map_err(|error| Unreadable {
                is_missing: error.is_not_found(),
                message: error.to_string(),
            });
        let workload = read.ok();
        let health = |it: &Workload| it.progress.as_ref()?.obstacle(it.replicas);
        let observed = Observed {
            replicas,
            release: workload
                .as_ref()
                .map_or_else(Release::default, |it| it.release.clone()),
            obstacle: obstacle.or_else(|| workload.as_ref().and_then(health)),
            answer: self.reports.answer(&members),
            members,
            is_suspended,
            now: now(),
        };
        Ok(Some((observed, workload)))
    }

    fn plan((observed, _): &Self::Observed) -> Plan {
        plan::plan(observed)
    }

    async fn apply(
        &self,
        key: &ObjectKey,
        (observed, workload): &Self::Observed,
        plan: &Plan,
    ) -> Result<(), Error> {
        if let (Some(replicas), Some(workload)) = (plan.replicas, workload) {
            self.scale(key, observed, workload, replicas).await?;
        }
        if let Some(workload) = workload.as_ref().filter(|_| plan.falls_back) {
            self.fall_back(key, observed, workload).await?;
        }

        // The Services come first, since connections may wait for them. But without a state, they
        // would cause no further attempt.
        let is_last = plan.states.iter().all(Option::is_none);
        if is_last {
            self.record(key, workload.as_ref(), plan).await?;
        }
        for (member, state) in observed.members.iter().zip(&plan.states) {
            let set = |service: &mut Service| State::set(service, state.as_ref());
            if state.as_ref() != Some(&member.state) {
                self.services.update_status(&member.service, set).await?;
            }
        }
        if !is_last {
            self.record(key, workload.as_ref(), plan).await?;
        }
        Ok(())
    }

    async fn report(
        &self,
        _: &ObjectKey,
        (observed, _): &Self::Observed,
        plan: &Plan,
        _: &Result<(), Error>,
    ) -> Result<Requeue, Error> {
        for (index, reason, message) in &plan.warnings {
            if let Some(member) = observed.members.get(*index) {
                warning(
                    &self.recorder,
                    reference(member.service.as_ref()),
                    self.count(reason),
                    message.clone(),
                );
            }
        }
        Ok(plan.again_in_s.map_or(Requeue::No, |seconds| {
            Requeue::After(skep_clock::seconds(seconds))
        }))
    }
}

impl Controller {
    /// Sorted by name.
    fn members(&self, key: &ObjectKey) -> Vec<Member> {
        if self
            .addon
            .as_ref()
            .is_some_and(|it| !it.may_scale(&key.namespace))
        {
            return Vec::new();
        }
        let member = |service: Arc<Service>| {
            let key = ObjectKey::of(service.as_ref());
            let slices = self.slices.get(&key.to_string());
            let changed_at = self.changes.lock().get(&key).copied();
            Member::of(service, &slices, changed_at, &self.pods)
        };
        let services = self.by_workload.get(&key.to_string());
        let mut members = Vec::from_iter(services.into_iter().filter_map(member));
        members.sort_unstable_by(|a, b| a.service.metadata.name.cmp(&b.service.metadata.name));
        members
    }

    fn backup(&self, members: &[Member]) -> Option<Obstacle> {
        members.iter().find_map(|member| {
            let key = ObjectKey::of(member.service.as_ref()).to_string();
            Some(Obstacle::Backup(
                self.by_backup.get(&key).first()?.name_any(),
            ))
        })
    }

    /// Whether a workload is as it went to sleep, as far as the informers know.
    fn is_unchanged(&self, namespace: &str, target: &Target) -> bool {
        let key = ObjectKey::new(namespace, &target.name);
        let is_same = |meta: &ObjectMeta, replicas, template: &PodTemplateSpec| {
            let before = BeforeSleep::of(meta);
            replicas == Some(0) && before.is_some_and(|it| it.template == template_hash(template))
        };
        match (target.group.as_str(), target.resource.as_str()) {
            ("apps", "deployments") => {
                let found = self.deployments.get(&key);
                found.is_none_or(|it| is_same(&it.metadata, it.spec.replicas, &it.spec.template))
            }
            ("apps", "statefulsets") => {
                let found = self.stateful_sets.get(&key);
                found.is_none_or(|it| is_same(&it.metadata, it.spec.replicas, &it.spec.template))
            }
            _ => true,
        }
    }

    async fn scale(
        &self,
        key: &ObjectKey,
        observed: &Observed,
        workload: &Workload,
        replicas: i32,
    ) -> Result<(), Error> {
        if let Err(source) = self.workloads.scale(workload, replicas).await {
            let error = Error::api("update scale of", key.to_string(), source);
            for Member { service, .. } in &observed.members {
                report(
                    &self.recorder,
                    service.as_ref(),
                    self.count("FailedRescale"),
                    &error,
                );
            }
            return Err(error);
        }

        let message = format!("Scaled {} to {replicas}", key.name);
        match &observed.obstacle {
            _ if replicas == 0 => self.tell(observed, "ScaledToZero", &message),
            _ if observed.release.is_new() => {
                self.tell(
                    observed,
                    "ScaledFromZero",
                    &format!("{message} to start its new release"),
                );
            }
            Some(obstacle) if obstacle.ends_sleep().is_some() => {
                self.tell(
                    observed,
                    "ScaledFromZero",
                    &format!("{message}: {obstacle}"),
                );
            }
            _ => self.tell(observed, "ScaledFromZero", &message),
        }
        Ok(())
    }

    async fn fall_back(
        &self,
        key: &ObjectKey,
        observed: &Observed,
        workload: &Workload,
    ) -> Result<(), Error> {
        let started = self.workloads.fall_back(workload).await;
        let started = started.map_err(|source| Error::api("roll back", key.to_string(), source))?;
        if let Some(set) = started {
            let message = format!("Started ReplicaSet {set} until the new release is ready");
            self.tell(observed, "PreviousReleaseStarted", &message);
        }
        Ok(())
    }

    async fn record(
        &self,
        key: &ObjectKey,
        workload: Option<&Workload>,
        plan: &Plan,
    ) -> Result<(), Error> {
        let is_outdated = |it: &&Workload| {
            plan.replicas.is_some() || it.is_owned || it.release.before != plan.before
        };
        let Some(workload) = workload.filter(is_outdated) else {
            return Ok(());
        };
        let recorded = self.workloads.record(workload, plan.before.as_ref()).await;
        recorded.map_err(|source| Error::api("annotate", key.to_string(), source))
    }

    fn tell(&self, observed: &Observed, reason: &'static str, message: &str) {
        for Member { service, .. } in &observed.members {
            let service = reference(service.as_ref());
            normal(
                &self.recorder,
                service,
                self.count(reason),
                message.to_owned(),
            );
        }
    }

    fn count(&self, reason: &'static str) -> &'static str {
        self.events
            .get_or_create(&vec![("reason", reason.to_owned())])
            .inc();
        reason
    }
}

impl Triggers {
    /// Queues the workload of a Service.
    fn add(&self, service: &ObjectKey, cause: &'static str) {
        if let Some(key) = self.services.get(service).and_then(|it| workload_key(&it)) {
            self.queue.add(key, cause);
        }
    }

    /// A node causes work only for the Services that have a pod on it.
    fn add_reported(&self, node: &str, service: &ObjectKey) {
        let slices = self.slices.get(&service.to_string());
        let mut endpoints = slices.iter().flat_map(|it| it.endpoints.iter().flatten());
        if endpoints.any(|it| it.node_name.as_deref() == Some(node)) {
            self.add(service, "Lease");
        }
    }

    fn note_change(&self, service: &ObjectKey) {
        let current = self.services.get(service);
        if current.is_some_and(|it| State::of(&it).is_some()) {
            self.changes.lock().insert(service.clone(), now());
        }
    }

    fn follow(&self, slices: &Objects<EndpointSlice>) {
        let triggers = self.clone();
        self.services.informer().on_change(move |change| {
            if let Some(old) = change.old.as_deref()
                && change.new.as_deref().and_then(State::of).is_none()
            {
                triggers.changes.lock().remove(&ObjectKey::of(old));
            }
            for service in change.each() {
                workload_key(service)
                    .into_iter()
                    .for_each(|key| triggers.queue.add(key, "Service"));
                backup_key(service)
                    .iter()
                    .for_each(|key| triggers.add(key, "Service"));
            }
        });

        let triggers = self.clone();
        slices.informer().on_change(move |change| {
            if let Some(slice) = change.latest()
                && let Some(name) = slice.labels().get(SERVICE_NAME)
            {
                let service = ObjectKey::new(namespace(slice.as_ref()), name);
                let [old, new] = [&change.old, &change.new].map(Option::as_deref);
                if old.is_some_and(|old| new.is_none_or(|new| new.endpoints != old.endpoints)) {
                    triggers.note_change(&service);
                }
                triggers.add(&service, "EndpointSlice");
            }
        });
    }

    fn follow_workloads<K: Writable>(
        &self,
        workloads: &Objects<K>,
        resource: &'static str,
        by_workload: &Index<Service>,
        observed: fn(&K) -> Option<i64>,
    ) {
        let queue = self.queue.clone();
        let by_workload = by_workload.clone();
        workloads.informer().on_change(move |change| {
            let Some(object) = change.latest().map(Arc::as_ref) else {
                return;
            };
            // The counts of pods change often during a wake, and the slices tell of those too.
            let generations = |it: &K| (it.meta().generation, observed(it));
            if change.old.as_deref().map(generations) == change.new.as_deref().map(generations) {
                return;
            }

            let key = ObjectKey::new(namespace(object), &format!("{resource}/{}", name(object)));
            if by_workload.len(&key.to_string()) > 0 {
                queue.add(key, resource);
            }
        });
    }
}

fn workload_key(service: &Service) -> Option<ObjectKey> {
    State::of(service).map(|state| ObjectKey::new(namespace(service), &state.target.to_string()))
}

fn backup_key(service: &Service) -> Option<ObjectKey> {
    let name = service.metadata.annotations.as_ref()?.get(BACKUP)?;
    Some(ObjectKey::new(namespace(service), name))
}

/// Exports the number of Services in each phase until the result is dropped.
fn export_metrics(services: &Objects<Service>) -> Arc<Index<Service>> {
    let phase = |service: &Service| {
        State::of(service)
            .iter()
            .map(|state| state.phase.name().to_owned())
            .collect()
    };
    let index = Arc::new(services.informer().index("sleep-phase", phase));
    let weak = Arc::downgrade(&index);
    Component::ControllerManager
        .registry()
        .add_source(move |text| {
            let Some(index) = weak.upgrade() else { return };
            let sample = |phase: Phase| {
                Sample::new(
                    labels([("phase", phase.name())]),
                    index.len(phase.name()) as f64,
                )
            };
            let help = "Services that scale to zero, by phase";
            write_metric(
                text,
                "skep_scale_to_zero_services",
                "gauge",
                help,
                Phase::ALL.map(sample),
            );
        });
    index
}
