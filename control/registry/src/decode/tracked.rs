//! Wraps a deserializer to track the path of the current field. Paths are formatted only when there
//! is something to report. Quantities and bytes are canonicalized along the way.
//!
//! The generic methods are compiled for hundreds of types. Code that does not depend on the type is
//! kept out of line, so that the binary has it once.

use std::borrow::Cow;
use std::cell::{Cell, RefCell};
use std::collections::HashSet;
use std::fmt;
use std::marker::PhantomData;

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use serde::Deserialize;
use serde::de::value::StrDeserializer;
use serde::de::{
    DeserializeSeed, Deserializer, Error, IgnoredAny, IntoDeserializer, MapAccess, SeqAccess,
    Visitor,
};
use skep_kubernetes::canonical_quantity;
use skep_protobuf::Place;

use super::bytes::{self, Canonical};
use super::{StrictErrors, ZERO_TIME};

/// The maximum number of reported errors of each kind.
const PATHS_MAX: usize = 100;

/// The memory for the large list items of a decoded object, such as containers and volumes. Each
/// takes a few KiB even if it is empty. An object that needs more is refused.
#[doc(alias = "limit")]
pub(super) const ITEMS_BYTES_MAX: usize = 64 << 20;

/// Smaller items do not count. This includes all that a deletion adds to a stored object.
const LARGE_BYTES: usize = 256;

/// Up to this many keys of an object are searched linearly.
const FEW: usize = 32;

/// A string, borrowed from the decoded text unless it has escapes.
#[derive(Deserialize)]
struct Text<'a>(#[serde(borrow)] Cow<'a, str>);

/// The findings of a decode.
#[derive(Default)]
pub(super) struct Report {
    strict_errors: RefCell<StrictErrors>,
    /// The path of the innermost field that could not be decoded.
    failed: RefCell<Option<String>>,
    /// The type of the next object to be decoded, unless it is a map.
    next_type: Cell<&'static str>,
    /// The size of the large list items so far.
    item_bytes: Cell<usize>,
    /// Whether the decoder is inside a `fieldsV1`. Upstream keeps its text, so neither zeros nor
    /// duplicates count there.
    is_opaque: Cell<bool>,
    /// The kind, if its zeros are checked.
    root: Option<Place>,
    /// Whether there is a zero that the kind does not keep.
    pub(super) has_zeros: Cell<bool>,
}

impl Report {
    pub(super) fn new(root: Option<Place>) -> Self {
        Self {
            root,
            ..Self::default()
        }
    }

    #[cold]
    #[inline(never)]
    fn note_failure(&self, path: Option<&FieldPath<'_>>) {
        self.failed.borrow_mut().get_or_insert_with(|| text(path));
    }

    #[cold]
    #[inline(never)]
    fn note_unknown(&self, path: Option<&FieldPath<'_>>) {
        add(&mut self.strict_errors.borrow_mut().unknown, path);
    }

    #[inline(never)]
    fn note_zero(&self, path: Option<&FieldPath<'_>>) {
        if !self.has_zeros.get() && !self.is_opaque.get() {
            self.has_zeros
                .set(self.place(path).is_some_and(Place::omits_zero));
        }
    }

    /// A quantity as upstream stores it.
    #[inline(never)]
    fn quantity(&self, given: String, path: Option<&FieldPath<'_>>) -> String {
        let text = canonical_quantity(given);
        let may_be_finer = text.ends_with(['u', 'n']) || text.contains("e-");
        if !may_be_finer {
            return text;
        }

        let list = path.and_then(|path| self.place(path.parent));
        let amount = text.parse::<skep_kubernetes::Quantity>().ok();
        match amount.filter(|_| list.is_some_and(Place::rounds_quantities)) {
            // Larger amounts are capped in thousandths, and must not change.
            Some(amount) if amount.millis().unsigned_abs() >= i64::MAX.unsigned_abs() => text,
            Some(amount) if amount.millis() % 1_000 != 0 && text.contains("e-") => {
                format!("{}e-3", amount.millis())
            }
            Some(amount) => canonical_quantity(format!("{}m", amount.millis())),
            None => text,
        }
    }

    fn place(&self, path: Option<&FieldPath<'_>>) -> Option<Place> {
        let Some(path) = path else { return self.root };
        let parent = self.place(path.parent)?;
        match path.segment {
            Segment::Field(name) => parent.field(name),
            Segment::Item(_) => parent.item(),
        }
    }

    pub(super) fn into_parts(self) -> (StrictErrors, Option<String>) {
        (self.strict_errors.into_inner(), self.failed.into_inner())
    }
}

