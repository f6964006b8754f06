//! The loop that creations and updates share. One attempt makes the object from the current state,
//! passes it through admission, validates it and stores it. If another write interferes, the next
//! attempt starts from the state that this write left.

use std::collections::HashSet;
use std::sync::Arc;

use skep_registry::{Claim, FieldError, Object, ignored_fields};
use skep_supervisor::catch_future;

use super::create::ensure_namespace;
use super::{ATTEMPTS_MAX, Part, WriteOptions, Writer, bounds, share};
use crate::admission::{Attributes, Charges, Operation};
use crate::object::{self, Cached, EncodedObject};
use crate::response::status::{ApiError, reject_invalid};
use crate::storage::{ClaimChange, Commit, Outcome, Storage, Target, store_error};

/// An object that is about to be written.
pub(super) struct Draft {
    pub target: Target,
    pub stored: Option<Stored>,
    pub new: Box<dyn Object>,
}

/// The object that an update replaces.
pub(super) struct Stored {
    pub cached: Arc<Cached>,
    /// The same, decoded, without its managed fields.
    pub object: Box<dyn Object>,
}

/// The steps that differ between create and update.
pub(super) trait Change: Send {
    /// The object that the change replaces. `None` if it creates one.
    fn replaces(&self) -> Option<&Target>;
    /// The `generateName` from which the API makes the object's name.
    fn prefix(&self) -> Option<&str> {
        None
    }
    /// Makes the object from the one that it replaces.
    fn draft(&mut self, current: Option<Arc<Cached>>) -> Result<Draft, ApiError>;
    /// Sets and restores the fields that neither clients nor admission can change. Runs after the
    /// mutating phase of admission.
    fn prepare(&mut self, draft: &mut Draft);
    /// Another write came first. An error ends the loop.
    fn conflict(&mut self, target: &Target) -> Result<(), ApiError>;
}

/// The result of one attempt.
enum Attempt {
    Written(Arc<Cached>),
    Conflict,
    /// Other objects hold these claims.
    ClaimConflict(Vec<Claim>),
}

/// A panic is an error, so that a background task continues with its next object.
pub(super) async fn write(
    writer: &Writer,
    options: &WriteOptions,
    part: Part,
    change: &mut dyn Change,
) -> Result<Arc<Cached>, ApiError> {
    catch_future(attempts(writer, options, part, change)).await?
}

async fn attempts(
    writer: &Writer,
    options: &WriteOptions,
    part: Part,
    change: &mut dyn Change,
) -> Result<Arc<Cached>, ApiError> {
    let mut refused = Vec::new();
    let mut failure = None;
    let mut _precedence = None;
    for attempt in 0..ATTEMPTS_MAX {
        if let Some(key) = change.replaces().map(Target::store_key) {
            _precedence = writer
                .precedence
                .enter(&options.request.user, key, attempt > 0)
                .await;
        }
        // Other requests may just have created the namespace, or released a value.
        let current = match change.replaces() {
            Some(target) => Some(writer.storage.current(target).await?),
            None => writer.storage.catch_up().await.map(|()| None)?,
        };
        let mut draft = change.draft(current)?;
        mutate(writer, options, change.prefix(), &mut draft).await?;
        change.prepare(&mut draft);
        match store(writer, options, part, &mut draft, &refused).await? {
            Attempt::Written(object) => return Ok(object),
            Attempt::Conflict => {
                change.conflict(&draft.target)?;
                failure = Some(draft.target.modified());
            }
            Attempt::ClaimConflict(claims) => {
                refused.extend(claims);
                let Target { served, name, .. } = &draft.target;
                let why = format!(
                    "no free values could be allocated for {} \"{name}\"",
                    served.plural
                );
                failure = Some(ApiError::internal(&why));
            }
        }
    }
    Err(failure.unwrap_or_else(ApiError::too_many_requests))
}

fn attributes<'a>(
    options: &'a WriteOptions,
    target: &'a Target,
    stored: Option<&'a Stored>,
) -> Attributes<'a> {
    let operation = if stored.is_some() {
        Operation::Update
    } else {
        Operation::Create
    };
    Attributes {
        request: &options.request,
        operation,
        target,
        old: stored.map(|stored| &*stored.object),
        prefix: None,
    }
}

