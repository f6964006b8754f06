//! Computes the replica count that one metric proposes. Pure.

use std::collections::BTreeMap;
use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Pod;

use super::sample::{Sample, Samples, millis};
use crate::objects::name;
use crate::pod::{condition, phase};

/// CPU usage is high while a pod starts. During this period after its start, a pod is ignored
/// unless it has been ready for the sample's whole window.
const CPU_INITIALIZATION: SignedDuration = SignedDuration::from_mins(5);
/// An unready pod counts as starting if its readiness last changed within this period.
const INITIAL_READINESS: SignedDuration = SignedDuration::from_secs(30);

/// How far a metric may be from its target before the number of replicas changes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Tolerance {
    pub(super) up: f64,
    pub(super) down: f64,
}

impl Tolerance {
    fn covers(self, ratio: f64) -> bool {
        (1.0 - self.down..=1.0 + self.up).contains(&ratio)
    }
}

/// The pods that a metric covers.
pub(super) struct PodInput<'a> {
    pub(super) pods: &'a [Arc<Pod>],
    pub(super) samples: &'a Samples,
    /// Whether the metric is CPU usage.
    pub(super) is_cpu: bool,
    pub(super) replicas: i32,
    pub(super) tolerance: Tolerance,
    pub(super) now: Timestamp,
}

/// The target of a per-pod metric.
pub(super) enum Target {
    /// A percentage of the pods' requests. The requests are in thousandths, by pod name.
    Utilization {
        percent: i32,
        requests: BTreeMap<String, i64>,
    },
    /// The average, in thousandths.
    Average(i64),
}

/// A metric's value, and the replica count that it proposes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Proposal {
    pub(super) replicas: i32,
    /// The average over the pods, or the value itself; in thousandths.
    pub(super) value: i64,
    pub(super) utilization: Option<i32>,
}

/// The pods' requests for a resource, in thousandths. Fails if a container has no request.
pub(super) fn requests(
    pods: &[Arc<Pod>],
    resource: &str,
    container: Option<&str>,
) -> Result<BTreeMap<String, i64>, String> {
    let mut requests = BTreeMap::new();
    for pod in pods {
        let Some(spec) = &pod.spec else { continue };
        let sidecars = spec
            .init_containers
            .iter()
            .flatten()
            .filter(|init| init.restart_policy.is_some());
        let wanted = sidecars
            .chain(&spec.containers)
            .filter(|sidecar| container.is_none_or(|name| sidecar.name == name));
        let of_pod = spec
            .resources
            .as_ref()
            .and_then(|it| millis(it.requests.as_ref()?.get(resource)?));
        let mut sum = 0_i64;
        for entry in wanted {
            let request = entry
                .resources
                .as_ref()
                .and_then(|it| millis(it.requests.as_ref()?.get(resource)?));
            match (request, of_pod) {
                (Some(request), _) => sum = sum.saturating_add(request),
                (None, Some(_)) if container.is_none() => {}
                (None, _) => {
                    let pod = name(pod.as_ref());
                    return Err(format!(
                        "missing request for {resource} in container {} of Pod {pod}",
                        entry.name
                    ));
                }
            }
        }
        let request = of_pod.filter(|_| container.is_none()).unwrap_or(sum);
        requests.insert(name(pod.as_ref()).to_owned(), request);
    }
    Ok(requests)
}

