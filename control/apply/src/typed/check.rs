//! Checks values against their shape.

use std::collections::BTreeSet;
use std::fmt;

use serde_json::Value;
use skep_json::cut_path;
use skep_schema::{ObjectShape, Shape, ShapeId, Shapes};

use super::{child, is_untyped, item_element, item_shape};
use crate::element::Element;

/// The maximum number of errors in a message.
const ERRORS_MAX: usize = 20;

/// An error in a value, with upstream's message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ValidationError {
    /// E.g. `.spec.containers[name="a"].imagee`.
    pub path: String,
    /// E.g. `field not declared in schema`.
    pub message: String,
}

impl fmt::Display for ValidationError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.path.is_empty() {
            f.write_str(&self.message)
        } else {
            write!(f, "{}: {}", self.path, self.message)
        }
    }
}

/// Formats several errors.
#[must_use]
pub fn errors_text(errors: &[ValidationError]) -> String {
    match errors {
        [one] => one.to_string(),
        many => many.iter().fold("errors:".to_owned(), |text, error| {
            format!("{text}\n  {error}")
        }),
    }
}

/// Checks a value for unknown fields and for list items that cannot be distinguished.
#[must_use]
pub fn check(shape: &ObjectShape, value: &Value) -> Vec<ValidationError> {
    let mut errors = Vec::new();
    walk(&shape.shapes, shape.root, value, String::new(), &mut errors);
    errors
}

fn walk(
    shapes: &Shapes,
    id: ShapeId,
    value: &Value,
    path: String,
    errors: &mut Vec<ValidationError>,
) {
    if errors.len() >= ERRORS_MAX {
        return;
    }
    let mut error = |path: String, message: String| errors.push(ValidationError { path, message });
    let shape = shapes.shape(id);
    match (shape, value) {
        (Shape::Leaf, _) | (_, Value::Null) => {}
        (Shape::Map { .. }, Value::Object(map)) => {
            for (key, value) in map {
                let path = cut_path(format!("{path}{}", Element::field(key)));
                match child(shape, key).0 {
                    Some(id) => walk(shapes, id, value, path, errors),
                    None if errors.len() >= ERRORS_MAX => return,
                    None => errors.push(ValidationError {
                        path,
                        message: "field not declared in schema".to_owned(),
                    }),
                }
            }
        }
        (Shape::Set | Shape::Keyed { .. }, Value::Array(items)) => {
            let mut seen = BTreeSet::new();
            for (i, item) in items.iter().enumerate() {
                let element = match item_element(shape, item) {
                    Ok(element) => element,
                    Err(why) => {
                        errors.push(ValidationError {
                            path,
                            message: format!("element {i}: {why}"),
                        });
                        return;
                    }
                };
                if seen.contains(&element) && errors.len() < ERRORS_MAX {
                    let message = format!("duplicate entries for key {element}");
                    errors.push(ValidationError {
                        path: path.clone(),
                        message,
                    });
                }
                if let Some(id) = item_shape(shape) {
                    walk(
                        shapes,
                        id,
                        item,
                        cut_path(format!("{path}{element}")),
                        errors,
                    );
                }
                seen.insert(element);
            }
        }
        (Shape::Map { .. }, _) if is_untyped(shapes, id) => {}
        (Shape::Map { .. }, other) => {
            error(path, format!("expected map, got &{{{}}}", plain(other)));
        }
        (_, other) => error(path, format!("expected list, got &{{{}}}", plain(other))),
    }
}

/// Formats a value as Go does.
fn plain(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Array(items) => format!(
            "[{}]",
            items.iter().map(plain).collect::<Vec<_>>().join(" ")
        ),
        Value::Object(map) => {
            let mut fields: Vec<String> = map
                .iter()
                .map(|(key, value)| format!("{key}:{}", plain(value)))
                .collect();
            fields.sort();
            format!("map[{}]", fields.join(" "))
        }
        other => other.to_string(),
    }
}