/// The time field that `k8s-openapi` requires in a type. Go's types have zero values for all.
fn required_time(name: &str) -> Option<&'static str> {
    match name {
        "Condition" => Some("lastTransitionTime"),
        "EventSeries" => Some("lastObservedTime"),
        _ => None,
    }
}

/// Go's times end a day later than jiff's, and clients use the very last one for "never".
fn representable(time: Cow<'_, str>) -> Cow<'_, str> {
    let is_beyond = time.starts_with("9999-12-3")
        && time.parse::<Timestamp>().is_err()
        && time
            .replacen("9999", "9998", 1)
            .parse::<Timestamp>()
            .is_ok();
    if is_beyond {
        Timestamp::MAX.to_string().into()
    } else {
        time
    }
}

fn add(paths: &mut Vec<String>, path: Option<&FieldPath<'_>>) {
    if paths.len() < PATHS_MAX {
        paths.push(text(path));
    }
}

/// A segment and the path above it.
struct FieldPath<'a> {
    parent: Option<&'a FieldPath<'a>>,
    segment: Segment<'a>,
}

enum Segment<'a> {
    Field(&'a str),
    Item(usize),
}

impl fmt::Display for FieldPath<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(parent) = self.parent {
            parent.fmt(f)?;
        }
        match self.segment {
            Segment::Field(name) if self.parent.is_none() => f.write_str(name),
            Segment::Field(name) => write!(f, ".{name}"),
            Segment::Item(index) => write!(f, "[{index}]"),
        }
    }
}

fn text(path: Option<&FieldPath<'_>>) -> String {
    path.map(ToString::to_string).unwrap_or_default()
}

/// A seed, a deserializer or a visitor, with the path of its value.
pub(super) struct Tracked<'a, T> {
    inner: T,
    path: Option<&'a FieldPath<'a>>,
    report: &'a Report,
}

/// The seed for a whole text.
pub(super) fn root<T>(report: &Report) -> Tracked<'_, PhantomData<T>> {
    Tracked {
        inner: PhantomData,
        path: None,
        report,
    }
}

impl<'de, S: DeserializeSeed<'de>> DeserializeSeed<'de> for Tracked<'_, S> {
    type Value = S::Value;

    fn deserialize<D: Deserializer<'de>>(self, inner: D) -> Result<S::Value, D::Error> {
        let Self {
            inner: seed,
            path,
            report,
        } = self;
        seed.deserialize(Tracked {
            inner,
            path,
            report,
        })
        .inspect_err(|_| report.note_failure(path))
    }
}

/// Decodes `null` as the type's zero value, as Go does, also in lists and maps. A text that is only
/// `null` remains an error. Optional fields never get here with `null`: they go through
/// `deserialize_option`.
macro_rules! or_zero {
    ($($method:ident($($name:ident: $argument:ty),*) $zero:literal $(of $type:ident)?;)+) => {
        $(fn $method<V: Visitor<'de>>(self, $($name: $argument,)* visitor: V) -> Result<V::Value, D::Error> {
            $(self.report.next_type.set($type);)?
            struct OrZero<V> {
                visitor: V,
                $($name: $argument,)*
            }

            impl<'de, V: Visitor<'de>> Visitor<'de> for OrZero<V> {
                type Value = V::Value;

                fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                    self.visitor.expecting(f)
                }

                fn visit_none<E: Error>(self) -> Result<V::Value, E> {
                    // The same deserializer type as for any other text, so that no type is compiled
                    // twice.
                    let mut zero = serde_json::Deserializer::from_slice($zero);
                    zero.$method($(self.$name,)* self.visitor).map_err(E::custom)
                }

                fn visit_some<D: Deserializer<'de>>(self, inner: D) -> Result<V::Value, D::Error> {
                    inner.$method($(self.$name,)* self.visitor)
                }
            }

            let visitor = Tracked { inner: visitor, path: self.path, report: self.report };
            match self.path {
                None => self.inner.$method($($name,)* visitor),
                Some(_) => self.inner.deserialize_option(OrZero { visitor, $($name),* }),
            }
        })+
    };
}

macro_rules! follow {
    ($($method:ident($($name:ident: $argument:ty),*);)+) => {
        $(fn $method<V: Visitor<'de>>(self, $($name: $argument,)* visitor: V) -> Result<V::Value, D::Error> {
            self.inner.$method($($name,)* Tracked { inner: visitor, path: self.path, report: self.report })
        })+
    };
}

