//! The migrator's requests.

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::api::storagemigration::v1::StorageVersionMigration as Migration;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition as Definition;
use kube::api::{DynamicObject, ListParams, Patch, PatchParams};
use kube::core::ApiResource;
use kube::discovery::ApiCapabilities;
use kube::error::DiscoveryError;
use kube::{Api, Client};
use serde_json::json;
use skep_informer::{Index, reference};
use skep_reconcile::{Options, Reconciler, Requeue};

use super::plan::{self, Observed, Step};
use crate::context::{Context, now};
use crate::error::Error;
use crate::objects::{ObjectKey, Objects, name, uid};

const PAGE_LEN: u32 = 500;
/// One reconcile rewrites all objects of a resource, one at a time.
const DEADLINE: Duration = Duration::from_hours(24);
const DISCOVERY_RETRY: Duration = Duration::from_secs(2);

pub(crate) async fn run(context: Context) {
    let migrations: Objects<Migration> = Objects::cluster(&context.informers);
    let by_resource = migrations
        .informer()
        .index("resource", |migration| vec![key_of(migration)]);
    let queue = context.queue::<Controller>("storage_version_migrator");
    let keys = queue.clone();
    migrations.informer().on_change(move |change| {
        for migration in change.each() {
            keys.add(key_of(migration), "StorageVersionMigration");
        }
    });
    let options = Options {
        deadline: DEADLINE,
        ..context.reconcile.clone()
    };
    context
        .run_with(
            Controller {
                client: context.client.clone(),
                migrations,
                by_resource,
            },
            queue,
            options,
        )
        .await;
}

/// `plural.group`, which is also the name of a custom resource's definition.
fn key_of(migration: &Migration) -> String {
    let resource = migration.spec.as_ref().map(|spec| &spec.resource);
    resource
        .map(|resource| format!("{}.{}", resource.resource, resource.group))
        .unwrap_or_default()
}

struct Controller {
    client: Client,
    migrations: Objects<Migration>,
    by_resource: Index<Migration>,
}

/// The result of a pass over all objects.
enum Pass {
    Complete,
    /// The API refuses an object, and would do so again.
    Refused(String),
    /// The migration was deleted, or a user ended it.
    Canceled,
}

impl Reconciler for Controller {
    type Key = String;
    type Observed = Observed;
    type Plan = Step;
    type Applied = ();
    type Error = Error;

    fn keys(&self) -> Vec<String> {
        self.by_resource.keys()
    }

    fn regarding(&self, key: &String) -> Option<ObjectReference> {
        plan::current(self.by_resource.get(key)).map(|migration| reference(migration.as_ref()))
    }

    async fn observe(&self, key: &String) -> Result<Option<Observed>, Error> {
        let migration = plan::current(self.by_resource.get(key));
        let definition = self.definition(key).await?;
        let resource = if migration.is_some() {
            self.discover(key, definition.as_ref()).await?
        } else {
            None
        };
        Ok(Some(Observed {
            migration,
            definition,
            resource,
            now: now(),
        }))
    }

    fn plan(observed: &Observed) -> Step {
        plan::plan(observed)
    }

    async fn apply(&self, key: &String, observed: &Observed, step: &Step) -> Result<(), Error> {
        let Some(migration) = observed.migration.as_deref() else {
            return self
                .unmark(observed.definition.as_ref(), false, observed.now)
                .await;
        };
        match step {
            Step::Unmark | Step::WaitForResource => Ok(()),
            Step::Fail(why) => self.finish(key, migration, Some(why)).await,
            Step::Start(resource) => {
                if let Some(definition) = &observed.definition {
                    self.write_status(&plan::marked(definition, migration, observed.now))
                        .await?;
                }
                let api = Api::<DynamicObject>::all_with(self.client.clone(), resource);
                let list = api.list_metadata(&ListParams::default().limit(1)).await;
                let checkpoint = list
                    .map_err(|source| Error::api("list", key.clone(), source))?
                    .metadata
                    .resource_version;
                self.migrations
                    .update_status(migration, |new| plan::start(new, checkpoint, observed.now))
                    .await
            }
            Step::Rewrite(resource, checkpoint) => {
                match self.rewrite(migration, resource, *checkpoint).await? {
                    Pass::Complete => self.finish(key, migration, None).await,
                    Pass::Refused(why) => self.finish(key, migration, Some(&why)).await,
                    Pass::Canceled => Ok(()),
                }
            }
        }
    }

    async fn report(
        &self,
        _: &String,
        _: &Observed,
        step: &Step,
        _: &Result<(), Error>,
    ) -> Result<Requeue, Error> {
        Ok(if *step == Step::WaitForResource {
            Requeue::After(DISCOVERY_RETRY)
        } else {
            Requeue::No
        })
    }
}

impl Controller {
    async fn definition(&self, key: &str) -> Result<Option<Definition>, Error> {
        let read = Api::<Definition>::all(self.client.clone())
            .get_opt(key)
            .await;
        read.map_err(|source| Error::api("get", format!("CustomResourceDefinition {key}"), source))
    }

