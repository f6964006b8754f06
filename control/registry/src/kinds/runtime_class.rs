//! RuntimeClass.

use jiff::Timestamp;
use k8s_openapi::api::node::v1::RuntimeClass;

use crate::field::{Errors, Path};
use crate::kind::Kind;
use crate::metadata::validate_labels;
use crate::names;
use crate::pod_spec::{validate_overhead, validate_tolerations};
use crate::strategy::{Cell, Column};
use crate::table;
use crate::warning;

pub(crate) struct RuntimeClasses;

impl Kind for RuntimeClasses {
    type Object = RuntimeClass;

    const CREATES_ON_UPDATE: bool = true;
    const NEEDS_VERSION: bool = true;
    const COLUMNS: &'static [Column] = &[
        table::NAME,
        table::text("Handler", "CRI runtime handler."),
        table::AGE,
    ];

    fn validate(errors: &mut Errors, object: &RuntimeClass) {
        errors.invalid_each(
            &Path::root("handler"),
            &object.handler,
            names::dns1123_label(&object.handler),
        );
        let overhead = object
            .overhead
            .as_ref()
            .and_then(|overhead| overhead.pod_fixed.as_ref());
        validate_overhead(errors, &Path::root("overhead"), overhead);
        let path = Path::root("scheduling");
        let scheduling = object.scheduling.clone().unwrap_or_default();
        validate_labels(
            errors,
            &path.child("nodeSelector"),
            &scheduling.node_selector.unwrap_or_default(),
        );
        validate_tolerations(
            errors,
            &path.child("tolerations"),
            &scheduling.tolerations.unwrap_or_default(),
        );
    }

    fn validate_update(errors: &mut Errors, new: &RuntimeClass, old: &RuntimeClass) {
        Self::validate(errors, new);
        errors.immutable(&Path::root("handler"), &new.handler, &old.handler);
    }

    fn warnings(new: &RuntimeClass, old: Option<&RuntimeClass>) -> Vec<String> {
        warning::runtime_class(new, old)
    }

    fn row(object: &RuntimeClass, now: Timestamp) -> Vec<Cell> {
        vec![
            table::name(&object.metadata),
            Cell::from(object.handler.as_str()),
            table::age(&object.metadata, now),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn handler_is_a_dns_label_and_immutable() {
        let class = |handler: &str| RuntimeClass {
            handler: handler.to_owned(),
            ..RuntimeClass::default()
        };
        assert!(RuntimeClasses::create_errors(&class("runc")).is_empty());
        assert_eq!(
            RuntimeClasses::create_errors(&class("a.b"))[0].field,
            "handler"
        );
        let errors = RuntimeClasses::update_errors(&class("b"), &class("a"));
        assert_eq!(
            errors[0].message,
            "Invalid value: \"b\": field is immutable"
        );
    }
}
