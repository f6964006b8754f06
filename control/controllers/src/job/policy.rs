//! Pod failure policies (KEP-3329) and success policies (KEP-3998).

use k8s_openapi::api::batch::v1::{
    PodFailurePolicy, PodFailurePolicyOnExitCodesRequirement, PodFailurePolicyRule, SuccessPolicy,
};
use k8s_openapi::api::core::v1::{ContainerStatus, Pod};
use skep_registry::Indexes;

use crate::objects::{name, namespace};

/// The first rule that applies to a failed pod.
pub(super) struct Match<'a> {
    /// `Count`, `FailIndex`, `FailJob` or `Ignore`.
    pub(super) action: &'a str,
    /// Upstream's message.
    pub(super) why: String,
}

pub(super) fn matching_rule<'a>(policy: &'a PodFailurePolicy, pod: &Pod) -> Option<Match<'a>> {
    policy.rules.iter().enumerate().find_map(|(index, rule)| {
        let what = met(rule, pod)?;
        let why = format!("{what} matching {} rule at index {index}", rule.action);
        Some(Match {
            action: &rule.action,
            why,
        })
    })
}

/// Describes the match, if the rule applies.
fn met(rule: &PodFailurePolicyRule, pod: &Pod) -> Option<String> {
    let status = pod.status.as_ref()?;
    let full_name = format!("{}/{}", namespace(pod), name(pod));
    if let Some(codes) = &rule.on_exit_codes {
        let containers = status
            .container_statuses
            .iter()
            .chain(&status.init_container_statuses)
            .flatten();
        let (container, code) = containers
            .filter_map(|container| failed_with(container, codes))
            .next()?;
        return Some(format!(
            "Container {container} for pod {full_name} failed with exit code {code}"
        ));
    }
    let patterns = rule.on_pod_conditions.as_deref().unwrap_or_default();
    let condition = status.conditions.iter().flatten().find(|condition| {
        let matches =
            |status: &Option<String>| status.as_deref().unwrap_or("True") == condition.status;
        patterns
            .iter()
            .any(|pattern| pattern.type_ == condition.type_ && matches(&pattern.status))
    })?;
    Some(format!("Pod {full_name} has condition {}", condition.type_))
}

/// The name and exit code of a container that failed with such a code.
fn failed_with<'a>(
    container: &'a ContainerStatus,
    codes: &PodFailurePolicyOnExitCodesRequirement,
) -> Option<(&'a str, i32)> {
    let code = container.state.as_ref()?.terminated.as_ref()?.exit_code;
    let named = codes
        .container_name
        .as_ref()
        .is_none_or(|name| *name == container.name);
    let listed = codes.values.contains(&code);
    (code != 0 && named && listed == (codes.operator == "In")).then_some((&container.name, code))
}

/// The message of the first rule that the completed indexes meet.
pub(super) fn success(
    policy: &SuccessPolicy,
    completions: i32,
    completed: &Indexes,
) -> Option<String> {
    let index = policy.rules.iter().position(|rule| {
        let enough = |done: i32| rule.succeeded_count.is_some_and(|count| done >= count);
        match rule
            .succeeded_indexes
            .as_deref()
            .map(|text| Indexes::parse(text, completions))
        {
            None => enough(completed.len()),
            Some(Ok(required)) => {
                let done = required.common(completed);
                !required.is_empty() && (done == required.len() || enough(done))
            }
            Some(Err(_)) => false,
        }
    });
    index
        .filter(|_| !completed.is_empty())
        .map(|index| format!("Matched rules at index {index}"))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use skep_codec::from_value;

    use super::*;

    #[test]
    fn the_first_matching_rule_counts() {
        let policy: PodFailurePolicy = from_value(json!({
            "rules": [
                {
                    "action": "Ignore",
                    "onPodConditions": [{"type": "DisruptionTarget", "status": "True"}],
                },
                {
                    "action": "FailJob",
                    "onExitCodes": {"containerName": "main", "operator": "In", "values": [42]},
                },
                {
                    "action": "FailIndex",
                    "onExitCodes": {"operator": "NotIn", "values": [1, 2]},
                },
            ],
        }))
        .unwrap();
        let ended = |container: &str, code: i32, conditions: Value| -> Option<(String, String)> {
            let pod = json!({
                "metadata": {"name": "p", "namespace": "n"},
                "status": {
                    "phase": "Failed",
                    "conditions": conditions,
                    "containerStatuses": [{
                        "name": container,
                        "image": "",
                        "imageID": "",
                        "ready": false,
                        "restartCount": 0,
                        "state": {"terminated": {"exitCode": code}},
                    }],
                },
            });
            matching_rule(&policy, &from_value(pod).unwrap())
                .map(|rule| (rule.action.to_owned(), rule.why))
        };
        let disrupted = json!([{"type": "DisruptionTarget", "status": "True"}]);
        let found = |action: &str, why: &str| Some((action.to_owned(), why.to_owned()));
        assert_eq!(
            ended("main", 42, disrupted),
            found(
                "Ignore",
                "Pod n/p has condition DisruptionTarget matching Ignore rule at index 0"
            )
        );
        assert_eq!(
            ended("main", 42, json!([])),
            found(
                "FailJob",
                "Container main for pod n/p failed with exit code 42 matching FailJob rule at index 1"
            )
        );
        assert_eq!(ended("other", 42, json!([])).unwrap().0, "FailIndex");
        assert_eq!(ended("main", 2, json!([])), None);
        assert_eq!(ended("main", 0, json!([])), None);
    }

    #[test]
    fn success_needs_the_listed_indexes_or_enough_of_them() {
        let policy: SuccessPolicy = from_value(json!({
            "rules": [
                {"succeededIndexes": "0,2"},
                {"succeededIndexes": "5-9", "succeededCount": 2},
                {"succeededCount": 6},
            ],
        }))
        .unwrap();
        for (completed, expected) in [
            ("", None),
            ("0,1", None),
            ("0-2", Some("Matched rules at index 0")),
            ("1,5,9", Some("Matched rules at index 1")),
            ("1,5", None),
            ("1,2,3,4,5,10", Some("Matched rules at index 2")),
        ] {
            let found = success(&policy, 11, &Indexes::parse(completed, 11).unwrap());
            assert_eq!(found.as_deref(), expected, "{completed}");
        }
    }
}
