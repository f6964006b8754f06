//! ReplicaSet.

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{ReplicaSet, ReplicaSetStatus};

use crate::field::{Errors, Path};
use crate::kind::{Kind, with_generations, with_status};
use crate::strategy::{Cell, Column, Scale, Subresource};
use crate::table;
use crate::warning;
use crate::workload::{self, REPLICAS, not_negative};

/// The columns of ReplicaSets and ReplicationControllers.
pub(super) const COLUMNS: &[Column] = &[
    table::NAME,
    table::number("Desired", "Desired number of pods."),
    table::number("Current", "Current number of pods."),
    table::number("Ready", "Number of ready pods."),
    table::AGE,
    workload::CONTAINERS,
    workload::IMAGES,
    workload::SELECTOR,
];

pub(crate) struct ReplicaSets;

impl Kind for ReplicaSets {
    type Object = ReplicaSet;

    const SHORT_NAMES: &'static [&'static str] = &["rs"];
    const CATEGORIES: &'static [&'static str] = &["all"];
    const SUBRESOURCES: &'static [Subresource] = &[Subresource::Status, Subresource::Scale];
    const COLUMNS: &'static [Column] = COLUMNS;
    const FIELDS: &'static [&'static str] =
        &["metadata.name", "metadata.namespace", "status.replicas"];

    fn default(object: &mut ReplicaSet) {
        object.spec.replicas.get_or_insert(1);
        object
            .spec
            .template
            .as_mut()
            .map(workload::default_template);
    }

    with_status!(ReplicaSet);
    with_generations!(ReplicaSet);

    fn validate(errors: &mut Errors, object: &ReplicaSet) {
        let path = Path::root("spec");
        let spec = &object.spec;
        not_negative(
            errors,
            &path.child("replicas"),
            spec.replicas.map(i64::from),
        );
        not_negative(
            errors,
            &path.child("minReadySeconds"),
            spec.min_ready_seconds.map(i64::from),
        );
        workload::validate_selected_template(
            errors,
            &path,
            &spec.selector,
            spec.template.as_ref(),
            REPLICAS,
        );
    }

    fn warnings(new: &ReplicaSet, old: Option<&ReplicaSet>) -> Vec<String> {
        let of_template = workload::template_warnings(
            &new.spec,
            old.map(|old| &old.spec),
            new.spec.template.as_ref(),
        );
        [warning::workload_name(&new.metadata, old), of_template].concat()
    }

    fn validate_update(errors: &mut Errors, new: &ReplicaSet, old: &ReplicaSet) {
        Self::validate(errors, new);
        errors.immutable(
            &Path::root("spec.selector"),
            &new.spec.selector,
            &old.spec.selector,
        );
    }

    fn validate_status_update(errors: &mut Errors, new: &ReplicaSet, _old: &ReplicaSet) {
        validate_status(errors, &new.status.clone().unwrap_or_default());
    }

    fn scale(object: &ReplicaSet) -> Option<Scale> {
        Some(Scale {
            replicas: object.spec.replicas.unwrap_or(0),
            status_replicas: object.status.as_ref().map_or(0, |status| status.replicas),
            selector: workload::selector_text(&object.spec.selector),
        })
    }

    fn set_replicas(object: &mut ReplicaSet, replicas: i32) {
        object.spec.replicas = Some(replicas);
    }

    fn row(object: &ReplicaSet, now: Timestamp) -> Vec<Cell> {
        let status = object.status.clone().unwrap_or_default();
        let mut cells = vec![
            table::name(&object.metadata),
            Cell::from(object.spec.replicas.unwrap_or(0)),
            Cell::from(status.replicas),
            Cell::from(status.ready_replicas.unwrap_or(0)),
            table::age(&object.metadata, now),
        ];
        cells.extend(workload::wide_cells(
            object.spec.template.as_ref(),
            workload::selector_text(&object.spec.selector),
        ));
        cells
    }

    fn fields(object: &ReplicaSet) -> Vec<(&'static str, String)> {
        vec![(
            "status.replicas",
            object
                .status
                .as_ref()
                .map_or(0, |status| status.replicas)
                .to_string(),
        )]
    }
}

/// Checks the status of a kind that keeps a number of pods.
pub(super) fn validate_status(errors: &mut Errors, status: &ReplicaSetStatus) {
    not_negative(
        errors,
        &Path::root("status.observedGeneration"),
        status.observed_generation,
    );
    let counts = [
        ("replicas", Some(status.replicas)),
        ("fullyLabeledReplicas", status.fully_labeled_replicas),
        ("readyReplicas", status.ready_replicas),
        ("availableReplicas", status.available_replicas),
        ("terminatingReplicas", status.terminating_replicas),
    ];
    workload::validate_counts(
        errors,
        &counts,
        status.replicas,
        status.ready_replicas.unwrap_or(0),
    );
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn template_is_required_and_status_counts_are_validated() {
        let mut object: ReplicaSet = crate::decode::decode(json!({"spec": {"selector": {}}}))
            .unwrap()
            .0;
        ReplicaSets::default(&mut object);
        let errors: Vec<String> = ReplicaSets::create_errors(&object)
            .iter()
            .map(|e| e.field.clone())
            .collect();
        assert_eq!(errors, ["spec.selector", "spec.template"]);
        assert_eq!(ReplicaSets::scale(&object).unwrap().replicas, 1);

        object.status = crate::decode::decode(json!({"replicas": 1, "readyReplicas": 2}))
            .unwrap()
            .0;
        let errors = ReplicaSets::status_update_errors(&object, &object);
        assert_eq!(
            errors[0].message,
            "Invalid value: 2: cannot be greater than status.replicas"
        );
    }
}
