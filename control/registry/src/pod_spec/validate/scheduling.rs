//! Validation of tolerations, affinity, topology spread and scheduling gates.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{
    Affinity, NodeAffinity, NodeSelector, NodeSelectorTerm, PodAffinityTerm, PodSpec, Toleration,
    TopologySpreadConstraint, WeightedPodAffinityTerm,
};

use crate::field::{Errors, Path, repeats};
use crate::metadata::validate_label_selector;
use crate::names;

const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";

pub(super) fn validate_scheduling(errors: &mut Errors, path: &Path<'_>, spec: &PodSpec) {
    validate_tolerations(
        errors,
        &path.child("tolerations"),
        spec.tolerations.as_deref().unwrap_or_default(),
    );
    if let Some(affinity) = &spec.affinity {
        validate_affinity(errors, &path.child("affinity"), affinity);
    }
    let constraints = spec
        .topology_spread_constraints
        .as_deref()
        .unwrap_or_default();
    validate_spread(
        errors,
        &path.child("topologySpreadConstraints"),
        constraints,
    );
    for (i, gate) in spec.readiness_gates.iter().flatten().enumerate() {
        let path = path.child("readinessGates");
        let path = path.index(i);
        let name = gate.condition_type.as_str();
        errors.invalid_each(
            &path.child("conditionType"),
            name,
            names::qualified_name(name),
        );
    }
    let mut seen = BTreeSet::new();
    for (i, gate) in spec.scheduling_gates.iter().flatten().enumerate() {
        let path = path.child("schedulingGates");
        let path = path.index(i);
        errors.invalid_each(&path, &gate.name, names::qualified_name(&gate.name));
        if !seen.insert(gate.name.as_str()) {
            errors.duplicate(&path, gate.name.as_str());
        }
    }
}

/// Validates tolerations.
pub(crate) fn validate_tolerations(
    errors: &mut Errors,
    path: &Path<'_>,
    tolerations: &[Toleration],
) {
    for (i, toleration) in tolerations.iter().enumerate() {
        let path = path.index(i);
        let text = |value: &Option<String>| value.clone().unwrap_or_default();
        let key = text(&toleration.key);
        let operator = text(&toleration.operator);
        let value = text(&toleration.value);
        let effect = text(&toleration.effect);
        if !key.is_empty() {
            errors.invalid_each(&path.child("key"), &key, names::qualified_name(&key));
        } else if operator != "Exists" {
            let detail = "operator must be Exists when `key` is empty, which means \"match all values and all keys\"";
            errors.invalid(&path.child("operator"), operator.as_str(), detail);
        }
        if toleration.toleration_seconds.is_some() && effect != "NoExecute" {
            let detail = "effect must be 'NoExecute' when `tolerationSeconds` is set";
            errors.invalid(&path.child("effect"), effect.as_str(), detail);
        }
        match operator.as_str() {
            "Equal" | "" => {
                let problems = names::label_value(&value);
                if !problems.is_empty() {
                    errors.invalid(&path.child("operator"), value.as_str(), &problems.join(";"));
                }
            }
            "Exists" => {
                if !value.is_empty() {
                    let json = serde_json::to_value(toleration).unwrap_or_default();
                    errors.invalid(
                        &path.child("operator"),
                        json,
                        "value must be empty when `operator` is 'Exists'",
                    );
                }
            }
            other => errors.not_supported(&path.child("operator"), other, &["Equal", "Exists"]),
        }
        if !matches!(
            effect.as_str(),
            "" | "NoSchedule" | "PreferNoSchedule" | "NoExecute"
        ) {
            let supported = ["NoSchedule", "PreferNoSchedule", "NoExecute"];
            errors.not_supported(&path.child("effect"), effect.as_str(), &supported);
        }
    }
}

/// Validates a pod's node affinity, or one that a scheduler adds.
pub fn validate_node_affinity(errors: &mut Errors, path: &Path<'_>, affinity: &NodeAffinity) {
    if let Some(required) = &affinity.required_during_scheduling_ignored_during_execution {
        validate_node_selector(errors, &path.child(REQUIRED), required);
    }
    for (i, term) in affinity
        .preferred_during_scheduling_ignored_during_execution
        .iter()
        .flatten()
        .enumerate()
    {
        let path = path.child(PREFERRED);
        let path = path.index(i);
        validate_weight(errors, &path, term.weight);
        validate_node_term(errors, &path.child("preference"), &term.preference);
    }
}

