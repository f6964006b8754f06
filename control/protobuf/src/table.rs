//! The table of messages.

use std::collections::HashMap;
use std::sync::LazyLock;

static BUILTIN: LazyLock<Table> = LazyLock::new(|| {
    Table::parse(include_str!("fields.tsv")).expect("a test parses the embedded table")
});

/// This kind exists in every group and version.
const DELETE_OPTIONS: &str = "DeleteOptions";

const META: &str = "meta.k8s.io/v1";

/// The types in which `k8s-openapi` cannot decode a time that is null.
const REQUIRED_TIMES: [&str; 2] = ["meta.k8s.io/v1.Condition", "events.k8s.io/v1.EventSeries"];

/// The index of a message in the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Message(usize);

/// The type of a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Type {
    String,
    Int,
    Bool,
    Double,
    Bytes,
    Time,
    MicroTime,
    Quantity,
    IntOrString,
    /// JSON in a message of its own: `RawExtension` and `FieldsV1`.
    Json,
    Message(Message),
}

/// The shape of a field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Shape {
    One,
    List,
    /// A map with string keys.
    Map,
    /// A map of lists, each of which is a message.
    Lists,
    /// A list in a message of its own.
    Items,
    /// A message whose fields are in the parent.
    Inline,
}

/// What JSON has for a field that is not set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Unset {
    Absent,
    Null,
    /// The zero value of its type.
    Zero,
}

#[derive(Clone, Debug)]
pub(crate) struct Field {
    /// The name in JSON.
    pub name: String,
    pub number: u32,
    pub shape: Shape,
    pub of: Type,
    /// Whether JSON leaves out a zero.
    pub omit_zero: bool,
    pub unset: Unset,
}

/// The fields of a message whose JSON is the value of the one that is set, instead of an object.
#[derive(Clone, Copy)]
pub(crate) struct Union<'a> {
    /// In JSON an object.
    pub message: &'a Field,
    /// In JSON a list or a boolean.
    pub other: &'a Field,
}

/// A field as it appears in JSON.
#[derive(Debug)]
pub(crate) struct Named {
    /// The numbers of the inlined messages that contain the field, from the outside in.
    pub within: Vec<u32>,
    pub field: Field,
}

#[derive(Debug, Default)]
struct Fields {
    /// By number.
    fields: Vec<Field>,
    /// All fields of the JSON object, sorted by name. This is the order in which objects are
    /// encoded.
    named: Vec<Named>,
    /// Whether it is a [`Union`].
    union: bool,
    /// Whether it is one of [`REQUIRED_TIMES`].
    requires_times: bool,
}

#[derive(Debug)]
pub(crate) struct Table {
    messages: Vec<Fields>,
    kinds: HashMap<String, Message>,
}