async fn mutate(
    writer: &Writer,
    options: &WriteOptions,
    prefix: Option<&str>,
    draft: &mut Draft,
) -> Result<(), ApiError> {
    let Draft {
        target,
        stored,
        new,
    } = draft;
    let attributes = Attributes {
        prefix,
        ..attributes(options, target, stored.as_ref())
    };
    let uid = new.meta().uid.clone();
    let created = new.meta().creation_timestamp.clone();
    writer.admission.mutate(&attributes, Some(new)).await?;
    // Defaults can depend on what admission sets, as pod-level requests do on a LimitRange. Set by
    // a later update, they would look like a change of an immutable field.
    target.served.strategy.default(&mut **new);
    // Admission can rename a new object, but not move it to another namespace.
    ensure_namespace(&mut **new, target.namespace.as_deref())?;
    if stored.is_none() {
        let meta = new.meta_mut();
        (meta.uid, meta.creation_timestamp) = (uid, created);
        (meta.deletion_timestamp, meta.deletion_grace_period_seconds) = (None, None);
        target.name = meta.name.clone().unwrap_or_default();
    }
    Ok(())
}

/// Checks the object, passes it through the validating phase of admission, and commits it unless it
/// is unchanged.
async fn store(
    writer: &Writer,
    options: &WriteOptions,
    part: Part,
    draft: &mut Draft,
    refused: &[Claim],
) -> Result<Attempt, ApiError> {
    let Draft {
        target,
        stored,
        new,
    } = draft;
    let storage = &*writer.storage;
    let strategy = &target.served.strategy;
    let attributes = attributes(options, target, stored.as_ref());
    let current = stored.as_ref().map(|stored| &*stored.cached);
    share::assign(&storage.cache, &attributes, part, &mut **new);
    let encoded = check(storage, &attributes, part, current, &mut **new, refused)?;
    let new = &**new;
    share::check(storage, &attributes, current, new, encoded.encoded.len())?;
    if part == Part::Main && !writer.admission.is_foreign_ingress(new) {
        let served = &target.served;
        let old = current.map(Cached::bytes);
        options.request.warnings.extend(ignored_fields(
            &served.group,
            &served.plural,
            &encoded.encoded,
            old,
        ));
    }
    writer.admission.validate(&attributes, Some(new)).await?;

    let mut old_claims = attributes
        .old
        .map(|old| strategy.claims(old))
        .unwrap_or_default();
    let count = old_claims.len();
    // Clients can delete an IPAddress while its Service lives.
    old_claims.retain(|claim| storage.cache.holder(claim).is_some());
    if let Some(Stored { cached, .. }) = stored.as_ref()
        && cached.is_same(&encoded.encoded)
        && !cached.stale
        && !storage
            .store_of(&target.served)
            .has_old_key(&target.store_key())
            .await
            .map_err(|error| store_error(&error))?
        && !deletes_during_update(target, new)
        && old_claims.len() == count
    {
        return Ok(Attempt::Written(Arc::clone(cached)));
    }
    let attempt = commit(writer, &attributes, current, new, &encoded, &old_claims).await?;
    if part == Part::Main && matches!(attempt, Attempt::Written(_)) {
        match options.request.dry_run {
            true => writer.admission.advise(&attributes, new).await,
            false => writer.pacing.charge(&storage.cache, &attributes, new),
        }
    }
    Ok(attempt)
}

/// Allocates values, then encodes and validates the object.
fn check(
    storage: &Storage,
    attributes: &Attributes<'_>,
    part: Part,
    current: Option<&Cached>,
    new: &mut dyn Object,
    refused: &[Claim],
) -> Result<Arc<EncodedObject>, ApiError> {
    let target = attributes.target;
    let old = attributes.old;
    let strategy = &target.served.strategy;
    let allocated = match part {
        Part::Main => strategy.allocate(new, old, &storage.pools(&target.store_key(), refused)),
        _ => Ok(()),
    };
    let encoded = match deletes_during_update(target, new) {
        true => target.encode(false, new),
        false => bounds::encode(attributes, part, current, new)?,
    };
    let mut errors = validate(target, part, new, old);
    for error in allocated.err().into_iter().flatten() {
        if !errors.contains(&error) {
            errors.push(error);
        }
    }
    reject_invalid(&target.served, &target.name, &errors)?;
    if part == Part::Main {
        attributes
            .request
            .warnings
            .extend(strategy.warnings(new, old));
    }
    Ok(encoded)
}

