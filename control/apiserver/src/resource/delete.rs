//! DELETE of an object or a collection.

use bytes::Bytes;
use http::{HeaderMap, Response, StatusCode};
use k8s_openapi::apimachinery::pkg::apis::meta::v1 as meta;

use super::encoder::{self, ListMeta, ResponseEncoder};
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
    let (options, write_options) = options(call).await?;
    match write::delete(writer, &write_options, target, &options).await? {
        Deletion::Pending(object) => Ok(encoder.object(StatusCode::OK, &object)),
        Deletion::Removed(object) => {
            let uid = object.value().pointer("/metadata/uid").and_then(|uid| uid.as_str()).map(str::to_owned);
            Ok(encoder::render(StatusCode::OK, &status::success(&target.served, &target.name, uid), encoder.output))
        }
    }
}

/// Deletes the selected objects one by one, and returns them.
pub(super) async fn collection(
    writer: &Writer,
    encoder: &ResponseEncoder,
    namespace: Option<&str>,
    call: Call,
) -> Result<Response<Body>, ApiError> {
    let list = call.query.list_options()?;
    let selection = Selection::new(&encoder.served, namespace, None, &list)?;
    let (options, write_options) = options(call).await?;
    let items = read::all(&writer.storage, encoder, &selection).await?;
    for item in &items {
        let target = Target::of(&encoder.served, &item.key);
        match write::delete(writer, &write_options, &target, &options).await {
            Ok(_) => {}
            // Another client deleted the object first.
            Err(error) if error.code() == StatusCode::NOT_FOUND => {}
            Err(error) => return Err(error),
        }
    }
    let meta = ListMeta { revision: writer.storage.cache.revision(), ..ListMeta::default() };
    Ok(encoder.list(&meta, items))
}

/// The options from the body, or from the query if there is no body.
async fn options(mut call: Call) -> Result<(DeleteOptions, WriteOptions), ApiError> {
    let body = input::read(std::mem::replace(&mut call.body, response::full(""))).await?;
    let options = if body.is_empty() { from_query(&call.query)? } else { from_body(&call.headers, &body)? };
    let dry_run = query::dry_run(options.dry_run.as_deref().unwrap_or_default())? || call.query.dry_run()?;
    let mut write_options = call.write_options("", dry_run);
    write_options.request.options = Options::Delete(Box::new(options.clone()));
    Ok((validate_options(options)?, write_options))
}

/// Validates the options.
pub(super) fn validate_options(options: meta::DeleteOptions) -> Result<DeleteOptions, ApiError> {
    if let Some(seconds) = options.grace_period_seconds.filter(|seconds| *seconds < 0) {
        return Err(invalid(&format!(
            "gracePeriodSeconds: Invalid value: {seconds}: must be greater than or equal to 0"
        )));
    }
    if options.orphan_dependents.is_some() && options.propagation_policy.is_some() {
        return Err(invalid(
            "propagationPolicy: Invalid value: orphanDependents and deletionPropagation cannot be both set",
        ));
    }
    let propagation = match (options.propagation_policy, options.orphan_dependents) {
        (Some(policy), _) if matches!(policy.as_str(), "Orphan" | "Background" | "Foreground") => Some(policy),
        (Some(policy), _) => {
            return Err(invalid(&format!(
                "propagationPolicy: Unsupported value: \"{policy}\": supported values: \"Background\", \"Foreground\", \
                 \"Orphan\""
            )));
        }
        (None, Some(true)) => Some("Orphan".to_owned()),
        (None, Some(false)) => Some("Background".to_owned()),
        (None, None) => None,
    };
    Ok(DeleteOptions {
        grace_period_seconds: options.grace_period_seconds,
        preconditions: options.preconditions.unwrap_or_default(),
        propagation,
    })
}

fn from_query(query: &Query) -> Result<meta::DeleteOptions, ApiError> {
    Ok(meta::DeleteOptions {
        grace_period_seconds: query.integer("gracePeriodSeconds")?,
        propagation_policy: query.get("propagationPolicy").map(str::to_owned),
        orphan_dependents: query.get("orphanDependents").map(|_| query.flag("orphanDependents")),
        ..meta::DeleteOptions::default()
    })
}

fn from_body(headers: &HeaderMap, body: &Bytes) -> Result<meta::DeleteOptions, ApiError> {
    let parsed = input::parse(headers, body)?;
    let kind = parsed.value.get("kind").and_then(|kind| kind.as_str()).unwrap_or("DeleteOptions");
    if kind != "DeleteOptions" {
        return Err(ApiError::bad_request(format!(
            "decoded object cannot be converted to DeleteOptions: it is a {kind}"
        )));
    }
    serde_json::from_value(parsed.value)
        .map_err(|error| ApiError::bad_request(format!("the body is not a DeleteOptions: {error}")))
}

fn invalid(why: &str) -> ApiError {
    let message = format!("DeleteOptions.meta.k8s.io \"\" is invalid: {why}");
    ApiError::new(StatusCode::UNPROCESSABLE_ENTITY, "Invalid", message)
}
