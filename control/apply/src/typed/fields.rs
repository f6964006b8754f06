//! Finds the fields that a value sets.

use std::collections::BTreeMap;

use serde_json::Value;
use skep_schema::{ObjectShape, Shape, ShapeId, Shapes};

use super::{TypedValue, child, items, typed_value};
use crate::element::Element;
use crate::set::{Node, Set};

/// The set has every leaf, every item of a keyed list and every key of a map. A struct is in the
/// set only if it is empty.
#[must_use]
pub fn fields(shape: &ObjectShape, value: &Value) -> Set {
    found(&shape.shapes, Some(shape.root), value).1
}

/// Whether the value itself is a member, and its children.
fn found(shapes: &Shapes, id: Option<ShapeId>, value: &Value) -> (bool, Set) {
    let leaf = (true, Set::new());
    let Some(shape) = id.map(|id| shapes.shape(id)) else {
        return leaf;
    };
    match typed_value(shape, value) {
        TypedValue::Leaf => leaf,
        TypedValue::Map(None) => (false, Set::new()),
        TypedValue::Map(Some(map)) => {
            let nodes = map.iter().map(|(key, value)| {
                let (id, named) = child(shape, key);
                let (member, children) = found(shapes, id, value);
                let empty =
                    value.is_null() || value.as_object().is_some_and(serde_json::Map::is_empty);
                Node {
                    element: Element::field(key),
                    member: member || empty || !named,
                    children,
                }
            });
            (false, Set::from_nodes(nodes.collect()))
        }
        TypedValue::List(list) => match items(shape, list) {
            None => leaf,
            Some(items) => (false, found_items(shapes, shape, &items)),
        },
    }
}

fn found_items(shapes: &Shapes, shape: &Shape, items: &[(Element, &Value)]) -> Set {
    let mut count: BTreeMap<&Element, usize> = BTreeMap::new();
    for (element, _) in items {
        *count.entry(element).or_default() += 1;
    }
    let mut nodes = Vec::with_capacity(count.len());
    for (element, value) in items {
        let children = match count.get(element) {
            // Items that cannot be distinguished are owned by index only.
            Some(2..) => {
                count.remove(element);
                Set::new()
            }
            Some(_) => found(shapes, super::item_shape(shape), value).1,
            None => continue,
        };
        nodes.push(Node {
            element: element.clone(),
            member: true,
            children,
        });
    }
    Set::from_nodes(nodes)
}
