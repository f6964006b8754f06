//! Rate limits and stabilization for scaling: `spec.behavior`. Pure.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::autoscaling::v2::{
    HPAScalingPolicy, HPAScalingRules, HorizontalPodAutoscalerSpec,
};

/// The default stabilization window for scaling down.
const DOWN_WINDOW_S: i32 = 300;
/// The longest window and period that a spec may set.
const KEPT: SignedDuration = SignedDuration::from_hours(1);

/// The recent recommendations and scale events of an autoscaler.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct History {
    /// Recommended replica counts.
    recommended: Vec<(Timestamp, i32)>,
    /// Replicas that were added, or removed if negative.
    changes: Vec<(Timestamp, i32)>,
}

/// A number of replicas, and the reason and message of a condition.
pub(super) type Decision = (i32, &'static str, &'static str);

/// The constraints on a new replica count.
pub(super) struct Limits<'a> {
    pub(super) spec: &'a HorizontalPodAutoscalerSpec,
    pub(super) current: i32,
    pub(super) now: Timestamp,
}

impl History {
    /// Drops entries too old for any rule. An empty history starts with the current count, so that
    /// a restarted controller does not scale down at once.
    pub(super) fn prepare(&mut self, limits: &Limits<'_>) {
        for events in [&mut self.recommended, &mut self.changes] {
            events.retain(|(at, _)| limits.now.duration_since(*at) < KEPT);
        }
        if self.recommended.is_empty() {
            self.recommended.push((limits.now, limits.current));
        }
    }

    /// Records a change of the replica count.
    pub(super) fn record(&mut self, now: Timestamp, change: i32) {
        self.changes.push((now, change));
    }

    /// Delays a change until the metrics have recommended it for the whole window.
    pub(super) fn stabilize(&mut self, desired: i32, limits: &Limits<'_>) -> Decision {
        let window = |seconds: i32| {
            let window = SignedDuration::from_secs(i64::from(seconds));
            let within = self
                .recommended
                .iter()
                .filter(move |(at, _)| limits.now.duration_since(*at) < window);
            within.map(|(_, replicas)| *replicas).chain([desired])
        };
        let [up, down] = rules(limits.spec);
        let seconds = |rules: Option<&HPAScalingRules>| {
            rules.and_then(|rules| rules.stabilization_window_seconds)
        };
        let least = window(seconds(up).unwrap_or(0)).min().unwrap_or(desired);
        let most = window(seconds(down).unwrap_or(DOWN_WINDOW_S))
            .max()
            .unwrap_or(desired);
        let stable = limits.current.max(least).min(most);
        self.recommended.push((limits.now, desired));
        if stable == desired {
            (
                stable,
                "ReadyForNewScale",
                "recommended size matches current size",
            )
        } else if desired > limits.current {
            let message = "recent recommendations were lower than current one, applying the lowest recent recommendation";
            (stable, "ScaleUpStabilized", message)
        } else {
            let message = "recent recommendations were higher than current one, applying the highest recent recommendation";
            (stable, "ScaleDownStabilized", message)
        }
    }

    /// Keeps a number within the bounds, and within what the policies allow for their periods. The
    /// reason is `DesiredWithinRange` if nothing limits it.
    pub(super) fn limit(&self, desired: i32, limits: &Limits<'_>) -> Decision {
        let least = limits.spec.min_replicas.unwrap_or(1);
        let most = limits.spec.max_replicas;
        let current = limits.current;
        if desired > current {
            let allowed = self.most_allowed(limits).max(current);
            if allowed < most && desired > allowed {
                let message =
                    "the desired replica count is increasing faster than the maximum scale rate";
                return (allowed, "ScaleUpLimit", message);
            }
        } else if desired < current {
            let allowed = self.least_allowed(limits).min(current);
            if allowed > least && desired < allowed {
                let message =
                    "the desired replica count is decreasing faster than the maximum scale rate";
                return (allowed, "ScaleDownLimit", message);
            }
        }
        if desired > most {
            (
                most,
                "TooManyReplicas",
                "the desired replica count is more than the maximum replica count",
            )
        } else if desired < least {
            (
                least,
                "TooFewReplicas",
                "the desired replica count is less than the minimum replica count",
            )
        } else {
            (
                desired,
                "DesiredWithinRange",
                "the desired count is within the acceptable range",
            )
        }
    }

    fn most_allowed(&self, limits: &Limits<'_>) -> i32 {
        let Some(rules) = rules(limits.spec)[0] else {
            return limits.current.saturating_mul(2).max(4);
        };
        let allowed =
            self.by_policies(rules, limits, |start, policy| match policy.type_.as_str() {
                "Pods" => start + i64::from(policy.value),
                _ => {
                    start
                        .saturating_mul(100 + i64::from(policy.value))
                        .saturating_add(99)
                        / 100
                }
            });
        match rules.select_policy.as_deref() {
            Some("Disabled") => None,
            Some("Min") => allowed.min(),
            _ => allowed.max(),
        }
        .unwrap_or(limits.current)
    }

    fn least_allowed(&self, limits: &Limits<'_>) -> i32 {
        let Some(rules) = rules(limits.spec)[1] else {
            return 0;
        };
        let allowed =
            self.by_policies(rules, limits, |start, policy| match policy.type_.as_str() {
                "Pods" => start - i64::from(policy.value),
                _ => start.saturating_mul(100 - i64::from(policy.value)) / 100,
            });
        match rules.select_policy.as_deref() {
            Some("Disabled") => None,
            Some("Min") => allowed.max(),
            _ => allowed.min(),
        }
        .unwrap_or(limits.current)
    }

