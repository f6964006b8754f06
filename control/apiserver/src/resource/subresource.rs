//! Subresources.

use http::{Method, Response, StatusCode};
use jiff::Timestamp;
use k8s_openapi::api::autoscaling::v1 as autoscaling;
use k8s_openapi::api::core::v1::Binding;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use skep_registry::{
    FieldError, FieldErrorKind, Object, SCALE_COLUMNS, Subresource, scale_row, typed_ref,
};

use super::apply::{self, ApplyRequest};
use super::encoder::{self, ResponseEncoder};
use super::patch::{self, Patch};
use super::{Context, eviction, read, replace, token};
use crate::admission::{Attributes, Operation, Untyped};
use crate::object::{self, Cached};
use crate::request::info::Verb;
use crate::request::input::Parsed;
use crate::request::negotiate::{self, Form, Output};
use crate::request::{Call, input};
use crate::response::status::{self, ApiError, reject_invalid};
use crate::response::{self, Body};
use crate::storage::Target;
use crate::write::{self, FieldManager, Part, WriteOptions, Writer};

pub(super) async fn handle(
    context: &Context<'_>,
    encoder: &ResponseEncoder,
    target: &Target,
    subresource: Subresource,
    verb: Verb,
    call: Call,
) -> Result<Response<Body>, ApiError> {
    let writer = context.writer;
    match (subresource, verb) {
        (Subresource::Status, Verb::Get) => read::get(&writer.storage, encoder, target, None).await,
        (Subresource::Status, Verb::Update) => {
            replace(context, encoder, target, Part::Status, call).await
        }
        (Subresource::Status, Verb::Patch) => {
            patch::patch(context, encoder, target, Part::Status, call).await
        }
        (Subresource::Approval | Subresource::EphemeralContainers | Subresource::Resize, verb) => {
            match verb {
                Verb::Get => read::get(&writer.storage, encoder, target, None).await,
                Verb::Update => {
                    replace(context, encoder, target, Part::Other(subresource), call).await
                }
                Verb::Patch => {
                    patch::patch(context, encoder, target, Part::Other(subresource), call).await
                }
                _ => Err(ApiError::method_not_allowed()),
            }
        }
        (Subresource::Eviction, Verb::Create) => {
            Box::pin(eviction::evict(writer, target, call, encoder.output)).await
        }
        (Subresource::Scale, Verb::Get) => {
            let current = writer.storage.current(target).await?;
            scale_response(target, &current, encoder.output)
        }
        (Subresource::Scale, Verb::Update | Verb::Patch) => {
            Box::pin(scale(writer, target, call, encoder.output)).await
        }
        (Subresource::Binding, Verb::Create) => {
            bind_pod(context, target, call, encoder.output).await
        }
        (Subresource::Finalize, Verb::Update) => {
            replace(context, encoder, target, Part::Other(subresource), call).await
        }
        (Subresource::Token, Verb::Create) => {
            Box::pin(token::create(context, target, call, encoder.output)).await
        }
        _ => Err(ApiError::method_not_allowed()),
    }
}

fn scale_response(
    target: &Target,
    object: &Cached,
    output: Output,
) -> Result<Response<Body>, ApiError> {
    let decoded = object
        .decode(&target.served)
        .ok_or_else(|| target.not_found())?;
    let scale = scale_of(target, &*decoded, object.revision)?;
    let mut value = serde_json::to_value(scale).map_err(|error| ApiError::internal(&error))?;
    if let Form::Table(version) = output.form {
        let scale = target
            .served
            .strategy
            .scale(&*decoded)
            .ok_or_else(ApiError::no_such_path)?;
        let meta = json!({"resourceVersion": object.revision.to_string()});
        let mut table = encoder::table_head(version, SCALE_COLUMNS, &meta);
        let cells = scale_row(decoded.meta(), &scale, Timestamp::now());
        table["rows"] = json!([{"cells": cells, "object": encoder::metadata_of(value)}]);
        return Ok(encoder::render(StatusCode::OK, &table, output));
    }
    if output.form == Form::Metadata {
        value = encoder::metadata_of(value);
    }
    Ok(encoder::render_object(StatusCode::OK, value, output))
}

