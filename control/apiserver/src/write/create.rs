//! Creation.

use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use skep_registry::Object;

use super::attempt::{self, Change, Draft};
use super::managed_fields::{self, ManagedFields};
use super::{Part, WriteOptions, Writer};
use crate::object::{Cached, Served, generate_name};
use crate::response::status::ApiError;
use crate::storage::Target;

/// How many names are tried for a `generateName`.
const NAMES_MAX: usize = 8;

/// Creates an object in a namespace (`None` for cluster-scoped ones).
pub(crate) async fn create(
    writer: &Writer,
    options: &WriteOptions,
    served: &Served,
    namespace: Option<&str>,
    mut object: Box<dyn Object>,
) -> Result<Arc<Cached>, ApiError> {
    ensure_namespace(&mut *object, namespace)?;
    if let Some(why) = served.strategy.refuses_creation() {
        return Err(ApiError::new(
            http::StatusCode::METHOD_NOT_ALLOWED,
            "MethodNotAllowed",
            why,
        ));
    }
    if object
        .meta()
        .resource_version
        .as_deref()
        .is_some_and(|v| !v.is_empty() && v != "0")
    {
        let message = "resourceVersion should not be set on objects to be created";
        return Err(ApiError::new(
            http::StatusCode::INTERNAL_SERVER_ERROR,
            "",
            message,
        ));
    }
    let prefix = object
        .meta()
        .generate_name
        .clone()
        .filter(|prefix| !prefix.is_empty());
    let prefix = prefix.filter(|_| object.meta().name.as_deref().unwrap_or_default().is_empty());
    // Most creations need one attempt and no copy of the object.
    let may_repeat = prefix.is_some() || served.strategy.allocates();
    let mut creation = Creation {
        options,
        served,
        namespace,
        template: may_repeat.then(|| object.clone_object()),
        object: Some(object),
        prefix,
        names: 0,
        owners: None,
    };
    attempt::write(writer, options, Part::Main, &mut creation).await
}

struct Creation<'a> {
    options: &'a WriteOptions,
    served: &'a Served,
    namespace: Option<&'a str>,
    /// For the next attempt.
    object: Option<Box<dyn Object>>,
    /// For later attempts.
    template: Option<Box<dyn Object>>,
    /// The `generateName` of an object without a name.
    prefix: Option<String>,
    /// How many generated names were in use.
    names: usize,
    owners: ManagedFields,
}

impl Change for Creation<'_> {
    fn replaces(&self) -> Option<&Target> {
        None
    }

    fn prefix(&self) -> Option<&str> {
        self.prefix.as_deref()
    }

    fn draft(&mut self, _: Option<Arc<Cached>>) -> Result<Draft, ApiError> {
        let again = || {
            self.template
                .as_ref()
                .map(|template| template.clone_object())
        };
        let mut new = self
            .object
            .take()
            .or_else(again)
            .ok_or_else(|| ApiError::internal(&"no object"))?;
        let meta = new.meta_mut();
        if let Some(prefix) = &self.prefix {
            meta.name = Some(generate_name(prefix));
        }
        meta.uid = Some(uuid::Uuid::new_v4().to_string());
        meta.creation_timestamp = Some(Time(Timestamp::now()));
        meta.deletion_timestamp = None;
        meta.deletion_grace_period_seconds = None;
        meta.resource_version = None;
        meta.self_link = None;
        let given = meta.managed_fields.take();
        meta.generation = None;
        let name = meta.name.clone().unwrap_or_default();
        let target = Target {
            served: self.served.clone(),
            namespace: self.namespace.map(str::to_owned),
            name,
        };
        self.served.strategy.default(&mut *new);
        self.owners = managed_fields::after_create(self.options, &target, &*new, given);
        Ok(Draft {
            target,
            stored: None,
            new,
        })
    }

    fn prepare(&mut self, draft: &mut Draft) {
        let strategy = &self.served.strategy;
        strategy.prepare_for_create(&mut *draft.new);
        strategy.record_times(&mut *draft.new, None, Timestamp::now());
        draft.new.meta_mut().managed_fields = self.owners.take();
    }

    fn conflict(&mut self, target: &Target) -> Result<(), ApiError> {
        self.names += 1;
        match &self.prefix {
            Some(_) if self.names < NAMES_MAX => Ok(()),
            Some(prefix) => Err(ApiError::already_exists(self.served, prefix)),
            None => Err(ApiError::already_exists(self.served, &target.name)),
        }
    }
}

/// The namespace in the object, if set, must match the path. Kinds without namespaces ignore it:
/// many charts set one for a ClusterRole.
pub(crate) fn ensure_namespace(
    object: &mut dyn Object,
    namespace: Option<&str>,
) -> Result<(), ApiError> {
    let meta = object.meta_mut();
    let given = meta.namespace.as_deref().unwrap_or_default();
    if !given.is_empty() && namespace.is_some_and(|namespace| namespace != given) {
        return Err(ApiError::bad_request(
            "the namespace of the provided object does not match the namespace sent on the request",
        ));
    }
    meta.namespace = namespace.map(str::to_owned);
    Ok(())
}
