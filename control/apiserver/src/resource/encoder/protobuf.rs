//! Responses in Kubernetes' protobuf form, made from the cached JSON.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use serde::Deserialize;
use serde_json::json;
use skep_protobuf::Kind;

use super::{ListMeta, ResponseEncoder, chunks, encoded};
use crate::object::Cached;
use crate::request::negotiate::Form;
use crate::response::status::ApiError;

/// Encodes an object with its envelope.
pub(super) fn document(version: &str, kind: &str, json: &[u8]) -> Result<Vec<u8>, ApiError> {
    let encoded =
        skep_protobuf::encode(version, kind, json).ok_or_else(|| no_form(version, kind))?;
    encoded.map_err(|error| ApiError::internal(&error))
}

/// Encodes a document by the names in it. `None` if it has no protobuf form.
pub(super) fn of_json(json: &[u8]) -> Option<Vec<u8>> {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct TypeMeta {
        api_version: Option<String>,
        kind: String,
    }
    let TypeMeta { api_version, kind } = serde_json::from_slice(json).ok()?;
    document(api_version.as_deref().unwrap_or("v1"), &kind, json).ok()
}

/// The last event of a watch that failed.
pub(super) fn error(error: &ApiError) -> Bytes {
    skep_protobuf::event(
        "ERROR",
        &of_json(&encoded(error.status())).unwrap_or_default(),
    )
    .into()
}

fn no_form(version: &str, kind: &str) -> ApiError {
    ApiError::internal(&format!("{kind} of {version} has no protobuf form"))
}

/// A list in chunks.
pub(super) fn list(
    encoder: &ResponseEncoder,
    meta: &ListMeta,
    items: Vec<Arc<Cached>>,
) -> Result<impl Iterator<Item = Bytes> + Send + use<>, ApiError> {
    let (version, name) = encoder.type_meta();
    let list_name = format!("{name}List");
    let find = |name: &str| Kind::find(&version, name).ok_or_else(|| no_form(&version, name));
    let kind = find(name)?;
    let list_kind = find(&list_name)?;
    let mut head = Vec::new();
    let written = list_kind.write(&encoded(&json!({"metadata": meta.value()})), &mut head);
    written.map_err(|error| ApiError::internal(&error))?;
    // The length of the whole list precedes it. Objects remember theirs, so that they are usually
    // encoded once for a list, and a list is never in memory as a whole.
    let mut len = head.len();
    let mut item_bytes = Vec::new();
    for item in &items {
        let known = (encoder.output.form == Form::Object).then_some(&item.protobuf_len);
        len += match known.map_or(0, |known| known.load(Ordering::Relaxed)) {
            0 => {
                item_bytes.clear();
                kind.write_item(item.bytes(), &mut item_bytes)
                    .map_err(|error| ApiError::internal(&error))?;
                if let Some(known) = known {
                    known.store(
                        u32::try_from(item_bytes.len()).unwrap_or(0),
                        Ordering::Relaxed,
                    );
                }
                item_bytes.len()
            }
            len => len as usize,
        };
    }
    let open = [skep_protobuf::head(&version, &list_name, len), head].concat();
    Ok(chunks(open, items, b"", move |item, chunk| {
        // Encoding already succeeded when the length was computed.
        let _ = kind.write_item(item.bytes(), chunk);
    }))
}
