//! Paths to fields, and a list of the errors found there.

use std::collections::HashSet;
use std::fmt;
use std::hash::Hash;

use serde::Serialize;
use serde_json::Value;
pub(crate) use skep_kubernetes::poddefaults::default_text;

use crate::strategy::{FieldError, FieldErrorKind};

/// A path such as `spec.containers[0].name`. A linked list on the stack: nothing is allocated until
/// an error is written.
#[derive(Clone, Copy)]
pub struct Path<'a> {
    parent: Option<&'a Path<'a>>,
    segment: Segment<'a>,
}

#[derive(Clone, Copy)]
enum Segment<'a> {
    Name(&'a str),
    Index(usize),
    Key(&'a str),
}

impl<'a> Path<'a> {
    /// The path of a top-level field; `name` may have several segments (`spec.template`).
    #[must_use]
    pub const fn root(name: &'a str) -> Self {
        Self {
            parent: None,
            segment: Segment::Name(name),
        }
    }

    /// A field below this one; `name` may have several segments.
    #[must_use]
    pub const fn child(&'a self, name: &'a str) -> Self {
        Self {
            parent: Some(self),
            segment: Segment::Name(name),
        }
    }

    /// An element of the list at this path.
    #[must_use]
    pub const fn index(&'a self, index: usize) -> Self {
        Self {
            parent: Some(self),
            segment: Segment::Index(index),
        }
    }

    /// A key of the map at this path.
    #[must_use]
    pub const fn key(&'a self, key: &'a str) -> Self {
        Self {
            parent: Some(self),
            segment: Segment::Key(key),
        }
    }
}

impl fmt::Display for Path<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(parent) = self.parent {
            parent.fmt(f)?;
        }
        match self.segment {
            Segment::Name(name) if self.parent.is_some() => write!(f, ".{name}"),
            Segment::Name(name) => f.write_str(name),
            Segment::Index(index) => write!(f, "[{index}]"),
            Segment::Key(key) => write!(f, "[{key}]"),
        }
    }
}

/// How many validation errors of an object are reported. Further errors are left out.
#[doc(alias = "limit")]
pub const FIELD_ERRORS_MAX: usize = 256;

/// The length of a validation error's message, and of its field's path. The middle of a longer one
/// is left out.
#[doc(alias = "limit")]
const MESSAGE_BYTES_MAX: usize = 16 << 10;

/// The errors found so far, with the messages of Kubernetes' `field.Error`.
#[derive(Debug, Default)]
pub struct Errors {
    kept: Vec<FieldError>,
    /// Includes dropped errors.
    count: usize,
}

impl Errors {
    /// An empty list.
    #[must_use]
    pub const fn new() -> Self {
        Self {
            kept: Vec::new(),
            count: 0,
        }
    }

    /// The errors that `validate` adds to an empty list.
    pub(crate) fn of(validate: impl FnOnce(&mut Self)) -> Vec<FieldError> {
        let mut errors = Self::new();
        validate(&mut errors);
        errors.kept
    }

    /// The errors.
    #[must_use]
    pub fn into_vec(self) -> Vec<FieldError> {
        self.kept
    }

    /// Whether there are no errors.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// The number of errors.
    #[must_use]
    pub fn len(&self) -> usize {
        self.count
    }

    /// Adds errors found elsewhere.
    pub fn extend(&mut self, errors: Vec<FieldError>) {
        errors.into_iter().for_each(|error| self.add(error));
    }

    /// Adds an error found elsewhere.
    pub fn add(
        &mut self,
        FieldError {
            kind,
            field,
            message,
        }: FieldError,
    ) {
        if !self.is_full() {
            self.kept.push(FieldError {
                kind,
                field: abridged(field),
                message: abridged(message),
            });
        }
        self.count += 1;
    }

