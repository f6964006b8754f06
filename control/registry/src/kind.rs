//! The traits that a kind implements.

use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::schemars::JsonSchema;
use k8s_openapi::{ClusterResourceScope, Metadata as _, NamespaceResourceScope};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::decode::decode;
use crate::field::Errors;
use crate::metadata::MetadataField;
use crate::names;
use crate::strategy::{
    ALL_VERBS, Allocated, Cell, Claim, Column, DecodeError, FieldError, Object, Pools, Requester,
    Scale, Scope, Subresource,
};
use crate::table;

/// A scope type of k8s-openapi as a value.
pub trait HasScope {
    /// The value.
    const SCOPE: Scope;
}

impl HasScope for ClusterResourceScope {
    const SCOPE: Scope = Scope::Cluster;
}

impl HasScope for NamespaceResourceScope {
    const SCOPE: Scope = Scope::Namespaced;
}

/// A resource type of `k8s-openapi`.
pub trait ApiObject:
    k8s_openapi::Resource<Scope: HasScope>
    + k8s_openapi::Metadata<Ty = ObjectMeta>
    + JsonSchema
    + Serialize
    + DeserializeOwned
    + Clone
    + PartialEq
    + Send
    + Sync
    + 'static
{
}

impl<T> ApiObject for T where
    T: k8s_openapi::Resource<Scope: HasScope>
        + k8s_openapi::Metadata<Ty = ObjectMeta>
        + JsonSchema
        + Serialize
        + DeserializeOwned
        + Clone
        + PartialEq
        + Send
        + Sync
        + 'static
{
}