/// The replica count for a per-pod metric. Pods without a sample dampen the change: they count as
/// fully used when scaling down, and as idle when scaling up.
pub(super) fn by_pods(input: &PodInput<'_>, target: &Target) -> Result<Proposal, String> {
    let groups = Groups::new(input);
    let mut values: BTreeMap<&str, i64> = groups
        .counted
        .iter()
        .filter_map(|name| Some((*name, input.samples.get(*name)?.value)))
        .collect();
    if values.is_empty() {
        return Err("did not receive metrics for targeted pods (pods might be unready)".to_owned());
    }
    let measured = target.measure(&values)?;
    let proposal = |replicas| Proposal {
        replicas,
        value: measured.average,
        utilization: measured.utilization,
    };
    let starts = !groups.unready.is_empty() && measured.ratio > 1.0;
    if !starts && groups.missing.is_empty() {
        return Ok(proposal(scaled(
            input.replicas,
            measured.ratio,
            groups.counted.len(),
            input.tolerance,
        )));
    }
    for name in &groups.missing {
        if measured.ratio < 1.0 {
            values.insert(name, target.full(name));
        } else if measured.ratio > 1.0 {
            values.insert(name, 0);
        }
    }
    if starts {
        values.extend(groups.unready.iter().map(|name| (*name, 0)));
    }
    let ratio = target.measure(&values)?.ratio;
    let turned = (measured.ratio < 1.0 && ratio > 1.0) || (measured.ratio > 1.0 && ratio < 1.0);
    Ok(proposal(if turned {
        input.replicas
    } else {
        scaled(input.replicas, ratio, values.len(), input.tolerance)
    }))
}

/// The replica count at which the load of `pods` meets the target. A rollout has more or fewer pods
/// than replicas, which must not move the count against the metric. Pausing during rollouts would
/// let a stuck one disable the autoscaler.
fn scaled(replicas: i32, ratio: f64, pods: usize, tolerance: Tolerance) -> i32 {
    match ceil(ratio * pods as f64) {
        _ if tolerance.covers(ratio) => replicas,
        wanted if ratio < 1.0 => wanted.min(replicas),
        wanted => wanted.max(replicas),
    }
}

/// The replica count for a total value, in proportion to the ready pods.
pub(super) fn by_value(
    value: i64,
    target: i64,
    replicas: i32,
    ready: usize,
    tolerance: Tolerance,
) -> Proposal {
    let ratio = value as f64 / target as f64;
    let wanted = if replicas == 0 {
        ceil(ratio)
    } else {
        scaled(replicas, ratio, ready, tolerance)
    };
    Proposal {
        replicas: wanted,
        value,
        utilization: None,
    }
}

/// The replica count at which each replica has this share of a total value. `pods` includes the
/// surge of a rollout, and only affects the reported average.
pub(super) fn by_share(
    value: i64,
    target: i64,
    replicas: i32,
    pods: i32,
    tolerance: Tolerance,
) -> Proposal {
    let ratio = value as f64 / (target as f64 * f64::from(replicas));
    let wanted = if tolerance.covers(ratio) {
        replicas
    } else {
        ceil(value as f64 / target as f64)
    };
    let average = value as f64 / f64::from(pods.max(1));
    Proposal {
        replicas: wanted,
        value: average.ceil() as i64,
        utilization: None,
    }
}

/// Rounds up, ignoring floating-point error above a whole number.
fn ceil(value: f64) -> i32 {
    let rounded = value.round();
    if (value - rounded).abs() < 1e-9 {
        rounded as i32
    } else {
        value.ceil() as i32
    }
}

struct Measured {
    ratio: f64,
    average: i64,
    utilization: Option<i32>,
}

impl Target {
    fn measure(&self, values: &BTreeMap<&str, i64>) -> Result<Measured, String> {
        match self {
            Self::Utilization { percent, requests } => {
                let known = values
                    .iter()
                    .filter_map(|(name, value)| Some((*value, *requests.get(*name)?)));
                let (count, used, requested) = known.fold(
                    (0, 0_i64, 0_i64),
                    |(count, used, requested), (value, request)| {
                        (
                            count + 1,
                            used.saturating_add(value),
                            requested.saturating_add(request),
                        )
                    },
                );
                if requested == 0 {
                    return Err("no metrics returned matched known pods".to_owned());
                }
                let utilization = i128::from(used) * 100 / i128::from(requested);
                let utilization = i32::try_from(utilization).unwrap_or(i32::MAX);
                let ratio = f64::from(utilization) / f64::from(*percent);
                Ok(Measured {
                    ratio,
                    average: used / count,
                    utilization: Some(utilization),
                })
            }
            Self::Average(target) => {
                let sum = values
                    .values()
                    .fold(0, |sum: i64, value| sum.saturating_add(*value));
                let average = sum / i64::try_from(values.len()).unwrap_or(i64::MAX).max(1);
                Ok(Measured {
                    ratio: average as f64 / *target as f64,
                    average,
                    utilization: None,
                })
            }
        }
    }