    /// The limit of each policy, based on the replica count at the start of its period.
    fn by_policies<'a>(
        &'a self,
        rules: &'a HPAScalingRules,
        limits: &'a Limits<'_>,
        allowed: impl Fn(i64, &HPAScalingPolicy) -> i64 + 'a,
    ) -> impl Iterator<Item = i32> + 'a {
        rules.policies.iter().flatten().map(move |policy| {
            let period = SignedDuration::from_secs(i64::from(policy.period_seconds));
            let within = self
                .changes
                .iter()
                .filter(|(at, _)| limits.now.duration_since(*at) < period);
            let start = i64::from(limits.current)
                - within.map(|(_, change)| i64::from(*change)).sum::<i64>();
            i32::try_from(allowed(start, policy).max(0)).unwrap_or(i32::MAX)
        })
    }
}

/// The scale-up and scale-down rules.
pub(super) fn rules(spec: &HorizontalPodAutoscalerSpec) -> [Option<&HPAScalingRules>; 2] {
    let behavior = spec.behavior.as_ref();
    [
        behavior.and_then(|it| it.scale_up.as_ref()),
        behavior.and_then(|it| it.scale_down.as_ref()),
    ]
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use skep_codec::from_value;

    use super::*;

    fn at(seconds: i64) -> Timestamp {
        Timestamp::from_second(1_000_000 + seconds).unwrap()
    }

    fn spec(behavior: Value) -> HorizontalPodAutoscalerSpec {
        let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"});
        from_value(json!({
            "minReplicas": 2,
            "maxReplicas": 50,
            "scaleTargetRef": target,
            "behavior": behavior,
        }))
        .unwrap()
    }

    fn limits(spec: &HorizontalPodAutoscalerSpec, current: i32, seconds: i64) -> Limits<'_> {
        Limits {
            spec,
            current,
            now: at(seconds),
        }
    }

    #[test]
    fn fewer_replicas_wait_for_the_window() {
        let spec = spec(Value::Null);
        let mut history = History::default();
        history.prepare(&limits(&spec, 10, 0));
        assert_eq!(
            history.stabilize(3, &limits(&spec, 10, 1)).0,
            10,
            "a new controller knows nothing yet"
        );
        assert_eq!(
            history.stabilize(3, &limits(&spec, 10, 299)).1,
            "ScaleDownStabilized"
        );
        assert_eq!(history.stabilize(4, &limits(&spec, 10, 301)).0, 4);
        assert_eq!(
            history.stabilize(20, &limits(&spec, 10, 302)).0,
            20,
            "more come at once"
        );
    }

    #[test]
    fn more_replicas_wait_if_the_specification_says_so() {
        let spec = spec(json!({"scaleUp": {"stabilizationWindowSeconds": 60}}));
        let mut history = History::default();
        history.prepare(&limits(&spec, 5, 0));
        let stabilized = history.stabilize(9, &limits(&spec, 5, 30));
        assert_eq!((stabilized.0, stabilized.1), (5, "ScaleUpStabilized"));
        assert_eq!(history.stabilize(8, &limits(&spec, 5, 61)).0, 8);
    }

    #[test]
    fn policies_count_from_the_start_of_their_period() {
        let policy =
            |kind: &str, value: i32| json!({"type": kind, "value": value, "periodSeconds": 60});
        let rules = |select: &str| {
            json!({
                "selectPolicy": select,
                "policies": [policy("Pods", 4), policy("Percent", 50)],
            })
        };
        let both =
            |select: &str| spec(json!({"scaleUp": rules(select), "scaleDown": rules(select)}));
        let mut history = History::default();
        history.record(at(0), 2);
        // Eight replicas at the start of the period, ten now.
        let limited = |select: &str, desired: i32, seconds: i64| {
            let spec = both(select);
            let decision = history.limit(desired, &limits(&spec, 10, seconds));
            (decision.0, decision.1)
        };
        assert_eq!(limited("Max", 40, 59), (12, "ScaleUpLimit"));
        assert_eq!(limited("Max", 40, 60), (15, "ScaleUpLimit"));
        assert_eq!(limited("Min", 40, 60), (14, "ScaleUpLimit"));
        assert_eq!(limited("Disabled", 40, 60), (10, "ScaleUpLimit"));
        assert_eq!(limited("Max", 2, 60), (5, "ScaleDownLimit"));
        assert_eq!(limited("Min", 2, 60), (6, "ScaleDownLimit"));
        assert_eq!(limited("Max", 11, 60), (11, "DesiredWithinRange"));
    }

    #[test]
    fn without_rules_the_number_may_double() {
        let spec = spec(Value::Null);
        let history = History::default();
        let limited = |current, desired| {
            let decision = history.limit(desired, &limits(&spec, current, 0));
            (decision.0, decision.1)
        };
        assert_eq!(limited(1, 9), (4, "ScaleUpLimit"));
        assert_eq!(limited(10, 90), (20, "ScaleUpLimit"));
        assert_eq!(limited(30, 90), (50, "TooManyReplicas"));
        assert_eq!(limited(10, 0), (2, "TooFewReplicas"));
    }
}
