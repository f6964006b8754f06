//! Serves a version of a kind whose objects are stored in another version.
//!
//! There is no internal type as in upstream. Objects are converted only when they are written to or
//! read from the store, and the watch cache holds each version.

use std::marker::PhantomData;

use jiff::Timestamp;
use serde_json::Value;

use crate::decode::decode;
use crate::field::Errors;
use crate::kind::{Conversion, Kind};
use crate::metadata::MetadataField;
use crate::strategy::{Cell, Column, DecodeError, Object, Subresource};
use crate::typed::TypedObject;

/// The [`Kind`] of a [`Conversion`]. Defaults, columns and field selectors are those of the served
/// version. Preparation and validation are those of the stored kind, on the object in its stored
/// form.
pub(crate) struct Converted<C>(PhantomData<C>);

type Stored<C> = <C as Conversion>::Stored;
type StoredObject<C> = <Stored<C> as Kind>::Object;

fn stored<C: Conversion>(object: &C::Object) -> StoredObject<C> {
    let mut object = C::to_stored(object.clone());
    Stored::<C>::default(&mut object);
    object
}

/// Converts an object to its stored form, changes it there, and converts it back.
fn in_stored_form<C: Conversion>(
    object: &mut C::Object,
    change: impl FnOnce(&mut StoredObject<C>),
) {
    let mut stored = C::to_stored(object.clone());
    change(&mut stored);
    *object = C::from_stored(stored);
}

impl<C: Conversion> Kind for Converted<C> {
    type Object = C::Object;

    const SHORT_NAMES: &'static [&'static str] = C::SHORT_NAMES;
    const CATEGORIES: &'static [&'static str] = C::CATEGORIES;
    const SUBRESOURCES: &'static [Subresource] = C::SUBRESOURCES;
    const COLUMNS: &'static [Column] = C::COLUMNS;
    const FIELDS: &'static [&'static str] = C::FIELDS;
    const STORED_API_VERSION: Option<&'static str> =
        Some(<StoredObject<C> as k8s_openapi::Resource>::API_VERSION);
    const GENERATIONS: bool = <Stored<C> as Kind>::GENERATIONS;
    const CREATES_ON_UPDATE: bool = <Stored<C> as Kind>::CREATES_ON_UPDATE;
    const NEEDS_VERSION: bool = <Stored<C> as Kind>::NEEDS_VERSION;
    const RETURNS_DELETED: bool = <Stored<C> as Kind>::RETURNS_DELETED;
    const STATUS_RESETS: &'static [MetadataField] = <Stored<C> as Kind>::STATUS_RESETS;

    fn default(object: &mut C::Object) {
        C::default(object);
    }

    fn prepare_for_create(object: &mut C::Object) {
        in_stored_form::<C>(object, Stored::<C>::prepare_for_create);
    }

    fn prepare_for_update(new: &mut C::Object, old: &C::Object) {
        let old = stored::<C>(old);
        in_stored_form::<C>(new, |new| Stored::<C>::prepare_for_update(new, &old));
    }

    fn prepare_for_status_update(new: &mut C::Object, old: &C::Object) {
        let old = stored::<C>(old);
        in_stored_form::<C>(new, |new| Stored::<C>::prepare_for_status_update(new, &old));
    }

    fn validate(errors: &mut Errors, object: &C::Object) {
        C::validate(errors, object);
        Stored::<C>::validate(errors, &stored::<C>(object));
    }

    fn validate_update(errors: &mut Errors, new: &C::Object, old: &C::Object) {
        C::validate_update(errors, new, old);
        Stored::<C>::validate_update(errors, &stored::<C>(new), &stored::<C>(old));
    }

    fn validate_status_update(errors: &mut Errors, new: &C::Object, old: &C::Object) {
        Stored::<C>::validate_status_update(errors, &stored::<C>(new), &stored::<C>(old));
    }

    fn validate_name(name: &str, prefix: bool) -> Vec<String> {
        Stored::<C>::validate_name(name, prefix)
    }

    fn spec_changed(new: &C::Object, old: &C::Object) -> bool {
        Stored::<C>::spec_changed(&stored::<C>(new), &stored::<C>(old))
    }

    fn encode_stored(object: &C::Object) -> Option<Box<dyn Object>> {
        Some(Box::new(TypedObject(stored::<C>(object))))
    }

    fn decode_stored(value: Value) -> Result<C::Object, DecodeError> {
        Ok(C::from_stored(decode(value)?.0))
    }

    fn row(object: &C::Object, now: Timestamp) -> Vec<Cell> {
        C::row(object, now)
    }

    fn fields(object: &C::Object) -> Vec<(&'static str, String)> {
        C::fields(object)
    }
}
