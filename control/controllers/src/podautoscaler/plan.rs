//! Decides the replica count, with conditions and events that explain it. Pure.

use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::autoscaling::v1::Scale;
use k8s_openapi::api::autoscaling::v2::{
    ContainerResourceMetricStatus, ExternalMetricStatus, HPAScalingRules, HorizontalPodAutoscaler,
    HorizontalPodAutoscalerCondition, HorizontalPodAutoscalerStatus, MetricSpec, MetricStatus,
    MetricTarget, MetricValueStatus, ObjectMetricStatus, PodsMetricStatus, ResourceMetricStatus,
};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use skep_informer::EventType;
use skep_kubernetes::Quantity;

use super::behavior::{History, Limits, rules};
use super::metrics::target;
use super::replicas::{
    PodInput, Proposal, Target, Tolerance, by_pods, by_share, by_value, count_ready, requests,
};
use super::sample::{Samples, millis};

const TOLERANCE: f64 = 0.1;
const ABLE: &str = "AbleToScale";
const ACTIVE: &str = "ScalingActive";
const LIMITED: &str = "ScalingLimited";
const ZERO: &str = "ScaledToZero";

/// An autoscaler and its scale target.
pub(super) struct Observed {
    pub(super) autoscaler: Arc<HorizontalPodAutoscaler>,
    pub(super) scale: Result<Scale, String>,
    /// The pods that the scale selects, and each metric's value, in spec order. `None` if the
    /// replica count does not depend on metrics.
    pub(super) measured: Option<Result<Measured, Failure>>,
    pub(super) history: History,
    pub(super) now: Timestamp,
}

/// Pods and metrics.
pub(super) struct Measured {
    pub(super) pods: Vec<Arc<Pod>>,
    pub(super) metrics: Vec<Result<Reading, String>>,
}

/// A metric's value.
pub(super) enum Reading {
    Pods(Samples),
    /// In thousandths.
    Value(i64),
}