    /// Whether further errors are only counted.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.kept.len() >= FIELD_ERRORS_MAX
    }

    /// Adds an error: a required field is not set.
    pub fn required(&mut self, path: &Path<'_>, detail: &str) {
        self.push(FieldErrorKind::Required, path, "Required value", detail);
    }

    /// Adds an error if a required string is empty.
    pub fn not_empty(&mut self, path: &Path<'_>, value: &str) {
        if value.is_empty() {
            self.required(path, "");
        }
    }

    /// Adds an error if a name is empty, and otherwise one for each message of its rule.
    pub fn required_name(&mut self, path: &Path<'_>, name: &str, rule: fn(&str) -> Vec<String>) {
        match name {
            "" => self.required(path, ""),
            name => self.invalid_each(path, name, rule(name)),
        }
    }

    /// Like [`Errors::required_name`], for a name that may be absent or empty.
    pub fn optional_name(
        &mut self,
        path: &Path<'_>,
        name: Option<&str>,
        rule: fn(&str) -> Vec<String>,
    ) {
        if let Some(name) = name.filter(|name| !name.is_empty()) {
            self.invalid_each(path, name, rule(name));
        }
    }

    /// Adds an error if the number is not that of a port.
    pub(crate) fn port_number(&mut self, path: &Path<'_>, number: i32) {
        if let Some(detail) = crate::names::port_number(number) {
            self.invalid(path, number, detail);
        }
    }

    /// Adds an error: a field may not be set, or not to this value.
    pub fn forbidden(&mut self, path: &Path<'_>, detail: &str) {
        self.push(FieldErrorKind::Forbidden, path, "Forbidden", detail);
    }

    /// Adds an error: a value is malformed.
    pub fn invalid(&mut self, path: &Path<'_>, value: impl Into<Value>, detail: &str) {
        let body = format!("Invalid value: {}", value.into());
        self.push(FieldErrorKind::Invalid, path, &body, detail);
    }

    /// Adds an error: parts of the value contradict each other. The message does not repeat it.
    pub fn inconsistent(&mut self, path: &Path<'_>, detail: &str) {
        self.push(FieldErrorKind::Invalid, path, "Invalid value", detail);
    }

    /// Adds an error for each message of a name or value rule.
    pub fn invalid_each(&mut self, path: &Path<'_>, value: &str, details: Vec<String>) {
        for detail in details {
            self.invalid(path, value, &detail);
        }
    }

    /// An invalid annotation of Skep's load balancing.
    pub(crate) fn invalid_annotation(&mut self, invalid: &skep_balancing::Invalid) {
        let metadata = Path::root("metadata");
        self.invalid(
            &metadata.child("annotations").key(invalid.annotation),
            invalid.value.as_str(),
            &invalid.detail,
        );
    }

    /// Adds an error: the value is not one of the supported ones.
    pub fn not_supported(&mut self, path: &Path<'_>, value: impl Into<Value>, supported: &[&str]) {
        let quoted: Vec<String> = supported.iter().map(|s| format!("\"{s}\"")).collect();
        let body = format!("Unsupported value: {}", value.into());
        let detail = if quoted.is_empty() {
            String::new()
        } else {
            format!("supported values: {}", quoted.join(", "))
        };
        self.push(FieldErrorKind::NotSupported, path, &body, &detail);
    }

    /// Adds an error if there is a value, and it is not one of the supported ones.
    pub fn one_of<'a>(
        &mut self,
        path: &Path<'_>,
        value: impl Into<Option<&'a str>>,
        supported: &[&str],
    ) {
        let value: Option<&str> = value.into();
        if let Some(value) = value.filter(|value| !supported.contains(value)) {
            self.not_supported(path, value, supported);
        }
    }

    /// Like [`Errors::one_of`], but an empty value is reported as missing.
    pub fn required_one_of(&mut self, path: &Path<'_>, value: &str, supported: &[&str]) {
        match value {
            "" => self.required(path, ""),
            value => self.one_of(path, value, supported),
        }
    }

    /// Adds an error: the value must be unique and is not.
    pub fn duplicate(&mut self, path: &Path<'_>, value: impl Into<Value>) {
        self.push(
            FieldErrorKind::Duplicate,
            path,
            &format!("Duplicate value: {}", value.into()),
            "",
        );
    }

    /// Adds an error: the value refers to something that the object does not have.
    pub fn not_found(&mut self, path: &Path<'_>, value: &str) {
        self.push(
            FieldErrorKind::NotFound,
            path,
            &format!("Not found: {}", Value::from(value)),
            "",
        );
    }

    /// Adds an error: the value is longer than `max` bytes.
    pub fn too_long(&mut self, path: &Path<'_>, max: usize) {
        let unit = if max == 1 { "byte" } else { "bytes" };
        self.push(
            FieldErrorKind::TooLong,
            path,
            "Too long",
            &format!("may not be more than {max} {unit}"),
        );
    }

    /// Adds an error: the list has more than `max` elements.
    pub fn too_many(&mut self, path: &Path<'_>, actual: usize, max: usize) {
        let unit = if max == 1 { "item" } else { "items" };
        self.push(
            FieldErrorKind::TooMany,
            path,
            &format!("Too many: {actual}"),
            &format!("must have at most {max} {unit}"),
        );
    }

    /// Adds an error if a list has more than `max` elements.
    pub fn max_items(&mut self, path: &Path<'_>, len: usize, max: usize) {
        if len > max {
            self.too_many(path, len, max);
        }
    }

    /// Adds an error if a value is longer than `max` bytes.
    pub fn max_bytes(&mut self, path: &Path<'_>, len: usize, max: usize) {
        if len > max {
            self.too_long(path, max);
        }
    }

    /// Adds an error if an immutable field has changed.
    pub fn immutable<T: PartialEq + Serialize>(&mut self, path: &Path<'_>, new: &T, old: &T) {
        if new != old {
            self.invalid(
                path,
                serde_json::to_value(new).unwrap_or_default(),
                "field is immutable",
            );
        }
    }

    /// Adds an error of the server itself.
    pub fn internal(&mut self, path: &Path<'_>, detail: &str) {
        self.push(FieldErrorKind::Internal, path, "Internal error", detail);
    }

    fn push(&mut self, kind: FieldErrorKind, path: &Path<'_>, body: &str, detail: &str) {
        if self.is_full() {
            self.count += 1;
            return;
        }
        let message = if detail.is_empty() {
            body.to_owned()
        } else {
            format!("{body}: {detail}")
        };
        self.add(FieldError {
            kind,
            field: path.to_string(),
            message,
        });
    }
}

