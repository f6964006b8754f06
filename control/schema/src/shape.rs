//! Shapes: the parts of schemas that merging needs.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::Value;

/// The index of a shape in its [`Shapes`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ShapeId(pub(crate) u32);

/// How values are merged and owned.
#[derive(Clone, Debug, PartialEq)]
pub enum Shape {
    /// Replaced as a whole: scalars, and atomic lists, maps and structs.
    Leaf,
    /// A struct or map, merged by key. A value of another type is replaced as a whole.
    Map {
        /// The known fields.
        fields: BTreeMap<Box<str>, Field>,
        /// The shape of the values of all other keys, or `None` if there are none. Values without a
        /// schema are maps whose `rest` is their own shape.
        rest: Option<ShapeId>,
    },
    /// A list of unique scalars.
    Set,
    /// A list of objects with unique keys.
    Keyed {
        /// The fields that identify an element.
        keys: Box<[Key]>,
        /// The shape of the elements.
        item: ShapeId,
    },
}

/// A field of a struct.
#[derive(Clone, Debug, PartialEq)]
pub struct Field {
    /// The shape of the field's value.
    pub shape: ShapeId,
    /// How a strategic merge patch changes the field.
    pub patch: Patch,
}

/// A key of a keyed list's elements.
#[derive(Clone, Debug, PartialEq)]
pub struct Key {
    /// The field's name.
    pub name: Box<str>,
    /// The value if an element does not have the field.
    pub default: Option<Value>,
}

/// How a strategic merge patch changes a field, by `x-kubernetes-patch-strategy` and
/// `x-kubernetes-patch-merge-key`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Patch {
    /// The strategy.
    pub strategy: PatchStrategy,
    /// Whether patches list the keys that remain.
    pub retain_keys: bool,
    /// The key by which a list is merged, or `None` for a list of scalars.
    pub merge_key: Option<Box<str>>,
}

/// A patch strategy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PatchStrategy {
    /// Maps are merged, and lists are replaced.
    #[default]
    Default,
    /// Lists are merged, too.
    Merge,
    /// Maps are replaced, too.
    Replace,
}

/// Shapes, which refer to each other by id.
#[derive(Debug)]
pub struct Shapes {
    pub(crate) all: Vec<Shape>,
}

impl Shapes {
    /// The shape with an id.
    #[must_use]
    pub fn shape(&self, id: ShapeId) -> &Shape {
        // An id from another arena gives a wrong shape or a leaf, but no panic.
        self.all.get(id.0 as usize).unwrap_or(&Shape::Leaf)
    }
}

/// The shape of a kind.
#[derive(Clone, Debug)]
pub struct ObjectShape {
    /// All shapes that the kind refers to.
    pub shapes: Arc<Shapes>,
    /// The id of the object's shape.
    pub root: ShapeId,
}

impl ObjectShape {
    /// The shape with an id.
    #[must_use]
    pub fn shape(&self, id: ShapeId) -> &Shape {
        self.shapes.shape(id)
    }

    /// The shape of the object.
    #[must_use]
    pub fn root(&self) -> &Shape {
        self.shapes.shape(self.root)
    }
}
