//! ReplicationController.

use std::collections::BTreeMap;

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::ReplicaSetStatus;
use k8s_openapi::api::core::v1::ReplicationController;

use super::replica_set::{self, validate_status};
use crate::field::{Errors, Path};
use crate::kind::{Kind, with_generations, with_status};
use crate::selector::LabelSelector;
use crate::strategy::{Cell, Column, Scale, Subresource};
use crate::table;
use crate::warning;
use crate::workload::{self, KindNames, not_negative};

const KIND_NAMES: KindNames = KindNames {
    selector: "replicationcontroller",
    template: "ReplicationController",
};

pub(crate) struct ReplicationControllers;

impl Kind for ReplicationControllers {
    type Object = ReplicationController;

    const SHORT_NAMES: &'static [&'static str] = &["rc"];
    const CATEGORIES: &'static [&'static str] = &["all"];
    const SUBRESOURCES: &'static [Subresource] = &[Subresource::Status, Subresource::Scale];
    const COLUMNS: &'static [Column] = replica_set::COLUMNS;
    const FIELDS: &'static [&'static str] =
        &["metadata.name", "metadata.namespace", "status.replicas"];
    const ORPHANS_BY_DEFAULT: Option<&'static str> = Some("");

    with_status!(ReplicationController);
    with_generations!(ReplicationController);

    fn default(object: &mut ReplicationController) {
        let spec = object.spec.get_or_insert_default();
        spec.replicas.get_or_insert(1);
        let Some(template) = &mut spec.template else {
            return;
        };
        workload::default_template(template);
        let labels = template
            .metadata
            .as_ref()
            .and_then(|meta| meta.labels.clone())
            .unwrap_or_default();
        for empty in [&mut spec.selector, &mut object.metadata.labels] {
            if empty.as_ref().is_none_or(BTreeMap::is_empty) && !labels.is_empty() {
                *empty = Some(labels.clone());
            }
        }
    }

    fn validate(errors: &mut Errors, object: &ReplicationController) {
        let path = Path::root("spec");
        let spec = object.spec.clone().unwrap_or_default();
        not_negative(
            errors,
            &path.child("minReadySeconds"),
            spec.min_ready_seconds.map(i64::from),
        );
        let selector = spec.selector.unwrap_or_default();
        if selector.is_empty() {
            errors.required(&path.child("selector"), "");
        }
        not_negative(
            errors,
            &path.child("replicas"),
            spec.replicas.map(i64::from),
        );
        let path = path.child("template");
        let Some(template) = spec.template else {
            errors.required(&path, "");
            return;
        };
        workload::validate_selection(
            errors,
            &path,
            Some(&LabelSelector::from_labels(&selector)),
            &template,
        );
        workload::validate_template(errors, &path, &template);
        workload::validate_restarts_always(errors, &path.child("spec"), &template, KIND_NAMES);
    }

    fn validate_status_update(
        errors: &mut Errors,
        new: &ReplicationController,
        _old: &ReplicationController,
    ) {
        let status = new.status.clone().unwrap_or_default();
        validate_status(
            errors,
            &ReplicaSetStatus {
                observed_generation: status.observed_generation,
                replicas: status.replicas,
                fully_labeled_replicas: status.fully_labeled_replicas,
                ready_replicas: status.ready_replicas,
                available_replicas: status.available_replicas,
                ..ReplicaSetStatus::default()
            },
        );
    }

    fn scale(object: &ReplicationController) -> Option<Scale> {
        Some(Scale {
            replicas: object
                .spec
                .as_ref()
                .and_then(|spec| spec.replicas)
                .unwrap_or(0),
            status_replicas: object.status.as_ref().map_or(0, |status| status.replicas),
            selector: selector(object).to_string(),
        })
    }

    fn set_replicas(object: &mut ReplicationController, replicas: i32) {
        object.spec.get_or_insert_default().replicas = Some(replicas);
    }

    fn warnings(new: &ReplicationController, old: Option<&ReplicationController>) -> Vec<String> {
        let template = new.spec.as_ref().and_then(|spec| spec.template.as_ref());
        let of_template =
            workload::template_warnings(&new.spec, old.map(|old| &old.spec), template);
        [warning::workload_name(&new.metadata, old), of_template].concat()
    }

    fn row(object: &ReplicationController, now: Timestamp) -> Vec<Cell> {
        let spec = object.spec.clone().unwrap_or_default();
        let status = object.status.clone().unwrap_or_default();
        let mut cells = vec![
            table::name(&object.metadata),
            Cell::from(spec.replicas.unwrap_or(0)),
            Cell::from(status.replicas),
            Cell::from(status.ready_replicas.unwrap_or(0)),
            table::age(&object.metadata, now),
        ];
        cells.extend(workload::wide_cells(
            spec.template.as_ref(),
            table::labels_text(spec.selector.as_ref()),
        ));
        cells
    }

    fn fields(object: &ReplicationController) -> Vec<(&'static str, String)> {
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

fn selector(object: &ReplicationController) -> LabelSelector {
    let labels = object.spec.as_ref().and_then(|spec| spec.selector.as_ref());
    labels.map(LabelSelector::from_labels).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_selector_is_the_templates_labels_and_counts_must_add_up() {
        let value = json!({
            "metadata": {"name": "r"},
            "spec": {
                "template": {
                    "metadata": {"labels": {"app": "r"}},
                    "spec": {"containers": [{"name": "c", "image": "i"}]},
                },
            },
        });
        let mut object: ReplicationController = crate::decode::decode(value).unwrap().0;
        ReplicationControllers::default(&mut object);
        assert!(ReplicationControllers::create_errors(&object).is_empty());
        assert_eq!(
            ReplicationControllers::scale(&object).unwrap().selector,
            "app=r"
        );
        assert_eq!(object.metadata.labels.as_ref().unwrap()["app"], "r");

        object.status = crate::decode::decode(json!({"replicas": 1, "readyReplicas": 2}))
            .unwrap()
            .0;
        let errors = ReplicationControllers::status_update_errors(&object, &object);
        assert_eq!(
            errors[0].message,
            "Invalid value: 2: cannot be greater than status.replicas"
        );
    }

    #[test]
    fn a_selector_and_a_template_are_required() {
        let object = ReplicationController::default();
        let fields: Vec<String> = ReplicationControllers::create_errors(&object)
            .into_iter()
            .map(|e| e.field)
            .collect();
        assert_eq!(fields, ["spec.selector", "spec.template"]);
    }
}
