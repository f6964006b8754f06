//! `Object{…}` and `JSONPatch{…}`, which express a policy's mutations, and conversion to JSON.

use std::rc::Rc;

use base64::Engine as _;
use cel::common::ast::{EntryExpr, StructExpr};
use serde_json::{Map, Value};

use crate::call::count_values;
use crate::eval::{Evaluation, Result, error, no_overload};
use crate::value::Val;
use crate::work::{self, VALUE_BYTES};
use crate::{Failure, text};

pub(super) const OBJECT: &str = "Object";
pub(super) const PATCH: &str = "JSONPatch";

/// Whether a policy can create values of this type.
pub(super) fn is_type(name: &str) -> bool {
    name == PATCH
        || name == OBJECT
        || name
            .strip_prefix(OBJECT)
            .is_some_and(|rest| rest.starts_with('.'))
}

pub(super) fn of<'a>(run: &mut Evaluation<'a>, expr: &StructExpr) -> Result<Val<'a>> {
    if !is_type(&expr.type_name) {
        return error(format!("unknown type: {}", expr.type_name));
    }
    let mut fields = Vec::with_capacity(expr.entries.len());
    for entry in &expr.entries {
        let EntryExpr::StructField(field) = &entry.expr else {
            return no_overload();
        };
        match (run.eval(&field.value)?, field.optional) {
            (Val::Optional(value), true) => {
                fields.extend(value.map(|value| (field.field.clone(), Rc::unwrap_or_clone(value))));
            }
            (value, _) => fields.push((field.field.clone(), value)),
        }
    }
    Ok(Val::Struct(expr.type_name.as_str().into(), Rc::new(fields)))
}

/// Converts a value to JSON. `path` is the type that an object must have here, if any: a field's
/// type is its parent's, a dot and its name. Lists and maps pass their type on to their items.
///
/// # Errors
/// An object has the wrong type, or the value has no JSON form.
pub(super) fn to_json(value: &Val<'_>, path: Option<&str>) -> std::result::Result<Value, Failure> {
    let bytes = match value {
        Val::Text(text) => text.len(),
        Val::Bytes(bytes) => bytes.len(),
        Val::Json(value, _) => 2 * VALUE_BYTES * count_values(value),
        _ => 0,
    };
    if !work::charge(2 * VALUE_BYTES + bytes + path.map_or(0, str::len)) {
        return Err(Failure::Other("the value is too large".to_owned()));
    }
    Ok(match value {
        Val::Null => Value::Null,
        Val::Bool(value) => Value::from(*value),
        Val::Int(value) => Value::from(*value),
        Val::UInt(value) => Value::from(*value),
        Val::Double(value) => Value::from(*value),
        Val::Text(value) => Value::from(&**value),
        Val::Bytes(bytes) => Value::from(base64::engine::general_purpose::STANDARD.encode(bytes)),
        Val::Json(value, _) => (*value).clone(),
        Val::Duration(_) | Val::Time(_) => Value::from(text::display(value)),
        Val::Struct(name, fields) => {
            if let Some(path) = path.filter(|path| **name != **path) {
                return Err(Failure::TypeMismatch(format!(
                    "unexpected type name \"{name}\", expected \"{path}\", which matches field name path \
                     from root Object type"
                )));
            }
            let field = |(name, value): &(String, Val<'_>)| {
                work::charge(name.len());
                let path = path.map(|path| format!("{path}.{name}"));
                Ok((name.clone(), to_json(value, path.as_deref())?))
            };
            Value::Object(
                fields
                    .iter()
                    .map(field)
                    .collect::<std::result::Result<Map<_, _>, Failure>>()?,
            )
        }
        Val::List(items) => Value::Array(
            items
                .iter()
                .map(|item| to_json(item, path))
                .collect::<std::result::Result<_, _>>()?,
        ),
        Val::Map(entries) => {
            let entry = |(key, value): &(Val<'_>, Val<'_>)| match key {
                Val::Text(_) => Ok((text::display(key), to_json(value, path)?)),
                key => Err(Failure::Other(format!(
                    "map key {} is of type {}, not string",
                    text::display(key),
                    key.type_name()
                ))),
            };
            Value::Object(
                entries
                    .iter()
                    .map(entry)
                    .collect::<std::result::Result<Map<_, _>, Failure>>()?,
            )
        }
        other => {
            return Err(Failure::Other(format!(
                "values of type {} cannot be converted to JSON",
                other.type_name()
            )));
        }
    })
}

/// A list of `JSONPatch{…}` as a JSON patch (RFC 6902).
///
/// # Errors
/// The value is not such a list.
pub(super) fn to_patch(value: &Val<'_>) -> std::result::Result<Value, Failure> {
    let Some(items) = value.items() else {
        return Err(Failure::TypeMismatch(
            "JSONPatchType.expression should evaluate to array".to_owned(),
        ));
    };
    let operation = |item: &Val<'_>| {
        let Val::Struct(name, fields) = item else {
            return Err(Failure::TypeMismatch(
                "JSONPatchType.expression should evaluate to array of JSONPatch".to_owned(),
            ));
        };
        let mut operation = Map::new();
        for (field, value) in fields.iter().filter(|_| **name == *PATCH) {
            let value = match (field.as_str(), value) {
                // An object may stand for any part of the mutated object.
                ("value", Val::Struct(path, _)) => to_json(value, Some(path))?,
                ("value", value) => to_json(value, None)?,
                ("op" | "path" | "from", Val::Text(_)) => to_json(value, None)?,
                ("op" | "path" | "from", _) => {
                    return Err(Failure::Other(format!(
                        "unexpected type {} for JSONPatchType '{field}' field",
                        value.type_name()
                    )));
                }
                _ => {
                    return Err(Failure::Other(format!(
                        "unexpected JSONPatchType field: {field}"
                    )));
                }
            };
            operation.insert(field.clone(), value);
        }
        Ok(Value::Object(operation))
    };
    Ok(Value::Array(
        items
            .iter()
            .map(operation)
            .collect::<std::result::Result<_, _>>()?,
    ))
}
