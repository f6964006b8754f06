//! Decides the next step of a resource's migrations.

use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::storagemigration::v1::StorageVersionMigration as Migration;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::{
    CustomResourceDefinition as Definition, CustomResourceDefinitionCondition,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use kube::core::ApiResource;
use kube::discovery::ApiCapabilities;

use crate::objects::name;

const RUNNING: &str = "Running";
const SUCCEEDED: &str = "Succeeded";
const FAILED: &str = "Failed";
/// The condition of a definition. Its `observedGeneration` is the one at the migration's start.
const MIGRATING: &str = "StorageMigrating";
const VERBS: [&str; 3] = ["update", "patch", "list"];
/// How long a migration waits for its resource, whose definition may be as new as itself.
const DISCOVERY_GRACE: SignedDuration = SignedDuration::from_mins(1);

pub(super) struct Observed {
    /// See [`current`].
    pub(super) migration: Option<Arc<Migration>>,
    /// `None` for a built-in resource.
    pub(super) definition: Option<Definition>,
    /// `None` if it is not served.
    pub(super) resource: Option<(ApiResource, ApiCapabilities)>,
    pub(super) now: Timestamp,
}

#[derive(Debug, PartialEq)]
pub(super) enum Step {
    /// Without a migration, no definition is marked. One may have been deleted while it ran.
    Unmark,
    WaitForResource,
    Fail(String),
    /// Marks the definition, and then records the checkpoint.
    Start(ApiResource),
    /// Rewrites the objects that were last written at or before the checkpoint.
    Rewrite(ApiResource, u64),
}

/// The unfinished migration whose turn it is: the running one, else the oldest.
pub(super) fn current(migrations: Vec<Arc<Migration>>) -> Option<Arc<Migration>> {
    let order = |migration: &Arc<Migration>| {
        let meta = &migration.metadata;
        (
            !is_true(migration, RUNNING),
            meta.creation_timestamp.as_ref().map(|time| time.0),
            meta.name.clone(),
        )
    };
    migrations
        .into_iter()
        .filter(|migration| !is_finished(migration))
        .min_by_key(order)
}

pub(super) fn is_finished(migration: &Migration) -> bool {
    is_true(migration, SUCCEEDED) || is_true(migration, FAILED)
}

fn is_true(migration: &Migration, type_: &str) -> bool {
    let mut conditions = migration
        .status
        .iter()
        .flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == type_ && condition.status == "True")
}

pub(super) fn plan(observed: &Observed) -> Step {
    let Some(migration) = &observed.migration else {
        return Step::Unmark;
    };
    let Some((resource, capabilities)) = &observed.resource else {
        let created = migration
            .metadata
            .creation_timestamp
            .as_ref()
            .map_or(observed.now, |time| time.0);
        return match observed.now.duration_since(created) < DISCOVERY_GRACE {
            true => Step::WaitForResource,
            false => Step::Fail("resource does not exist in discovery".to_owned()),
        };
    };
    if !VERBS
        .iter()
        .all(|verb| capabilities.supports_operation(verb))
    {
        return Step::Fail(format!(
            "resource {:?} does not support the verbs {}",
            resource.plural,
            VERBS.join(", ")
        ));
    }
    let checkpoint = migration
        .status
        .as_ref()
        .and_then(|status| status.resource_version.as_deref());
    match checkpoint
        .filter(|checkpoint| !checkpoint.is_empty())
        .map(str::parse)
    {
        None => Step::Start(resource.clone()),
        Some(Ok(checkpoint)) => Step::Rewrite(resource.clone(), checkpoint),
        Some(Err(_)) => {
            Step::Fail("status.resourceVersion is not a revision of this cluster".to_owned())
        }
    }
}

pub(super) fn start(migration: &mut Migration, checkpoint: Option<String>, now: Timestamp) {
    migration.status.get_or_insert_default().resource_version = checkpoint;
    set(
        migration,
        (RUNNING, "True"),
        "MigrationRunning",
        "The migration is running",
        now,
    );
}

pub(super) fn finish(migration: &mut Migration, failure: Option<&str>, now: Timestamp) {
    set(
        migration,
        (RUNNING, "False"),
        "MigrationCompleted",
        "Migration completed",
        now,
    );
    match failure {
        None => set(
            migration,
            (SUCCEEDED, "True"),
            "StorageVersionMigrationSucceeded",
            "",
            now,
        ),
        Some(why) => set(
            migration,
            (FAILED, "True"),
            "StorageVersionMigrationFailed",
            why,
            now,
        ),
    }
}