impl Table {
    /// The table of the built-in kinds.
    pub(crate) fn builtin() -> &'static Self {
        &BUILTIN
    }

    /// Parses the format that the crate's documentation describes. An error names the line.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let names = text
            .lines()
            .filter(|line| !line.starts_with('\t'))
            .filter_map(|line| line.split('\t').next());
        let messages: HashMap<&str, Message> = names
            .enumerate()
            .map(|(i, name)| (name, Message(i)))
            .collect();
        let mut table = Self {
            messages: Vec::with_capacity(messages.len()),
            kinds: HashMap::new(),
        };
        for line in text.lines() {
            let wrong = |what: &str| format!("{what}: {line:?}");
            if let Some(line) = line.strip_prefix('\t') {
                let field = field(line, &messages).ok_or_else(|| wrong("not a field"))?;
                table
                    .messages
                    .last_mut()
                    .ok_or_else(|| wrong("field outside a message"))?
                    .fields
                    .push(field);
                continue;
            }
            let (name, kind) = line.split_once('\t').unwrap_or((line, ""));
            let message = Message(table.messages.len());
            if messages.get(name) != Some(&message) {
                return Err(wrong("duplicate message"));
            }
            match kind {
                "" | "union" => {}
                "kind" => drop(table.kinds.insert(name.to_owned(), message)),
                _ => return Err(wrong("not a message")),
            }
            table.messages.push(Fields {
                union: kind == "union",
                requires_times: REQUIRED_TIMES.contains(&name),
                ..Fields::default()
            });
        }
        if let Some(&meta) = messages.get(&*format!("{META}.ListMeta")) {
            table.add_lists(meta);
        }
        for message in 0..table.messages.len() {
            let mut named = Vec::new();
            table.name(Message(message), &[], &mut named);
            named.sort_by(|a, b| a.field.name.cmp(&b.field.name));
            if let Some(fields) = table.messages.get_mut(message) {
                fields.named = named;
            }
        }
        Ok(table)
    }

    /// Adds the kind `FooList` for each kind `Foo` that has metadata.
    fn add_lists(&mut self, meta: Message) {
        let field = |name: &str, number, shape, of| Field {
            name: name.to_owned(),
            number,
            shape,
            of,
            omit_zero: false,
            unset: Unset::Absent,
        };
        for (name, kind) in self.kinds.clone() {
            if self
                .field(kind, 1)
                .is_some_and(|first| first.name == "metadata")
            {
                let of = [
                    (1, "metadata", Shape::One, meta),
                    (2, "items", Shape::List, kind),
                ];
                let fields = of
                    .map(|(number, name, shape, of)| field(name, number, shape, Type::Message(of)))
                    .into();
                self.kinds
                    .entry(format!("{name}List"))
                    .or_insert(Message(self.messages.len()));
                self.messages.push(Fields {
                    fields,
                    ..Fields::default()
                });
            }
        }
    }

    fn name(&self, message: Message, within: &[u32], into: &mut Vec<Named>) {
        for field in self
            .messages
            .get(message.0)
            .into_iter()
            .flat_map(|message| &message.fields)
        {
            match field.of {
                Type::Message(inner) if field.shape == Shape::Inline => {
                    self.name(inner, &[within, &[field.number]].concat(), into);
                }
                _ => into.push(Named {
                    within: within.to_vec(),
                    field: field.clone(),
                }),
            }
        }
    }

    pub(crate) fn kind(&self, api_version: &str, kind: &str) -> Option<Message> {
        let version = if kind == DELETE_OPTIONS {
            META
        } else {
            api_version
        };
        self.kinds.get(&format!("{version}.{kind}")).copied()
    }

    pub(crate) fn field(&self, message: Message, number: u32) -> Option<&Field> {
        self.messages
            .get(message.0)?
            .fields
            .iter()
            .find(|field| field.number == number)
    }

    /// All fields of the JSON object, sorted by name.
    pub(crate) fn named(&self, message: Message) -> &[Named] {
        self.messages
            .get(message.0)
            .map_or(&[], |message| &message.named)
    }

    pub(crate) fn requires_times(&self, message: Message) -> bool {
        self.messages
            .get(message.0)
            .is_some_and(|message| message.requires_times)
    }

    pub(crate) fn union(&self, of: Type) -> Option<Union<'_>> {
        let Type::Message(message) = of else {
            return None;
        };
        match self.messages.get(message.0)? {
            Fields {
                union: true,
                fields,
                ..
            } => match &fields[..] {
                [other @ Field { of: Type::Bool, .. }, message] | [message, other] => {
                    Some(Union { message, other })
                }
                _ => None,
            },
            _ => None,
        }
    }
}

fn field(line: &str, messages: &HashMap<&str, Message>) -> Option<Field> {
    let mut columns = line.split('\t');
    let name = columns.next()?.to_owned();
    let number = columns.next()?.parse().ok()?;
    let shape = match columns.next()? {
        "one" => Shape::One,
        "list" => Shape::List,
        "map" => Shape::Map,
        "lists" => Shape::Lists,
        "items" => Shape::Items,
        "inline" => Shape::Inline,
        _ => return None,
    };
    let of = match columns.next()? {
        "string" => Type::String,
        "int" => Type::Int,
        "bool" => Type::Bool,
        "double" => Type::Double,
        "bytes" => Type::Bytes,
        "time" => Type::Time,
        "microtime" => Type::MicroTime,
        "quantity" => Type::Quantity,
        "intstr" => Type::IntOrString,
        "json" => Type::Json,
        message => Type::Message(*messages.get(message)?),
    };
    let (omit_zero, unset) = match columns.next() {
        None => (false, Unset::Absent),
        Some("omitzero") => (true, Unset::Absent),
        Some("null") => (false, Unset::Null),
        Some("zero") => (false, Unset::Zero),
        Some(_) => return None,
    };
    columns.next().is_none().then_some(Field {
        name,
        number,
        shape,
        of,
        omit_zero,
        unset,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_embedded_table_parses() {
        let table = Table::parse(include_str!("fields.tsv")).unwrap();
        for Fields { fields, .. } in &table.messages {
            let mut numbers: Vec<u32> = fields.iter().map(|field| field.number).collect();
            numbers.dedup();
            assert!(
                numbers.len() == fields.len() && numbers.is_sorted(),
                "{fields:?}"
            );
        }
        assert!(table.kinds.len() > 40);
    }

    #[test]
    fn kinds_are_found_by_version_and_meta_kinds_by_any_version() {
        let table = Table::builtin();
        assert!(table.kind("apps/v1", "Deployment").is_some());
        assert!(table.kind("v1", "Deployment").is_none());
        assert!(table.kind("v1", "PodSpec").is_none(), "not a kind");
        assert!(table.kind("apps/v1", "DeleteOptions").is_some());
    }

    #[test]
    fn errors_name_the_line() {
        for (text, expected) in [
            ("\ta\t1\tone\tint", "field outside a message"),
            ("v1.A\n\ta\t1\tone\tv1.B", "not a field"),
            ("v1.A\nv1.A", "duplicate message"),
            ("v1.A\n\ta\tx\tone\tint", "not a field"),
            ("v1.A\tbody", "not a message"),
        ] {
            let error = Table::parse(text).map(drop).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