/// A failure, as the reason and the message of a condition.
pub(super) type Failure = (&'static str, String);

#[derive(Clone)]
pub(super) struct Plan {
    /// The new number of replicas, and why.
    pub(super) rescale: Option<(i32, String)>,
    pub(super) status: HorizontalPodAutoscalerStatus,
    pub(super) history: History,
    pub(super) events: Vec<(EventType, &'static str, String)>,
}

/// Whether the replica count depends on metrics: a count out of bounds is corrected first, and a
/// target stays at zero unless the autoscaler has put it there (KEP-2021).
pub(super) fn needs_metrics(autoscaler: &HorizontalPodAutoscaler, current: i32) -> bool {
    let least = autoscaler.spec.min_replicas.unwrap_or(1);
    (current != 0 || is_scaled_to_zero(autoscaler))
        && (least..=autoscaler.spec.max_replicas).contains(&current)
}

fn is_scaled_to_zero(autoscaler: &HorizontalPodAutoscaler) -> bool {
    let mut conditions = autoscaler
        .status
        .iter()
        .flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == ZERO && condition.status == "True")
}

pub(super) fn plan(observed: &Observed) -> Plan {
    let autoscaler = &observed.autoscaler;
    let now = observed.now;
    let spec = &autoscaler.spec;
    let mut status = autoscaler.status.clone().unwrap_or_default();
    status.observed_generation = autoscaler.metadata.generation;
    let mut plan = Plan {
        rescale: None,
        status,
        history: observed.history.clone(),
        events: Vec::new(),
    };
    let scale = match &observed.scale {
        Ok(scale) => scale,
        Err(why) => {
            let message =
                format!("the HPA controller was unable to get the target's current scale: {why}");
            set(
                &mut plan.status,
                ABLE,
                false,
                ("FailedGetScale", message),
                now,
            );
            plan.events
                .push((EventType::Warning, "FailedGetScale", why.clone()));
            return plan;
        }
    };
    let message = "the HPA controller was able to get the target's current scale";
    set(
        &mut plan.status,
        ABLE,
        true,
        ("SucceededGetScale", message.to_owned()),
        now,
    );
    let current = scale
        .spec
        .as_ref()
        .and_then(|spec| spec.replicas)
        .unwrap_or(0);
    let limits = Limits { spec, current, now };
    plan.history.prepare(&limits);
    let least = spec.min_replicas.unwrap_or(1);
    let most = spec.max_replicas;
    let (desired, reason) = match &observed.measured {
        Some(measured) => {
            let proposed = measured
                .as_ref()
                .map_err(Clone::clone)
                .and_then(|measured| {
                    let proposal = propose(&limits, scale, measured);
                    plan.status.current_metrics = Some(proposal.statuses);
                    plan.events.extend(
                        proposal
                            .failures
                            .into_iter()
                            .map(|(reason, why)| (EventType::Warning, reason, why)),
                    );
                    proposal.outcome
                });
            match proposed {
                Ok((replicas, metric)) => {
                    let message = format!(
                        "the HPA was able to successfully calculate a replica count from {metric}"
                    );
                    set(
                        &mut plan.status,
                        ACTIVE,
                        true,
                        ("ValidMetricFound", message),
                        now,
                    );
                    let (stable, reason, message) = plan.history.stabilize(replicas, &limits);
                    set(
                        &mut plan.status,
                        ABLE,
                        true,
                        (reason, message.to_owned()),
                        now,
                    );
                    let (allowed, reason, message) = plan.history.limit(stable, &limits);
                    let is_limited = reason != "DesiredWithinRange";
                    set(
                        &mut plan.status,
                        LIMITED,
                        is_limited,
                        (reason, message.to_owned()),
                        now,
                    );
                    let above = replicas > current;
                    (
                        allowed,
                        if above {
                            format!("{metric} above target")
                        } else {
                            "All metrics below target".to_owned()
                        },
                    )
                }
                Err((reason, message)) => {
                    let told = if measured.is_ok() {
                        "FailedComputeMetricsReplicas"
                    } else {
                        reason
                    };
                    plan.events
                        .push((EventType::Warning, told, message.clone()));
                    set(&mut plan.status, ACTIVE, false, (reason, message), now);
                    (current, String::new())
                }
            }
        }
        None if current == 0 && !is_scaled_to_zero(autoscaler) => {
            let message = "scaling is disabled since the replica count of the target is zero";
            set(
                &mut plan.status,
                ACTIVE,
                false,
                ("ScalingDisabled", message.to_owned()),
                now,
            );
            (0, String::new())
        }
        None if current > most => (
            most,
            "Current number of replicas above Spec.MaxReplicas".to_owned(),
        ),
        None => (
            least,
            "Current number of replicas below Spec.MinReplicas".to_owned(),
        ),
    };
    // A user who scaled the target up from zero may pause it again.
    if current > 0 && is_scaled_to_zero(autoscaler) {
        set_scaled_to_zero(&mut plan.status, false, now);
    }
    plan.status.current_replicas = Some(current);
    plan.status.desired_replicas = desired;
    plan.rescale = (desired != current).then_some((desired, reason));
    plan
}

impl Plan {
    /// Updates the plan with the result of writing the scale.
    pub(super) fn concluded(&self, written: Result<(), String>, now: Timestamp) -> Self {
        let mut plan = self.clone();
        let Some((replicas, reason)) = &self.rescale else {
            return plan;
        };
        let current = self.status.current_replicas.unwrap_or(0);
        match written {
            Ok(()) => {
                let message =
                    format!("the HPA controller was able to update the target scale to {replicas}");
                set(
                    &mut plan.status,
                    ABLE,
                    true,
                    ("SucceededRescale", message),
                    now,
                );
                set_scaled_to_zero(&mut plan.status, *replicas == 0, now);
                plan.events.push((
                    EventType::Normal,
                    "SuccessfulRescale",
                    format!("New size: {replicas}; reason: {reason}"),
                ));
                plan.history.record(now, replicas - current);
                plan.status.last_scale_time = Some(Time(now));
            }
            Err(why) => {
                let message =
                    format!("the HPA controller was unable to update the target scale: {why}");
                set(
                    &mut plan.status,
                    ABLE,
                    false,
                    ("FailedUpdateScale", message),
                    now,
                );
                let message = format!("New size: {replicas}; reason: {reason}; error: {why}");
                plan.events
                    .push((EventType::Warning, "FailedRescale", message));
                plan.status.desired_replicas = current;
            }
        }
        plan
    }
}

struct Proposals {
    statuses: Vec<MetricStatus>,
    /// One for each unavailable metric.
    failures: Vec<Failure>,
    /// The highest replica count that a metric proposes, and the metric's name.
    outcome: Result<(i32, String), Failure>,
}

/// Evaluates each metric. An unavailable metric prevents scaling down.
fn propose(limits: &Limits<'_>, scale: &Scale, measured: &Measured) -> Proposals {
    let mut statuses = Vec::new();
    let mut best: Option<(i32, String)> = None;
    let mut failures: Vec<Failure> = Vec::new();
    let specs = limits.spec.metrics.iter().flatten();
    for (spec, reading) in specs.zip(&measured.metrics) {
        let metric = Metric {
            spec,
            limits,
            scale,
            pods: &measured.pods,
        };
        match metric.evaluate(reading.as_ref()) {
            Ok((proposal, status)) => {
                statuses.push(status);
                if best
                    .as_ref()
                    .is_none_or(|(replicas, _)| proposal.replicas > *replicas)
                {
                    best = Some((proposal.replicas, metric.name()));
                }
            }
            Err(why) => {
                statuses.push(MetricStatus::default());
                failures.push(metric.failure(&why));
            }
        }
    }
    let count = failures.len();
    let first = failures.first().cloned();
    let outcome = match (best, first) {
        (Some(best), None) => Ok(best),
        (Some(best), Some(_)) if best.0 >= limits.current => Ok(best),
        (_, Some((reason, message))) => {
            let all = statuses.len();
            Err((
                reason,
                format!(
                    "invalid metrics ({count} invalid out of {all}), first error is: {message}"
                ),
            ))
        }
        (None, None) => Err(("InvalidMetricSourceType", "no metrics specified".to_owned())),
    };
    Proposals {
        statuses,
        failures,
        outcome,
    }
}

struct Metric<'a> {
    spec: &'a MetricSpec,
    limits: &'a Limits<'a>,
    scale: &'a Scale,
    pods: &'a [Arc<Pod>],
}

