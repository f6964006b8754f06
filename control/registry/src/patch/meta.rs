//! The patch strategies of fields.

use skep_schema::{ObjectShape, PatchStrategy, Shape, ShapeId, Shapes};

/// How a patch changes a list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ListStrategy<'a> {
    /// The patch's list replaces the object's list.
    Atomic,
    /// The elements are objects and are merged by a key.
    ByKey(&'a str),
    /// The elements are values, and the patch adds some.
    Set,
}

/// A node in a type's schema. Without a schema, maps are merged and lists are replaced.
#[derive(Clone, Copy)]
pub(super) struct SchemaNode<'a> {
    shapes: &'a Shapes,
    id: Option<ShapeId>,
}

/// How a patch changes a field.
#[derive(Clone, Copy)]
pub(super) struct PatchMeta<'a> {
    /// For lists.
    pub(super) list_strategy: ListStrategy<'a>,
    /// Whether the patch's map replaces the object's map.
    pub(super) replaced: bool,
    /// The schema of the value.
    pub(super) node: SchemaNode<'a>,
}

impl<'a> SchemaNode<'a> {
    pub(super) fn root(shape: &'a ObjectShape) -> Self {
        Self {
            shapes: &shape.shapes,
            id: Some(shape.root),
        }
    }

    fn shape(self) -> Option<&'a Shape> {
        self.id.map(|id| self.shapes.shape(id))
    }

    pub(super) fn field(self, name: &str) -> PatchMeta<'a> {
        let plain = |id| PatchMeta {
            list_strategy: ListStrategy::Atomic,
            replaced: false,
            node: Self { id, ..self },
        };
        let Some(Shape::Map { fields, rest }) = self.shape() else {
            return plain(None);
        };
        let Some(field) = fields.get(name) else {
            return plain(*rest);
        };
        let list_strategy = match (field.patch.strategy, &field.patch.merge_key) {
            (PatchStrategy::Merge, Some(key)) => ListStrategy::ByKey(key),
            (PatchStrategy::Merge, None) => ListStrategy::Set,
            _ => ListStrategy::Atomic,
        };
        PatchMeta {
            list_strategy,
            replaced: field.patch.strategy == PatchStrategy::Replace,
            ..plain(Some(field.shape))
        }
    }

    /// The schema of a list's elements.
    pub(super) fn item(self) -> Self {
        let id = match self.shape() {
            Some(Shape::Keyed { item, .. }) => Some(*item),
            _ => None,
        };
        Self { id, ..self }
    }
}