fn validate_affinity(errors: &mut Errors, path: &Path<'_>, affinity: &Affinity) {
    if let Some(node) = &affinity.node_affinity {
        validate_node_affinity(errors, &path.child("nodeAffinity"), node);
    }
    let near = affinity.pod_affinity.as_ref().map(|affinity| {
        (
            &affinity.required_during_scheduling_ignored_during_execution,
            &affinity.preferred_during_scheduling_ignored_during_execution,
        )
    });
    let apart = affinity.pod_anti_affinity.as_ref().map(|affinity| {
        (
            &affinity.required_during_scheduling_ignored_during_execution,
            &affinity.preferred_during_scheduling_ignored_during_execution,
        )
    });
    for (field, terms) in [("podAffinity", near), ("podAntiAffinity", apart)] {
        let path = path.child(field);
        let Some((required, preferred)) = terms else {
            continue;
        };
        for (i, term) in required.iter().flatten().enumerate() {
            validate_pod_term(errors, &path.child(REQUIRED).index(i), term);
        }
        for (
            i,
            WeightedPodAffinityTerm {
                weight,
                pod_affinity_term,
            },
        ) in preferred.iter().flatten().enumerate()
        {
            let path = path.child(PREFERRED);
            let path = path.index(i);
            validate_weight(errors, &path, *weight);
            validate_pod_term(errors, &path.child("podAffinityTerm"), pod_affinity_term);
        }
    }
}

/// Validates a node selector. A node must match one of its terms.
pub(crate) fn validate_node_selector(
    errors: &mut Errors,
    path: &Path<'_>,
    selector: &NodeSelector,
) {
    let path = path.child("nodeSelectorTerms");
    if selector.node_selector_terms.is_empty() {
        errors.required(&path, "must have at least one node selector term");
    }
    for (i, term) in selector.node_selector_terms.iter().enumerate() {
        let path = path.index(i);
        validate_node_term(errors, &path, term);
        let path = path.child("matchExpressions");
        for (i, expression) in term.match_expressions.iter().flatten().enumerate() {
            for (j, value) in expression.values.iter().flatten().enumerate() {
                errors.invalid_each(
                    &path.index(i).child("values").index(j),
                    value,
                    names::label_value(value),
                );
            }
        }
    }
}

fn validate_weight(errors: &mut Errors, path: &Path<'_>, weight: i32) {
    if !(1..=100).contains(&weight) {
        errors.invalid(&path.child("weight"), weight, "must be in the range 1-100");
    }
}

fn validate_node_term(errors: &mut Errors, path: &Path<'_>, term: &NodeSelectorTerm) {
    for (i, expression) in term.match_expressions.iter().flatten().enumerate() {
        let path = path.child("matchExpressions");
        let path = path.index(i);
        let count = expression.values.as_ref().map_or(0, Vec::len);
        let values = path.child("values");
        match expression.operator.as_str() {
            "In" | "NotIn" if count == 0 => {
                errors.required(
                    &values,
                    "must be specified when `operator` is 'In' or 'NotIn'",
                );
            }
            "Exists" | "DoesNotExist" if count > 0 => {
                errors.forbidden(
                    &values,
                    "may not be specified when `operator` is 'Exists' or 'DoesNotExist'",
                );
            }
            "Gt" | "Lt" if count != 1 => {
                errors.required(
                    &values,
                    "must be specified single value when `operator` is 'Lt' or 'Gt'",
                );
            }
            "In" | "NotIn" | "Exists" | "DoesNotExist" | "Gt" | "Lt" => {}
            other => errors.invalid(
                &path.child("operator"),
                other,
                "not a valid selector operator",
            ),
        }
        errors.invalid_each(
            &path.child("key"),
            &expression.key,
            names::qualified_name(&expression.key),
        );
    }
    for (i, field) in term.match_fields.iter().flatten().enumerate() {
        let path = path.child("matchFields");
        let path = path.index(i);
        match field.operator.as_str() {
            "In" | "NotIn" => {
                if field.values.as_ref().map_or(0, Vec::len) != 1 {
                    let detail = "must be only one value when `operator` is 'In' or 'NotIn' for node field selector";
                    errors.required(&path.child("values"), detail);
                }
            }
            other => errors.invalid(
                &path.child("operator"),
                other,
                "not a valid selector operator",
            ),
        }
        if field.key != "metadata.name" {
            errors.invalid(
                &path.child("key"),
                field.key.as_str(),
                "not a valid field selector key",
            );
        }
    }
}