impl Metric<'_> {
    /// The metric's name in events.
    fn name(&self) -> String {
        let of_resource =
            |name: &str, target: &MetricTarget, what: &str| match target.average_utilization {
                Some(_) => format!("{name} {what}utilization (percentage of request)"),
                None => format!("{name} {}", what.trim_end()),
            };
        let spec = self.spec;
        if let Some(source) = &spec.resource {
            of_resource(&source.name, &source.target, "resource ")
        } else if let Some(source) = &spec.container_resource {
            of_resource(&source.name, &source.target, "container resource ")
        } else if let Some(source) = &spec.pods {
            format!("pods metric {}", source.metric.name)
        } else if let Some(source) = &spec.object {
            format!(
                "{} metric {}",
                source.described_object.kind, source.metric.name
            )
        } else {
            let name = spec.external.as_ref().map(|it| it.metric.name.as_str());
            format!("external metric {}", name.unwrap_or_default())
        }
    }

    fn failure(&self, why: &str) -> Failure {
        let (reason, what) = if let Some(source) = &self.spec.resource {
            let what = if source.target.average_utilization.is_some() {
                "utilization"
            } else {
                "usage"
            };
            (
                "FailedGetResourceMetric",
                format!("failed to get {} {what}", source.name),
            )
        } else if let Some(source) = &self.spec.container_resource {
            (
                "FailedGetContainerResourceMetric",
                format!("failed to get {} container metric", source.name),
            )
        } else if self.spec.pods.is_some() {
            (
                "FailedGetPodsMetric",
                "failed to get pods metric value".to_owned(),
            )
        } else if self.spec.object.is_some() {
            (
                "FailedGetObjectMetric",
                "failed to get object metric value".to_owned(),
            )
        } else {
            (
                "FailedGetExternalMetric",
                "failed to get external metric value".to_owned(),
            )
        };
        (reason, format!("{what}: {why}"))
    }

    fn evaluate(
        &self,
        reading: Result<&Reading, &String>,
    ) -> Result<(Proposal, MetricStatus), String> {
        let reading = reading.map_err(Clone::clone)?;
        let mut status = MetricStatus {
            type_: self.spec.type_.clone(),
            ..MetricStatus::default()
        };
        let proposal;
        if let Some(source) = &self.spec.resource {
            proposal = self.of_resource(reading, &source.name, None, &source.target)?;
            status.resource = Some(ResourceMetricStatus {
                name: source.name.clone(),
                current: average(proposal),
            });
        } else if let Some(source) = &self.spec.container_resource {
            proposal = self.of_resource(
                reading,
                &source.name,
                Some(&source.container),
                &source.target,
            )?;
            let container = source.container.clone();
            let name = source.name.clone();
            status.container_resource = Some(ContainerResourceMetricStatus {
                container,
                name,
                current: average(proposal),
            });
        } else if let Some(source) = &self.spec.pods {
            proposal = self.of_pods(
                reading,
                false,
                &Target::Average(of(target(source.target.average_value.as_ref()))?),
            )?;
            status.pods = Some(PodsMetricStatus {
                metric: source.metric.clone(),
                current: average(proposal),
            });
        } else if let Some(source) = &self.spec.object {
            let current;
            (proposal, current) = self.of_value(reading, &source.target)?;
            let described_object = source.described_object.clone();
            let metric = source.metric.clone();
            status.object = Some(ObjectMetricStatus {
                current,
                described_object,
                metric,
            });
        } else if let Some(source) = &self.spec.external {
            let current;
            (proposal, current) = self.of_value(reading, &source.target)?;
            status.external = Some(ExternalMetricStatus {
                current,
                metric: source.metric.clone(),
            });
        } else {
            return Err(format!("unknown metric source type {:?}", self.spec.type_));
        }
        Ok((proposal, status))
    }

    fn of_resource(
        &self,
        reading: &Reading,
        name: &str,
        container: Option<&str>,
        wanted: &MetricTarget,
    ) -> Result<Proposal, String> {
        let target = match wanted.average_utilization {
            Some(percent) => Target::Utilization {
                percent,
                requests: requests(self.pods, name, container)?,
            },
            None => Target::Average(of(target(wanted.average_value.as_ref()))?),
        };
        self.of_pods(reading, name == "cpu", &target)
    }

    fn of_pods(
        &self,
        reading: &Reading,
        is_cpu: bool,
        target: &Target,
    ) -> Result<Proposal, String> {
        let Reading::Pods(samples) = reading else {
            return Err("not a per-pod metric".to_owned());
        };
        if self.pods.is_empty() {
            return Err("no pods returned by selector while calculating replica count".to_owned());
        }
        let replicas = self.limits.current;
        let now = self.limits.now;
        by_pods(
            &PodInput {
                pods: self.pods,
                samples,
                is_cpu,
                replicas,
                tolerance: self.tolerance(),
                now,
            },
            target,
        )
    }

    fn of_value(
        &self,
        reading: &Reading,
        wanted: &MetricTarget,
    ) -> Result<(Proposal, MetricValueStatus), String> {
        let Reading::Value(value) = reading else {
            return Err("unexpected per-pod metric".to_owned());
        };
        if let Some(target) = target(wanted.average_value.as_ref()) {
            let pods = self
                .scale
                .status
                .as_ref()
                .map_or(0, |status| status.replicas);
            let proposal = by_share(*value, target, self.limits.current, pods, self.tolerance());
            return Ok((proposal, average(proposal)));
        }
        let target = of(target(wanted.value.as_ref()))?;
        let ready = count_ready(self.pods);
        let proposal = by_value(*value, target, self.limits.current, ready, self.tolerance());
        let current = Quantity::from_millis(proposal.value).into();
        Ok((
            proposal,
            MetricValueStatus {
                value: Some(current),
                ..MetricValueStatus::default()
            },
        ))
    }

    fn tolerance(&self) -> Tolerance {
        let of = |rules: Option<&HPAScalingRules>| {
            let millis = rules
                .and_then(|rules| rules.tolerance.as_ref())
                .and_then(millis);
            millis.map_or(TOLERANCE, |millis| millis as f64 / 1000.0)
        };
        let [up, down] = rules(self.limits.spec).map(of);
        Tolerance { up, down }
    }
}