fn scale_of(
    target: &Target,
    object: &dyn Object,
    revision: u64,
) -> Result<autoscaling::Scale, ApiError> {
    let scale = target
        .served
        .strategy
        .scale(object)
        .ok_or_else(ApiError::no_such_path)?;
    let meta = object.meta();
    Ok(autoscaling::Scale {
        metadata: ObjectMeta {
            name: meta.name.clone(),
            namespace: meta.namespace.clone(),
            uid: meta.uid.clone(),
            resource_version: Some(revision.to_string()),
            creation_timestamp: meta.creation_timestamp.clone(),
            ..ObjectMeta::default()
        },
        spec: Some(autoscaling::ScaleSpec {
            replicas: Some(scale.replicas),
        }),
        status: Some(autoscaling::ScaleStatus {
            replicas: scale.status_replicas,
            selector: Some(scale.selector),
        }),
    })
}

/// PUT and PATCH of a scale. Only `spec.replicas` has an effect.
async fn scale(
    writer: &Writer,
    target: &Target,
    mut call: Call,
    output: Output,
) -> Result<Response<Body>, ApiError> {
    if negotiate::is_apply(&call.headers) {
        let request = ApplyRequest::read("scale", &mut call)
            .await?
            .map(|scale| scaled_configuration(target, scale))?;
        let updated = request.update(writer, target, Part::Main).await?;
        return scale_response(target, &updated, output);
    }
    let options = call.write_options("scale", call.query.dry_run()?);
    let validation = call.query.field_validation()?;
    let body = std::mem::replace(&mut call.body, response::full(""));
    let wanted = if call.method == Method::PUT {
        ScaleChange::Whole(input::parse(&call.headers, &input::read(body).await?)?.value)
    } else {
        ScaleChange::Patch(Patch::read(&call.headers, body).await?)
    };
    let mut change = |current: &Cached, old: &dyn Object| {
        let value = match &wanted {
            ScaleChange::Whole(value) => value.clone(),
            ScaleChange::Patch(patch) => {
                let now = serde_json::to_value(scale_of(target, old, current.revision)?)
                    .map_err(|error| ApiError::internal(&error))?;
                // A scale has no lists, so a strategic merge patch works like a merge patch.
                match patch {
                    Patch::Strategic(value) => Patch::Merge(value.clone()).apply(now, None)?,
                    other => other.apply(now, None)?,
                }
            }
        };
        let (scale, warnings) = input::typed(
            Parsed {
                value,
                duplicates: Vec::new(),
            },
            validation,
        )?;
        options.request.warnings.extend(warnings);
        scaled(target, scale, old)
    };
    let updated = write::update(writer, &options, target, Part::Main, &mut change).await?;
    scale_response(target, &updated, output)
}

enum ScaleChange {
    Whole(Value),
    Patch(Patch),
}

/// Converts an applied scale to a configuration of the scaled object.
fn scaled_configuration(target: &Target, scale: &Value) -> Result<Value, ApiError> {
    let text = |key| scale.get(key).and_then(Value::as_str).unwrap_or_default();
    let version = text("apiVersion");
    let kind = text("kind");
    if (version, kind) != ("autoscaling/v1", "Scale") {
        let what = apply::group_version_kind(version, kind);
        return Err(ApiError::bad_request(format!(
            "invalid object type: {what}"
        )));
    }
    let mut config =
        json!({"apiVersion": object::api_version(&target.served), "kind": target.served.kind});
    for (pointer, parent, key) in [
        ("/metadata/name", "metadata", "name"),
        ("/metadata/namespace", "metadata", "namespace"),
        ("/metadata/uid", "metadata", "uid"),
        ("/metadata/resourceVersion", "metadata", "resourceVersion"),
        ("/spec/replicas", "spec", "replicas"),
    ] {
        if let Some(value) = scale.pointer(pointer) {
            config[parent][key] = value.clone();
        }
    }
    Ok(config)
}