/// Charges quotas, and stores everything in one transaction. `old_claims` has the old object's
/// claims.
async fn commit(
    writer: &Writer,
    attributes: &Attributes<'_>,
    current: Option<&Cached>,
    new: &dyn Object,
    encoded: &Arc<EncodedObject>,
    old_claims: &[Claim],
) -> Result<Attempt, ApiError> {
    let storage = &*writer.storage;
    let target = attributes.target;
    let removes = deletes_during_update(target, new);
    let claims = if removes {
        Vec::new()
    } else {
        target.served.strategy.claims(new)
    };
    let value = match removes || attributes.request.dry_run {
        true => None,
        false => Some(
            storage
                .converter
                .to_stored(&target.served, &encoded.encoded)
                .await?,
        ),
    };
    let mut quotas = writer.admission.lock_quotas(attributes).await;
    for _ in 0..ATTEMPTS_MAX {
        let charges = if removes {
            Charges::default()
        } else {
            quotas.charge(attributes, new).await?
        };
        if attributes.request.dry_run {
            let shown = match current {
                Some(current) => Some(encoded.at(current.revision)),
                None => dry_run_create(storage, target, new),
            };
            return Ok(shown.map_or(Attempt::Conflict, Attempt::Written));
        }
        let commit = Commit {
            target,
            expected: current.map_or(0, |current| current.revision),
            object: value.clone().map(|value| (encoded, value)),
            claims: ClaimChange::between(old_claims, &claims),
            also: charges.puts(),
            namespace: writer.admission.namespace(attributes)?,
            urgency: share::urgency(attributes, encoded.encoded.len()),
        };
        match storage.commit(commit).await? {
            Outcome::Committed(revision) => {
                charges
                    .commit(storage, storage.cache.shard(&target.served), revision)
                    .await;
                return Ok(Attempt::Written(
                    storage.written(target, encoded, revision).await,
                ));
            }
            Outcome::Conflict => return Ok(Attempt::Conflict),
            Outcome::ClaimConflict(claims) => return Ok(Attempt::ClaimConflict(claims)),
            Outcome::ConditionFailed => drop(charges),
        }
        quotas.lock_exclusively().await?;
    }
    Err(ApiError::too_many_requests())
}

fn validate(
    target: &Target,
    part: Part,
    new: &dyn Object,
    old: Option<&dyn Object>,
) -> Vec<FieldError> {
    let strategy = &target.served.strategy;
    let specific = match (part, old) {
        (Part::Server, _) => return Vec::new(),
        (_, None) => strategy.validate(new),
        (Part::Main, Some(old)) => strategy.validate_update(new, old),
        (Part::Status, Some(old)) => strategy.validate_status_update(new, old),
        (Part::Other(part), Some(old)) => strategy.validate_part_update(part, new, old),
    };
    let mut errors = skep_registry::validate_metadata(new.meta(), target.served.scope, &**strategy);
    if let Some(old) = old.filter(|_| part == Part::Status && !errors.is_empty()) {
        // Stored metadata that is invalid must not block the status.
        let [had, kept] = [old, new].map(Object::meta).map(|it| {
            (
                &it.labels,
                &it.annotations,
                &it.finalizers,
                &it.owner_references,
            )
        });
        if had == kept {
            errors.clear();
        }
    }
    errors.extend(
        old.iter()
            .flat_map(|old| skep_registry::validate_metadata_update(new.meta(), old.meta())),
    );
    errors.extend(specific);
    errors.dedup();
    if !errors.is_empty() && old.is_some_and(|old| only_removes_finalizers(new, old)) {
        errors.clear();
    }
    errors
}

/// Whether an update does nothing but remove finalizers. This is always valid, so that an object
/// that today's rules refuse cannot block the deletion of its namespace.
fn only_removes_finalizers(new: &dyn Object, old: &dyn Object) -> bool {
    let [kept, had] = [new, old].map(|object| {
        object
            .meta()
            .finalizers
            .iter()
            .flatten()
            .collect::<HashSet<_>>()
    });
    let mut restored = new.clone_object();
    let meta = restored.meta_mut();
    meta.finalizers.clone_from(&old.meta().finalizers);
    meta.managed_fields.clone_from(&old.meta().managed_fields);
    meta.resource_version
        .clone_from(&old.meta().resource_version);
    kept.len() < had.len() && kept.is_subset(&had) && restored.to_value() == old.to_value()
}

/// The object that would have been created, without a resource version. `None` if the name is in
/// use.
fn dry_run_create(storage: &Storage, target: &Target, object: &dyn Object) -> Option<Arc<Cached>> {
    if storage.cache.get(&target.served, &target.key()).is_some() {
        return None;
    }
    let bytes = serde_json::to_vec(&object.to_value()).unwrap_or_default();
    let bytes = object::as_go(&target.served, bytes);
    Some(Arc::new(Cached::new(
        &target.served,
        target.key(),
        0,
        &bytes,
        object,
    )))
}

/// Whether an update deletes the object, because it removes the last finalizer.
fn deletes_during_update(target: &Target, object: &dyn Object) -> bool {
    let meta = object.meta();
    meta.deletion_timestamp.is_some()
        && meta.deletion_grace_period_seconds.unwrap_or(0) == 0
        && meta.finalizers.as_deref().unwrap_or_default().is_empty()
        && target.served.strategy.spec_finalizers(object).is_empty()
}