/// One kind of object. [`Typed`](crate::Typed) adapts it to [`Strategy`](crate::Strategy), which
/// documents each function. Group, version, kind, plural and scope come from the object's type.
pub trait Kind: Send + Sync + 'static {
    /// The object type.
    type Object: ApiObject;

    /// The singular name, if it is not the kind in lower case.
    const SINGULAR: Option<&'static str> = None;
    /// Short names for `kubectl`.
    const SHORT_NAMES: &'static [&'static str] = &[];
    /// Categories, e.g. `all`.
    const CATEGORIES: &'static [&'static str] = &[];
    /// The subresources that are served.
    const SUBRESOURCES: &'static [Subresource] = &[];
    /// Columns of the table that `kubectl get` prints.
    const COLUMNS: &'static [Column] = table::NAME_AND_AGE;
    /// Supported field selectors. [`Typed`](crate::Typed) provides the metadata fields,
    /// [`Kind::fields`] the others.
    const FIELDS: &'static [&'static str] = &["metadata.name", "metadata.namespace"];

    /// `apiVersion` of the stored objects, if it differs; see `Conversion`.
    const STORED_API_VERSION: Option<&'static str> = None;
    /// Whether objects have `metadata.generation`, which starts at 1 and increases when
    /// [`Kind::spec_changed`].
    const GENERATIONS: bool = false;
    /// A deprecation warning for all clients of the kind.
    const DEPRECATION: Option<&'static str> = None;
    /// Metadata that an update of the status does not change. Most kinds have none.
    const STATUS_RESETS: &'static [MetadataField] = &[];
    /// Whether [`Kind::allocate`] changes objects.
    const ALLOCATES: bool = false;
    /// Whether an update creates an object that does not exist.
    const CREATES_ON_UPDATE: bool = false;
    /// Whether clients can only replace an object with its `resourceVersion`.
    const NEEDS_VERSION: bool = false;
    /// Set if a deletion without a propagation policy orphans the dependents: the warning for it,
    /// which may be empty.
    const ORPHANS_BY_DEFAULT: Option<&'static str> = None;
    /// Whether the response to a deletion is the deleted object instead of a Status.
    const RETURNS_DELETED: bool = false;
    /// The supported verbs. Without `watch`, objects are not stored.
    const VERBS: &'static [&'static str] = ALL_VERBS;
    /// The TTL of an object since its last write. Most kinds have none.
    const TIME_TO_LIVE: Option<Duration> = None;

    /// Sets upstream's defaults.
    fn default(_object: &mut Self::Object) {}

    /// Replaces the status with that of `from`, or removes it. The default preparations of kinds
    /// with a status need nothing else.
    fn set_status(_object: &mut Self::Object, _from: Option<&Self::Object>) {}

    /// Clears fields that clients may not set on creation, and sets initial values.
    fn prepare_for_create(object: &mut Self::Object) {
        Self::set_status(object, None);
    }

    /// Records who creates the object.
    fn set_requester(_object: &mut Self::Object, _requester: &Requester<'_>) {}

    /// Restores from `old` the fields that an update of the main resource may not change.
    fn prepare_for_update(new: &mut Self::Object, old: &Self::Object) {
        Self::set_status(new, Some(old));
    }

    /// Restores everything from `old` except the status and the metadata.
    fn prepare_for_status_update(new: &mut Self::Object, old: &Self::Object) {
        let mut kept = old.clone();
        Self::set_status(&mut kept, Some(new));
        *kept.metadata_mut() = std::mem::take(new.metadata_mut());
        *new = kept;
    }

    /// Restores everything from `old` except what the subresource may change. This is for
    /// subresources other than `status`.
    fn prepare_for_part_update(_part: Subresource, new: &mut Self::Object, old: &Self::Object) {
        new.clone_from(old);
    }

    /// Sets the timestamps that the server records. `old` is `None` on creation.
    fn record_times(_new: &mut Self::Object, _old: Option<&Self::Object>, _now: Timestamp) {}

    /// Sets values that the server allocates.
    ///
    /// # Errors
    /// Field errors if a requested value is taken or out of range, or the pool is exhausted.
    fn allocate(
        _new: &mut Self::Object,
        _old: Option<&Self::Object>,
        _pools: &dyn Pools,
    ) -> Allocated {
        Ok(())
    }

    /// The allocated values that an object holds.
    fn claims(_object: &Self::Object) -> Vec<Claim> {
        Vec::new()
    }

    /// Validation on creation, beyond metadata.
    fn validate(_errors: &mut Errors, _object: &Self::Object) {}

    /// Validation on update, beyond metadata.
    fn validate_update(errors: &mut Errors, new: &Self::Object, _old: &Self::Object) {
        Self::validate(errors, new);
    }

    /// Validation of an update of the status.
    fn validate_status_update(_errors: &mut Errors, _new: &Self::Object, _old: &Self::Object) {}

    /// Validation of an update of a subresource other than `status`.
    fn validate_part_update(
        _errors: &mut Errors,
        _part: Subresource,
        _new: &Self::Object,
        _old: &Self::Object,
    ) {
    }

    /// Decodes an object and sets its defaults.
    #[cfg(test)]
    fn defaulted(value: serde_json::Value) -> Self::Object {
        let mut object: Self::Object = crate::decode::decode(value)
            .expect("the object has the right types")
            .0;
        Self::default(&mut object);
        object
    }

    /// The result of [`Kind::validate`].
    fn create_errors(object: &Self::Object) -> Vec<FieldError> {
        Errors::of(|errors| Self::validate(errors, object))
    }

    /// The result of [`Kind::validate_update`].
    fn update_errors(new: &Self::Object, old: &Self::Object) -> Vec<FieldError> {
        Errors::of(|errors| Self::validate_update(errors, new, old))
    }

    /// The result of [`Kind::validate_status_update`].
    fn status_update_errors(new: &Self::Object, old: &Self::Object) -> Vec<FieldError> {
        Errors::of(|errors| Self::validate_status_update(errors, new, old))
    }

    /// The result of [`Kind::validate_part_update`].
    fn part_update_errors(
        part: Subresource,
        new: &Self::Object,
        old: &Self::Object,
    ) -> Vec<FieldError> {
        Errors::of(|errors| Self::validate_part_update(errors, part, new, old))
    }

    /// Warnings for the client that creates or updates the object.
    fn warnings(_new: &Self::Object, _old: Option<&Self::Object>) -> Vec<String> {
        Vec::new()
    }

    /// The rule for `metadata.name`; `prefix` is set for `generateName`.
    fn validate_name(name: &str, prefix: bool) -> Vec<String> {
        names::dns1123_subdomain(names::without_suffix_dash(name, prefix))
    }

    /// Whether `metadata.generation` must increase, for kinds that have it.
    fn spec_changed(_new: &Self::Object, _old: &Self::Object) -> bool {
        false
    }

    /// The grace period of a deletion in seconds.
    fn grace_period_seconds(_object: &Self::Object, _requested: Option<i64>) -> i64 {
        0
    }

    /// The finalizers in the spec (namespaces).
    fn spec_finalizers(_object: &Self::Object) -> Vec<String> {
        Vec::new()
    }

    /// Called once when a deletion begins and finalizers or a grace period keep the object.
    fn begin_deletion(_object: &mut Self::Object) {}

    /// Binds a pod to a node.
    ///
    /// # Errors
    /// A message if the object cannot be bound.
    fn bind(_object: &mut Self::Object, _node: &str, _now: Timestamp) -> Result<(), String> {
        Err(format!(
            "{} cannot be bound to a node",
            <Self::Object as k8s_openapi::Resource>::URL_PATH_SEGMENT
        ))
    }

    /// The `scale` subresource, for kinds that have it.
    fn scale(_object: &Self::Object) -> Option<Scale> {
        None
    }

    /// Sets the desired number of replicas.
    fn set_replicas(_object: &mut Self::Object, _replicas: i32) {}

    /// Cells for [`Kind::COLUMNS`].
    fn row(object: &Self::Object, now: Timestamp) -> Vec<Cell> {
        vec![
            table::name(object.metadata()),
            table::age(object.metadata(), now),
        ]
    }

    /// The object in its stored version, or `None` if it is stored as it is.
    fn encode_stored(_object: &Self::Object) -> Option<Box<dyn Object>> {
        None
    }

    /// Decodes a stored object.
    ///
    /// # Errors
    /// [`DecodeError`] if the stored value is not an object of this kind.
    fn decode_stored(stored: Value) -> Result<Self::Object, DecodeError> {
        Ok(decode(stored)?.0)
    }

    /// Values of [`Kind::FIELDS`], without those of the metadata.
    fn fields(_object: &Self::Object) -> Vec<(&'static str, String)> {
        Vec::new()
    }
}

