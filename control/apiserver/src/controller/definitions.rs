//! The controller of CustomResourceDefinitions. It maintains their status and deletes their
//! objects.
//!
//! One task reconciles each definition that changes. If the definition released names, the task
//! also reconciles the others of its group. A definition that is being deleted has its own task
//! until it is gone, because finalizers may hold its objects.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::{
    CustomResourceDefinition, CustomResourceDefinitionNames,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use parking_lot::Mutex;
use skep_registry::{Registry, typed_mut, typed_ref};
use skep_store::{Op, Txn};
use skep_supervisor::{catch, catch_future};
use tokio_util::sync::CancellationToken;

use super::bootstrap;
use crate::object::watch_event::EventKind;
use crate::object::{self, Cached, Served};
use crate::response::status::ApiError;
use crate::storage::{Target, store_error};
use crate::write::{self, DeleteOptions, Part, WriteOptions, Writer};

/// How long to wait before retrying a failed watch or step.
const RETRY_WAIT: Duration = Duration::from_secs(1);

/// How often to check whether objects with finalizers are gone.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(crate) fn start(writer: &Arc<Writer>, registry: &Registry, stop: &CancellationToken) {
    let Some(served) = Served::find(
        registry,
        "apiextensions.k8s.io",
        "v1",
        "customresourcedefinitions",
    ) else {
        return;
    };
    let controller = DefinitionController {
        writer: Arc::clone(writer),
        served,
        stop: stop.clone(),
        finalizing: Arc::default(),
    };
    crate::task::spawn("definitions", stop, move || {
        let controller = controller.clone();
        async move {
            loop {
                controller.watch().await;
                tokio::time::sleep(RETRY_WAIT).await;
            }
        }
    });
}

/// Definitions by name.
type Definitions = HashMap<String, CustomResourceDefinition>;

#[derive(Clone)]
struct DefinitionController {
    writer: Arc<Writer>,
    served: Served,
    stop: CancellationToken,
    /// Definitions that a task is finalizing.
    finalizing: Arc<Mutex<HashSet<String>>>,
}

fn read(object: &Cached) -> Option<CustomResourceDefinition> {
    skep_codec::from_slice(object.bytes()).ok()
}

fn names(definition: &CustomResourceDefinition) -> Option<&CustomResourceDefinitionNames> {
    definition
        .status
        .as_ref()
        .and_then(|status| status.accepted_names.as_ref())
        .filter(|names| **names != CustomResourceDefinitionNames::default())
}

fn now() -> Time {
    Time(Timestamp::now())
}

impl DefinitionController {
    /// Watches the definitions until the watch ends.
    async fn watch(&self) {
        let Ok(mut subscription) = self.writer.storage.cache.subscribe(&self.served, "", None)
        else {
            return;
        };
        let items = std::mem::take(&mut subscription.items);
        let mut all: Definitions = items
            .iter()
            .filter_map(|item| Some((item.key.to_string(), read(item)?)))
            .collect();
        let first: Vec<String> = all.keys().cloned().collect();
        for name in first {
            self.reconcile(&mut all, &name).await;
        }
        let mut served = self.writer.storage.cache.registry().generation();
        while let Some(event) = subscription.events.recv().await {
            let change = &event.change;
            let name = change.object.key.to_string();
            let now = (change.kind != EventKind::Deleted)
                .then(|| read(&change.object))
                .flatten();
            let before = match now {
                Some(now) => all.insert(name.clone(), now),
                None => all.remove(&name),
            };
            self.reconcile(&mut all, &name).await;
            let generation = self.writer.storage.cache.registry().generation();
            if std::mem::replace(&mut served, generation) != generation
                && let Err(error) = bootstrap::ensure_api_services(&self.writer).await
            {
                tracing::debug!(%error, "failed to update the APIServices of custom resources");
            }
            // Other definitions may be waiting for the names that this one released.
            let Some(before) = before else { continue };
            let kept = all.get(&name).and_then(names);
            if names(&before).is_some() && names(&before) != kept {
                let group = &before.spec.group;
                let others = all
                    .iter()
                    .filter(|(other, of)| **other != name && of.spec.group == *group);
                let others: Vec<String> = others.map(|(name, _)| name.clone()).collect();
                for other in others {
                    self.reconcile(&mut all, &other).await;
                }
            }
        }
    }

    /// Updates the status of a definition. Starts to finalize it if it is being deleted.
    async fn reconcile(&self, all: &mut Definitions, name: &str) {
        let Some(definition) = all.get(name) else {
            return;
        };
        if definition.metadata.deletion_timestamp.is_some() {
            return self.start_finalizing(name);
        }
        let others: Vec<&CustomResourceDefinition> = all.values().collect();
        if !catch(|| skep_crd::status(definition, &others, &now()))
            .is_ok_and(|status| status.is_some())
        {
            return;
        }
        let change = |definition: &mut CustomResourceDefinition| {
            if let Some(status) = skep_crd::status(definition, &others, &now()) {
                definition.status = Some(status);
            }
        };
        match self.update(name, &change).await {
            Ok(now) => {
                if let Some(now) = read(&now) {
                    all.insert(name.to_owned(), now);
                }
            }
            Err(error) => tracing::debug!(definition = name, %error, "failed to update CRD status"),
        }
    }

