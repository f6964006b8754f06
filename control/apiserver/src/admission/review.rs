//! A request as webhooks and policies see it: its attributes, the object in the version that they
//! ask for, and what the user may do.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Namespace;
use serde_json::{Value, json};
use skep_admission_policy::{
    Access, AccessTarget, Conditions, Decision, Document, Input, Labels, Matcher, Request, Version,
};
use skep_registry::{Object, Scale};

use super::untyped::Untyped;
use super::{Admission, Attributes, Operation};
use crate::authz::{self, Action, Authorizer as _, Authorizers};
use crate::object::{self, Cached, Served};
use crate::request::UserInfo;
use crate::response::status::ApiError;
use crate::storage::Storage;

type LabelMap = BTreeMap<String, String>;

static NO_LABELS: LabelMap = LabelMap::new();

/// A request under review.
pub(crate) struct Review<'a> {
    attributes: &'a Attributes<'a>,
    authorizers: &'a Authorizers,
    storage: &'a Storage,
    request: Request,
    /// The resource in each version of `request`.
    resources: Vec<Served>,
    namespace: Option<Arc<Cached>>,
    /// Documents by version. Cleared when the object changes.
    documents: Vec<Option<Arc<Document>>>,
}

impl<'a> Review<'a> {
    pub(crate) fn new(admission: &'a Admission, attributes: &'a Attributes<'a>) -> Self {
        let target = attributes.target;
        let own = &target.served;
        let registry = admission.storage.cache.registry();
        let others = registry
            .versions(own.stored_group(), &own.plural)
            .filter(|other| other.slot != own.index());
        let others = others.filter_map(|other| {
            Served::find(&registry, &other.group, &other.version, &other.plural)
        });
        let resources: Vec<Served> = std::iter::once(own.clone()).chain(others).collect();
        let version = |served: &Served| Version {
            group: served.group.to_string(),
            version: served.version.to_string(),
            resource: served.plural.to_string(),
            kind: served.kind.to_string(),
        };
        // A Namespace counts as part of itself.
        let is_namespace = own.group.is_empty() && own.plural == "namespaces";
        let namespace = if is_namespace {
            Some(&target.name)
        } else {
            target.namespace.as_ref()
        };
        let namespace = namespace.cloned().unwrap_or_default();
        let cached = admission
            .namespaces
            .as_ref()
            .filter(|_| !namespace.is_empty());
        Self {
            attributes,
            authorizers: &admission.authorizers,
            storage: &admission.storage,
            request: Request {
                operation: attributes.operation.name(),
                versions: resources.iter().map(version).collect(),
                subresource: attributes.request.subresource.to_owned(),
                name: target.name.clone(),
                user: user_info(&attributes.request.user),
                dry_run: attributes.request.dry_run,
                options: attributes
                    .request
                    .options(attributes.operation)
                    .unwrap_or_default(),
                namespace: namespace.clone(),
            },
            documents: resources.iter().map(|_| None).collect(),
            resources,
            namespace: cached.and_then(|served| admission.storage.cache.get(served, &namespace)),
        }
    }

    pub(super) fn request(&self) -> &Request {
        &self.request
    }

    /// The resource in a version.
    pub(super) fn served(&self, version: usize) -> Option<&Served> {
        self.resources.get(version)
    }

    pub(super) fn namespace(&self) -> Option<&Cached> {
        self.namespace.as_deref()
    }

    /// The version in which a webhook gets the request. `None` if it does not match. The document
    /// of this version is ready afterwards, even if a conversion webhook has to make it.
    pub(crate) async fn find(
        &mut self,
        matcher: &Matcher,
        conditions: &Conditions,
        object: Option<&dyn Object>,
    ) -> Result<Option<usize>, ApiError> {
        let matched = matcher
            .matches(&self.request, self.labels(object))
            .map_err(|why| ApiError::internal(&why))?;
        let found = matched.and_then(|version| {
            self.request
                .versions
                .iter()
                .position(|known| known == version)
        });
        let Some(version) = found else {
            return Ok(None);
        };
        self.prepare(version, object).await?;
        if conditions.is_empty() {
            return Ok(found);
        }
        let document = self.document(version, object)?;
        let user = self.user();
        let input = Input {
            object: &document.object,
            old_object: &document.old_object,
            request: &document.request,
            params: &Value::Null,
            namespace: &Value::Null,
            authorizer: &user,
        };
        match conditions.matches(&input) {
            Ok(matches) => Ok(matches.then_some(version)),
            Err(why) => Err(self.attributes.forbidden(&why)),
        }
    }