/// A version of a kind whose objects are stored in another version. Both versions serve the same
/// objects at the same revisions. [`Converted`](crate::conversion::Converted) makes a [`Kind`] of
/// it that uses the stored kind for everything but defaults, columns and field selectors.
pub(crate) trait Conversion: Kind {
    /// The kind of the stored objects.
    type Stored: Kind;

    /// Converts an object to the stored version.
    fn to_stored(view: Self::Object) -> <Self::Stored as Kind>::Object;

    /// Converts a stored object to this version. Nothing may be lost, since the object may be
    /// written back.
    fn from_stored(stored: <Self::Stored as Kind>::Object) -> Self::Object;
}

/// Implements [`Kind::set_status`] for a type with a `status`.
macro_rules! with_status {
    ($object:ty) => {
        fn set_status(object: &mut $object, from: Option<&$object>) {
            object.status = Some(
                from.and_then(|from| from.status.clone())
                    .unwrap_or_default(),
            );
        }
    };
}

/// Implements [`Kind::GENERATIONS`] and [`Kind::spec_changed`] for a type with a `spec`.
macro_rules! with_generations {
    ($object:ty) => {
        const GENERATIONS: bool = true;

        fn spec_changed(new: &$object, old: &$object) -> bool {
            new.spec != old.spec
        }
    };
}

pub(crate) use {with_generations, with_status};
