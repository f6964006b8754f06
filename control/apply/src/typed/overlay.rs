//! Merges the fields that an admission policy sets. They get no owner.

use serde_json::Value;
use skep_schema::{ObjectShape, Shape, ShapeId, Shapes};

use super::{check, child, errors_text, item_shape, merge};
use crate::element::Element;

/// Returns `live` with all values of `config`.
///
/// # Errors
/// A message if the configuration does not match the shape, or contains an atomic list, map or
/// struct, whose unset fields would be lost.
pub fn overlay(shape: &ObjectShape, live: &Value, config: &Value) -> Result<Value, String> {
    let errors = check(shape, config);
    if !errors.is_empty() {
        return Err(format!(
            "failed to convert patch object to typed object: {}",
            errors_text(&errors)
        ));
    }
    let mut atomic = Vec::new();
    find_atomic(
        &shape.shapes,
        shape.root,
        config,
        String::new(),
        &mut atomic,
    );
    if !atomic.is_empty() {
        let paths = atomic.join(", ");
        return Err(format!(
            "invalid ApplyConfiguration: may not mutate atomic arrays, maps or structs: {paths}"
        ));
    }
    Ok(merge(shape, live, config))
}

/// Adds the paths of all values that are replaced as a whole, except scalars.
fn find_atomic(shapes: &Shapes, id: ShapeId, value: &Value, path: String, found: &mut Vec<String>) {
    let shape = shapes.shape(id);
    match value {
        Value::Array(_) | Value::Object(_) if *shape == Shape::Leaf => found.push(path),
        Value::Object(fields) => {
            for (key, value) in fields {
                if let Some(id) = child(shape, key).0 {
                    find_atomic(
                        shapes,
                        id,
                        value,
                        format!("{path}{}", Element::field(key)),
                        found,
                    );
                }
            }
        }
        Value::Array(items) => {
            for (i, item) in items.iter().enumerate() {
                if let Some(id) = item_shape(shape) {
                    find_atomic(shapes, id, item, format!("{path}[{i}]"), found);
                }
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::apps::v1::Deployment;
    use serde_json::json;

    use super::*;

    fn merged(config: &Value) -> Result<Value, String> {
        let template = |spec: Value| json!({"spec": {"template": {"spec": spec}}});
        let live = template(json!({"containers": [{"name": "a", "image": "i", "args": ["x"]}]}));
        overlay(
            &ObjectShape::of::<Deployment>(),
            &live,
            &template(config.clone()),
        )
        .map(|merged| merged["spec"]["template"]["spec"].clone())
    }

    #[test]
    fn lists_are_merged_by_their_keys() {
        let config = json!({
            "containers": [{"name": "a", "env": [{"name": "K", "value": "v"}]}, {"name": "b"}],
        });
        let env = json!([{"name": "K", "value": "v"}]);
        let expected =
            json!([{"name": "a", "image": "i", "args": ["x"], "env": env}, {"name": "b"}]);
        assert_eq!(merged(&config).unwrap()["containers"], expected);
    }

    #[test]
    fn atomic_values_and_unknown_fields_are_refused() {
        let args = json!({"containers": [{"name": "a", "args": ["y"]}]});
        let why = "invalid ApplyConfiguration: may not mutate atomic arrays, maps or structs: \
                   .spec.template.spec.containers[0].args";
        assert_eq!(merged(&args).unwrap_err(), why);
        assert!(
            merged(&json!({"imagee": 1}))
                .unwrap_err()
                .ends_with(".imagee: field not declared in schema")
        );
    }
}