    /// The authorizer for the request's user.
    pub(super) fn user(&self) -> UserAccess<'a> {
        UserAccess {
            authorizers: self.authorizers,
            user: &self.attributes.request.user,
        }
    }

    pub(super) fn labels<'b>(&'b self, object: Option<&'b dyn Object>) -> Labels<'b> {
        let own = |object: &'b dyn Object| object.meta().labels.as_ref().unwrap_or(&NO_LABELS);
        let writes = matches!(
            self.attributes.operation,
            Operation::Create | Operation::Update
        );
        let namespace = match object {
            Some(object) if writes && self.attributes.is_for("", "namespaces") => Some(own(object)),
            _ => self.namespace.as_ref().map(|namespace| {
                let labels = namespace
                    .typed::<Namespace>()
                    .and_then(|namespace| namespace.metadata.labels.as_ref());
                labels.unwrap_or(&NO_LABELS)
            }),
        };
        Labels {
            namespace,
            object: object.map(own),
            old_object: self.attributes.old.map(own),
        }
    }

    /// Whether a conversion webhook converts the objects to a version.
    fn has_converter(&self, version: usize) -> bool {
        version != 0
            && self.attributes.target.served.strategy.has_converter()
            && !self.is_other(self.attributes.old)
    }

    /// Makes the document of a version, if a conversion webhook is needed for it.
    async fn prepare(
        &mut self,
        version: usize,
        object: Option<&dyn Object>,
    ) -> Result<(), ApiError> {
        let missing = self.documents.get(version).is_some_and(Option::is_none);
        let Some(to) = self
            .resources
            .get(version)
            .filter(|_| missing && self.has_converter(version))
            .cloned()
        else {
            return Ok(());
        };
        let mut shown = [Value::Null, Value::Null];
        for (shown, object) in shown.iter_mut().zip([object, self.attributes.old]) {
            if let Some(object) = object {
                *shown = self.convert_by_webhook(&to, object.to_value()).await?;
            }
        }
        let [new, old] = shown;
        self.keep(version, new, old, false);
        Ok(())
    }

    /// A document as a webhook mutated it, and its version. Converts it to the requested version if
    /// that needs a conversion webhook.
    pub(crate) async fn converted(
        &self,
        version: usize,
        value: Value,
    ) -> Result<(usize, Value), ApiError> {
        if !self.has_converter(version) {
            return Ok((version, value));
        }
        Ok((
            0,
            self.convert_by_webhook(&self.attributes.target.served, value)
                .await?,
        ))
    }

    async fn convert_by_webhook(&self, to: &Served, value: Value) -> Result<Value, ApiError> {
        let converted = self
            .storage
            .converter
            .convert_value(to, &object::api_version(to), value)
            .await?;
        let mut decoded = to
            .strategy
            .decode(converted)
            .map_err(|error| ApiError::internal(&error))?
            .object;
        to.strategy.default(&mut *decoded);
        Ok(decoded.to_value())
    }

    /// The request with its objects in a version.
    pub(crate) fn document(
        &mut self,
        version: usize,
        object: Option<&dyn Object>,
    ) -> Result<Arc<Document>, ApiError> {
        if let Some(known) = self.documents.get(version).and_then(Option::as_ref) {
            return Ok(Arc::clone(known));
        }
        let old = self.attributes.old;
        let show = |object: Option<&dyn Object>| {
            object.map_or(Ok(Value::Null), |object| self.show(version, object))
        };
        let new = show(object)?;
        let old_object = show(old)?;
        Ok(self.keep(version, new, old_object, self.is_other(object.or(old))))
    }

    /// Builds and caches a document. `other` says whether the objects have a kind of their own.
    fn keep(
        &mut self,
        version: usize,
        mut object: Value,
        old_object: Value,
        other: bool,
    ) -> Arc<Document> {
        // The stored form of a new object has no resource version. Clients see the one it replaces.
        if let Some(stored) = self
            .attributes
            .old
            .and_then(|old| old.meta().resource_version.as_ref())
            && let Some(meta) = object.get_mut("metadata").and_then(Value::as_object_mut)
        {
            meta.insert("resourceVersion".to_owned(), stored.as_str().into());
        }
        let found = self.request.versions.get(version);
        let mut request = found
            .map(|found| self.request.to_value(found))
            .unwrap_or_default();
        if other {
            let kind = group_version_kind(if object.is_null() {
                &old_object
            } else {
                &object
            });
            request["kind"] = kind.clone();
            request["requestKind"] = kind;
        }
        let document = Arc::new(Document {
            request,
            object,
            old_object,
        });
        if let Some(place) = self.documents.get_mut(version) {
            *place = Some(Arc::clone(&document));
        }
        document
    }

    /// Whether an object's kind differs from the resource's.
    pub(super) fn is_other(&self, object: Option<&dyn Object>) -> bool {
        self.attributes.request.subresource == "scale"
            || object.is_some_and(|object| Untyped::of(object).is_some())
    }

    fn show(&self, version: usize, object: &dyn Object) -> Result<Value, ApiError> {
        let own = &self.attributes.target.served;
        if self.attributes.request.subresource == "scale" {
            return Ok(own
                .strategy
                .scale(object)
                .map(|scale| scale_value(object, scale))
                .unwrap_or_default());
        }
        match self
            .resources
            .get(version)
            .filter(|wanted| wanted.index() != own.index())
        {
            Some(wanted) if Untyped::of(object).is_none() => {
                Ok(convert(object, own, wanted)?.to_value())
            }
            _ => Ok(object.to_value()),
        }
    }

    /// Replaces the object with its mutated document. Returns whether it changed.
    pub(crate) fn replace(
        &mut self,
        object: &mut Box<dyn Object>,
        version: usize,
        value: Value,
    ) -> Result<bool, ApiError> {
        let own = &self.attributes.target.served;
        let before = object.to_json();
        if Untyped::of(&**object).is_some() {
            *object = Box::new(Untyped::new(value));
        } else if self.attributes.request.subresource == "scale" {
            let replicas = value
                .pointer("/spec/replicas")
                .and_then(Value::as_i64)
                .unwrap_or(0);
            own.strategy.set_replicas(
                &mut **object,
                i32::try_from(replicas).map_err(|error| ApiError::internal(&error))?,
            );
        } else {
            let served = self.resources.get(version).unwrap_or(own);
            let mut new = served
                .strategy
                .decode(value)
                .map_err(|error| ApiError::internal(&error))?
                .object;
            served.strategy.default(&mut *new);
            if served.index() != own.index() {
                new = convert(&*new, served, own)?;
            }
            new.meta_mut().resource_version = object.meta_mut().resource_version.take();
            new.meta_mut().managed_fields = object.meta_mut().managed_fields.take();
            *object = new;
        }
        self.documents
            .iter_mut()
            .for_each(|document| *document = None);
        Ok(object.to_json() != before)
    }
}

