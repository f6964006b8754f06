//! Maintains `metadata.managedFields`, which record who owns each field.
//!
//! Ownership is computed before admission, so no manager owns what the server fills in later, and
//! no kind needs upstream's list of reset fields.

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ManagedFieldsEntry;
use serde_json::Value;
use skep_apply::{Kind, Managers, Set, Writer, is_reset};
use skep_registry::{Object, Subresource};

use super::{Part, WriteOptions};
use crate::object;
use crate::storage::Target;

/// How a write changes the managed fields.
#[derive(Clone, Debug)]
pub(crate) enum FieldManager {
    /// This manager owns what changes.
    Named(String),
    /// Server-side apply has already computed the managed fields.
    Applied,
    /// The managed fields do not change.
    Untracked,
}

/// How many entries a client can put into `metadata.managedFields`, unless the object has as many
/// already. A longer list is ignored, like a malformed one.
#[doc(alias = "limit")]
const GIVEN_MANAGERS_MAX: usize = 256;

/// The type of `metadata.managedFields`.
pub(crate) type ManagedFields = Option<Vec<ManagedFieldsEntry>>;

/// Calls `with` with the description of a target's kind. `part` is the part being written.
pub(crate) fn with_kind<T>(target: &Target, part: Part, with: impl FnOnce(&Kind<'_>) -> T) -> T {
    let served = &target.served;
    // An update of the main object does not change its status. For other parts, `prepare` has
    // already restored what they do not change.
    let keeps_status = part == Part::Main && served.subresources.contains(&Subresource::Status);
    let reset = if keeps_status {
        Set::of_fields(&["status"])
    } else {
        Set::new()
    };
    let api_version = object::api_version(served);
    let group = |version: &str| {
        version
            .rsplit_once('/')
            .map_or(String::new(), |(group, _)| group.to_owned())
    };
    let own = group(&api_version);
    let is_served = |version: &str| group(version) == own;
    with(&Kind {
        shape: &served.strategy.shape(),
        api_version: &api_version,
        reset: &reset,
        is_served: &is_served,
    })
}

/// Managed fields of a new object. `object` has none, and `given` came from the client.
pub(super) fn after_create(
    options: &WriteOptions,
    target: &Target,
    object: &dyn Object,
    given: ManagedFields,
) -> ManagedFields {
    let name = match &options.field_manager {
        FieldManager::Named(name) => name,
        FieldManager::Applied => return given,
        FieldManager::Untracked => return None,
    };
    let given = given.filter(|entries| entries.len() <= GIVEN_MANAGERS_MAX);
    let mut managers = given
        .and_then(|entries| Managers::decode(&entries).ok())
        .unwrap_or_default();
    let writer = Writer {
        name,
        subresource: options.request.subresource,
        now: Timestamp::now(),
    };
    // Custom resources have no structs that are always present.
    let built_in = target.served.definition.is_none();
    with_kind(target, Part::Main, |kind| {
        managers.create(kind, &writer, &object.to_plain_json(), built_in);
    });
    encode_managers(&managers)
}

/// An update. Both objects lack their managed fields.
pub(super) struct Update<'a> {
    pub old: &'a dyn Object,
    pub new: &'a dyn Object,
    /// The stored managed fields. They are taken if they stay as they are.
    pub recorded: &'a mut ManagedFields,
    /// The managed fields that the client sent.
    pub given: ManagedFields,
}

/// Managed fields after an update.
pub(super) fn after_update(
    options: &WriteOptions,
    target: &Target,
    part: Part,
    update: Update<'_>,
) -> ManagedFields {
    let Update {
        old,
        new,
        recorded,
        given,
    } = update;
    let name = match &options.field_manager {
        FieldManager::Named(name) => name,
        FieldManager::Applied => return given,
        FieldManager::Untracked => return recorded.take(),
    };
    // Clients can set managed fields only through the main object.
    let given = given
        .filter(|given| options.request.subresource.is_empty() && Some(given) != recorded.as_ref());
    if given.as_deref().is_some_and(is_reset) {
        return None;
    }
    let before = old.to_value();
    let after = new.to_value();
    let changed = before != after;
    let given = given.filter(|entries| {
        entries.len() <= GIVEN_MANAGERS_MAX.max(recorded.as_ref().map_or(0, Vec::len))
    });
    let given = given
        .and_then(|entries| Managers::decode(&entries).ok())
        .filter(|managers| !managers.is_empty());
    let mut managers = match given {
        Some(managers) => managers,
        None if changed => {
            Managers::decode(recorded.as_deref().unwrap_or_default()).unwrap_or_default()
        }
        None => return recorded.take(),
    };
    // Objects without managed fields get none until somebody uses server-side apply.
    if changed && !managers.is_empty() {
        let writer = Writer {
            name,
            subresource: options.request.subresource,
            now: Timestamp::now(),
        };
        with_kind(target, part, |kind| {
            managers.update(kind, &writer, &before, &after);
        });
    }
    encode_managers(&managers)
}

pub(crate) fn encode_managers(managers: &Managers) -> ManagedFields {
    (!managers.is_empty()).then(|| managers.encode())
}

/// The object as managed fields describe it.
pub(crate) fn without_managed_fields(object: &dyn Object) -> Value {
    let mut value = object.to_value();
    if let Some(metadata) = value.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata.shift_remove("managedFields");
        metadata.shift_remove("resourceVersion");
    }
    value
}
