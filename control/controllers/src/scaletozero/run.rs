//! The controller. Its keys are workloads, with a scale target as their name.

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{Deployment, StatefulSet};
use k8s_openapi::api::autoscaling::v1::Scale;
use k8s_openapi::api::core::v1::{Node, ObjectReference, Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::ResourceExt as _;
use kube::core::ApiResource;
use skep_balancing::sleep::{Phase, Settings, Sleep, State, Target};
use skep_informer::{Index, Recorder, reference};
use skep_netmodel::slice::{SERVICE_NAME, Slice};
use skep_reconcile::{Options, Reconciler, Requeue};
use skep_telemetry::{Component, Counter, Family, Labels, Sample, labels, write_metric};

use super::health::Progress;
use super::plan::{self, Answer, Member, Observed, Plan, Unreadable};
use super::poll::{Poller, Question};
use crate::context::{Context, normal, now, report, warning};
use crate::error::Error;
use crate::objects::{ObjectKey, Objects, namespace};
use crate::scale::{Resources, ScaleError};
use crate::{endpointslice, pod};

/// Connections wait meanwhile.
const BACKOFF_MAX: Duration = Duration::from_secs(10);

pub(crate) async fn run(context: Context) {
    let services = Objects::<Service>::namespaced(&context.informers);
    let slices = Objects::<EndpointSlice>::namespaced(&context.informers);
    let nodes = Objects::<Node>::cluster(&context.informers);
    let poller = Arc::new(Poller::default());
    let help = "Events of Services that scale to zero, by reason";
    let controller = Controller {
        by_workload: services.informer().index("scale-target", |it| {
            workload(it).iter().map(ToString::to_string).collect()
        }),
        slices: endpointslice::by_service(&slices),
        services: services.clone(),
        deployments: Objects::namespaced(&context.informers),
        stateful_sets: Objects::namespaced(&context.informers),
        pods: Objects::namespaced(&context.informers),
        resources: Resources::new(context.client.clone()),
        poller: Arc::clone(&poller),
        recorder: context.recorder("scale-to-zero-controller"),
        events: Component::ControllerManager
            .registry()
            .counters("skep_scale_to_zero_events", help),
    };
    let queue = context.queue::<Controller>("scale-to-zero");
    let _exported = export_metrics(&services);
    let keys = queue.clone();
    services.informer().on_change(move |change| {
        change
            .each()
            .filter_map(|service| workload(service))
            .for_each(|key| keys.add(key, "Service"));
    });
    let keys = queue.clone();
    slices.informer().on_change(move |change| {
        if let Some(slice) = change.latest()
            && let Some(name) = slice.labels().get(SERVICE_NAME)
            && let Some(key) = services
                .informer()
                .get(namespace(slice.as_ref()), name)
                .and_then(|it| workload(&it))
        {
            keys.add(key, "EndpointSlice");
        }
    });
    let options = Options {
        backoff_max: BACKOFF_MAX,
        ..context.reconcile.clone()
    };
    tokio::select! {
        () = context.run_with(controller, queue.clone(), options) => {}
        () = poller.run(&context.client, &nodes, &queue) => {}
    }
}

struct Controller {
    services: Objects<Service>,
    deployments: Objects<Deployment>,
    stateful_sets: Objects<StatefulSet>,
    pods: Objects<Pod>,
    by_workload: Index<Service>,
    slices: Index<EndpointSlice>,
    resources: Resources,
    poller: Arc<Poller>,
    recorder: Recorder,
    events: Family<Labels, Counter>,
}

impl Reconciler for Controller {
    type Key = ObjectKey;
    type Observed = (Observed, Option<(ApiResource, Scale)>);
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
            .chain(self.poller.keys())
            .collect()
    }

    fn regarding(&self, key: &ObjectKey) -> Option<ObjectReference> {
        self.by_workload
            .get(&key.to_string())
            .first()
            .map(|service| reference(service.as_ref()))
    }

    async fn observe(&self, key: &ObjectKey) -> Result<Option<Self::Observed>, Error> {
        let services = self.by_workload.get(&key.to_string());
        let mut members: Vec<Member> = services
            .into_iter()
            .filter_map(|service| self.member(service))
            .collect();
        members.sort_unstable_by(|a, b| a.service.metadata.name.cmp(&b.service.metadata.name));
        let mut answer = self.poller.take(key, &question(&members));
        // A workload that sleeps costs no request.
        let Some(member) = members
            .iter()
            .find(|it| it.has_pods || !it.is_settled_in(Phase::Asleep))
        else {
            return Ok(None);
        };
        let scale = self.scale(&key.namespace, &member.state.target).await;
        let replicas = match &scale {
            Ok((_, scale)) => Ok(scale
                .spec
                .as_ref()
                .and_then(|spec| spec.replicas)
                .unwrap_or(0)),
            Err(error) => Err(Unreadable {
                is_missing: error.is_not_found(),
                message: error.to_string(),
            }),
        };

        let mut obstacle = None;
        if let (Ok((_, scale)), Ok(replicas)) = (&scale, &replicas) {
            match self.progress(&key.namespace, &member.state.target, scale) {
                Some(progress) => obstacle = progress.obstacle(*replicas),
                // The change that the informer lacks may be a new release.
                None => answer = answer.map(|answer| answer.max(Answer::Behind)),
            }
        }
        Ok(Some((
            Observed {
                members,
                replicas,
                obstacle,
                answer,
                now: now(),
            },
            scale.ok(),
        )))
    }

    fn plan((observed, _): &Self::Observed) -> Plan {
        plan::plan(observed)
    }

    async fn apply(
        &self,
        key: &ObjectKey,
        (observed, scale): &Self::Observed,
        plan: &Plan,
    ) -> Result<(), Error> {
        if let (Some(replicas), Some((resource, scale))) = (plan.replicas, scale) {
            let written = self
                .resources
                .set_replicas(resource, scale.clone(), replicas)
                .await;
            let written =
                written.map_err(|source| Error::api("update scale of", key.to_string(), source));
            let reason = if replicas == 0 {
                "ScaledToZero"
            } else {
                "ScaledFromZero"
            };
            for Member { service, .. } in &observed.members {
                let service = service.as_ref();
                let message = format!("Scaled {} to {replicas}", key.name);
                match &written {
                    Ok(()) => normal(
                        &self.recorder,
                        reference(service),
                        self.count(reason),
                        message,
                    ),
                    Err(error) => {
                        report(&self.recorder, service, self.count("FailedRescale"), error);
                    }
                }
            }
            written?;
        }
        for (member, state) in observed.members.iter().zip(&plan.states) {
            if state.as_ref() != Some(&member.state) {
                self.services
                    .update_status(&member.service, |service| {
                        State::set(service, state.as_ref());
                    })
                    .await?;
            }
        }
        if plan.asks_nodes {
            self.poller.ask(key, question(&observed.members));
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
    fn member(&self, service: Arc<Service>) -> Option<Member> {
        let state = State::of(&service)?;
        let settings = Settings::of(&service).filter(|settings| settings.target == state.target);
        let slices = self
            .slices
            .get(&ObjectKey::of(service.as_ref()).to_string());
        let (has_ready, has_pods) = presence(&slices);
        Some(Member {
            ready_since: self.ready_since(namespace(service.as_ref()), &slices),
            service,
            state,
            settings,
            has_ready,
            has_pods,
        })
    }

    /// See [`Member::ready_since`]. It reads the pods, since with `publishNotReadyAddresses` all
    /// endpoints are ready.
    fn ready_since(&self, namespace: &str, slices: &[Arc<EndpointSlice>]) -> Option<Timestamp> {
        let endpoints = slices
            .iter()
            .flat_map(|slice| slice.endpoints.iter().flatten());
        let names = endpoints.filter_map(|endpoint| endpoint.target_ref.as_ref()?.name.as_ref());
        names
            .filter_map(|name| self.pods.informer().get(namespace, name))
            .filter(|pod| pod.metadata.deletion_timestamp.is_none())
            .try_fold(Timestamp::UNIX_EPOCH, |last, pod| {
                pod::is_ready(&pod).then(|| last.max(pod::ready_since(&pod).unwrap_or(last)))
            })
    }

    /// `None` if the informer has another version of the workload than `scale`.
    fn progress(&self, namespace: &str, target: &Target, scale: &Scale) -> Option<Progress> {
        let key = ObjectKey::new(namespace, &target.name);
        let (version, progress) = match (target.group.as_str(), target.resource.as_str()) {
            ("apps", "deployments") => {
                let deployment = self.deployments.get(&key)?;
                (
                    deployment.resource_version(),
                    Progress::of_deployment(&deployment),
                )
            }
            ("apps", "statefulsets") => {
                let set = self.stateful_sets.get(&key)?;
                (set.resource_version(), Progress::of_stateful_set(&set))
            }
            _ => return Some(Progress::of_scale(scale)),
        };
        (version == scale.resource_version()).then_some(progress)
    }

    async fn scale(
        &self,
        namespace: &str,
        target: &Target,
    ) -> Result<(ApiResource, Scale), ScaleError> {
        let resource = self
            .resources
            .find_plural(&target.group, &target.resource)
            .await?;
        let mut scale = self
            .resources
            .scale(&resource, namespace, &target.name)
            .await?;
        // The write goes to this name, whatever an aggregated API server has responded.
        (scale.metadata.namespace, scale.metadata.name) =
            (Some(namespace.to_owned()), Some(target.name.clone()));
        Ok((resource, scale))
    }

    fn count(&self, reason: &'static str) -> &'static str {
        self.events
            .get_or_create(&vec![("reason", reason.to_owned())])
            .inc();
        reason
    }
}

fn workload(service: &Service) -> Option<ObjectKey> {
    State::of(service).map(|state| ObjectKey::new(namespace(service), &state.target.to_string()))
}

fn question(members: &[Member]) -> Question {
    members
        .iter()
        .filter_map(|it| {
            Some((
                ObjectKey::of(it.service.as_ref()).to_string(),
                Sleep::of(&it.service)?,
            ))
        })
        .collect()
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

/// Whether an endpoint is ready, and whether one is ready or may become so.
fn presence(slices: &[Arc<EndpointSlice>]) -> (bool, bool) {
    let slices = Vec::from_iter(slices.iter().map(|slice| Slice::decode(slice)));
    let mut endpoints = slices.iter().flat_map(Slice::endpoints);
    let has_ready = endpoints.clone().any(|it| it.conditions.ready);
    let has_pods = has_ready || endpoints.any(|it| !it.conditions.terminating);
    (has_ready, has_pods)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_endpoint_without_conditions_is_ready() {
        for (conditions, expected) in [
            (json!(null), (true, true)),
            (json!({"ready": false}), (false, true)),
            (json!({"ready": false, "terminating": true}), (false, false)),
        ] {
            let endpoint = json!({"addresses": ["10.0.0.1"], "conditions": conditions});
            let slice = json!({"addressType": "IPv4", "endpoints": [endpoint]});
            assert_eq!(
                presence(&[skep_codec::from_value(slice).unwrap()]),
                expected
            );
        }
    }
}
