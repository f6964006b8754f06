//! Strategic merge patch, as in `k8s.io/apimachinery/pkg/util/strategicpatch`. Unlike a merge
//! patch, it merges lists by a key that the API types declare.

mod list;
mod meta;

use std::collections::HashSet;

use serde_json::{Map, Value};
use skep_schema::ObjectShape;

use meta::SchemaNode;

const DIRECTIVE: &str = "$patch";
const RETAIN_KEYS: &str = "$retainKeys";
const DELETE_FROM: &str = "$deleteFromPrimitiveList/";
const ORDER: &str = "$setElementOrder/";

/// Why a patch cannot be applied.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PatchError {
    /// The patch, or a part of it, is not an object.
    #[error("{0} must be an object")]
    NotAnObject(String),
    /// An element of a list has no merge key.
    #[error("an element of {list} does not contain declared merge key: {key}")]
    NoMergeKey {
        /// The list's field name.
        list: String,
        /// The merge key.
        key: String,
    },
    /// The value of `$patch` is unknown.
    #[error("unknown patch type: {0}")]
    UnknownDirective(String),
    /// The value of a directive has the wrong type.
    #[error("{0} must be a list")]
    BadDirective(String),
    /// The order of the patch's list differs from its `$setElementOrder`.
    #[error("the elements of {0} are not in the order that $setElementOrder/{0} sets")]
    OutOfOrder(String),
    /// The patch sets a field that `$retainKeys` does not list.
    #[error("retainKeys does not list {0}, which the patch sets")]
    NotRetained(String),
    /// Too many elements of the patch's list have the same merge key.
    #[error("{0} may not have more than {max} elements with the same merge key", max = list::SAME_KEY_MAX)]
    Repeated(String),
}

/// Applies `patch` to `original`, whose type has this shape.
///
/// # Errors
/// [`PatchError`] if the patch is not an object, or a directive or list element is malformed.
pub fn strategic_merge(
    original: Value,
    patch: &Value,
    shape: &ObjectShape,
) -> Result<Value, PatchError> {
    match (original, patch) {
        (Value::Object(original), Value::Object(patch)) => {
            merge_map(original, patch, SchemaNode::root(shape)).map(Value::Object)
        }
        (_, Value::Object(_)) => Err(PatchError::NotAnObject("the object to patch".to_owned())),
        _ => Err(PatchError::NotAnObject("the patch".to_owned())),
    }
}

fn merge_map(
    mut original: Map<String, Value>,
    patch: &Map<String, Value>,
    node: SchemaNode<'_>,
) -> Result<Map<String, Value>, PatchError> {
    match directive(patch)? {
        Some(Directive::Replace) => return merge_fields(Map::new(), patch, node),
        Some(Directive::Delete) => return Ok(Map::new()),
        Some(Directive::Merge) | None => {}
    }
    if let Some(keys) = patch.get(RETAIN_KEYS) {
        retain_keys(&mut original, patch, keys)?;
    }
    merge_fields(original, patch, node)
}

fn merge_fields(
    mut original: Map<String, Value>,
    patch: &Map<String, Value>,
    node: SchemaNode<'_>,
) -> Result<Map<String, Value>, PatchError> {
    let mut removed = HashSet::new();
    for (name, value) in patch {
        if name == DIRECTIVE || name == RETAIN_KEYS || name.starts_with(DELETE_FROM) {
            continue;
        }
        if let Some(name) = name.strip_prefix(ORDER) {
            // With a list in the patch, the merge sets the order.
            let order = value.as_array().ok_or_else(|| bad(ORDER, name))?;
            if !patch.contains_key(name)
                && let Some(Value::Array(items)) = original.get_mut(name)
            {
                let known = items.len();
                *items = list::reorder(
                    std::mem::take(items),
                    order,
                    known,
                    node.field(name).list_strategy,
                );
            }
            continue;
        }
        let field = node.field(name);
        match value {
            Value::Null => {
                removed.insert(name);
            }
            Value::Object(value) => {
                let old = match original.get_mut(name).map(Value::take) {
                    Some(Value::Object(old)) if !field.replaced => old,
                    _ => Map::new(),
                };
                let merged = merge_map(old, value, field.node)?;
                original.insert(name.clone(), Value::Object(merged));
            }
            Value::Array(value) => {
                let old = match original.get_mut(name).map(Value::take) {
                    Some(Value::Array(old)) => Some(old),
                    _ => None,
                };
                let order = patch
                    .get(&format!("{ORDER}{name}"))
                    .and_then(Value::as_array)
                    .map(Vec::as_slice);
                let merged = list::merge(name, old, value, order, &field)?;
                original.insert(name.clone(), Value::Array(merged));
            }
            scalar => {
                original.insert(name.clone(), scalar.clone());
            }
        }
    }
    if !removed.is_empty() {
        original.retain(|name, _| !removed.contains(name));
    }
    for (name, value) in patch {
        if let Some(name) = name.strip_prefix(DELETE_FROM) {
            list::remove_primitives(
                original.get_mut(name),
                value.as_array().ok_or_else(|| bad(DELETE_FROM, name))?,
            );
        }
    }
    Ok(original)
}

enum Directive {
    Merge,
    Replace,
    Delete,
}

fn directive(patch: &Map<String, Value>) -> Result<Option<Directive>, PatchError> {
    match patch.get(DIRECTIVE) {
        None => Ok(None),
        Some(Value::String(text)) => match text.as_str() {
            "merge" => Ok(Some(Directive::Merge)),
            "replace" => Ok(Some(Directive::Replace)),
            "delete" => Ok(Some(Directive::Delete)),
            other => Err(PatchError::UnknownDirective(other.to_owned())),
        },
        Some(other) => Err(PatchError::UnknownDirective(other.to_string())),
    }
}

fn retain_keys(
    original: &mut Map<String, Value>,
    patch: &Map<String, Value>,
    keys: &Value,
) -> Result<(), PatchError> {
    let keys = keys
        .as_array()
        .ok_or_else(|| PatchError::BadDirective(RETAIN_KEYS.to_owned()))?;
    let keys: HashSet<&str> = keys.iter().filter_map(Value::as_str).collect();
    let kept = |name: &str| keys.contains(name);
    for (name, value) in patch {
        if !name.starts_with('$') && !value.is_null() && !kept(name) {
            return Err(PatchError::NotRetained(name.clone()));
        }
    }
    original.retain(|name, _| kept(name));
    Ok(())
}

fn bad(prefix: &str, name: &str) -> PatchError {
    PatchError::BadDirective(format!("{prefix}{name}"))
}

#[cfg(test)]
mod tests;
