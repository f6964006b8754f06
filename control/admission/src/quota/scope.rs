//! The scopes of quotas.

use k8s_openapi::api::core::v1::{
    PersistentVolumeClaim, Pod, PodAffinityTerm, PodSpec, ResourceQuota,
    ScopedResourceSelectorRequirement,
};
use skep_kubernetes::selector::Operator;
use skep_registry::{Object, attributes_classes, qos_class, typed_ref};

/// Whether a quota's scopes include an object. A quota without scopes includes every object. One
/// with scopes includes only pods and claims.
pub(super) fn matches(quota: &ResourceQuota, object: &dyn Object) -> bool {
    let Some(spec) = &quota.spec else { return true };
    let named = spec
        .scopes
        .iter()
        .flatten()
        .map(|scope| ScopedResourceSelectorRequirement {
            scope_name: scope.clone(),
            operator: "Exists".to_owned(),
            values: None,
        });
    let selected = spec
        .scope_selector
        .iter()
        .flat_map(|selector| selector.match_expressions.iter().flatten());
    named.chain(selected.cloned()).all(|term| {
        match (
            typed_ref::<Pod>(object),
            typed_ref::<PersistentVolumeClaim>(object),
        ) {
            (Some(pod), _) => has_pod(&term, pod),
            (_, Some(claim)) => has_claim(&term, claim),
            _ => false,
        }
    })
}

fn has_pod(term: &ScopedResourceSelectorRequirement, pod: &Pod) -> bool {
    let Some(spec) = &pod.spec else { return false };
    let ends = spec
        .active_deadline_seconds
        .is_some_and(|seconds| seconds >= 0);
    match term.scope_name.as_str() {
        "Terminating" => ends,
        "NotTerminating" => !ends,
        "BestEffort" => qos_class(spec) == "BestEffort",
        "NotBestEffort" => qos_class(spec) != "BestEffort",
        "PriorityClass" => has_value(
            term,
            spec.priority_class_name
                .as_deref()
                .filter(|name| !name.is_empty()),
        ),
        "CrossNamespacePodAffinity" => uses_cross_namespace_affinity(spec),
        _ => false,
    }
}

/// Applies the operator of a label selector to one value.
fn has_value(term: &ScopedResourceSelectorRequirement, value: Option<&str>) -> bool {
    Operator::from_api(&term.operator)
        .is_some_and(|operator| operator.holds(value, term.values.as_deref()))
}

fn uses_cross_namespace_affinity(spec: &PodSpec) -> bool {
    let beyond = |term: &PodAffinityTerm| {
        term.namespaces
            .as_ref()
            .is_some_and(|list| !list.is_empty())
            || term.namespace_selector.is_some()
    };
    let Some(affinity) = &spec.affinity else {
        return false;
    };
    let near = affinity.pod_affinity.iter().flat_map(|affinity| {
        let preferred = affinity
            .preferred_during_scheduling_ignored_during_execution
            .iter()
            .flatten();
        let required = affinity
            .required_during_scheduling_ignored_during_execution
            .iter()
            .flatten();
        required.chain(preferred.map(|term| &term.pod_affinity_term))
    });
    let far = affinity.pod_anti_affinity.iter().flat_map(|affinity| {
        let preferred = affinity
            .preferred_during_scheduling_ignored_during_execution
            .iter()
            .flatten();
        let required = affinity
            .required_during_scheduling_ignored_during_execution
            .iter()
            .flatten();
        required.chain(preferred.map(|term| &term.pod_affinity_term))
    });
    near.chain(far).any(beyond)
}

fn has_claim(term: &ScopedResourceSelectorRequirement, claim: &PersistentVolumeClaim) -> bool {
    if term.scope_name != "VolumeAttributesClass" {
        return false;
    }
    let mut names = attributes_classes(claim).peekable();
    if names.peek().is_none() {
        return has_value(term, None);
    }
    names.any(|name| has_value(term, Some(name)))
}