/// Converts an object to another version of its resource, by way of the stored one.
fn convert(object: &dyn Object, from: &Served, to: &Served) -> Result<Box<dyn Object>, ApiError> {
    if from.strategy.has_converter() {
        let why =
            "policies see custom resources with a conversion webhook only in the requested version";
        return Err(ApiError::internal(&why));
    }
    let stored = object::to_stored(from, object::encode(object));
    let failed = |error: &dyn std::fmt::Display| {
        ApiError::internal(&format!(
            "unable to convert to {}: {error}",
            object::api_version(to)
        ))
    };
    let value: Value = serde_json::from_slice(&stored).map_err(|error| failed(&error))?;
    let mut converted = to
        .strategy
        .decode_stored(value)
        .map_err(|error| failed(&error))?;
    to.strategy.default(&mut *converted);
    Ok(converted)
}

/// The `autoscaling/v1` Scale of an object.
fn scale_value(object: &dyn Object, scale: Scale) -> Value {
    let meta = object.meta();
    json!({
        "kind": "Scale",
        "apiVersion": "autoscaling/v1",
        "metadata": {
            "name": meta.name,
            "namespace": meta.namespace,
            "uid": meta.uid,
            "creationTimestamp": meta.creation_timestamp,
        },
        "spec": {"replicas": scale.replicas},
        "status": {"replicas": scale.status_replicas, "selector": scale.selector},
    })
}

fn group_version_kind(object: &Value) -> Value {
    let text = |key: &str| object.get(key).and_then(Value::as_str).unwrap_or_default();
    let version = text("apiVersion");
    let (group, version) = version.split_once('/').unwrap_or(("", version));
    json!({"group": group, "version": version, "kind": text("kind")})
}

/// A `UserInfo` of `authentication.k8s.io/v1`.
fn user_info(user: &UserInfo) -> Value {
    let mut value = json!({"username": user.name, "groups": user.groups});
    if !user.uid.is_empty() {
        value["uid"] = user.uid.as_str().into();
    }
    if !user.extra.is_empty() {
        value["extra"] = json!(user.extra);
    }
    value
}

/// Authorizes actions of a request's user, or of a service account.
pub(super) struct UserAccess<'a> {
    authorizers: &'a Authorizers,
    user: &'a UserInfo,
}

impl skep_admission_policy::Authorizer for UserAccess<'_> {
    fn decide(&self, access: &Access, verb: &str) -> Decision {
        let account = access.service_account.as_ref().map(|(namespace, name)| {
            let own = format!("system:serviceaccounts:{namespace}");
            let user = format!("system:serviceaccount:{namespace}:{name}");
            UserInfo::authenticated(&user, &["system:serviceaccounts", &own])
        });
        let filled = |text: &'_ String| Some(text.clone()).filter(|text| !text.is_empty());
        let (place, named);
        let action = match &access.target {
            AccessTarget::Path(path) => Action::Path { verb, path },
            AccessTarget::Resource {
                group,
                resource,
                subresource,
                namespace,
                name,
            } => {
                (place, named) = (filled(namespace), filled(name));
                let namespace = place.as_deref();
                let name = named.as_deref();
                Action::Resource {
                    verb,
                    group,
                    resource,
                    subresource,
                    namespace,
                    name,
                }
            }
            AccessTarget::Open | AccessTarget::Group(_) => return Decision::default(),
        };
        match self
            .authorizers
            .decide(account.as_ref().unwrap_or(self.user), &action)
        {
            authz::Decision::Allowed(reason) => Decision {
                allowed: true,
                reason: reason.to_string(),
            },
            authz::Decision::NoOpinion(reason)
            | authz::Decision::Denied(reason)
            | authz::Decision::Failed { error: reason, .. } => Decision {
                allowed: false,
                reason,
            },
        }
    }
}