/// The object with the scale's replicas. The scale's resource version, UID and namespace are
/// preconditions.
fn scaled(
    target: &Target,
    scale: autoscaling::Scale,
    old: &dyn Object,
) -> Result<Box<dyn Object>, ApiError> {
    let name = scale.metadata.name.as_deref().unwrap_or_default();
    if !name.is_empty() && name != target.name {
        let wanted = &target.name;
        return Err(ApiError::bad_request(format!(
            "the name of the object ({name}) does not match the name on the URL ({wanted})"
        )));
    }
    let replicas = scale.spec.and_then(|spec| spec.replicas).unwrap_or(0);
    if replicas < 0 {
        let error = FieldError {
            kind: FieldErrorKind::Invalid,
            field: "spec.replicas".to_owned(),
            message: format!("Invalid value: {replicas}: must be greater than or equal to 0"),
        };
        return Err(ApiError::invalid(
            "Scale",
            "autoscaling",
            &target.name,
            &[error],
        ));
    }
    let mut new = old.clone_object();
    target.served.strategy.set_replicas(&mut *new, replicas);
    new.meta_mut().resource_version = scale.metadata.resource_version;
    new.meta_mut().uid = scale.metadata.uid;
    new.meta_mut().namespace = scale.metadata.namespace;
    Ok(new)
}

/// `pods/binding`: like `bindings`, with the pod in the path.
async fn bind_pod(
    context: &Context<'_>,
    target: &Target,
    call: Call,
    output: Output,
) -> Result<Response<Body>, ApiError> {
    let options = call.write_options("binding", call.query.dry_run()?);
    let validation = call.query.field_validation()?;
    let served = context.bindings.ok_or_else(ApiError::no_such_path)?;
    let (object, warnings) = input::object(served, &call.headers, call.body, validation).await?;
    options.request.warnings.extend(warnings);
    let binding = typed_ref::<Binding>(&*object).ok_or_else(ApiError::no_such_path)?;
    if binding.metadata.name.as_deref().unwrap_or_default() != target.name {
        return Err(ApiError::bad_request(
            "name in URL does not match name in Binding object",
        ));
    }
    reject_invalid(served, &target.name, &served.strategy.validate(&*object))?;
    let binding = admit_posted(context.writer, &options, target, binding.clone()).await?;
    let status = bind(context.writer, &options, target, &binding).await?;
    Ok(encoder::render(StatusCode::CREATED, &status, output))
}

/// Passes an object that is posted to a subresource through admission. The resulting writes skip
/// policies and webhooks.
pub(super) async fn admit_posted<T: Serialize + DeserializeOwned + Send>(
    writer: &Writer,
    options: &WriteOptions,
    target: &Target,
    posted: T,
) -> Result<T, ApiError> {
    let attributes = Attributes {
        request: &options.request,
        operation: Operation::Create,
        target,
        old: None,
        prefix: None,
    };
    if !writer.admission.has_reviews(&attributes) {
        return Ok(posted);
    }
    let mut value = serde_json::to_value(&posted).map_err(|error| ApiError::internal(&error))?;
    value["metadata"]["namespace"] = target.namespace.as_deref().into();
    let admitted = writer
        .admission
        .admit(&attributes, Box::new(Untyped::new(value)))
        .await?;
    skep_codec::from_value(admitted.to_value()).map_err(|error| ApiError::internal(&error))
}

/// Assigns a pod to the node in a valid binding.
pub(crate) async fn bind(
    writer: &Writer,
    options: &WriteOptions,
    target: &Target,
    binding: &Binding,
) -> Result<Value, ApiError> {
    // The node's name has no field manager: it can be set only once.
    let mut options = WriteOptions {
        field_manager: FieldManager::Untracked,
        ..options.clone()
    }
    .with_subresource("binding");
    options.request.internal = true;
    let node = binding.target.name.as_deref().unwrap_or_default();
    let mut change = |_: &Cached, old: &dyn Object| {
        let mut new = old.clone_object();
        new.meta_mut().uid.clone_from(&binding.metadata.uid);
        new.meta_mut()
            .resource_version
            .clone_from(&binding.metadata.resource_version);
        target
            .served
            .strategy
            .bind(&mut *new, node, Timestamp::now())
            .map_err(|why| ApiError::conflict(&target.served, &target.name, &why))?;
        if let Some(annotations) = &binding.metadata.annotations {
            new.meta_mut()
                .annotations
                .get_or_insert_default()
                .extend(annotations.clone());
        }
        if let Some(labels) = &binding.metadata.labels {
            new.meta_mut()
                .labels
                .get_or_insert_default()
                .extend(labels.clone());
        }
        writer.admission.copy_topology(node, new.meta_mut());
        Ok(new)
    };
    write::update(writer, &options, target, Part::Server, &mut change).await?;
    serde_json::to_value(status::created()).map_err(|error| ApiError::internal(&error))
}
