//! The zero values that an object loses when Kubernetes stores it, or a Go client reads it.

use serde_json::Value;

use crate::decode::is_zero;
use crate::table::{Shape, Table, Type};

/// The location of a value in the JSON of a built-in kind.
#[derive(Clone, Copy, Debug)]
pub struct Place {
    shape: Shape,
    of: Type,
    omit_zero: bool,
    /// Whether this is a whole object.
    is_root: bool,
    /// Whether the object's group rounds its lists of resources.
    rounds_resources: bool,
    /// The field that is kept as written.
    spared: Option<&'static str>,
}

impl Place {
    /// The place of a whole object. `None` if the kind is not built in.
    #[must_use]
    pub fn root(api_version: &str, kind: &str) -> Option<Self> {
        let message = Table::builtin().kind(api_version, kind)?;
        Some(Self {
            shape: Shape::One,
            of: Type::Message(message),
            omit_zero: false,
            is_root: true,
            rounds_resources: !matches!(api_version, "resource.k8s.io/v1" | "node.k8s.io/v1"),
            spared: None,
        })
    }

    /// The place of a single value below this one.
    fn one(self, of: Type) -> Self {
        Self {
            shape: Shape::One,
            of,
            omit_zero: false,
            is_root: false,
            spared: None,
            ..self
        }
    }

    /// The place of a field of this message, or of an entry of this map.
    #[must_use]
    pub fn field(self, name: &str) -> Option<Self> {
        let table = Table::builtin();
        match (self.shape, self.of) {
            _ if self.spared == Some(name) => None,
            (Shape::Map, of) => Some(self.one(of)),
            (Shape::One, Type::Message(message)) if table.union(self.of).is_none() => {
                let named = table.named(message);
                let field = &named
                    .get(
                        named
                            .binary_search_by(|named| named.field.name.as_str().cmp(name))
                            .ok()?,
                    )?
                    .field;
                // An empty list resets field ownership, while an absent one keeps it.
                let spared = (self.is_root && name == "metadata").then_some("managedFields");
                Some(Self {
                    shape: field.shape,
                    omit_zero: field.omit_zero,
                    spared,
                    ..self.one(field.of)
                })
            }
            _ => None,
        }
    }

    /// The place of this list's items.
    #[must_use]
    pub fn item(self) -> Option<Self> {
        (self.shape == Shape::List).then(|| self.one(self.of))
    }

    /// Whether `false`, `0`, `""`, `[]` or `{}` is the same here as no value.
    #[must_use]
    pub fn omits_zero(self) -> bool {
        self.omit_zero || matches!(self.shape, Shape::List | Shape::Map | Shape::Lists)
    }

    /// Whether this is a `ResourceList`, whose quantities are rounded up to thousandths.
    #[must_use]
    pub fn rounds_quantities(self) -> bool {
        self.rounds_resources && self.shape == Shape::Map && self.of == Type::Quantity
    }

    /// Removes all such zeros from the value at this place.
    pub fn prune(self, value: &mut Value) {
        match (value, self.item()) {
            (Value::Array(items), Some(place)) => {
                items.iter_mut().for_each(|item| place.prune(item));
            }
            (Value::Object(fields), _) => fields.retain(|name, value| {
                let Some(place) = self.field(name) else {
                    return true;
                };
                place.prune(value);
                let is_empty = match value {
                    Value::Array(items) => items.is_empty(),
                    Value::Object(fields) => fields.is_empty(),
                    scalar => is_zero(scalar),
                };
                !(is_empty && place.omits_zero())
            }),
            _ => {}
        }
    }
}