    /// The value of a fully used pod: the target or more.
    fn full(&self, name: &str) -> i64 {
        match self {
            Self::Utilization { percent, requests } => requests.get(name).map_or(0, |request| {
                request.saturating_mul(i64::from(*percent.max(&100))) / 100
            }),
            Self::Average(target) => *target,
        }
    }
}

/// Pods grouped by how they count. Terminating and failed pods are ignored.
struct Groups<'a> {
    counted: Vec<&'a str>,
    /// Starting pods, whose usage is not representative.
    unready: Vec<&'a str>,
    /// Pods without a sample.
    missing: Vec<&'a str>,
}

impl<'a> Groups<'a> {
    fn new(input: &PodInput<'a>) -> Self {
        let mut groups = Self {
            counted: Vec::new(),
            unready: Vec::new(),
            missing: Vec::new(),
        };
        for pod in input.pods {
            if pod.metadata.deletion_timestamp.is_some() || phase(pod) == "Failed" {
                continue;
            }
            let sample = input.samples.get(name(pod.as_ref()));
            let group = match sample {
                _ if phase(pod) == "Pending" => &mut groups.unready,
                None => &mut groups.missing,
                Some(sample) if input.is_cpu && starts(pod, sample, input.now) => {
                    &mut groups.unready
                }
                Some(_) => &mut groups.counted,
            };
            group.push(name(pod.as_ref()));
        }
        groups
    }
}

/// Whether a pod's CPU sample is from its startup.
fn starts(pod: &Pod, sample: &Sample, now: Timestamp) -> bool {
    let started = pod
        .status
        .as_ref()
        .and_then(|status| status.start_time.as_ref());
    let (Some(ready), Some(started)) = (condition(pod, "Ready"), started) else {
        return true;
    };
    let changed = ready
        .last_transition_time
        .as_ref()
        .map_or(started.0, |time| time.0);
    if now.duration_since(started.0) < CPU_INITIALIZATION {
        return ready.status == "False" || sample.at.duration_since(changed) < sample.window;
    }
    ready.status == "False" && changed.duration_since(started.0) < INITIAL_READINESS
}

