//! The limits of stored objects. They hold whatever made the object: a body, a patch, defaults or
//! admission. So every stored object can be read, sent back in an update, and marked as deleted.

use std::sync::Arc;

use http::StatusCode;
use serde::Deserialize;
use serde_json::value::RawValue;
use skep_https::Account;
use skep_registry::{FieldError, FieldErrorKind, Object, Subresource};

use super::Part;
use crate::admission::Attributes;
use crate::object::{Cached, EncodedObject};
use crate::response::status::ApiError;
use crate::storage::Target;

/// The size of a stored object as JSON. It is below the limits of request bodies and of the store,
/// which leaves room for what a deletion adds. A write that grows an object beyond it is refused
/// with status 413.
#[doc(alias = "limit")]
const OBJECT_BYTES_MAX: usize = (3 << 20) - (64 << 10);

/// The size of an object that has a status subresource, without its status and managed fields. A
/// user's write that grows it beyond this is refused with status 413, so that the status has room.
#[doc(alias = "limit")]
const CONTENT_BYTES_MAX: usize = 2 << 20;

/// How far a node's status update may exceed the size of a stored object. Updates by the control
/// plane may exceed it by twice as much, so that a full pod can still be bound and evicted.
#[doc(alias = "limit")]
const RESERVE_BYTES: usize = 16 << 10;

/// How much larger than the rest of a pod or a claim the status that a node reports can be. The
/// object's namespace pays for it.
#[doc(alias = "limit")]
const STATUS_EXCESS_BYTES_MAX: usize = 128 << 10;

/// Objects of this size cannot reach the decoder's limit on memory. Larger ones can, after
/// admission has added to them, so they are decoded once more.
const SMALL_BYTES: usize = 64 << 10;

/// Encodes an object that replaces `current`. If only its managed fields make it exceed a limit,
/// they are dropped, as in upstream: they must not keep anyone from removing a finalizer.
pub(super) fn encode(
    attributes: &Attributes<'_>,
    part: Part,
    current: Option<&Cached>,
    object: &mut dyn Object,
) -> Result<Arc<EncodedObject>, ApiError> {
    let target = attributes.target;
    loop {
        let encoded = target.encode(current.is_none(), object);
        match check_size(attributes, part, current, &encoded.encoded)
            .and_then(|()| check(target, &encoded.encoded))
        {
            Ok(()) => return Ok(encoded),
            Err(error) if object.meta_mut().managed_fields.take().is_none() => return Err(error),
            Err(_) => {}
        }
    }
}

fn check_size(
    attributes: &Attributes<'_>,
    part: Part,
    current: Option<&Cached>,
    json: &[u8],
) -> Result<(), ApiError> {
    if json.len() <= STATUS_EXCESS_BYTES_MAX {
        return Ok(());
    }
    // An object that is already too large can still shrink. Only the cached form has a revision.
    let grows_beyond = |limit: usize, len: fn(&[u8]) -> usize| {
        let stored_len = |current: &Cached| {
            len(current.bytes()).saturating_sub(current.revision.to_string().len())
        };
        len(json) > current.map_or(0, stored_len).max(limit)
    };
    let is_node_status = part == Part::Status
        && attributes.request.user.node().is_some()
        && attributes.target.namespace.is_some();
    if is_node_status && grows_beyond(STATUS_EXCESS_BYTES_MAX, status_excess) {
        return Err(too_large(&format!(
            "the status may be {STATUS_EXCESS_BYTES_MAX} bytes larger than the rest of the object"
        )));
    }

    if json.len() <= CONTENT_BYTES_MAX {
        return Ok(());
    }
    let reserve = current.map_or(0, |_| reserve(attributes, part));
    if grows_beyond(OBJECT_BYTES_MAX + reserve, <[u8]>::len) {
        return Err(ApiError::too_large(OBJECT_BYTES_MAX + reserve));
    }
    let has_status = attributes
        .target
        .served
        .subresources
        .contains(&Subresource::Status);
    if has_status && reserve == 0 && grows_beyond(CONTENT_BYTES_MAX, content_len) {
        return Err(too_large(&format!(
            "limit is {CONTENT_BYTES_MAX} without status and managed fields"
        )));
    }
    Ok(())
}

fn too_large(why: &str) -> ApiError {
    ApiError::new(
        StatusCode::PAYLOAD_TOO_LARGE,
        "RequestEntityTooLarge",
        format!("Request entity too large: {why}"),
    )
}

/// How far an update may exceed [`OBJECT_BYTES_MAX`].
fn reserve(attributes: &Attributes<'_>, part: Part) -> usize {
    let request = attributes.request;
    match (request.user.account(), part) {
        (_, Part::Main) if request.user.is_in("system:masters") => 0,
        (Account::ControlPlane, _) => 2 * RESERVE_BYTES,
        // A binding can carry any annotations. The server's other changes have a fixed size.
        (_, Part::Server) if request.subresource != "binding" => 2 * RESERVE_BYTES,
        (Account::Node(_), Part::Status) => RESERVE_BYTES,
        _ => 0,
    }
}

/// How much larger an object's status and managed fields are than the rest.
fn status_excess(json: &[u8]) -> usize {
    json.len().saturating_sub(2 * content_len(json))
}

/// The size of an object without its status and managed fields.
fn content_len(json: &[u8]) -> usize {
    #[derive(Deserialize)]
    struct Parts<'a> {
        #[serde(borrow)]
        status: Option<&'a RawValue>,
        metadata: Metadata<'a>,
    }
    #[derive(Deserialize)]
    struct Metadata<'a> {
        #[serde(borrow, rename = "managedFields")]
        managed_fields: Option<&'a RawValue>,
    }
    let Ok(Parts { status, metadata }) = serde_json::from_slice(json) else {
        return json.len();
    };
    let len = |key: &str, value: Option<&RawValue>| {
        value.map_or(0, |value| key.len() + value.get().len())
    };
    json.len().saturating_sub(
        len(r#","status":"#, status) + len(r#","managedFields":"#, metadata.managed_fields),
    )
}

fn check(target: &Target, json: &[u8]) -> Result<(), ApiError> {
    let refuse = |field: &str, why: String| {
        let kind = FieldErrorKind::Forbidden;
        let message = format!("Forbidden: {why}");
        let error = FieldError {
            kind,
            field: field.to_owned(),
            message,
        };
        ApiError::invalid(
            &target.served.kind,
            &target.served.group,
            &target.name,
            &[error],
        )
    };
    skep_json::check_encoded(json).map_err(|excess| refuse("<nil>", excess.to_string()))?;
    if json.len() > SMALL_BYTES && target.served.definition.is_none() {
        target
            .served
            .strategy
            .decode_json(json)
            .map_err(|error| refuse(&error.path, error.message))?;
    }
    Ok(())
}