/// Elides the middle of a long text. A message starts with the value and ends with the reason.
fn abridged(text: String) -> String {
    if text.len() <= MESSAGE_BYTES_MAX {
        return text;
    }
    let half = MESSAGE_BYTES_MAX / 2 - 2;
    let start = text
        .get(..text.floor_char_boundary(half))
        .unwrap_or_default();
    let end = text
        .get(text.ceil_char_boundary(text.len() - half)..)
        .unwrap_or_default();
    format!("{start}...{end}")
}

/// The indexes of elements that repeat an earlier element's key.
pub(crate) fn repeats<T, K: Eq + Hash>(
    items: impl IntoIterator<Item = T>,
    key: impl FnMut(T) -> K,
) -> HashSet<usize> {
    let mut seen = HashSet::new();
    items
        .into_iter()
        .map(key)
        .enumerate()
        .filter_map(|(index, key)| (!seen.insert(key)).then_some(index))
        .collect()
}

/// Each error as `field: message`.
#[cfg(test)]
pub(crate) fn texts(errors: &[FieldError]) -> Vec<String> {
    errors.iter().map(ToString::to_string).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_and_messages_match_upstream() {
        let mut errors = Errors::new();
        let spec = Path::root("spec");
        let containers = spec.child("containers");
        let first = containers.index(0);
        errors.required(&first.child("name"), "");
        errors.invalid(
            &spec.child("replicas"),
            -1,
            "must be greater than or equal to 0",
        );
        errors.not_supported(&spec.child("type"), "x", &["A", "B"]);
        errors.duplicate(&Path::root("metadata.labels").key("a/b"), "v");
        errors.too_long(&first, 63);
        errors.too_many(&containers, 5, 3);
        let text: Vec<String> = errors.into_vec().iter().map(ToString::to_string).collect();
        assert_eq!(
            text,
            [
                "spec.containers[0].name: Required value",
                "spec.replicas: Invalid value: -1: must be greater than or equal to 0",
                "spec.type: Unsupported value: \"x\": supported values: \"A\", \"B\"",
                "metadata.labels[a/b]: Duplicate value: \"v\"",
                "spec.containers[0]: Too long: may not be more than 63 bytes",
                "spec.containers: Too many: 5: must have at most 3 items",
            ]
        );
    }
}