fn set(
    migration: &mut Migration,
    (type_, status): (&str, &str),
    reason: &str,
    message: &str,
    now: Timestamp,
) {
    let conditions = migration
        .status
        .get_or_insert_default()
        .conditions
        .get_or_insert_default();
    conditions.retain(|condition| condition.type_ != type_);
    conditions.push(Condition {
        type_: type_.to_owned(),
        status: status.to_owned(),
        reason: reason.to_owned(),
        // The message may quote a webhook, and the API limits its length.
        message: message.chars().take(1024).collect(),
        last_transition_time: Time(now),
        observed_generation: None,
    });
}

pub(super) fn storage_version(definition: &Definition) -> Option<&str> {
    definition
        .spec
        .versions
        .iter()
        .find(|version| version.storage)
        .map(|version| version.name.as_str())
}

/// The definition, marked with the generation that the migration starts from.
pub(super) fn marked(definition: &Definition, migration: &Migration, now: Timestamp) -> Definition {
    let message = format!("Migration {} is running", name(migration));
    with_condition(definition, "True", "MigrationRunning", &message, now)
}

/// The definition without its mark; `None` if it has none. After a success, only the storage
/// version counts as stored, unless the definition has changed in the meantime.
pub(super) fn unmarked(
    definition: &Definition,
    succeeded: bool,
    now: Timestamp,
) -> Option<Definition> {
    let conditions = definition.status.as_ref()?.conditions.as_ref()?;
    let mark = conditions
        .iter()
        .find(|condition| condition.type_ == MIGRATING && condition.status == "True")?;
    if !succeeded {
        return Some(with_condition(
            definition,
            "False",
            "MigrationFailed",
            "The migration has failed",
            now,
        ));
    }
    let is_unchanged = mark.observed_generation == definition.metadata.generation;
    let message = match is_unchanged {
        true => "The migration has succeeded, and storedVersions was updated",
        false => {
            "The migration has succeeded, but storedVersions was kept because the generation changed"
        }
    };
    let mut definition = with_condition(definition, "False", "MigrationSucceeded", message, now);
    if is_unchanged {
        let stored = storage_version(&definition).map(|version| vec![version.to_owned()]);
        definition.status.get_or_insert_default().stored_versions = stored;
    }
    Some(definition)
}

fn with_condition(
    definition: &Definition,
    status: &str,
    reason: &str,
    message: &str,
    now: Timestamp,
) -> Definition {
    let mut changed = definition.clone();
    let conditions = changed
        .status
        .get_or_insert_default()
        .conditions
        .get_or_insert_default();
    conditions.retain(|condition| condition.type_ != MIGRATING);
    conditions.push(CustomResourceDefinitionCondition {
        type_: MIGRATING.to_owned(),
        status: status.to_owned(),
        reason: Some(reason.to_owned()),
        message: Some(message.to_owned()),
        last_transition_time: Some(Time(now)),
        observed_generation: definition.metadata.generation,
    });
    changed
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use skep_codec::from_value;

    use super::*;

    const NOW: Timestamp = Timestamp::UNIX_EPOCH;

    #[test]
    fn stored_versions_shrink_only_after_a_success_with_an_unchanged_definition() {
        let versions = json!([{"name": "v1", "storage": false}, {"name": "v2", "storage": true}]);
        let definition = json!({"metadata": {"generation": 2}, "spec": {"versions": versions},
            "status": {"storedVersions": ["v1", "v2"]}});
        let mut definition = marked(&from_value(definition).unwrap(), &Migration::default(), NOW);
        let stored = |definition: &Definition, succeeded| {
            unmarked(definition, succeeded, NOW)
                .unwrap()
                .status
                .unwrap()
                .stored_versions
                .unwrap()
        };
        assert_eq!(stored(&definition, true), ["v2"]);
        assert_eq!(stored(&definition, false), ["v1", "v2"]);
        definition.metadata.generation = Some(3);
        assert_eq!(stored(&definition, true), ["v1", "v2"]);
        let done = unmarked(&definition, true, NOW).unwrap();
        assert_eq!(
            unmarked(&done, true, NOW),
            None,
            "a repeated step does not take the new generation for the old"
        );
    }

    #[test]
    fn migrations_take_turns() {
        let migration = |name: &str, second: u8| -> Migration {
            let created = format!("2026-01-01T00:00:0{second}Z");
            from_value(json!({"metadata": {"name": name, "creationTimestamp": created}})).unwrap()
        };
        let next = |all: &[Migration]| {
            current(all.iter().cloned().map(Arc::new).collect())?
                .metadata
                .name
                .clone()
        };
        let mut all = [migration("new", 2), migration("old", 1)];
        assert_eq!(next(&all).as_deref(), Some("old"));
        start(&mut all[0], None, NOW);
        assert_eq!(next(&all).as_deref(), Some("new"));
        finish(&mut all[0], Some("no"), NOW);
        finish(&mut all[1], None, NOW);
        assert_eq!(next(&all), None);
    }
}
