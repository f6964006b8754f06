//! The annotation of client-side apply, and the migration to server-side apply.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::managers::Managers;
use crate::merge::{Kind, Refusal, Writer};
use crate::set::Set;
use crate::typed;

/// The annotation in which client-side apply stores the last configuration.
pub const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// The only manager that migrates from client-side apply.
const KUBECTL: &str = "kubectl";

/// The limit for all annotations of an object, keys and values together.
const ANNOTATION_BYTES_MAX: usize = 256 * 1024;

impl Managers {
    /// Like [`Managers::apply`]. In addition, `kubectl` does not conflict with its own client-side
    /// changes, and its annotation is updated.
    ///
    /// # Errors
    /// Like [`Managers::apply`].
    pub fn apply_configuration(
        &mut self,
        kind: &Kind<'_>,
        writer: &Writer<'_>,
        live: &Value,
        config: &Value,
        force: bool,
    ) -> Result<Value, Refusal> {
        if writer.name != KUBECTL {
            return self.apply(kind, writer, live, config, force);
        }
        let allowed = (!force).then(|| allowed_conflicts(kind, live).unwrap_or_default());
        let mut merged = self.apply_allowing(kind, writer, live, config, allowed.as_ref())?;
        update_annotation(&mut merged, config);
        Ok(merged)
    }
}

/// The fields that client-side apply set and that still have its values. `None` if there is no
/// valid annotation.
fn allowed_conflicts(kind: &Kind<'_>, live: &Value) -> Option<Set> {
    let text = annotation(live)?;
    let last = skep_json::parse(text.as_bytes()).ok()?;
    if last.get("apiVersion").and_then(Value::as_str) != Some(kind.api_version) {
        return None;
    }
    if !typed::check(kind.shape, &last).is_empty() {
        return None;
    }
    let changes = typed::compare(kind.shape, &last, live);
    let set = typed::fields(kind.shape, &last);
    Some(
        set.difference(&changes.modified)
            .difference(&changes.added)
            .difference(&changes.removed),
    )
}

fn annotation(object: &Value) -> Option<&str> {
    let annotations = object.get("metadata")?.get("annotations")?;
    annotations
        .get(LAST_APPLIED)?
        .as_str()
        .filter(|text| !text.is_empty())
}

/// Updates the annotation if there is one. Removes it if it would be too large.
fn update_annotation(object: &mut Value, config: &Value) {
    if annotation(object).is_none() {
        return;
    }
    let mut config = config.clone();
    if let Some(annotations) = config
        .pointer_mut("/metadata/annotations")
        .and_then(Value::as_object_mut)
    {
        annotations.shift_remove(LAST_APPLIED);
    }
    let Some(annotations) = object
        .pointer_mut("/metadata/annotations")
        .and_then(Value::as_object_mut)
    else {
        return;
    };
    annotations.insert(
        LAST_APPLIED.to_owned(),
        Value::String(format!("{}\n", sorted(&config))),
    );
    let size: usize = annotations
        .iter()
        .map(|(key, value)| key.len() + value.as_str().map_or(0, str::len))
        .sum();
    if size > ANNOTATION_BYTES_MAX {
        annotations.shift_remove(LAST_APPLIED);
    }
}

/// Sorts the keys of all maps, as Go does.
fn sorted(value: &Value) -> Value {
    match value {
        Value::Object(map) => {
            let ordered: BTreeMap<&String, Value> = map
                .iter()
                .map(|(key, value)| (key, sorted(value)))
                .collect();
            Value::Object(
                ordered
                    .into_iter()
                    .map(|(key, value)| (key.clone(), value))
                    .collect(),
            )
        }
        Value::Array(items) => Value::Array(items.iter().map(sorted).collect()),
        other => other.clone(),
    }
}