fn of(target: Option<i64>) -> Result<i64, String> {
    target.ok_or_else(|| "the target must be positive".to_owned())
}

fn average(proposal: Proposal) -> MetricValueStatus {
    MetricValueStatus {
        average_value: Some(Quantity::from_millis(proposal.value).into()),
        average_utilization: proposal.utilization,
        value: None,
    }
}

fn set_scaled_to_zero(status: &mut HorizontalPodAutoscalerStatus, holds: bool, now: Timestamp) {
    let (reason, message) = match holds {
        true => (ZERO, "the HPA controller scaled the workload to zero"),
        false => (
            "NotScaledToZero",
            "the HPA controller did not scale the workload to zero",
        ),
    };
    set(status, ZERO, holds, (reason, message.to_owned()), now);
}

/// Sets a condition. Its time changes with its status.
fn set(
    status: &mut HorizontalPodAutoscalerStatus,
    kind: &str,
    holds: bool,
    (reason, message): Failure,
    now: Timestamp,
) {
    let conditions = status.conditions.get_or_insert_default();
    let state = if holds { "True" } else { "False" };
    let position = conditions
        .iter()
        .position(|condition| condition.type_ == kind);
    let since = position
        .and_then(|at| conditions.get(at))
        .filter(|it| it.status == state);
    let since = since.and_then(|it| it.last_transition_time.clone());
    let condition = HorizontalPodAutoscalerCondition {
        type_: kind.to_owned(),
        status: state.to_owned(),
        reason: Some(reason.to_owned()),
        message: Some(message),
        last_transition_time: Some(since.unwrap_or(Time(now))),
        observed_generation: status.observed_generation,
    };
    match position.and_then(|at| conditions.get_mut(at)) {
        Some(current) => *current = condition,
        None => conditions.push(condition),
    }
}
