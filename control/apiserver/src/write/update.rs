//! Updates of existing objects.

use std::sync::Arc;

use jiff::Timestamp;
use skep_registry::{FieldError, FieldErrorKind, Object, Subresource};

use super::attempt::{self, Change, Draft, Stored};
use super::create::ensure_namespace;
use super::managed_fields::{self, FieldManager, ManagedFields};
use super::{WriteOptions, Writer, decoded};
use crate::object::{self, Cached};
use crate::response::status::{ApiError, reject_invalid};
use crate::storage::Target;

/// The part of an object that a write may change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    /// Everything except the status and the fields that the server maintains.
    Main,
    /// The status only.
    Status,
    /// The part that belongs to a subresource other than `status`.
    Other(Subresource),
    /// Anything: the server makes the change for the client, e.g. a binding.
    Server,
}

impl Part {
    /// The subresource through which clients write this part. Empty for the object itself.
    pub(crate) fn subresource(self) -> &'static str {
        match self {
            Self::Main | Self::Server => "",
            Self::Status => "status",
            Self::Other(subresource) => subresource.name(),
        }
    }
}

/// Makes the new object from the current one. Called again after a conflict.
pub(crate) type Edit<'a> =
    dyn FnMut(&Cached, &dyn Object) -> Result<Box<dyn Object>, ApiError> + Send + 'a;

/// Edits an object. If the new object has a resource version, it must be the current one. Otherwise
/// conflicts are retried.
pub(crate) async fn update(
    writer: &Writer,
    options: &WriteOptions,
    target: &Target,
    part: Part,
    edit: &mut Edit<'_>,
) -> Result<Arc<Cached>, ApiError> {
    let mut update = Update {
        options,
        target,
        part,
        edit,
        recorded: None,
        given: None,
        owners: None,
    };
    attempt::write(writer, options, part, &mut update).await
}

struct Update<'a, 'b> {
    options: &'a WriteOptions,
    target: &'a Target,
    part: Part,
    edit: &'a mut Edit<'b>,
    /// The stored managed fields.
    recorded: ManagedFields,
    /// The managed fields that the client sent.
    given: ManagedFields,
    /// The new managed fields, if they are known before admission.
    owners: Option<ManagedFields>,
}

impl Update<'_, '_> {
    fn track(&mut self, new: &dyn Object, old: &dyn Object) -> ManagedFields {
        let update = managed_fields::Update {
            old,
            new,
            recorded: &mut self.recorded,
            given: self.given.take(),
        };
        managed_fields::after_update(self.options, self.target, self.part, update)
    }
}

impl Change for Update<'_, '_> {
    fn replaces(&self) -> Option<&Target> {
        Some(self.target)
    }

    fn draft(&mut self, current: Option<Arc<Cached>>) -> Result<Draft, ApiError> {
        let target = self.target;
        let cached = current.ok_or_else(|| target.not_found())?;
        let mut old = decoded(target, &cached)?;
        // The new object gets the defaults, so one that the stored object lacks is no change.
        target.served.strategy.default(&mut *old);
        // Only server-side apply reads the managed fields. Other edits would copy them.
        let is_apply = matches!(self.options.field_manager, FieldManager::Applied);
        let recorded = old.meta_mut().managed_fields.take_if(|_| !is_apply);
        let mut new = (self.edit)(&cached, &*old)?;
        check_preconditions(target, &cached, &*old, &*new)?;
        ensure_namespace(&mut *new, target.namespace.as_deref())?;
        self.recorded = recorded.or_else(|| old.meta_mut().managed_fields.take());
        self.given = new.meta_mut().managed_fields.take();
        retain_metadata(target, &mut *new, &*old);
        // For the main object, the client owns the fields as it sent them. For other parts, it owns
        // only the fields that `prepare` lets them change.
        self.owners = (self.part == Part::Main).then(|| self.track(&*new, &*old));
        Ok(Draft {
            target: target.clone(),
            stored: Some(Stored {
                cached,
                object: old,
            }),
            new,
        })
    }

