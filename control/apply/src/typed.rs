//! Values with their shape: their fields, their differences, and merging.
//!
//! A value that does not match its shape counts as a leaf. Input is checked by [`check`], but
//! stored objects may be older than the schema.

use serde_json::{Map, Value};
use skep_schema::{Key, Shape, ShapeId, Shapes};

use crate::element::{Element, Scalar};

mod check;
mod compare;
mod created;
mod fields;
mod merge;
mod overlay;
mod remove;

pub use check::{ValidationError, check, errors_text};
pub use compare::{Changes, compare};
pub use created::created;
pub use fields::fields;
pub(crate) use merge::merge;
pub use overlay::overlay;
pub(crate) use remove::remove;

/// A value with its shape. Null is an empty map or list.
enum TypedValue<'a> {
    Leaf,
    Map(Option<&'a Map<String, Value>>),
    List(&'a [Value]),
}

fn typed_value<'a>(shape: &Shape, value: &'a Value) -> TypedValue<'a> {
    match (shape, value) {
        (Shape::Map { .. }, Value::Object(map)) => TypedValue::Map(Some(map)),
        (Shape::Map { .. }, Value::Null) => TypedValue::Map(None),
        (Shape::Set | Shape::Keyed { .. }, Value::Array(items)) => TypedValue::List(items),
        (Shape::Set | Shape::Keyed { .. }, Value::Null) => TypedValue::List(&[]),
        _ => TypedValue::Leaf,
    }
}

/// The shape of a map's value, and whether the key is a named field. `None` if the key is unknown.
fn child(shape: &Shape, key: &str) -> (Option<ShapeId>, bool) {
    match shape {
        Shape::Map { fields, rest } => match fields.get(key) {
            Some(field) => (Some(field.shape), true),
            None => (*rest, false),
        },
        _ => (None, false),
    }
}

/// The shape of a list's items.
fn item_shape(shape: &Shape) -> Option<ShapeId> {
    match shape {
        Shape::Keyed { item, .. } => Some(*item),
        _ => None,
    }
}

/// The element that identifies an item of a list.
fn item_element(shape: &Shape, item: &Value) -> Result<Element, String> {
    match shape {
        Shape::Keyed { keys, .. } => keyed_element(keys, item),
        _ => match item {
            Value::Object(_) => {
                Err("associative list without keys has an element that's a map type".to_owned())
            }
            Value::Array(_) => {
                Err("not supported: associative list with lists as elements".to_owned())
            }
            Value::Null => Err(
                "associative list without keys has an element that's an explicit null".to_owned(),
            ),
            scalar => Ok(Element::Value(Scalar(scalar.clone()))),
        },
    }
}

fn keyed_element(keys: &[Key], item: &Value) -> Result<Element, String> {
    let Value::Object(item) = item else {
        return Err(if item.is_null() {
            "associative list with keys may not have a null element".to_owned()
        } else {
            "associative list with keys may not have non-map elements".to_owned()
        });
    };
    let value = |key: &Key| {
        let value = item.get(&*key.name).or(key.default.as_ref())?;
        Some((key.name.clone(), Scalar(value.clone())))
    };
    let fields: Vec<_> = keys.iter().filter_map(value).collect();
    if fields.is_empty() && !keys.is_empty() {
        let names: Vec<String> = keys.iter().map(|key| format!("{:?}", key.name)).collect();
        return Err(format!(
            "associative list with keys has an element that omits all key fields [{}] (and doesn't have default values \
             for any key fields)",
            names.join(" ")
        ));
    }
    Ok(Element::key(fields))
}

/// The items of a list with their elements, in order. `None` if some items cannot be distinguished.
fn items<'a>(shape: &Shape, list: &'a [Value]) -> Option<Vec<(Element, &'a Value)>> {
    list.iter()
        .map(|item| {
            item_element(shape, item)
                .ok()
                .map(|element| (element, item))
        })
        .collect()
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Object(map) => map.is_empty(),
        Value::Array(items) => items.is_empty(),
        _ => false,
    }
}

/// Whether a shape says nothing about the value: then maps merge by key, and everything else is
/// atomic.
fn is_untyped(shapes: &Shapes, id: ShapeId) -> bool {
    matches!(shapes.shape(id), Shape::Map { fields, rest } if fields.is_empty() && *rest == Some(id))
}
