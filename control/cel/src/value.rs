//! Values of expressions. JSON values are borrowed, together with their schema.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::collections::HashMap;
use std::net::IpAddr;
use std::rc::Rc;

use ipnet::IpNet;
use jiff::SignedDuration;
use jiff::civil::DateTime;
use semver::Version;
use serde_json::Value;
use skep_kubernetes::Quantity;
use skep_schema::Structural;

use crate::access::{Access, Decision};
use crate::object::{OBJECT, PATCH};
use crate::url::Url;
use crate::work::{self, VALUE_BYTES};
use crate::{ANY, format};

#[derive(Clone, Debug)]
pub(super) enum Val<'a> {
    Null,
    Bool(bool),
    Int(i64),
    UInt(u64),
    Double(f64),
    Text(Cow<'a, str>),
    Bytes(Rc<[u8]>),
    /// An object or an array.
    Json(&'a Value, &'a Structural),
    List(Rc<Vec<Val<'a>>>),
    Map(Rc<Vec<(Val<'a>, Val<'a>)>>),
    /// A map of maps in which a missing key has an empty map.
    Domains(Rc<Vec<(Val<'a>, Val<'a>)>>),
    Duration(SignedDuration),
    /// In UTC.
    Time(DateTime),
    Optional(Option<Rc<Val<'a>>>),
    Type(&'static str),
    Quantity(Quantity),
    Ip(IpAddr),
    Cidr(IpNet),
    Url(Rc<Url>),
    Semver(Rc<Version>),
    /// A named string format.
    Format(Rc<str>),
    /// An `Object{…}` or a `JSONPatch{…}` with its type.
    Struct(Rc<str>, Rc<Vec<(String, Val<'a>)>>),
    /// `variables`, whose fields are expressions.
    Variables,
    /// `authorizer`, or a check that it makes.
    Access(Rc<Access>),
    Decision(Rc<Decision>),
}

impl<'a> Val<'a> {
    /// A JSON value with the type that its schema gives.
    pub(super) fn of(value: &'a Value, schema: &'a Structural) -> Self {
        match value {
            Value::Null => Self::Null,
            Value::Bool(value) => Self::Bool(*value),
            Value::Number(number) => match (schema.kind.as_str(), number.as_i64()) {
                ("number", _) => Self::Double(number.as_f64().unwrap_or(f64::NAN)),
                (_, Some(whole)) => Self::Int(whole),
                ("integer", None) => {
                    // The integer has a fraction part of zero.
                    let whole = number.as_f64().unwrap_or(f64::NAN) as i64;
                    Self::Int(whole)
                }
                (_, None) => Self::Double(number.as_f64().unwrap_or(f64::NAN)),
            },
            Value::String(text) => match schema.checks.format.as_str() {
                "" => Self::Text(Cow::Borrowed(text)),
                _ if !work::charge(text.len()) => Self::Null,
                "date-time" => {
                    format::date_time(text).map_or(Self::Text(Cow::Borrowed(text)), Self::Time)
                }
                "date" => format::date(text).map_or(Self::Text(Cow::Borrowed(text)), |date| {
                    Self::Time(date.into())
                }),
                "duration" => crate::text::duration(text)
                    .map_or(Self::Text(Cow::Borrowed(text)), Self::Duration),
                "byte" => crate::text::base64(text)
                    .map_or(Self::Text(Cow::Borrowed(text)), |b| Self::Bytes(b.into())),
                _ => Self::Text(Cow::Borrowed(text)),
            },
            Value::Array(_) | Value::Object(_) => Self::Json(value, schema),
        }
    }

    pub(super) fn text(text: impl Into<String>) -> Self {
        Self::Text(Cow::Owned(text.into()))
    }

    pub(super) fn list(items: Vec<Self>) -> Self {
        Self::List(Rc::new(items))
    }

    pub(super) fn some(value: Self) -> Self {
        Self::Optional(Some(Rc::new(value)))
    }

    /// The type's name in CEL.
    pub(super) fn type_name(&self) -> &'static str {
        match self {
            Self::Null => "null_type",
            Self::Bool(_) => "bool",
            Self::Int(_) => "int",
            Self::UInt(_) => "uint",
            Self::Double(_) => "double",
            Self::Text(_) => "string",
            Self::Bytes(_) => "bytes",
            Self::Json(Value::Array(_), _) | Self::List(_) => "list",
            Self::Json(..) | Self::Map(_) | Self::Domains(_) => "map",
            Self::Duration(_) => "google.protobuf.Duration",
            Self::Time(_) => "google.protobuf.Timestamp",
            Self::Optional(_) => "optional_type",
            Self::Type(_) => "type",
            Self::Quantity(_) => "kubernetes.Quantity",
            Self::Ip(_) => "net.IP",
            Self::Cidr(_) => "net.CIDR",
            Self::Url(_) => "kubernetes.URL",
            Self::Semver(_) => "kubernetes.Semver",
            Self::Format(_) => "kubernetes.NamedFormat",
            Self::Struct(name, _) if &**name == PATCH => PATCH,
            Self::Struct(..) => OBJECT,
            Self::Variables => "kubernetes.variables",
            Self::Access(access) => access.type_name(),
            Self::Decision(_) => "kubernetes.authorization.Decision",
        }
    }

    /// The bytes of text that a clone copies, or that taking it out of an optional value does.
    pub(super) fn owned_bytes(&self) -> usize {
        match self {
            Self::Text(Cow::Owned(text)) => text.len(),
            Self::Optional(Some(value)) => value.owned_bytes(),
            _ => 0,
        }
    }

    /// Whether the value is deeper than this. JSON does not count, since it has its own limit.
    pub(super) fn is_deeper(&self, levels: usize) -> bool {
        let deeper = |inner: &Self| levels == 0 || inner.is_deeper(levels - 1);
        match self {
            _ if !work::charge(VALUE_BYTES / 8) => true,
            Self::List(items) => items.iter().any(deeper),
            Self::Map(entries) => entries
                .iter()
                .any(|(key, value)| deeper(key) || deeper(value)),
            Self::Struct(_, fields) => fields.iter().any(|(_, value)| deeper(value)),
            Self::Optional(Some(value)) => deeper(value),
            _ => false,
        }
    }

    /// Charges for a copy of the value. Returns whether it may be made.
    fn charge(&self) -> bool {
        work::charge(VALUE_BYTES + self.owned_bytes())
    }

    /// The element at an index, if it is a list.
    pub(super) fn item(&self, index: usize) -> Option<Val<'a>> {
        match self {
            Self::List(items) => items.get(index).cloned(),
            Self::Json(Value::Array(items), schema) => {
                let schema: &'a Structural = schema.items.as_deref().unwrap_or(&ANY);
                items.get(index).map(|item| Self::of(item, schema))
            }
            _ => None,
        }
    }

    /// The elements, if it is a list.
    pub(super) fn items(&self) -> Option<Vec<Val<'a>>> {
        match self {
            Self::List(items) => Some(
                items
                    .iter()
                    .take_while(|item| item.charge())
                    .cloned()
                    .collect(),
            ),
            Self::Json(Value::Array(items), schema) => {
                let schema: &'a Structural = schema.items.as_deref().unwrap_or(&ANY);
                Some(
                    items
                        .iter()
                        .map(|item| Self::of(item, schema))
                        .take_while(Self::charge)
                        .collect(),
                )
            }
            _ => None,
        }
    }

    /// The keys and values, if it is a map.
    pub(super) fn entries(&self) -> Option<Vec<(Val<'a>, Val<'a>)>> {
        match self {
            Self::Map(entries) | Self::Domains(entries) => Some(
                entries
                    .iter()
                    .take_while(|(key, value)| key.charge() && value.charge())
                    .cloned()
                    .collect(),
            ),
            Self::Json(Value::Object(fields), schema) => {
                let entry = |(key, value): (&'a String, &'a Value)| {
                    let key_text = match schema.properties.contains_key(key) {
                        true => Cow::Owned(escape(key)),
                        false => Cow::Borrowed(key.as_str()),
                    };
                    (Self::Text(key_text), Self::of(value, child(schema, key)))
                };
                Some(
                    fields
                        .iter()
                        .map(entry)
                        .take_while(|(key, value)| key.charge() && value.charge())
                        .collect(),
                )
            }
            _ => None,
        }
    }

    pub(super) fn len(&self) -> Option<usize> {
        match self {
            Self::Text(text) => work::charge(text.len() / 16).then(|| text.chars().count()),
            Self::Bytes(bytes) => Some(bytes.len()),
            Self::List(items) => Some(items.len()),
            Self::Map(entries) | Self::Domains(entries) => Some(entries.len()),
            Self::Json(Value::Array(items), _) => Some(items.len()),
            Self::Json(Value::Object(fields), _) => Some(fields.len()),
            _ => None,
        }
    }

    /// The value of a field or key, if it exists.
    pub(super) fn field(&self, name: &str) -> Option<Val<'a>> {
        match self {
            Self::Json(Value::Object(fields), schema) => {
                work::charge(name.len());
                let plain = unescape(name);
                let key = if schema.properties.contains_key(&*plain) {
                    &*plain
                } else {
                    name
                };
                fields
                    .get(key)
                    .map(|value| Self::of(value, child(schema, key)))
            }
            Self::Map(_) | Self::Domains(_) => self.key(&Val::text(name)),
            _ => None,
        }
    }

    /// The value of a key, if it exists.
    pub(super) fn key(&self, key: &Val<'_>) -> Option<Val<'a>> {
        match (self, key) {
            (Self::Json(Value::Object(fields), schema), Val::Text(key)) => {
                work::charge(key.len());
                fields
                    .get(&**key)
                    .map(|value| Self::of(value, child(schema, key)))
            }
            (Self::Map(entries) | Self::Domains(entries), key) => entries
                .iter()
                .find(|(other, _)| other.equals(key))
                .map(|(_, value)| value.clone()),
            _ => None,
        }
    }

    pub(super) fn equals(&self, other: &Val<'_>) -> bool {
        use Val::{
            Bool, Bytes, Cidr, Double, Duration, Format, Int, Ip, Null, Optional, Semver, Text,
            Time, Type, UInt, Url,
        };
        match (self, other) {
            _ if !self.charge_comparison(other) => false,
            (Null, Null) => true,
            (Bool(a), Bool(b)) => a == b,
            (Text(a), Text(b)) => a == b,
            (Bytes(a), Bytes(b)) => a == b,
            (Int(_) | UInt(_) | Double(_), Int(_) | UInt(_) | Double(_)) => {
                self.compare(other).is_some_and(Ordering::is_eq)
            }
            (Duration(a), Duration(b)) => a == b,
            (Time(a), Time(b)) => a == b,
            (Type(a), Type(b)) => a == b,
            (Val::Quantity(a), Val::Quantity(b)) => a == b,
            (Ip(a), Ip(b)) => a == b,
            (Cidr(a), Cidr(b)) => a == b,
            (Url(a), Url(b)) => a == b,
            (Semver(a), Semver(b)) => a.cmp_precedence(b).is_eq(),
            (Format(a), Format(b)) => a == b,
            (Optional(a), Optional(b)) => match (a, b) {
                (None, None) => true,
                (Some(a), Some(b)) => a.equals(b),
                _ => false,
            },
            _ => self
                .same_items(other)
                .or_else(|| self.same_entries(other))
                .unwrap_or(false),
        }
    }

    fn charge_comparison(&self, other: &Val<'_>) -> bool {
        let len = match (self, other) {
            (Self::Text(a), Val::Text(b)) => a.len().min(b.len()),
            (Self::Bytes(a), Val::Bytes(b)) => a.len().min(b.len()),
            _ => 0,
        };
        work::charge((VALUE_BYTES + len) / 8)
    }

    fn same_items(&self, other: &Val<'_>) -> Option<bool> {
        if self.type_name() != "list" || other.type_name() != "list" {
            return None;
        }
        if self.len() != other.len() {
            return Some(false);
        }
        let a = self.items()?;
        let b = other.items()?;
        // Sets and keyed lists are equal in any order.
        let unordered = |val: &Val<'_>| match val {
            Val::Json(_, schema) => matches!(schema.list_type.as_deref(), Some("set" | "map")),
            _ => false,
        };
        if unordered(self)
            && unordered(other)
            && let (Val::Json(Value::Array(raw_a), _), Val::Json(Value::Array(raw_b), _)) =
                (self, other)
        {
            // Equal elements are nearly always identical JSON, which avoids the search.
            let twins: HashMap<&Value, &Val<'_>> = raw_b.iter().zip(&b).collect();
            let is_in_b = |(raw, item): (&Value, &Val<'a>)| {
                twins
                    .get(raw)
                    .copied()
                    .into_iter()
                    .chain(&b)
                    .any(|other| item.equals(other))
            };
            return Some(raw_a.iter().zip(&a).all(is_in_b));
        }
        if unordered(self) {
            // The other list may have duplicates.
            let has_all = a
                .iter()
                .all(|item| b.iter().any(|other| item.equals(other)));
            return Some(
                has_all
                    && b.iter()
                        .all(|other| a.iter().any(|item| item.equals(other))),
            );
        }
        Some(a.iter().zip(&b).all(|(a, b)| a.equals(b)))
    }

    fn same_entries(&self, other: &Val<'_>) -> Option<bool> {
        if self.type_name() != "map" || other.type_name() != "map" {
            return None;
        }
        let same = |(key, value): &(Val<'a>, Val<'a>)| {
            let found = match (key, other) {
                (Val::Text(key), Val::Json(..)) => other.field(key),
                _ => other.key(key),
            };
            found.is_some_and(|found| value.equals(&found))
        };
        Some(self.len() == other.len() && self.entries()?.iter().all(same))
    }

    /// The order of two values, if their types have one.
    pub(super) fn compare(&self, other: &Val<'_>) -> Option<Ordering> {
        use Val::{Bool, Bytes, Double, Duration, Int, Text, Time, UInt};
        self.charge_comparison(other);
        // Large integers lose precision when they are compared with doubles.
        match (self, other) {
            (Bool(a), Bool(b)) => Some(a.cmp(b)),
            (Int(a), Int(b)) => Some(a.cmp(b)),
            (UInt(a), UInt(b)) => Some(a.cmp(b)),
            (Int(a), UInt(b)) => Some(i128::from(*a).cmp(&i128::from(*b))),
            (UInt(a), Int(b)) => Some(i128::from(*a).cmp(&i128::from(*b))),
            (Double(a), Double(b)) => a.partial_cmp(b),
            (Int(a), Double(b)) => (*a as f64).partial_cmp(b),
            (Double(a), Int(b)) => a.partial_cmp(&(*b as f64)),
            (UInt(a), Double(b)) => (*a as f64).partial_cmp(b),
            (Double(a), UInt(b)) => a.partial_cmp(&(*b as f64)),
            (Text(a), Text(b)) => Some(a.cmp(b)),
            (Bytes(a), Bytes(b)) => Some(a.cmp(b)),
            (Duration(a), Duration(b)) => Some(a.cmp(b)),
            (Time(a), Time(b)) => Some(a.cmp(b)),
            _ => None,
        }
    }
}

fn child<'a>(schema: &'a Structural, key: &str) -> &'a Structural {
    schema.child(key).0.unwrap_or(&ANY)
}

/// Reserved words of CEL.
const RESERVED: [&str; 21] = [
    "true",
    "false",
    "null",
    "in",
    "as",
    "break",
    "const",
    "continue",
    "else",
    "for",
    "function",
    "if",
    "import",
    "let",
    "loop",
    "package",
    "namespace",
    "return",
    "var",
    "void",
    "while",
];

/// The name of a property in an expression.
pub(super) fn escape(name: &str) -> String {
    if RESERVED.contains(&name) {
        return format!("__{name}__");
    }
    name.replace("__", "__underscores__")
        .replace('.', "__dot__")
        .replace('-', "__dash__")
        .replace('/', "__slash__")
}

/// The property that a name in an expression stands for.
pub(super) fn unescape(name: &str) -> Cow<'_, str> {
    if !name.contains("__") {
        return Cow::Borrowed(name);
    }
    if let Some(word) = name
        .strip_prefix("__")
        .and_then(|rest| rest.strip_suffix("__"))
        && RESERVED.contains(&word)
    {
        return Cow::Owned(word.to_owned());
    }
    let plain = name
        .replace("__dot__", ".")
        .replace("__dash__", "-")
        .replace("__slash__", "/");
    Cow::Owned(plain.replace("__underscores__", "__"))
}
