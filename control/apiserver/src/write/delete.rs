//! Deletion: at once, after a grace period, or after the last finalizer is removed.

use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Preconditions, Time};
use skep_registry::Object;
use skep_store::Urgency;

use super::{ATTEMPTS_MAX, WriteOptions, Writer, decoded};
use crate::admission::{Attributes, Operation};
use crate::object::{self, Cached};
use crate::response::status::ApiError;
use crate::storage::{ClaimChange, Commit, Outcome, Target};

const ORPHAN: &str = "orphan";
const FOREGROUND: &str = "foregroundDeletion";

/// Validated `DeleteOptions` of `meta/v1`.
#[derive(Clone, Debug, Default)]
pub(crate) struct DeleteOptions {
    pub grace_period_seconds: Option<i64>,
    pub preconditions: Preconditions,
    /// `Orphan`, `Background` or `Foreground`.
    pub propagation: Option<String>,
}

pub(crate) enum Deletion {
    /// The object is gone.
    Removed(Arc<Cached>),
    /// The object remains until its grace period ends or its finalizers are removed.
    Pending(Arc<Cached>),
}

/// How a deletion continues.
enum Step {
    Remove,
    Update,
    Nothing,
}

pub(crate) async fn delete(
    writer: &Writer,
    write_options: &WriteOptions,
    target: &Target,
    options: &DeleteOptions,
) -> Result<Deletion, ApiError> {
    if let Some(warning) = target
        .served
        .strategy
        .orphans_by_default()
        .filter(|_| options.propagation.is_none())
    {
        write_options.request.warnings.add(warning);
    }
    let request = &write_options.request;
    let mut _precedence = None;
    for attempt in 0..ATTEMPTS_MAX {
        _precedence = writer
            .precedence
            .enter(&request.user, target.store_key(), attempt > 0)
            .await;
        let current = writer.storage.current(target).await?;
        let old = decoded(target, &current)?;
        check_preconditions(target, &current, &*old, options)?;
        let attributes = Attributes {
            request,
            operation: Operation::Delete,
            target,
            old: Some(&*old),
            prefix: None,
        };
        writer.admission.mutate(&attributes, None).await?;
        writer.admission.validate(&attributes, None).await?;
        let mut new = old.clone_object();
        let step = before_delete(target, &mut *new, options, Timestamp::now());
        let written = target.encode(false, &*new);
        let unchanged = written.encoded == object::encode(&*old);
        let removes = match step {
            Step::Nothing => return Ok(Deletion::Pending(current)),
            Step::Update if unchanged => return Ok(Deletion::Pending(current)),
            Step::Update if request.dry_run => {
                return Ok(Deletion::Pending(written.at(current.revision)));
            }
            Step::Remove if request.dry_run => {
                return Ok(Deletion::Removed(written.at(current.revision)));
            }
            Step::Update => false,
            Step::Remove => true,
        };
        let value = match removes {
            true => None,
            false => Some(
                writer
                    .storage
                    .converter
                    .to_stored(&target.served, &written.encoded)
                    .await?,
            ),
        };
        let old_claims = if removes {
            target.served.strategy.claims(&*old)
        } else {
            Vec::new()
        };
        let commit = Commit {
            target,
            expected: current.revision,
            object: value.map(|value| (&written, value)),
            claims: ClaimChange::between(&old_claims, &[]),
            also: &[],
            namespace: None,
            // A deletion that has to wait for finalizers is an update.
            urgency: Urgency::System,
        };
        if let Outcome::Committed(revision) = writer.storage.commit(commit).await? {
            let object = written.at(revision);
            return Ok(if removes {
                Deletion::Removed(object)
            } else {
                Deletion::Pending(object)
            });
        }
    }
    Err(target.modified())
}

fn check_preconditions(
    target: &Target,
    current: &Cached,
    object: &dyn Object,
    options: &DeleteOptions,
) -> Result<(), ApiError> {
    let conflict = |why: String| Err(ApiError::conflict(&target.served, &target.name, &why));
    let uid = object.meta().uid.as_deref().unwrap_or_default();
    if let Some(wanted) = options
        .preconditions
        .uid
        .as_deref()
        .filter(|wanted| *wanted != uid)
    {
        return conflict(format!(
            "the UID in the precondition ({wanted}) does not match the UID in record ({uid}). The object might have \
             been deleted and then recreated"
        ));
    }
    let version = current.revision.to_string();
    if let Some(wanted) = options
        .preconditions
        .resource_version
        .as_deref()
        .filter(|wanted| *wanted != version)
    {
        return conflict(format!(
            "the ResourceVersion in the precondition ({wanted}) does not match the ResourceVersion in record \
             ({version}). The object might have been modified"
        ));
    }
    Ok(())
}

