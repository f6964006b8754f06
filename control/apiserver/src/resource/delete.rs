//! DELETE of an object or a collection.

use bytes::Bytes;
use http::{HeaderMap, Response, StatusCode};
use k8s_openapi::apimachinery::pkg::apis::meta::v1 as meta;

use super::encoder::{self, ResponseEncoder};
use super::read;
use crate::admission::Options;
use crate::request::query::{self, Query};
use crate::request::{Call, Selection, input};
use crate::response::status::{self, ApiError};
use crate::response::{self, Body};
use crate::storage::Target;
use crate::write::{self, DeleteOptions, Deletion, WriteOptions, Writer};

pub(super) async fn one(
    writer: &Writer,
    encoder: &ResponseEncoder,
    target: &Target,
    call: Call,
) -> Result<Response<Body>, ApiError> {
    let (given, write_options) = options(call).await?;
    // Only clients that use the deprecated field expect 202.
    let pending = if given.orphan_dependents == Some(false) {
        StatusCode::ACCEPTED
    } else {
        StatusCode::OK
    };
    match write::delete(writer, &write_options, target, &validate_options(given)?).await? {
        Deletion::Pending(object) => Ok(encoder.object(pending, &object)),
        Deletion::Removed(object) if target.served.strategy.returns_deleted() => {
            Ok(encoder.object(StatusCode::OK, &object))
        }
        Deletion::Removed(object) => {
            let uid = object
                .value()
                .pointer("/metadata/uid")
                .and_then(|uid| uid.as_str())
                .map(str::to_owned);
            Ok(encoder::render(
                StatusCode::OK,
                &status::success(&target.served, &target.name, uid),
                encoder.output,
            ))
        }
    }
}

/// Deletes the objects that a list with the same parameters has, one by one, and returns them.
pub(super) async fn collection(
    writer: &Writer,
    encoder: &ResponseEncoder,
    namespace: Option<&str>,
    call: Call,
) -> Result<Response<Body>, ApiError> {
    let list = call.query.list_options()?;
    let selection = Selection::new(&encoder.served, namespace, None, &list)?;
    let (given, write_options) = options(call).await?;
    let options = validate_options(given)?;
    let (meta, items) = read::page(&writer.storage, encoder, &selection, &list).await?;
    for item in &items {
        let target = Target::of(&encoder.served, &item.key);
        match write::delete(writer, &write_options, &target, &options).await {
            Ok(_) => {}
            // Another client deleted the object first.
            Err(error) if error.code() == StatusCode::NOT_FOUND => {}
            Err(error) => return Err(error),
        }
    }
    Ok(encoder.list(&meta, items))
}

/// The options from the body, or from the query if there is no body. `dryRun` counts in both, so
/// that a dry run never deletes.
async fn options(mut call: Call) -> Result<(meta::DeleteOptions, WriteOptions), ApiError> {
    let body = input::read(std::mem::replace(&mut call.body, response::full(""))).await?;
    let options = if body.is_empty() {
        from_query(&call.query)?
    } else {
        from_body(&call.headers, &body)?
    };
    let dry_run = is_dry_run(&options)? || call.query.dry_run()?;
    let mut write_options = call.write_options("", dry_run);
    // Admission gets them for each object of a collection, and adds `dryRun` itself.
    write_options.request.options = Options::Delete(Box::new(meta::DeleteOptions {
        dry_run: None,
        ..options.clone()
    }));
    Ok((options, write_options))
}

pub(super) fn is_dry_run(options: &meta::DeleteOptions) -> Result<bool, ApiError> {
    query::dry_run(
        "DeleteOptions",
        options.dry_run.as_deref().unwrap_or_default(),
    )
}

/// Validates the options.
pub(super) fn validate_options(options: meta::DeleteOptions) -> Result<DeleteOptions, ApiError> {
    if options.orphan_dependents.is_some() && options.propagation_policy.is_some() {
        return Err(invalid(
            "propagationPolicy: Invalid value: orphanDependents and deletionPropagation cannot be both set",
        ));
    }
    let propagation = match (options.propagation_policy, options.orphan_dependents) {
        (Some(policy), _) if matches!(policy.as_str(), "Orphan" | "Background" | "Foreground") => {
            Some(policy)
        }
        (Some(policy), _) => {
            return Err(invalid(&format!(
                "propagationPolicy: Unsupported value: \"{policy}\": supported values: \"Foreground\", \"Background\", \
                 \"Orphan\", \"nil\""
            )));
        }
        (None, Some(true)) => Some("Orphan".to_owned()),
        (None, Some(false)) => Some("Background".to_owned()),
        (None, None) => None,
    };
    Ok(DeleteOptions {
        grace_period_seconds: options
            .grace_period_seconds
            .map(|seconds| if seconds < 0 { 1 } else { seconds }),
        preconditions: options.preconditions.unwrap_or_default(),
        propagation,
    })
}

fn from_query(query: &Query) -> Result<meta::DeleteOptions, ApiError> {
    let text = |key| query.get(key).map(str::to_owned);
    let preconditions = meta::Preconditions {
        uid: text("uid"),
        resource_version: text("resourceVersion"),
    };
    Ok(meta::DeleteOptions {
        grace_period_seconds: query.integer("gracePeriodSeconds")?,
        propagation_policy: query.given("propagationPolicy").map(str::to_owned),
        orphan_dependents: query.boolean("orphanDependents"),
        preconditions: (preconditions != meta::Preconditions::default()).then_some(preconditions),
        ..meta::DeleteOptions::default()
    })
}

/// Any `apiVersion` is accepted: clients send that of the deleted object.
fn from_body(headers: &HeaderMap, body: &Bytes) -> Result<meta::DeleteOptions, ApiError> {
    let value = input::parse(headers, body)?.value;
    if value.is_null() {
        return Ok(meta::DeleteOptions::default());
    }
    let kind = value
        .get("kind")
        .and_then(|kind| kind.as_str())
        .unwrap_or_default();
    if !matches!(kind, "" | "DeleteOptions") {
        return Err(ApiError::bad_request(format!(
            "decoded object cannot be converted to DeleteOptions: it is a {kind}"
        )));
    }
    let decoded = skep_registry::decode(value).map(|(options, _)| options);
    decoded.map_err(|error| ApiError::bad_request(input::wrong_type("DeleteOptions", &error)))
}

fn invalid(why: &str) -> ApiError {
    let message = format!("DeleteOptions.meta.k8s.io \"\" is invalid: {why}");
    ApiError::new(StatusCode::UNPROCESSABLE_ENTITY, "Invalid", message)
}
