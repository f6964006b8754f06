//! `matchLabelKeys` and `mismatchLabelKeys` are merged into their selector when a pod is created
//! (KEP-3633, KEP-3243). Schedulers can thus ignore them, and later label changes have no effect.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::{PodAffinityTerm, PodSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, LabelSelectorRequirement};

/// A key that is not among the pod's `labels` is ignored.
pub(crate) fn merge_label_keys(spec: &mut PodSpec, labels: &BTreeMap<String, String>) {
    let merge =
        |selector: &mut Option<LabelSelector>, keys: &Option<Vec<String>>, operator: &str| {
            let Some(selector) = selector else { return };
            let mut wanted = keys
                .iter()
                .flatten()
                .filter_map(|key| labels.get_key_value(key))
                .peekable();
            if wanted.peek().is_none() {
                return;
            }
            let all = selector.match_expressions.get_or_insert_default();
            // A copy of an existing pod already has them.
            let same = all.iter().filter(|known| known.operator == operator);
            let mut known: BTreeSet<_> = same
                .map(|known| (known.key.clone(), known.values.clone()))
                .collect();
            for (key, value) in wanted {
                let values = Some(vec![value.clone()]);
                if known.insert((key.clone(), values.clone())) {
                    all.push(LabelSelectorRequirement {
                        key: key.clone(),
                        operator: operator.to_owned(),
                        values,
                    });
                }
            }
        };
    for term in terms(spec) {
        merge(&mut term.label_selector, &term.match_label_keys, "In");
        merge(&mut term.label_selector, &term.mismatch_label_keys, "NotIn");
    }
    for constraint in spec.topology_spread_constraints.iter_mut().flatten() {
        merge(
            &mut constraint.label_selector,
            &constraint.match_label_keys,
            "In",
        );
    }
}

fn terms(spec: &mut PodSpec) -> impl Iterator<Item = &mut PodAffinityTerm> {
    let lists = spec.affinity.iter_mut().flat_map(|affinity| {
        let near = affinity.pod_affinity.iter_mut().map(|near| {
            let required = &mut near.required_during_scheduling_ignored_during_execution;
            (
                required,
                &mut near.preferred_during_scheduling_ignored_during_execution,
            )
        });
        near.chain(affinity.pod_anti_affinity.iter_mut().map(|apart| {
            let required = &mut apart.required_during_scheduling_ignored_during_execution;
            (
                required,
                &mut apart.preferred_during_scheduling_ignored_during_execution,
            )
        }))
    });
    lists.flat_map(|(required, preferred)| {
        required.iter_mut().flatten().chain(
            preferred
                .iter_mut()
                .flatten()
                .map(|term| &mut term.pod_affinity_term),
        )
    })
}
