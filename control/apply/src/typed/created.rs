//! Finds the fields that a new object sets, from its JSON text.

use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::Value;
use skep_schema::{Key, ObjectShape, Shape, ShapeId, Shapes};

use super::{child, item_element, item_shape};
use crate::element::{Element, Scalar};
use crate::set::{Node, Set};

/// Structs that every built-in object has, and lists that exist whenever the struct does. No
/// manager sets them.
const ALWAYS: &[&str] = &[
    "metadata",
    "spec",
    "status",
    "template",
    "strategy",
    "updateStrategy",
    "jobTemplate",
];
const ALWAYS_LISTS: &[&str] = &["containers"];

/// Returns the same set as `added` from [`compare`](super::compare) with no old object. `built_in`
/// says whether the kind has structs that are always present. Invalid JSON sets nothing.
#[must_use]
pub fn created(shape: &ObjectShape, json: &[u8], built_in: bool) -> Set {
    let root = ValueSeed {
        shapes: &shape.shapes,
        id: Some(shape.root),
        keys: &[],
        always: built_in,
    };
    let found = root.deserialize(&mut serde_json::Deserializer::from_slice(json));
    found
        .map(|found| Set::from_nodes(found.nodes))
        .unwrap_or_default()
}

/// The seed for deserializing a value.
#[derive(Clone, Copy)]
struct ValueSeed<'a> {
    shapes: &'a Shapes,
    id: Option<ShapeId>,
    /// The keys that identify the value if it is a list item.
    keys: &'a [Key],
    always: bool,
}

/// A value, as deep as its shape goes.
#[derive(Default)]
struct Visited {
    kind: ValueKind,
    nodes: Vec<Node>,
    /// The requested keys that the value has.
    keys: Vec<(Box<str>, Scalar)>,
}

#[derive(Default, PartialEq, Eq)]
enum ValueKind {
    /// An atomic value.
    #[default]
    Leaf,
    Map,
    List,
}

impl<'a> ValueSeed<'a> {
    fn shape(self) -> &'a Shape {
        self.id.map_or(&Shape::Leaf, |id| self.shapes.shape(id))
    }

    /// Visits a field.
    fn field<'de, A: MapAccess<'de>>(
        self,
        name: Box<str>,
        map: &mut A,
        found: &mut Visited,
    ) -> Result<Node, A::Error> {
        if self.keys.iter().any(|key| key.name == name) {
            let value: Value = map.next_value()?;
            found.keys.push((name.clone(), Scalar(value)));
            return Ok(Node {
                element: Element::Field(name),
                member: true,
                children: Set::new(),
            });
        }
        let id = child(self.shape(), &name).0;
        let always = self.always && ALWAYS.contains(&&*name);
        let below = map.next_value_seed(ValueSeed {
            id,
            keys: &[],
            always,
            ..self
        })?;
        let given = (always && below.kind == ValueKind::Map)
            || (self.always && ALWAYS_LISTS.contains(&&*name) && below.kind == ValueKind::List);
        Ok(Node {
            element: Element::Field(name),
            member: !given,
            children: Set::from_nodes(below.nodes),
        })
    }

    /// The element of a list item, if it has one.
    fn element(keys: &[Key], mut item: Visited) -> Option<(Element, Set)> {
        for key in keys {
            if let Some(default) = &key.default
                && item.keys.iter().all(|(name, _)| *name != key.name)
            {
                item.keys.push((key.name.clone(), Scalar(default.clone())));
            }
        }
        let known = item.kind == ValueKind::Map && (keys.is_empty() || !item.keys.is_empty());
        known.then(|| (Element::key(item.keys), Set::from_nodes(item.nodes)))
    }
}

impl<'de> DeserializeSeed<'de> for ValueSeed<'_> {
    type Value = Visited;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Visited, D::Error> {
        if matches!(self.shape(), Shape::Leaf) && self.keys.is_empty() {
            return deserializer
                .deserialize_ignored_any(IgnoredAny)
                .map(|_| Visited::default());
        }
        deserializer.deserialize_any(self)
    }
}

macro_rules! leaf {
    ($($method:ident($($argument:ty)?);)+) => {
        $(fn $method<E>(self, $(_: $argument)?) -> Result<Visited, E> {
            Ok(Visited::default())
        })+
    };
}

impl<'de> Visitor<'de> for ValueSeed<'_> {
    type Value = Visited;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any JSON value")
    }

    leaf! {
        visit_unit();
        visit_bool(bool);
        visit_i64(i64);
        visit_u64(u64);
        visit_f64(f64);
        visit_str(&str);
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Visited, A::Error> {
        let within = matches!(self.shape(), Shape::Map { .. });
        if !within && self.keys.is_empty() {
            while map.next_entry::<IgnoredAny, IgnoredAny>()?.is_some() {}
            return Ok(Visited::default());
        }
        let mut found = Visited {
            kind: ValueKind::Map,
            ..Visited::default()
        };
        while let Some(name) = map.next_key::<Box<str>>()? {
            let node = self.field(name, &mut map, &mut found)?;
            // Atomic items may still have keys.
            if within {
                found.nodes.push(node);
            }
        }
        Ok(found)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Visited, A::Error> {
        let shape = self.shape();
        // Without the items that cannot be distinguished.
        let mut nodes = Vec::new();
        let mut len = 0;
        let mut add = |item: Option<(Element, Set)>| {
            len += 1;
            nodes.extend(item.map(|(element, children)| Node {
                element,
                member: true,
                children,
            }));
        };
        match shape {
            Shape::Leaf | Shape::Map { .. } => while seq.next_element::<IgnoredAny>()?.is_some() {},
            Shape::Set => {
                while let Some(item) = seq.next_element::<Value>()? {
                    add(item_element(shape, &item)
                        .ok()
                        .map(|element| (element, Set::new())));
                }
            }
            Shape::Keyed { keys, .. } => {
                let at = ValueSeed {
                    id: item_shape(shape),
                    keys,
                    always: false,
                    ..self
                };
                while let Some(item) = seq.next_element_seed(at)? {
                    add(Self::element(keys, item));
                }
            }
        }
        if len == 0 || nodes.len() < len {
            return Ok(Visited::default());
        }
        nodes.sort_by(|a, b| a.element.cmp(&b.element));
        // Items that cannot be distinguished are owned by index only.
        nodes.dedup_by(|next, first| {
            let alike = next.element == first.element;
            if alike {
                first.children = Set::new();
            }
            alike
        });
        Ok(Visited {
            kind: ValueKind::List,
            nodes,
            ..Visited::default()
        })
    }
}