    fn prepare(&mut self, draft: &mut Draft) {
        let Draft {
            stored:
                Some(Stored {
                    cached,
                    object: old,
                }),
            new,
            ..
        } = draft
        else {
            return;
        };
        prepare(self.target, self.part, &mut **new, &**old);
        let owners = self
            .owners
            .take()
            .unwrap_or_else(|| self.track(&**new, &**old));
        new.meta_mut().managed_fields = owners;
        retain_timestamps(cached, &self.recorded, &mut **new);
    }

    fn conflict(&mut self, _: &Target) -> Result<(), ApiError> {
        Ok(())
    }
}

fn check_preconditions(
    target: &Target,
    current: &Cached,
    old: &dyn Object,
    new: &dyn Object,
) -> Result<(), ApiError> {
    let name = new.meta().name.as_deref().unwrap_or_default();
    if !name.is_empty() && name != target.name {
        return Err(ApiError::bad_request(format!(
            "the name of the object ({name}) does not match the name on the URL ({})",
            target.name
        )));
    }
    let uid = new.meta().uid.as_deref().unwrap_or_default();
    let recorded = old.meta().uid.as_deref().unwrap_or_default();
    if !uid.is_empty() && uid != recorded {
        let why = format!(
            "Precondition failed: UID in precondition: {uid}, UID in object meta: {recorded}"
        );
        return Err(ApiError::conflict(&target.served, &target.name, &why));
    }
    match new.meta().resource_version.as_deref() {
        None | Some("" | "0") => Ok(()),
        Some(version) => match version.parse::<u64>() {
            Ok(version) if version == current.revision => Ok(()),
            Ok(_) => Err(target.modified()),
            Err(_) => {
                let error = FieldError {
                    kind: FieldErrorKind::Invalid,
                    field: "metadata.resourceVersion".to_owned(),
                    message: format!("Invalid value: \"{version}\": must be an unsigned integer"),
                };
                reject_invalid(&target.served, &target.name, &[error])
            }
        },
    }
}

/// Restores metadata that clients cannot change, and sets defaults.
fn retain_metadata(target: &Target, new: &mut dyn Object, old: &dyn Object) {
    let kept = old.meta();
    let meta = new.meta_mut();
    meta.name.clone_from(&kept.name);
    meta.generate_name = kept
        .generate_name
        .clone()
        .or_else(|| meta.generate_name.take());
    meta.uid.clone_from(&kept.uid);
    meta.creation_timestamp.clone_from(&kept.creation_timestamp);
    meta.deletion_timestamp.clone_from(&kept.deletion_timestamp);
    meta.deletion_grace_period_seconds = kept.deletion_grace_period_seconds;
    meta.generation = kept.generation;
    meta.self_link = None;
    meta.resource_version = None;
    target.served.strategy.default(new);
}

/// Restores everything that this part does not cover.
fn prepare(target: &Target, part: Part, new: &mut dyn Object, old: &dyn Object) {
    let strategy = &target.served.strategy;
    match part {
        Part::Main => strategy.prepare_for_update(new, old),
        Part::Status => strategy.prepare_for_status_update(new, old),
        Part::Other(part) => strategy.prepare_for_part_update(part, new, old),
        Part::Server => {}
    }
    if part != Part::Server {
        strategy.record_times(new, Some(old), Timestamp::now());
    }
    if matches!(part, Part::Main | Part::Other(_)) && strategy.spec_changed(new, old) {
        new.meta_mut().generation = Some(old.meta().generation.unwrap_or(0).saturating_add(1));
    }
}

/// A new timestamp alone in the managed fields does not count as a change.
fn retain_timestamps(current: &Cached, owners: &ManagedFields, new: &mut dyn Object) {
    let (Some(recorded), Some(entries)) = (owners, &new.meta().managed_fields) else {
        return;
    };
    if recorded == entries || !skep_apply::same_but_for_times(recorded, entries) {
        return;
    }
    let entries = new.meta_mut().managed_fields.replace(recorded.clone());
    if !current.is_same(&object::encode(new)) {
        new.meta_mut().managed_fields = entries;
    }
}
