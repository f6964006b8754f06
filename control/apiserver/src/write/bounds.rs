//! The limits of stored objects. They hold whatever made the object: a body, a patch, defaults or
//! admission. So every stored object can be read, sent back in an update, and marked as deleted.

use std::sync::Arc;

use skep_registry::{FieldError, FieldErrorKind, Object};

use crate::object::{Cached, EncodedObject};
use crate::response::status::ApiError;
use crate::storage::Target;

/// The size of a stored object as JSON. It is below the limits of request bodies and of the store,
/// which leaves room for what a deletion adds. A write that grows an object beyond it is refused
/// with status 413.
#[doc(alias = "limit")]
const OBJECT_BYTES_MAX: usize = (3 << 20) - (64 << 10);

/// Objects of this size cannot reach the decoder's limit on memory. Larger ones can, after
/// admission has added to them, so they are decoded once more.
const SMALL_BYTES: usize = 64 << 10;

/// Encodes an object that replaces `current`. If only its managed fields make it exceed a limit,
/// they are dropped, as in upstream: they must not keep anyone from removing a finalizer.
pub(super) fn encode(
    target: &Target,
    current: Option<&Cached>,
    object: &mut dyn Object,
) -> Result<Arc<EncodedObject>, ApiError> {
    loop {
        let encoded = target.encode(current.is_none(), object);
        match check(target, current, &encoded.encoded) {
            Ok(()) => return Ok(encoded),
            Err(error) if object.meta_mut().managed_fields.take().is_none() => return Err(error),
            Err(_) => {}
        }
    }
}

fn check(target: &Target, current: Option<&Cached>, json: &[u8]) -> Result<(), ApiError> {
    // An object that is already too large can still shrink. Only the cached form has a revision.
    let stored_len = |current: &Cached| current.bytes().len().saturating_sub(current.revision.to_string().len());
    if json.len() > OBJECT_BYTES_MAX && json.len() > current.map_or(0, stored_len) {
        return Err(ApiError::too_large(OBJECT_BYTES_MAX));
    }
    let refuse = |field: &str, why: String| {
        let (kind, message) = (FieldErrorKind::Forbidden, format!("Forbidden: {why}"));
        let error = FieldError { kind, field: field.to_owned(), message };
        ApiError::invalid(&target.served.kind, &target.served.group, &target.name, &[error])
    };
    skep_json::check_encoded(json).map_err(|excess| refuse("<nil>", excess.to_string()))?;
    if json.len() > SMALL_BYTES && target.served.definition.is_none() {
        target.served.strategy.decode_json(json).map_err(|error| refuse(&error.path, error.message))?;
    }
    Ok(())
}
