//! Conversion between sets and `FieldsV1`.

use serde_json::{Map, Value};

use crate::element::{Element, ElementError};
use crate::set::{Node, Set};

/// Marks that the element itself is in the set.
const SELF: &str = ".";

/// Invalid managed fields.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FieldsError {
    /// A node of the tree is not an object.
    #[error("expected an object, got {0}")]
    NotAnObject(String),
    /// A key is invalid.
    #[error("parsing key as path element: {0}")]
    Element(#[from] ElementError),
}

impl Set {
    /// Parses `fieldsV1`.
    ///
    /// # Errors
    /// [`FieldsError`] if the value is not a tree of objects, or a key is invalid.
    pub fn from_fields(value: &Value) -> Result<Self, FieldsError> {
        Ok(read(value)?.1)
    }

    /// Formats the set as `fieldsV1`.
    #[must_use]
    pub fn to_fields(&self) -> Value {
        Value::Object(write(self, false))
    }
}

/// Whether the node itself is a member, and its children.
fn read(value: &Value) -> Result<(bool, Set), FieldsError> {
    let Value::Object(map) = value else {
        return if value.is_null() {
            Ok((true, Set::new()))
        } else {
            Err(FieldsError::NotAnObject(value.to_string()))
        };
    };
    let mut member = false;
    let mut nodes: Vec<Node> = Vec::with_capacity(map.len());
    for (key, below) in map {
        if key == SELF {
            member = true;
            continue;
        }
        let Some(element) = Element::parse(key)? else {
            continue;
        };
        let (member, children) = read(below)?;
        nodes.push(Node {
            element,
            member,
            children,
        });
    }
    let set = Set::from_nodes(nodes);
    // Two notations of the same number are the same element.
    let set = if set.nodes.is_sorted_by(|a, b| a.element < b.element) {
        set
    } else {
        merged(set.nodes)
    };
    Ok((member || set.is_empty(), set))
}

/// Merges by halves, so that each node is copied O(log n) times.
fn merged(mut nodes: Vec<Node>) -> Set {
    if nodes.len() < 2 {
        return Set { nodes };
    }
    let second = nodes.split_off(nodes.len() / 2);
    merged(nodes).union(&merged(second))
}

fn write(set: &Set, member: bool) -> Map<String, Value> {
    let mut map = Map::with_capacity(set.nodes.len() + usize::from(member));
    if member && !set.is_empty() {
        map.insert(SELF.to_owned(), Value::Object(Map::new()));
    }
    for node in &set.nodes {
        map.insert(
            node.element.encode(),
            Value::Object(write(&node.children, node.member)),
        );
    }
    map
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn fields_round_trip() {
        let fields = json!({
            "f:metadata": {"f:labels": {".": {}, "f:app": {}}},
            "f:spec": {
                "f:containers": {"k:{\"name\":\"a\"}": {".": {}, "f:image": {}}},
                "f:finalizers": {"v:\"x\"": {}},
            },
        });
        let set = Set::from_fields(&fields).unwrap();
        assert_eq!(set.to_fields(), fields);
        assert_eq!(set.to_fields().to_string(), fields.to_string());
        assert_eq!(set.paths().len(), 5);
    }

    #[test]
    fn unknown_keys_are_skipped_and_invalid_keys_reported() {
        let fields = json!({"x:later": {"f:a": {}}, "f:b": {"f:c": {}, ".": {}}});
        assert_eq!(
            Set::from_fields(&fields).unwrap().to_fields(),
            json!({"f:b": {".": {}, "f:c": {}}})
        );
        assert_eq!(Set::from_fields(&json!({})).unwrap(), Set::new());
        assert_eq!(
            Set::from_fields(&json!([])).unwrap_err(),
            FieldsError::NotAnObject("[]".to_owned())
        );
        assert_eq!(
            Set::from_fields(&json!({"f:a": 1})).unwrap_err(),
            FieldsError::NotAnObject("1".to_owned())
        );
        assert!(matches!(
            Set::from_fields(&json!({"nonsense": {}})),
            Err(FieldsError::Element(ElementError::NoColon(_)))
        ));
        let twice = json!({"v:1": {"f:a": {}}, "v:1.0": {"f:b": {}}});
        assert_eq!(Set::from_fields(&twice).unwrap().paths().len(), 2);
    }
}