impl<'de, D: Deserializer<'de>> Deserializer<'de> for Tracked<'_, D> {
    type Error = D::Error;

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.report.note_unknown(self.path);
        self.inner.deserialize_ignored_any(visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, D::Error> {
        self.inner.deserialize_enum(name, variants, visitor)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        visitor: V,
    ) -> Result<V::Value, D::Error> {
        match name {
            "Quantity" => {
                let given = Option::<Quantity>::deserialize(self.inner)?;
                let given = given.map_or_else(
                    || "0".to_owned(),
                    |Quantity(given)| self.report.quantity(given, self.path),
                );
                visitor.visit_newtype_struct(given.into_deserializer())
            }
            "Time" | "MicroTime" => {
                let given = Option::<Text<'_>>::deserialize(self.inner)?;
                let given = given.map_or_else(
                    || ZERO_TIME.to_string().into(),
                    |Text(given)| representable(given),
                );
                visitor.visit_newtype_struct(StrDeserializer::new(&given))
            }
            _ => {
                let Self {
                    inner,
                    path,
                    report,
                } = self;
                let outer = report.is_opaque.replace(name == "FieldsV1");
                let value = inner.deserialize_newtype_struct(
                    name,
                    Tracked {
                        inner: visitor,
                        path,
                        report,
                    },
                );
                report.is_opaque.set(outer);
                value
            }
        }
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        if !bytes::is_bytes::<V::Value>() {
            return self.deserialize_string(visitor);
        }
        self.inner.deserialize_any(Canonical(Tracked {
            inner: visitor,
            path: self.path,
            report: self.report,
        }))
    }

    or_zero! {
        deserialize_bool() b"false";
        deserialize_i32() b"0";
        deserialize_i64() b"0";
        deserialize_f64() b"0";
        deserialize_string() b"\"\"";
        deserialize_seq() b"[]";
        deserialize_map() b"{}";
        deserialize_struct(name: &'static str, fields: &'static [&'static str]) b"{}" of name;
    }

    follow! {
        deserialize_any();
        deserialize_option();
        deserialize_i8();
        deserialize_i16();
        deserialize_u8();
        deserialize_u16();
        deserialize_u32();
        deserialize_u64();
        deserialize_f32();
        deserialize_char();
        deserialize_bytes();
        deserialize_byte_buf();
        deserialize_unit();
        deserialize_identifier();
        deserialize_unit_struct(name: &'static str);
        deserialize_tuple(len: usize);
        deserialize_tuple_struct(name: &'static str, len: usize);
    }
}

macro_rules! visit {
    ($($method:ident($argument:ty) $($zero:expr)?;)+) => {
        $(fn $method<E: Error>(self, value: $argument) -> Result<V::Value, E> {
            $(if PartialEq::eq(&value, &$zero) {
                self.report.note_zero(self.path);
            })?
            self.inner.$method(value)
        })+
    };
}

impl<'de, V: Visitor<'de>> Visitor<'de> for Tracked<'_, V> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.expecting(f)
    }

    visit! {
        visit_bool(bool) false;
        visit_i64(i64);
        visit_u64(u64) 0;
        visit_f64(f64);
        visit_bytes(&[u8]);
        visit_str(&str);
        visit_borrowed_str(&'de str) "";
        visit_string(String);
    }

    fn visit_none<E: Error>(self) -> Result<V::Value, E> {
        self.inner.visit_none()
    }

    fn visit_unit<E: Error>(self) -> Result<V::Value, E> {
        self.inner.visit_unit()
    }

    fn visit_some<D: Deserializer<'de>>(self, inner: D) -> Result<V::Value, D::Error> {
        self.inner.visit_some(Tracked {
            inner,
            path: self.path,
            report: self.report,
        })
    }

    fn visit_newtype_struct<D: Deserializer<'de>>(self, inner: D) -> Result<V::Value, D::Error> {
        self.inner.visit_newtype_struct(Tracked {
            inner,
            path: self.path,
            report: self.report,
        })
    }

    fn visit_seq<A: SeqAccess<'de>>(self, inner: A) -> Result<V::Value, A::Error> {
        let Self {
            inner: visitor,
            path,
            report,
        } = self;
        visitor.visit_seq(Items {
            at: Tracked {
                inner,
                path,
                report,
            },
            index: 0,
        })
    }

    fn visit_map<A: MapAccess<'de>>(self, inner: A) -> Result<V::Value, A::Error> {
        let Self {
            inner: visitor,
            path,
            report,
        } = self;
        visitor.visit_map(Fields::new(Tracked {
            inner,
            path,
            report,
        }))
    }
}

struct Items<'a, A> {
    at: Tracked<'a, A>,
    index: usize,
}

