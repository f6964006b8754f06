//! Adapts a [`Kind`] to the type-erased [`Strategy`].

use std::any::Any;
use std::borrow::Cow;
use std::marker::PhantomData;
use std::sync::OnceLock;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::Resource as _;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::{Map, Value};
use skep_protobuf::Place;
use skep_schema::{Definitions, ObjectShape};

use crate::decode::decode_at;
use crate::encode::encode;
use crate::kind::{ApiObject, Kind};
use crate::metadata::MetadataField;
use crate::strategy::{
    Allocated, Cell, Claim, Column, DecodeError, Decoded, FieldError, Object, Pools, Requester,
    Scale, Strategy, Subresource,
};

/// A `k8s-openapi` object as an [`Object`].
#[derive(Clone, Debug, PartialEq)]
pub struct TypedObject<T>(pub T);

impl<T: ApiObject> Object for TypedObject<T> {
    fn meta(&self) -> &ObjectMeta {
        self.0.metadata()
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        self.0.metadata_mut()
    }

    fn to_value(&self) -> Value {
        // The types of k8s-openapi are structs with string keys. Only a time out of range could
        // fail.
        in_order(skep_codec::to_value(&self.0).unwrap_or_default())
    }

    fn to_json(&self) -> Vec<u8> {
        let json = encode(&self.0);
        skep_protobuf::marshal(T::API_VERSION, T::KIND, &json).unwrap_or(json)
    }

    fn to_plain_json(&self) -> Vec<u8> {
        encode(&self.0)
    }

    fn clone_object(&self) -> Box<dyn Object> {
        Box::new(self.clone())
    }
}

/// Puts `apiVersion`, `kind` and `metadata` first, and `resourceVersion` first in the metadata.
fn in_order(value: Value) -> Value {
    let Value::Object(mut fields) = value else {
        return value;
    };
    let mut ordered = Map::with_capacity(fields.len());
    for key in ["apiVersion", "kind", "metadata"] {
        if let Some(mut field) = fields.shift_remove(key) {
            if key == "metadata"
                && let Some(meta) = field.as_object_mut()
                && let Some(revision) = meta.shift_remove("resourceVersion")
            {
                meta.shift_insert(0, "resourceVersion".to_owned(), revision);
            }
            ordered.insert(key.to_owned(), field);
        }
    }
    ordered.extend(fields);
    Value::Object(ordered)
}

/// The object as its type.
#[must_use]
pub fn typed_ref<T: ApiObject>(object: &dyn Object) -> Option<&T> {
    (object as &dyn Any)
        .downcast_ref::<TypedObject<T>>()
        .map(|typed| &typed.0)
}

/// The object as its type, mutable.
#[must_use]
pub fn typed_mut<T: ApiObject>(object: &mut dyn Object) -> Option<&mut T> {
    (object as &mut dyn Any)
        .downcast_mut::<TypedObject<T>>()
        .map(|typed| &mut typed.0)
}

/// The [`Strategy`] of a [`Kind`]. Given an object of another type, each method does nothing.
pub struct Typed<K> {
    /// Built on first use.
    shape: OnceLock<ObjectShape>,
    kind: PhantomData<K>,
}

impl<K> Typed<K> {
    /// The strategy.
    #[must_use]
    pub const fn new() -> Self {
        Self {
            shape: OnceLock::new(),
            kind: PhantomData,
        }
    }
}

impl<K> Default for Typed<K> {
    fn default() -> Self {
        Self::new()
    }
}

fn get<K: Kind>(object: &dyn Object) -> Option<&K::Object> {
    typed_ref::<K::Object>(object)
}

fn get_mut<K: Kind>(object: &mut dyn Object) -> Option<&mut K::Object> {
    typed_mut::<K::Object>(object)
}

impl<K: Kind> Strategy for Typed<K> {
    fn decode(&self, value: Value) -> Result<Decoded, DecodeError> {
        // A tree of JSON always encodes.
        self.decode_json(&serde_json::to_vec(&value).unwrap_or_default())
    }