/// The number of pods that run and are ready.
pub(super) fn count_ready(pods: &[Arc<Pod>]) -> usize {
    let runs = |pod: &&Arc<Pod>| phase(pod) == "Running" && crate::pod::is_ready(pod);
    pods.iter().filter(runs).count()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use skep_codec::from_value;

    use super::*;

    const TOLERANCE: Tolerance = Tolerance { up: 0.1, down: 0.1 };

    fn now() -> Timestamp {
        "2026-01-01T01:00:00Z".parse().unwrap()
    }

    /// A pod that has been ready for an hour.
    fn pod(name: &str) -> Value {
        let ready = json!({
            "type": "Ready",
            "status": "True",
            "lastTransitionTime": "2026-01-01T00:00:00Z",
        });
        json!({
            "metadata": {"name": name},
            "spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": "1"}}}]},
            "status": {
                "phase": "Running",
                "startTime": "2026-01-01T00:00:00Z",
                "conditions": [ready],
            },
        })
    }

    fn starting(name: &str) -> Value {
        let mut pod = pod(name);
        pod["status"]["startTime"] = json!("2026-01-01T00:59:00Z");
        pod["status"]["conditions"][0]["status"] = json!("False");
        pod
    }

    /// Replicas and utilization for pods that request one CPU each.
    fn wanted(pods: Vec<Value>, used: &[(&str, i64)], percent: i32) -> (i32, Option<i32>) {
        let pods: Vec<Arc<Pod>> = pods
            .into_iter()
            .map(|pod| Arc::new(from_value(pod).unwrap()))
            .collect();
        let sample = |value| Sample {
            value,
            at: now(),
            window: SignedDuration::from_secs(15),
        };
        let samples: Samples = used
            .iter()
            .map(|(name, value)| ((*name).to_owned(), sample(*value)))
            .collect();
        let replicas = i32::try_from(pods.len()).unwrap();
        let target = Target::Utilization {
            percent,
            requests: requests(&pods, "cpu", None).unwrap(),
        };
        let input = PodInput {
            pods: &pods,
            samples: &samples,
            is_cpu: true,
            replicas,
            tolerance: TOLERANCE,
            now: now(),
        };
        let proposal = by_pods(&input, &target).unwrap();
        (proposal.replicas, proposal.utilization)
    }

    #[test]
    fn replicas_follow_the_utilization() {
        let two = || vec![pod("a"), pod("b")];
        assert_eq!(wanted(two(), &[("a", 900), ("b", 700)], 40), (4, Some(80)));
        assert_eq!(wanted(two(), &[("a", 100), ("b", 300)], 40), (1, Some(20)));
        assert_eq!(
            wanted(two(), &[("a", 430), ("b", 430)], 40),
            (2, Some(43)),
            "within the tolerance"
        );
    }

    #[test]
    fn pods_without_a_sample_count_against_the_change() {
        let three = || vec![pod("a"), pod("b"), pod("c")];
        assert_eq!(
            wanted(three(), &[("a", 900), ("b", 900)], 50).0,
            4,
            "as idle: 1.2 times 3"
        );
        assert_eq!(
            wanted(three(), &[("a", 100), ("b", 100)], 50).0,
            3,
            "as fully used"
        );
    }

    #[test]
    fn pods_that_start_hold_back_growth_only() {
        let pods = || vec![pod("a"), starting("b")];
        assert_eq!(
            wanted(pods(), &[("a", 900), ("b", 1000)], 50).0,
            2,
            "0.9 times 2"
        );
        assert_eq!(wanted(pods(), &[("a", 200), ("b", 1000)], 50).0, 1);
    }

    #[test]
    fn a_utilization_needs_requests() {
        let mut other = pod("b");
        other["spec"]["containers"][0]["resources"] = json!({});
        let pods: Vec<Arc<Pod>> = [pod("a"), other]
            .into_iter()
            .map(|pod| Arc::new(from_value(pod).unwrap()))
            .collect();
        let error = requests(&pods, "cpu", None).unwrap_err();
        assert_eq!(error, "missing request for cpu in container c of Pod b");
    }

    #[test]
    fn one_value_for_all_is_shared() {
        let replicas = |proposal: Proposal| (proposal.replicas, proposal.value);
        assert_eq!(replicas(by_value(200, 100, 3, 3, TOLERANCE)), (6, 200));
        assert_eq!(
            replicas(by_value(200, 100, 0, 0, TOLERANCE)),
            (2, 200),
            "from nothing"
        );
        assert_eq!(replicas(by_share(900, 100, 3, 3, TOLERANCE)), (9, 300));
        assert_eq!(replicas(by_share(310, 100, 3, 3, TOLERANCE)), (3, 104));
    }

    #[test]
    fn whole_numbers_stay() {
        assert_eq!(
            (ceil(1.1 * 10.0), ceil(1.2 * 5.0), ceil(2.000_1)),
            (11, 6, 3)
        );
    }

    #[test]
    fn a_rollout_does_not_move_the_replicas() {
        for pods in 3..=8 {
            assert_eq!(
                by_share(520, 100, 5, pods, TOLERANCE).replicas,
                5,
                "{pods} pods"
            );
        }
        assert_eq!(
            by_value(85, 100, 5, 7, TOLERANCE).replicas,
            5,
            "below the target, with a surge"
        );
        assert_eq!(
            by_value(120, 100, 5, 0, TOLERANCE).replicas,
            5,
            "above the target, and no pod is ready"
        );
    }
}