    async fn update(
        &self,
        name: &str,
        change: &(dyn Fn(&mut CustomResourceDefinition) + Sync),
    ) -> Result<Arc<Cached>, ApiError> {
        let target = self.target(name);
        let mut changed = |_: &Cached, old: &dyn skep_registry::Object| {
            let mut new = old.clone_object();
            new.meta_mut().resource_version = None;
            if let Some(definition) = typed_mut::<CustomResourceDefinition>(&mut *new) {
                change(definition);
            }
            Ok(new)
        };
        let options = WriteOptions::by_server().with_subresource("status");
        write::update(&self.writer, &options, &target, Part::Server, &mut changed).await
    }

    fn target(&self, name: &str) -> Target {
        Target {
            served: self.served.clone(),
            namespace: None,
            name: name.to_owned(),
        }
    }

    /// Starts the task that finalizes a definition, unless it runs already.
    fn start_finalizing(&self, name: &str) {
        let new = self.finalizing.lock().insert(name.to_owned());
        if !new {
            return;
        }
        let controller = self.clone();
        let name = name.to_owned();
        tokio::spawn(self.stop.clone().run_until_cancelled_owned(async move {
            while let Err(error) = catch_future(controller.finalize(&name))
                .await
                .unwrap_or_else(|panic| Err(panic.into()))
            {
                if error.code() == http::StatusCode::NOT_FOUND {
                    break;
                }
                tracing::warn!(
                    definition = name,
                    %error,
                    "failed to delete the CRD's objects; retrying"
                );
                tokio::time::sleep(RETRY_WAIT).await;
            }
            controller.finalizing.lock().remove(&name);
        }));
    }

    /// Deletes a definition's objects, waits until they are gone, and removes the definition's
    /// finalizer.
    async fn finalize(&self, name: &str) -> Result<(), ApiError> {
        let target = self.target(name);
        let current = self.writer.storage.current(&target).await?;
        let decoded = current
            .decode(&self.served)
            .ok_or_else(|| target.not_found())?;
        let Some(definition) = typed_ref::<CustomResourceDefinition>(&*decoded) else {
            return Ok(());
        };
        let finalizers = definition
            .metadata
            .finalizers
            .as_deref()
            .unwrap_or_default();
        if !finalizers
            .iter()
            .any(|finalizer| finalizer == skep_crd::FINALIZER)
        {
            return Ok(());
        }
        let registry = self.writer.storage.cache.registry();
        let mut namesakes =
            registry.versions(&definition.spec.group, &definition.spec.names.plural);
        let (reason, message) = if namesakes.any(|resource| resource.definition.is_none()) {
            (
                "OverlappingBuiltInResource",
                "instances overlap with built-in resources in storage",
            )
        } else if skep_crd::is_established(definition) {
            let message = "CustomResource deletion is in progress";
            self.set_terminating(name, true, "InstanceDeletionInProgress", message)
                .await?;
            self.delete_objects(definition).await?;
            ("InstanceDeletionCompleted", "removed all instances")
        } else {
            ("NeverEstablished", "resource was never established")
        };
        let change = |definition: &mut CustomResourceDefinition| {
            skep_crd::set_terminating(definition, false, reason, message, now());
            if let Some(finalizers) = &mut definition.metadata.finalizers {
                finalizers.retain(|finalizer| finalizer != skep_crd::FINALIZER);
            }
        };
        self.update(name, &change).await.map(|_| ())
    }

    async fn set_terminating(
        &self,
        name: &str,
        going_on: bool,
        reason: &str,
        message: &str,
    ) -> Result<(), ApiError> {
        let change = |definition: &mut CustomResourceDefinition| {
            skep_crd::set_terminating(definition, going_on, reason, message, now());
        };
        self.update(name, &change).await.map(|_| ())
    }

    async fn delete_objects(&self, definition: &CustomResourceDefinition) -> Result<(), ApiError> {
        let name = definition.metadata.name.as_deref().unwrap_or_default();
        loop {
            let registry = self.writer.storage.cache.registry();
            let own = || {
                registry
                    .resources()
                    .iter()
                    .filter(|resource| resource.definition.as_deref() == Some(name))
            };
            // Objects in the stored version need no conversion.
            let stored = own().find(|own| {
                own.strategy.stored_api_version() == Some(object::api_version(own).as_str())
            });
            let own = stored.or_else(|| own().next());
            let served =
                own.and_then(|own| Served::find(&registry, &own.group, &own.version, &own.plural));
            let Some(served) = served else {
                return self.delete_stored(definition).await;
            };
            self.writer.storage.catch_up().await?;
            let snapshot = self.writer.storage.cache.list(&served, "");
            if !snapshot.served {
                continue;
            }
            let items = snapshot.items;
            if items.is_empty() {
                return Ok(());
            }
            for item in items {
                let target = Target::of(&served, &item.key);
                match write::delete(
                    &self.writer,
                    &WriteOptions::by_server(),
                    &target,
                    &DeleteOptions::default(),
                )
                .await
                {
                    Ok(_) => {}
                    Err(error) if error.code() == http::StatusCode::NOT_FOUND => {}
                    Err(error) => return Err(error),
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Deletes the stored objects of a definition that serves no version. They would reappear if
    /// the definition were created again.
    async fn delete_stored(&self, definition: &CustomResourceDefinition) -> Result<(), ApiError> {
        let group = &definition.spec.group;
        let plural = &definition.spec.names.plural;
        let prefix = format!("/registry/{group}/{plural}/");
        let end = Some(object::prefix_end(&prefix));
        let txn = Txn {
            success: vec![Op::Delete {
                start: prefix.into(),
                end,
            }],
            ..Txn::default()
        };
        self.writer
            .storage
            .store
            .txn(txn)
            .await
            .map(|_| ())
            .map_err(|error| store_error(&error))
    }
}
