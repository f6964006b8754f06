//! ControllerRevision.

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::ControllerRevision;

use crate::field::{Errors, Path};
use crate::kind::Kind;
use crate::strategy::{Cell, Column};
use crate::table;
use crate::workload::not_negative;

pub(crate) struct ControllerRevisions;

impl Kind for ControllerRevisions {
    type Object = ControllerRevision;

    const COLUMNS: &'static [Column] = &[
        table::NAME,
        table::text("Controller", "Controller of the object"),
        table::text("Revision", "Revision number."),
        table::AGE,
    ];

    fn default(object: &mut ControllerRevision) {
        object.revision.get_or_insert(0);
    }

    fn validate(errors: &mut Errors, object: &ControllerRevision) {
        if object.data.0.is_null() {
            errors.required(&Path::root("data"), "data is mandatory");
        }
        not_negative(errors, &Path::root("revision"), object.revision);
    }

    fn validate_update(errors: &mut Errors, new: &ControllerRevision, old: &ControllerRevision) {
        Self::validate(errors, new);
        errors.immutable(&Path::root("data"), &new.data, &old.data);
    }

    fn row(object: &ControllerRevision, now: Timestamp) -> Vec<Cell> {
        let owners = object
            .metadata
            .owner_references
            .as_deref()
            .unwrap_or_default();
        let controller = owners
            .iter()
            .find(|owner| owner.controller == Some(true))
            .map(|owner| {
                let group = owner
                    .api_version
                    .split_once('/')
                    .map_or("", |(group, _)| group);
                let dot = if group.is_empty() { "" } else { "." };
                format!("{}{dot}{group}/{}", owner.kind.to_lowercase(), owner.name)
            });
        vec![
            table::name(&object.metadata),
            table::or_none(controller.as_deref()),
            Cell::from(object.revision.unwrap_or(0)),
            table::age(&object.metadata, now),
        ]
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn revision(data: &serde_json::Value) -> ControllerRevision {
        let owner = json!({
            "apiVersion": "apps/v1",
            "kind": "StatefulSet",
            "name": "s",
            "uid": "u",
            "controller": true,
        });
        let value = json!({
            "metadata": {"name": "s-1", "ownerReferences": [owner]},
            "data": data,
            "revision": 1,
        });
        crate::decode::decode(value).unwrap().0
    }

    #[test]
    fn data_is_required_and_immutable() {
        let a = revision(&json!({"a": 1}));
        let b = revision(&json!({"a": 2}));
        assert!(ControllerRevisions::create_errors(&a).is_empty());
        let errors = ControllerRevisions::update_errors(&a, &b);
        assert_eq!(
            errors[0].message,
            "Invalid value: {\"a\":1}: field is immutable"
        );
        let errors = ControllerRevisions::create_errors(&revision(&json!(null)));
        assert_eq!(
            (errors[0].field.as_str(), errors[0].message.as_str()),
            ("data", "Required value: data is mandatory")
        );
        let row = ControllerRevisions::row(&a, Timestamp::UNIX_EPOCH);
        assert_eq!(row[1], "statefulset.apps/s");
    }
}