impl<'de, A: SeqAccess<'de>> SeqAccess<'de> for Items<'_, A> {
    type Error = A::Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, A::Error> {
        let Tracked {
            inner,
            path,
            report,
        } = &mut self.at;
        let path = FieldPath {
            parent: *path,
            segment: Segment::Item(self.index),
        };
        let item = inner.next_element_seed(Tracked {
            inner: seed,
            path: Some(&path),
            report,
        });
        if self.index == 0 && matches!(item, Ok(None)) {
            report.note_zero(path.parent);
        }
        self.index += 1;
        if size_of::<S::Value>() >= LARGE_BYTES && matches!(item, Ok(Some(_))) {
            report
                .item_bytes
                .set(report.item_bytes.get() + size_of::<S::Value>());
            if report.item_bytes.get() > ITEMS_BYTES_MAX {
                let why = format_args!(
                    "too many items: the lists of an object may not take more than {ITEMS_BYTES_MAX} bytes of memory"
                );
                return Err(A::Error::custom(why));
            }
        }
        item
    }

    fn size_hint(&self) -> Option<usize> {
        self.at.inner.size_hint()
    }
}

/// The keys seen so far in an object.
#[derive(Default)]
struct Keys<'de> {
    few: Vec<Cow<'de, str>>,
    more: HashSet<Cow<'de, str>>,
}

impl<'de> Keys<'de> {
    /// Returns false for a duplicate key.
    fn insert(&mut self, key: Cow<'de, str>) -> bool {
        if self.few.contains(&key) {
            return false;
        }
        if self.few.len() == FEW {
            return self.more.insert(key);
        }
        self.few.reserve_exact(FEW - self.few.len());
        self.few.push(key);
        true
    }
}

struct Fields<'a, 'de, A> {
    at: Tracked<'a, A>,
    key: Cow<'de, str>,
    keys: Keys<'de>,
    /// The field that decodes as null if it is missing.
    time: Option<&'static str>,
    /// Whether the current value stands in for that missing field.
    is_lacked: bool,
    /// Whether `apiVersion` and `kind` are ignored, as upstream does in an embedded object.
    skips_type_meta: bool,
}

impl<'a, 'de, A: MapAccess<'de>> Fields<'a, 'de, A> {
    #[inline(never)]
    fn new(at: Tracked<'a, A>) -> Self {
        let key = Cow::Borrowed("");
        let keys = Keys::default();
        let of = at.report.next_type.take();
        let skips_type_meta = matches!(of, "PersistentVolumeClaim" | "Status") && at.path.is_some();
        Self {
            at,
            key,
            keys,
            time: required_time(of),
            is_lacked: false,
            skips_type_meta,
        }
    }

    /// Moves to the next field, and returns its name.
    #[inline(never)]
    fn advance(&mut self) -> Result<Option<&str>, A::Error> {
        let Tracked {
            inner,
            path,
            report,
        } = &mut self.at;
        let mut next = inner.next_key::<Text<'de>>()?;
        while self.skips_type_meta
            && next
                .as_ref()
                .is_some_and(|Text(key)| key == "apiVersion" || key == "kind")
        {
            inner.next_value::<IgnoredAny>()?;
            next = inner.next_key()?;
        }
        let Some(Text(key)) = next else {
            if self.keys.few.is_empty() {
                report.note_zero(*path);
            }
            let lacked = self
                .time
                .take()
                .filter(|time| self.keys.insert(Cow::Borrowed(time)));
            self.is_lacked = lacked.is_some();
            return Ok(lacked);
        };
        if key == skep_json::RESERVED_KEY {
            return Err(A::Error::custom(skep_json::Excess::Key));
        }
        if !report.is_opaque.get() && !self.keys.insert(key.clone()) {
            let path = FieldPath {
                parent: *path,
                segment: Segment::Field(&key),
            };
            add(
                &mut report.strict_errors.borrow_mut().duplicates,
                Some(&path),
            );
        }
        self.key = key;
        Ok(Some(self.key.as_ref()))
    }
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for Fields<'_, 'de, A> {
    type Error = A::Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, A::Error> {
        self.advance()?
            .map(|name| seed.deserialize(StrDeserializer::new(name)))
            .transpose()
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, A::Error> {
        let Tracked {
            inner,
            path,
            report,
        } = &mut self.at;
        if self.is_lacked {
            let mut null = serde_json::Deserializer::from_slice(b"null");
            return seed
                .deserialize(Tracked {
                    inner: &mut null,
                    path: *path,
                    report,
                })
                .map_err(A::Error::custom);
        }
        let path = FieldPath {
            parent: *path,
            segment: Segment::Field(&self.key),
        };
        inner.next_value_seed(Tracked {
            inner: seed,
            path: Some(&path),
            report,
        })
    }

    fn size_hint(&self) -> Option<usize> {
        self.at.inner.size_hint()
    }
}