    fn decode_json(&self, json: &[u8]) -> Result<Decoded, DecodeError> {
        let place = Place::root(K::Object::API_VERSION, K::Object::KIND);
        let (object, strict_errors) = decode_at::<K::Object>(place, json)?;
        Ok(Decoded {
            object: Box::new(TypedObject(object)),
            strict_errors,
        })
    }

    fn stored_api_version(&self) -> Option<&str> {
        K::STORED_API_VERSION
    }

    fn encode_stored(&self, object: &dyn Object) -> Option<Box<dyn Object>> {
        get::<K>(object).and_then(K::encode_stored)
    }

    fn decode_stored(&self, stored: Value) -> Result<Box<dyn Object>, DecodeError> {
        Ok(Box::new(TypedObject(K::decode_stored(stored)?)))
    }

    fn default(&self, object: &mut dyn Object) {
        if let Some(object) = get_mut::<K>(object) {
            K::default(object);
        }
    }

    fn prepare_for_create(&self, object: &mut dyn Object) {
        if K::GENERATIONS {
            object.meta_mut().generation = Some(1);
        }
        if let Some(object) = get_mut::<K>(object) {
            K::prepare_for_create(object);
        }
    }

    fn set_requester(&self, object: &mut dyn Object, requester: &Requester<'_>) {
        if let Some(object) = get_mut::<K>(object) {
            K::set_requester(object, requester);
        }
    }

    fn prepare_for_update(&self, new: &mut dyn Object, old: &dyn Object) {
        if let (Some(new), Some(old)) = (get_mut::<K>(new), get::<K>(old)) {
            K::prepare_for_update(new, old);
        }
    }

    fn prepare_for_status_update(&self, new: &mut dyn Object, old: &dyn Object) {
        for field in K::STATUS_RESETS {
            field.restore(new.meta_mut(), old.meta());
        }
        if let (Some(new), Some(old)) = (get_mut::<K>(new), get::<K>(old)) {
            K::prepare_for_status_update(new, old);
        }
    }

