//! Compares two values of the same shape.

use std::collections::BTreeMap;

use serde_json::Value;
use skep_schema::{ObjectShape, Shape, ShapeId, Shapes};

use super::{TypedValue, child, is_empty, item_shape, items, typed_value};
use crate::element::Element;
use crate::set::{Node, Set};

/// The fields that differ. Usually a path is in only one of the sets. The exception is an index
/// whose items could not be distinguished before and now can: it is both removed and added.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changes {
    /// Only in the old value.
    pub removed: Set,
    /// In both values, with different contents.
    pub modified: Set,
    /// Only in the new value.
    pub added: Set,
}

impl Changes {
    /// Whether the values are equal.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.removed.is_empty() && self.modified.is_empty() && self.added.is_empty()
    }

    /// Removes the paths in `ignored` and everything below them.
    #[must_use]
    pub fn without(mut self, ignored: &Set) -> Self {
        [&mut self.removed, &mut self.modified, &mut self.added]
            .into_iter()
            .for_each(|set| set.prune(ignored));
        self
    }
}

/// The changes from `old` to `new`.
#[must_use]
pub fn compare(shape: &ObjectShape, old: &Value, new: &Value) -> Changes {
    let at = differ(&shape.shapes, Some(shape.root), Some(old), Some(new));
    Changes {
        removed: at.removed.build(),
        modified: at.modified.build(),
        added: at.added.build(),
    }
}

/// The changes at an element and below it.
#[derive(Default)]
struct Difference {
    removed: SetBuilder,
    modified: SetBuilder,
    added: SetBuilder,
}

/// One set of [`Changes`] at an element and below it.
#[derive(Default)]
struct SetBuilder {
    /// Whether the element itself is in the set.
    member: bool,
    nodes: Vec<Node>,
}

impl SetBuilder {
    fn build(self) -> Set {
        Set::from_nodes(self.nodes)
    }

    fn push(&mut self, element: &impl Fn() -> Element, below: Self) {
        if below.member || !below.nodes.is_empty() {
            self.nodes.push(Node {
                element: element(),
                member: below.member,
                children: below.build(),
            });
        }
    }
}

impl Difference {
    /// Atomic values.
    fn leaf(old: Option<&Value>, new: Option<&Value>) -> Self {
        let mut difference = Self::default();
        match (old, new) {
            (None, _) => difference.added.member = true,
            (_, None) => difference.removed.member = true,
            (Some(old), Some(new)) => difference.modified.member = old != new,
        }
        difference
    }

    /// A container replaced a leaf, or a leaf replaced a container. The element is reported as
    /// modified, not as removed and added.
    fn replaced(mut self) -> Self {
        (self.added.member, self.removed.member, self.modified.member) = (false, false, true);
        self
    }

    /// Adds the changes at and below an element. `element` is called only if there are any.
    fn push(&mut self, element: impl Fn() -> Element, below: Self) {
        self.removed.push(&element, below.removed);
        self.modified.push(&element, below.modified);
        self.added.push(&element, below.added);
    }
}

/// At least one of the values exists.
fn differ(
    shapes: &Shapes,
    id: Option<ShapeId>,
    old: Option<&Value>,
    new: Option<&Value>,
) -> Difference {
    let shape = id.map_or(&Shape::Leaf, |id| shapes.shape(id));
    if old.is_none_or(is_empty) && new.is_none_or(is_empty) {
        return Difference::leaf(old, new);
    }
    let mut difference = match (
        old.map(|old| typed_value(shape, old)),
        new.map(|new| typed_value(shape, new)),
    ) {
        (Some(TypedValue::Leaf), Some(TypedValue::Leaf) | None)
        | (None, Some(TypedValue::Leaf)) => {
            return Difference::leaf(old, new);
        }
        (Some(TypedValue::Leaf), _) => return differ(shapes, id, None, new).replaced(),
        (_, Some(TypedValue::Leaf)) => return differ(shapes, id, old, None).replaced(),
        (Some(TypedValue::List(_)), _) | (_, Some(TypedValue::List(_))) => {
            if old == new {
                return Difference::default();
            }
            match (items(shape, list(old)), items(shape, list(new))) {
                (Some(a), Some(b)) => differ_in_items(shapes, item_shape(shape), a, b),
                _ => return Difference::leaf(old, new),
            }
        }
        _ => differ_in_fields(shapes, shape, old, new),
    };
    difference.added.member |= old.is_none();
    difference.removed.member |= new.is_none();
    difference
}

fn differ_in_fields(
    shapes: &Shapes,
    shape: &Shape,
    old: Option<&Value>,
    new: Option<&Value>,
) -> Difference {
    let old = old.and_then(Value::as_object);
    let new = new.and_then(Value::as_object);
    let mut difference = Difference::default();
    let mut field = |key: &str, old, new| {
        let below = differ(shapes, child(shape, key).0, old, new);
        difference.push(|| Element::field(key), below);
    };
    for (key, old) in old.into_iter().flatten() {
        field(key, Some(old), new.and_then(|new| new.get(key)));
    }
    for (key, new) in new.into_iter().flatten() {
        if old.is_none_or(|old| !old.contains_key(key)) {
            field(key, None, Some(new));
        }
    }
    difference
}

fn differ_in_items(
    shapes: &Shapes,
    id: Option<ShapeId>,
    old: Vec<(Element, &Value)>,
    new: Vec<(Element, &Value)>,
) -> Difference {
    let mut all: BTreeMap<Element, (Vec<&Value>, Vec<&Value>)> = BTreeMap::new();
    for (element, item) in old {
        all.entry(element).or_default().0.push(item);
    }
    for (element, item) in new {
        all.entry(element).or_default().1.push(item);
    }
    let mut difference = Difference::default();
    for (element, (old, new)) in &all {
        let below = match (old.as_slice(), new.as_slice()) {
            ([] | [_], [] | [_]) => differ(shapes, id, old.first().copied(), new.first().copied()),
            ([_, _, ..], [_, _, ..]) => {
                let mut below = Difference::default();
                below.modified.member = old != new;
                below
            }
            // Items that could not be distinguished were owned by index only.
            ([_, _, ..], new) => {
                let mut below = match new {
                    [new] => differ(shapes, id, None, Some(new)),
                    _ => Difference::default(),
                };
                below.removed.member = true;
                below
            }
            (old, _) => {
                let mut below = match old {
                    [old] => differ(shapes, id, Some(old), None),
                    _ => Difference::default(),
                };
                below.added.member = true;
                below
            }
        };
        difference.push(|| element.clone(), below);
    }
    difference
}

fn list(value: Option<&Value>) -> &[Value] {
    value.and_then(Value::as_array).map_or(&[], Vec::as_slice)
}