fn validate_pod_term(errors: &mut Errors, path: &Path<'_>, term: &PodAffinityTerm) {
    for (field, selector) in [
        ("labelSelector", &term.label_selector),
        ("namespaceSelector", &term.namespace_selector),
    ] {
        if let Some(selector) = selector {
            validate_label_selector(errors, &path.child(field), selector);
        }
    }
    for namespace in term.namespaces.iter().flatten() {
        errors.invalid_each(
            &path.child("namespace"),
            namespace,
            names::dns1123_label(namespace),
        );
    }
    let [same, other] = [&term.match_label_keys, &term.mismatch_label_keys]
        .map(|it| it.as_deref().unwrap_or_default());
    for (field, keys) in [("matchLabelKeys", same), ("mismatchLabelKeys", other)] {
        validate_label_keys(
            errors,
            &path.child(field),
            keys,
            term.label_selector.is_some(),
        );
    }
    let other: BTreeSet<&String> = other.iter().collect();
    for (i, key) in same
        .iter()
        .enumerate()
        .filter(|(_, key)| other.contains(key))
    {
        let detail = "exists in both matchLabelKeys and mismatchLabelKeys";
        errors.invalid(&path.child("matchLabelKeys").index(i), key.as_str(), detail);
    }
    let at = path.child("topologyKey");
    match term.topology_key.as_str() {
        "" => errors.required(&at, "can not be empty"),
        key => errors.invalid_each(&at, key, names::qualified_name(key)),
    }
}

fn validate_label_keys(errors: &mut Errors, path: &Path<'_>, keys: &[String], has_selector: bool) {
    if !keys.is_empty() && !has_selector {
        errors.forbidden(path, "must not be specified when labelSelector is not set");
    }
    for (i, key) in keys.iter().enumerate() {
        errors.invalid_each(&path.index(i), key, names::qualified_name(key));
    }
}

fn validate_spread(errors: &mut Errors, path: &Path<'_>, constraints: &[TopologySpreadConstraint]) {
    let repeated = repeats(constraints.iter(), |constraint| {
        (&constraint.topology_key, &constraint.when_unsatisfiable)
    });
    for (i, constraint) in constraints.iter().enumerate() {
        let path = path.index(i);
        if constraint.max_skew <= 0 {
            errors.invalid(
                &path.child("maxSkew"),
                constraint.max_skew,
                "must be greater than zero",
            );
        }
        if constraint.topology_key.is_empty() {
            errors.required(&path.child("topologyKey"), "can not be empty");
        }
        let when = constraint.when_unsatisfiable.as_str();
        let supported = ["DoNotSchedule", "ScheduleAnyway"];
        errors.one_of(&path.child("whenUnsatisfiable"), when, &supported);
        if repeated.contains(&i) {
            errors.duplicate(&path, format!("{{{}, {when}}}", constraint.topology_key));
        }
        if let Some(domains) = constraint.min_domains {
            let path = path.child("minDomains");
            if domains <= 0 {
                errors.invalid(&path, domains, "must be greater than zero");
            } else if when != "DoNotSchedule" {
                let detail = format!(
                    "can only use minDomains if whenUnsatisfiable=DoNotSchedule, not {when}"
                );
                errors.invalid(&path, domains, &detail);
            }
        }
        for (field, policy) in [
            (
                "nodeAffinityPolicy",
                constraint.node_affinity_policy.as_deref(),
            ),
            ("nodeTaintsPolicy", constraint.node_taints_policy.as_deref()),
        ] {
            errors.one_of(&path.child(field), policy, &["Honor", "Ignore"]);
        }
        let keys = constraint.match_label_keys.as_deref().unwrap_or_default();
        validate_label_keys(
            errors,
            &path.child("matchLabelKeys"),
            keys,
            constraint.label_selector.is_some(),
        );
        if let Some(selector) = &constraint.label_selector {
            validate_label_selector(errors, &path.child("labelSelector"), selector);
        }
    }
}