    /// The resource in its storage version if that is served, since no conversion can lose data
    /// then. Otherwise in the first version that has it.
    async fn discover(
        &self,
        key: &str,
        definition: Option<&Definition>,
    ) -> Result<Option<(ApiResource, ApiCapabilities)>, Error> {
        let (plural, group) = key.split_once('.').unwrap_or((key, ""));
        let group = match kube::discovery::group(&self.client, group).await {
            Ok(group) => group,
            Err(kube::Error::Discovery(DiscoveryError::MissingApiGroup(_))) => return Ok(None),
            Err(source) => return Err(Error::api("discover", key.to_owned(), source)),
        };
        let stored = definition.and_then(plan::storage_version);
        let all = group
            .versions()
            .flat_map(|version| group.versioned_resources(version));
        let versions = all.filter(|(resource, _)| resource.plural == plural);
        Ok(versions.min_by_key(|(resource, _)| stored != Some(resource.version.as_str())))
    }

    /// The objects that nobody has written since the checkpoint, with their resource versions. They
    /// are listed before the first write, because a list's pages expire within minutes.
    async fn candidates(
        &self,
        resource: &ApiResource,
        checkpoint: u64,
    ) -> Result<Vec<(ObjectKey, u64)>, Error> {
        let api = Api::<DynamicObject>::all_with(self.client.clone(), resource);
        let mut found = Vec::new();
        let mut params = ListParams::default().limit(PAGE_LEN);
        loop {
            let page = api.list_metadata(&params).await;
            let page =
                page.map_err(|source| Error::api("list", resource.plural.clone(), source))?;
            for object in &page.items {
                let version = object
                    .metadata
                    .resource_version
                    .as_deref()
                    .and_then(|text| text.parse().ok());
                let version: u64 = version.ok_or_else(|| Error::Unusable {
                    object: format!("{} {}", resource.kind, name(object)),
                    message: "metadata.resourceVersion is not a number".to_owned(),
                })?;
                found.extend((version <= checkpoint).then(|| (ObjectKey::of(object), version)));
            }
            params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
            if params.continue_token.is_none() {
                return Ok(found);
            }
        }
    }

    /// Sends an empty patch to each object. The API server stores the object again only if its
    /// version or its encryption key is out of date.
    async fn rewrite(
        &self,
        migration: &Migration,
        resource: &ApiResource,
        checkpoint: u64,
    ) -> Result<Pass, Error> {
        for (key, version) in self.candidates(resource, checkpoint).await? {
            if self.latest(migration).is_none() {
                return Ok(Pass::Canceled);
            }
            let api: Api<DynamicObject> = match key.namespace.as_str() {
                "" => Api::all_with(self.client.clone(), resource),
                namespace => Api::namespaced_with(self.client.clone(), namespace, resource),
            };
            let patch = Patch::Merge(json!({"metadata": {"resourceVersion": version.to_string()}}));
            let Err(source) = api
                .patch_metadata(&key.name, &PatchParams::default(), &patch)
                .await
            else {
                continue;
            };
            let object = format!("{} {key}", resource.kind);
            match source {
                // Another client has written or deleted the object.
                kube::Error::Api(status) if status.is_conflict() || status.is_not_found() => {}
                kube::Error::Api(status)
                    if matches!(status.code, 400 | 403 | 405 | 413 | 415 | 422) =>
                {
                    return Ok(Pass::Refused(format!(
                        "failed to rewrite {object}: {}",
                        status.message
                    )));
                }
                source => return Err(Error::api("patch", object, source)),
            }
        }
        // A version that is no longer served answers 404 for every object.
        let api = Api::<DynamicObject>::all_with(self.client.clone(), resource);
        let served = api.list_metadata(&ListParams::default().limit(1)).await;
        served
            .map(|_| Pass::Complete)
            .map_err(|source| Error::api("list", resource.plural.clone(), source))
    }

    /// The migration as it is now, unless it is gone or finished.
    fn latest(&self, migration: &Migration) -> Option<Arc<Migration>> {
        let latest = self.migrations.get(&ObjectKey::of(migration));
        latest.filter(|latest| uid(latest.as_ref()) == uid(migration) && !plan::is_finished(latest))
    }

    /// Updates the definition first, so that a client that waits for the migration sees it.
    async fn finish(
        &self,
        key: &str,
        migration: &Migration,
        failure: Option<&str>,
    ) -> Result<(), Error> {
        let Some(latest) = self.latest(migration) else {
            return Ok(());
        };
        let definition = self.definition(key).await?;
        let now = now();
        self.unmark(definition.as_ref(), failure.is_none(), now)
            .await?;
        self.migrations
            .update_status(&latest, |new| plan::finish(new, failure, now))
            .await?;
        tracing::info!(
            migration = name(migration),
            failure,
            "storage version migration finished"
        );
        Ok(())
    }

    async fn unmark(
        &self,
        definition: Option<&Definition>,
        succeeded: bool,
        now: Timestamp,
    ) -> Result<(), Error> {
        match definition.and_then(|definition| plan::unmarked(definition, succeeded, now)) {
            Some(definition) => self.write_status(&definition).await,
            None => Ok(()),
        }
    }

    async fn write_status(&self, definition: &Definition) -> Result<(), Error> {
        let metadata = json!({"resourceVersion": definition.metadata.resource_version});
        let patch = Patch::Merge(json!({"metadata": metadata, "status": definition.status}));
        let api = Api::<Definition>::all(self.client.clone());
        let patched = api
            .patch_status(name(definition), &PatchParams::default(), &patch)
            .await;
        let object = format!("CustomResourceDefinition {}", name(definition));
        patched
            .map(|_| ())
            .map_err(|source| Error::api("patch status of", object, source))
    }
}
