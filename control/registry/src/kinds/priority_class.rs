//! PriorityClass.

use jiff::Timestamp;
use k8s_openapi::api::scheduling::v1::PriorityClass;

use crate::field::{Errors, Path};
use crate::kind::Kind;
use crate::strategy::{Cell, Column};
use crate::table;

pub(crate) struct PriorityClasses;

/// The highest user-definable value. Higher ones are for system classes.
const USER_VALUE_MAX: i32 = 1_000_000_000;
const SYSTEM: &str = "system-";
/// The system classes, with their values.
const KNOWN: [(&str, i32); 2] = [
    ("system-node-critical", 2_000_001_000),
    ("system-cluster-critical", 2_000_000_000),
];

impl Kind for PriorityClasses {
    type Object = PriorityClass;

    const SHORT_NAMES: &'static [&'static str] = &["pc"];
    const COLUMNS: &'static [Column] = &[
        table::NAME,
        table::number("Value", "Priority of pods in this class."),
        table::boolean(
            "Global-Default",
            "Whether this is the default priority class.",
        ),
        table::AGE,
        table::text(
            "PreemptionPolicy",
            "Whether pods in this class may preempt others.",
        ),
    ];

    fn default(object: &mut PriorityClass) {
        object.value.get_or_insert(0);
        object
            .preemption_policy
            .get_or_insert_with(|| "PreemptLowerPriority".to_owned());
    }

    fn prepare_for_create(object: &mut PriorityClass) {
        object.metadata.generation = Some(1);
    }

    fn validate(errors: &mut Errors, object: &PriorityClass) {
        let name = object.metadata.name.as_deref().unwrap_or_default();
        if name.starts_with(SYSTEM) {
            if let Err(why) = known(name, object) {
                let why = format!(
                    "priority class names with '{SYSTEM}' prefix are reserved for system use only. error: {why}"
                );
                errors.forbidden(&Path::root("metadata.name"), &why);
            }
        } else if object.value.unwrap_or(0) > USER_VALUE_MAX {
            let why =
                format!("maximum allowed value of a user defined priority is {USER_VALUE_MAX}");
            errors.forbidden(&Path::root("value"), &why);
        }
        let path = Path::root("preemptionPolicy");
        match object.preemption_policy.as_deref() {
            None | Some("PreemptLowerPriority" | "Never") => {}
            Some("") => errors.required(&path, ""),
            Some(other) => errors.not_supported(&path, other, &["PreemptLowerPriority", "Never"]),
        }
    }

    fn validate_update(errors: &mut Errors, new: &PriorityClass, old: &PriorityClass) {
        if new.value != old.value {
            errors.forbidden(&Path::root("value"), "may not be changed in an update.");
        }
        if new.preemption_policy != old.preemption_policy {
            let now = new.preemption_policy.as_deref().unwrap_or_default();
            errors.invalid(&Path::root("preemptionPolicy"), now, "field is immutable");
        }
    }

    fn row(object: &PriorityClass, now: Timestamp) -> Vec<Cell> {
        vec![
            table::name(&object.metadata),
            Cell::from(object.value.unwrap_or(0)),
            Cell::from(object.global_default.unwrap_or(false)),
            table::age(&object.metadata, now),
            Cell::from(object.preemption_policy.as_deref().unwrap_or_default()),
        ]
    }
}

fn known(name: &str, class: &PriorityClass) -> Result<(), String> {
    let Some((_, value)) = KNOWN.iter().find(|(known, _)| *known == name) else {
        return Err(format!("{name} is not a known system priority class"));
    };
    if class.value != Some(*value) {
        return Err(format!("value of {name} PriorityClass must be {value}"));
    }
    if class.global_default == Some(true) {
        return Err(format!(
            "globalDefault of {name} PriorityClass must be false"
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn class(name: &str, value: i32, more: Value) -> PriorityClass {
        let mut class = json!({"metadata": {"name": name}, "value": value});
        for (key, value) in more.as_object().unwrap() {
            class[key] = value.clone();
        }
        crate::decode::decode(class).unwrap().0
    }

    #[test]
    fn high_values_and_system_names_are_reserved() {
        let problems = |class: &PriorityClass| -> Vec<String> {
            PriorityClasses::create_errors(class)
                .iter()
                .map(ToString::to_string)
                .collect()
        };
        assert!(problems(&class("a", 1_000_000_000, json!({}))).is_empty());
        assert!(problems(&class("system-node-critical", 2_000_001_000, json!({}))).is_empty());
        assert_eq!(
            problems(&class(
                "a",
                1_000_000_001,
                json!({"preemptionPolicy": "Always"})
            )),
            [
                "value: Forbidden: maximum allowed value of a user defined priority is 1000000000",
                "preemptionPolicy: Unsupported value: \"Always\": supported values: \"PreemptLowerPriority\", \"Never\"",
            ]
        );
        assert_eq!(
            problems(&class("system-a", 1, json!({}))),
            [
                "metadata.name: Forbidden: priority class names with 'system-' prefix are reserved for system use only. \
              error: system-a is not a known system priority class"
            ]
        );
        let errors =
            PriorityClasses::update_errors(&class("a", 2, json!({})), &class("a", 1, json!({})));
        assert_eq!(
            errors[0].message,
            "Forbidden: may not be changed in an update."
        );
    }
}