/// Marks the object as being deleted if necessary, and returns the next step.
fn before_delete(
    target: &Target,
    object: &mut dyn Object,
    options: &DeleteOptions,
    now: Timestamp,
) -> Step {
    let strategy = &target.served.strategy;
    let period = object.meta().deletion_grace_period_seconds.unwrap_or(0);
    if object.meta().deletion_timestamp.is_some() && period > 0 {
        return shorten(object.meta_mut(), options.grace_period_seconds, period);
    }
    let propagation = options
        .propagation
        .as_deref()
        .or_else(|| default_propagation(target, object.meta()));
    // The garbage collector does not watch Events, and would never remove its finalizer from one.
    let is_event = target.served.plural == "events" && target.served.definition.is_none();
    set_finalizers(object.meta_mut(), propagation.filter(|_| !is_event));
    let has_finalizers = object
        .meta()
        .finalizers
        .as_ref()
        .is_some_and(|f| !f.is_empty())
        || !strategy.spec_finalizers(object).is_empty();
    if object.meta().deletion_timestamp.is_some() {
        return if has_finalizers {
            Step::Update
        } else {
            Step::Remove
        };
    }
    let grace = strategy
        .grace_period_seconds(object, options.grace_period_seconds)
        .max(0);
    let step = if grace == 0 && !has_finalizers {
        Step::Remove
    } else {
        Step::Update
    };
    // The response shows the grace period of a pod, even if it is 0.
    if matches!(step, Step::Remove)
        && !(target.served.group.is_empty() && target.served.plural == "pods")
    {
        return step;
    }
    let meta = object.meta_mut();
    let end = now
        .checked_add(SignedDuration::from_secs(grace))
        .unwrap_or(now);
    meta.deletion_timestamp = Some(Time(end));
    meta.deletion_grace_period_seconds = Some(grace);
    meta.generation = meta.generation.map(|g| g.saturating_add(1));
    strategy.begin_deletion(object);
    step
}

/// Later requests can only shorten the grace period.
fn shorten(meta: &mut ObjectMeta, requested: Option<i64>, period: i64) -> Step {
    let Some(requested) = requested.filter(|r| *r < period) else {
        return Step::Nothing;
    };
    let requested = requested.max(0);
    if let Some(Time(end)) = &mut meta.deletion_timestamp {
        *end = end
            .checked_sub(SignedDuration::from_secs(period - requested))
            .unwrap_or(*end);
    }
    meta.deletion_grace_period_seconds = Some(requested);
    let has_finalizers = meta.finalizers.as_ref().is_some_and(|f| !f.is_empty());
    if requested == 0 && !has_finalizers {
        Step::Remove
    } else {
        Step::Update
    }
}

/// The default propagation policy. A policy's finalizer on the object takes precedence.
fn default_propagation(target: &Target, meta: &ObjectMeta) -> Option<&'static str> {
    target.served.strategy.orphans_by_default()?;
    let chosen = meta
        .finalizers
        .iter()
        .flatten()
        .any(|finalizer| finalizer == ORPHAN || finalizer == FOREGROUND);
    (!chosen).then_some("Orphan")
}

/// Replaces the finalizers that represent a propagation policy.
fn set_finalizers(meta: &mut ObjectMeta, propagation: Option<&str>) {
    let Some(propagation) = propagation else {
        return;
    };
    let finalizers = meta.finalizers.get_or_insert_default();
    let wanted = match propagation {
        "Orphan" => Some(ORPHAN),
        "Foreground" => Some(FOREGROUND),
        _ => None,
    };
    finalizers.retain(|f| (f != ORPHAN && f != FOREGROUND) || Some(f.as_str()) == wanted);
    if let Some(wanted) = wanted
        && !finalizers.iter().any(|f| f == wanted)
    {
        finalizers.push(wanted.to_owned());
    }
    if finalizers.is_empty() {
        meta.finalizers = None;
    }
}