    fn status_resets(&self) -> &'static [MetadataField] {
        K::STATUS_RESETS
    }

    fn record_times(&self, new: &mut dyn Object, old: Option<&dyn Object>, now: Timestamp) {
        if let Some(new) = get_mut::<K>(new) {
            K::record_times(new, old.and_then(|old| get::<K>(old)), now);
        }
    }

    fn prepare_for_part_update(&self, part: Subresource, new: &mut dyn Object, old: &dyn Object) {
        if let (Some(new), Some(old)) = (get_mut::<K>(new), get::<K>(old)) {
            K::prepare_for_part_update(part, new, old);
        }
    }

    fn allocate(
        &self,
        new: &mut dyn Object,
        old: Option<&dyn Object>,
        pools: &dyn Pools,
    ) -> Allocated {
        match get_mut::<K>(new) {
            Some(new) => K::allocate(new, old.and_then(|old| get::<K>(old)), pools),
            None => Ok(()),
        }
    }

    fn claims(&self, object: &dyn Object) -> Vec<Claim> {
        get::<K>(object).map(K::claims).unwrap_or_default()
    }

    fn validate(&self, object: &dyn Object) -> Vec<FieldError> {
        get::<K>(object).map(K::create_errors).unwrap_or_default()
    }

    fn validate_update(&self, new: &dyn Object, old: &dyn Object) -> Vec<FieldError> {
        match (get::<K>(new), get::<K>(old)) {
            (Some(new), Some(old)) => K::update_errors(new, old),
            _ => Vec::new(),
        }
    }

    fn validate_status_update(&self, new: &dyn Object, old: &dyn Object) -> Vec<FieldError> {
        match (get::<K>(new), get::<K>(old)) {
            (Some(new), Some(old)) => K::status_update_errors(new, old),
            _ => Vec::new(),
        }
    }

    fn validate_part_update(
        &self,
        part: Subresource,
        new: &dyn Object,
        old: &dyn Object,
    ) -> Vec<FieldError> {
        match (get::<K>(new), get::<K>(old)) {
            (Some(new), Some(old)) => K::part_update_errors(part, new, old),
            _ => Vec::new(),
        }
    }

    fn warnings(&self, new: &dyn Object, old: Option<&dyn Object>) -> Vec<String> {
        let old = old.and_then(|old| get::<K>(old));
        get::<K>(new)
            .map(|new| K::warnings(new, old))
            .unwrap_or_default()
    }

    fn validate_name(&self, name: &str, prefix: bool) -> Vec<String> {
        K::validate_name(name, prefix)
    }

    fn spec_changed(&self, new: &dyn Object, old: &dyn Object) -> bool {
        match (get::<K>(new), get::<K>(old)) {
            (Some(new), Some(old)) => K::GENERATIONS && K::spec_changed(new, old),
            _ => false,
        }
    }

    fn deprecation(&self) -> Option<&str> {
        K::DEPRECATION
    }

    fn allocates(&self) -> bool {
        K::ALLOCATES
    }

    fn creates_on_update(&self) -> bool {
        K::CREATES_ON_UPDATE
    }

    fn needs_version(&self) -> bool {
        K::NEEDS_VERSION
    }

    fn orphans_by_default(&self) -> Option<&'static str> {
        K::ORPHANS_BY_DEFAULT
    }

    fn returns_deleted(&self) -> bool {
        K::RETURNS_DELETED
    }

    fn time_to_live(&self) -> Option<Duration> {
        K::TIME_TO_LIVE
    }

    fn grace_period_seconds(&self, object: &dyn Object, requested: Option<i64>) -> i64 {
        get::<K>(object).map_or(0, |object| K::grace_period_seconds(object, requested))
    }

    fn spec_finalizers(&self, object: &dyn Object) -> Vec<String> {
        get::<K>(object).map(K::spec_finalizers).unwrap_or_default()
    }

    fn begin_deletion(&self, object: &mut dyn Object) {
        if let Some(object) = get_mut::<K>(object) {
            K::begin_deletion(object);
        }
    }

    fn bind(&self, object: &mut dyn Object, node: &str, now: Timestamp) -> Result<(), String> {
        match get_mut::<K>(object) {
            Some(object) => K::bind(object, node, now),
            None => Ok(()),
        }
    }

    fn scale(&self, object: &dyn Object) -> Option<Scale> {
        get::<K>(object).and_then(K::scale)
    }

    fn set_replicas(&self, object: &mut dyn Object, replicas: i32) {
        if let Some(object) = get_mut::<K>(object) {
            K::set_replicas(object, replicas);
        }
    }

    fn columns(&self) -> &[Column] {
        K::COLUMNS
    }

    fn row(&self, object: &dyn Object, now: Timestamp) -> Vec<Cell> {
        get::<K>(object)
            .map(|object| K::row(object, now))
            .unwrap_or_default()
    }

    fn fields(&self, object: &dyn Object) -> Vec<(Cow<'static, str>, String)> {
        let Some(typed) = get::<K>(object) else {
            return Vec::new();
        };
        let meta = object.meta();
        let mut fields = vec![(
            Cow::Borrowed("metadata.name"),
            meta.name.clone().unwrap_or_default(),
        )];
        if K::FIELDS.contains(&"metadata.namespace") {
            fields.push((
                Cow::Borrowed("metadata.namespace"),
                meta.namespace.clone().unwrap_or_default(),
            ));
        }
        fields.extend(
            K::fields(typed)
                .into_iter()
                .map(|(name, value)| (Cow::Borrowed(name), value)),
        );
        fields
    }

    fn field_names(&self) -> Vec<&str> {
        K::FIELDS.to_vec()
    }

    fn shape(&self) -> ObjectShape {
        self.shape.get_or_init(ObjectShape::of::<K::Object>).clone()
    }

    fn define(&self, definitions: &mut Definitions) -> String {
        definitions.add_kind::<K::Object>()
    }
}
