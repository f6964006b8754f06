//! JSON patches (RFC 6902) from clients, webhooks and policies, applied as upstream does.

use json_patch::jsonptr::{Pointer, PointerBuf};
use json_patch::{PatchError, PatchOperation};
use serde_json::Value;
use skep_json::{Excess, RESERVED_KEY, measure};

/// How much a JSON patch can copy, or move to a deeper place, in all its operations. A patch that
/// copies more is refused.
#[doc(alias = "limit")]
const COPIED_BYTES_MAX: usize = 3 << 20;

/// How many array elements a JSON patch can shift, by inserting or removing elements before them. A
/// patch that shifts more is refused.
#[doc(alias = "limit")]
const SHIFTED_ELEMENTS_MAX: usize = 1 << 25;

/// Why a patch cannot be applied.
#[derive(Debug, thiserror::Error)]
pub enum JsonPatchError {
    /// An operation does not apply to the object.
    #[error(transparent)]
    Operation(#[from] PatchError),
    /// The patch copies too much.
    #[error("the patch copies more than {COPIED_BYTES_MAX} bytes")]
    TooLarge,
    /// The patch inserts into long arrays, or removes from them, too often.
    #[error(
        "the patch shifts more than {SHIFTED_ELEMENTS_MAX} array elements; replace the array instead"
    )]
    TooSlow,
    /// An operation's result would exceed an object limit.
    #[error("operation {0} of the patch: {1}")]
    Excess(usize, Excess),
}

/// Decodes a patch. As upstream, `null` has no operations, and a missing `value` to write is null.
///
/// # Errors
/// The value is not a list of operations.
pub fn decode_json_patch(mut patch: Value) -> serde_json::Result<json_patch::Patch> {
    if patch.is_null() {
        return Ok(json_patch::Patch::default());
    }
    for operation in patch
        .as_array_mut()
        .into_iter()
        .flatten()
        .filter_map(Value::as_object_mut)
    {
        if matches!(
            operation.get("op").and_then(Value::as_str),
            Some("add" | "replace")
        ) {
            operation.entry("value").or_insert(Value::Null);
        }
    }
    serde_json::from_value(patch)
}

/// Applies a patch. No operation makes the value deeper than an object may be. After an error, a
/// part of the patch may have been applied.
///
/// # Errors
/// [`JsonPatchError`] if an operation does not apply to the object, or exceeds a limit.
pub fn apply_json_patch(value: &mut Value, patch: &[PatchOperation]) -> Result<(), JsonPatchError> {
    let mut copied = 0;
    let mut shifted = 0;
    for (index, operation) in patch.iter().enumerate() {
        let resolved = resolve_indexes(value, operation);
        let operation = resolved.as_ref().unwrap_or(operation);
        copied += check_operation(value, operation)
            .map_err(|excess| JsonPatchError::Excess(index, excess))?;
        if copied > COPIED_BYTES_MAX {
            return Err(JsonPatchError::TooLarge);
        }
        shifted += shifted_elements(value, operation);
        if shifted > SHIFTED_ELEMENTS_MAX {
            return Err(JsonPatchError::TooSlow);
        }
        operate(value, operation)?;
    }
    Ok(())
}

/// The operation with array indexes as RFC 6901 has them. `None` if it has no others.
fn resolve_indexes(value: &Value, operation: &PatchOperation) -> Option<PatchOperation> {
    let (from, inserts) = match operation {
        PatchOperation::Copy(copy) => (resolve(value, &copy.from, false), true),
        PatchOperation::Move(moved) => (resolve(value, &moved.from, false), true),
        other => (None, matches!(other, PatchOperation::Add(_))),
    };
    let path = resolve(value, operation.path(), inserts);
    if path.is_none() && from.is_none() {
        return None;
    }
    let mut operation = operation.clone();
    let (own_path, own_from) = match &mut operation {
        PatchOperation::Add(add) => (&mut add.path, None),
        PatchOperation::Remove(remove) => (&mut remove.path, None),
        PatchOperation::Replace(replace) => (&mut replace.path, None),
        PatchOperation::Test(test) => (&mut test.path, None),
        PatchOperation::Copy(copy) => (&mut copy.path, Some(&mut copy.from)),
        PatchOperation::Move(moved) => (&mut moved.path, Some(&mut moved.from)),
    };
    for (own, resolved) in [Some(own_path).zip(path), own_from.zip(from)]
        .into_iter()
        .flatten()
    {
        *own = resolved;
    }
    Some(operation)
}

/// Upstream also reads indexes with a sign or leading zeros. Negative ones count from the end: -1
/// is the last element, or the place after it if the operation inserts.
fn resolve(value: &Value, path: &Pointer, inserts: bool) -> Option<PointerBuf> {
    let mut at = Some(value);
    let mut resolved = PointerBuf::new();
    let count = path.count();
    for (depth, token) in path.tokens().enumerate() {
        match (at?, token.encoded().parse::<isize>()) {
            (Value::Array(items), Ok(index)) => {
                let places = items.len() + usize::from(inserts && depth + 1 == count);
                let index = usize::try_from(index)
                    .ok()
                    .or_else(|| places.checked_add_signed(index))?;
                at = items.get(index);
                resolved.push_back(index);
            }
            (parent, _) => {
                at = parent.get(token.decoded().as_ref());
                resolved.push_back(token);
            }
        }
    }
    (resolved.as_str() != path.as_str()).then_some(resolved)
}

/// Applies one operation. Like upstream, `test` treats a missing member as null, and `replace` adds
/// it. Clients rely on this to test that an object has no finalizers, and to set a label.
fn operate(value: &mut Value, operation: &PatchOperation) -> Result<(), PatchError> {
    let (path, new) = match operation {
        PatchOperation::Test(test) if test.value.is_null() => (&test.path, None),
        PatchOperation::Replace(replace) => (&replace.path, Some(&replace.value)),
        _ => return json_patch::patch(value, std::slice::from_ref(operation)),
    };
    if let Some((parent, last)) = path.split_back()
        && let Some(Value::Object(members)) = value.pointer_mut(parent.as_str())
        && !members.contains_key(last.decoded().as_ref())
    {
        members.extend(new.map(|new| (last.decoded().into_owned(), new.clone())));
        return Ok(());
    }
    json_patch::patch(value, std::slice::from_ref(operation))
}

/// Checks the value that an operation inserts. Returns how many bytes count as copied.
fn check_operation(value: &Value, operation: &PatchOperation) -> Result<usize, Excess> {
    let path = operation.path();
    if path.back().is_some_and(|key| key.decoded() == RESERVED_KEY) {
        return Err(Excess::Key);
    }
    let existing = |from: &Pointer| {
        value
            .pointer(from.as_str())
            .map_or(Ok(0), |from| measure(from, path.count()))
    };
    match operation {
        PatchOperation::Add(add) => measure(&add.value, path.count()).map(|_| 0),
        PatchOperation::Replace(replace) => measure(&replace.value, path.count()).map(|_| 0),
        PatchOperation::Copy(copy) => existing(&copy.from),
        PatchOperation::Move(moved) if path.count() > moved.from.count() => existing(&moved.from),
        PatchOperation::Move(_) | PatchOperation::Remove(_) | PatchOperation::Test(_) => Ok(0),
    }
}

/// How many array elements an operation shifts.
fn shifted_elements(value: &Value, operation: &PatchOperation) -> usize {
    let after = |path: &Pointer| {
        let (parent, last) = path.split_back()?;
        let index: usize = last.encoded().parse().ok()?;
        value
            .pointer(parent.as_str())?
            .as_array()?
            .len()
            .checked_sub(index)
    };
    match operation {
        PatchOperation::Replace(_) | PatchOperation::Test(_) => 0,
        PatchOperation::Move(moved) => {
            after(&moved.from).unwrap_or(0) + after(&moved.path).unwrap_or(0)
        }
        other => after(other.path()).unwrap_or(0),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn patched(operation: Value) -> Result<Value, String> {
        let patch: json_patch::Patch = serde_json::from_value(json!([operation])).unwrap();
        let mut value = json!({"a": {"b": 1}, "list": [1]});
        apply_json_patch(&mut value, &patch.0)
            .map(|()| value)
            .map_err(|error| error.to_string())
    }

    fn applied(mut value: Value, operations: Vec<Value>) -> Result<(), JsonPatchError> {
        let patch: json_patch::Patch = serde_json::from_value(operations.into()).unwrap();
        apply_json_patch(&mut value, &patch.0)
    }

    #[test]
    fn no_operation_exceeds_the_depth_of_objects() {
        let deep = (2..skep_json::OBJECT_DEPTH_MAX).fold(json!(1), |inner, _| json!([inner]));
        let object = json!({"deep": deep, "a": {"b": {}}});
        for op in ["add", "replace", "copy", "move"] {
            let to =
                |path: &str| vec![json!({"op": op, "path": path, "from": "/deep", "value": deep})];
            applied(object.clone(), to("/a/c")).unwrap();
            assert!(matches!(
                applied(object.clone(), to("/a/b/c")),
                Err(JsonPatchError::Excess(0, Excess::Depth))
            ));
            let reserved = applied(object.clone(), to(&format!("/{RESERVED_KEY}")));
            assert!(matches!(
                reserved,
                Err(JsonPatchError::Excess(0, Excess::Key))
            ));
        }
    }

    #[test]
    fn copies_and_shifts_are_limited() {
        let object = json!({"text": "a".repeat(COPIED_BYTES_MAX / 2 - 2)});
        let copy = json!({"op": "copy", "from": "/text", "path": "/copy"});
        applied(object.clone(), vec![copy.clone(); 2]).unwrap();
        assert!(matches!(
            applied(object, vec![copy; 3]),
            Err(JsonPatchError::TooLarge)
        ));

        let object = json!({"list": vec![0; 1 << 14]});
        let rotate = json!({"op": "move", "from": "/list/0", "path": "/list/-"});
        let times = SHIFTED_ELEMENTS_MAX >> 14;
        applied(object.clone(), vec![rotate.clone(); times]).unwrap();
        assert!(matches!(
            applied(object, vec![rotate; times + 1]),
            Err(JsonPatchError::TooSlow)
        ));
    }

    /// Matches kube-apiserver 1.34.
    #[test]
    fn negative_indexes_count_from_the_end() {
        let patch = decode_json_patch(json!([
            {"op": "remove", "path": "/list/-1"},
            {"op": "add", "path": "/list/-1", "value": "c"},
            {"op": "add", "path": "/list/01", "value": "d"},
            {"op": "copy", "from": "/list/-3", "path": "/-1"},
            {"op": "add", "path": "/none"},
        ]));
        let mut value = json!({"list": ["a", "b"]});
        apply_json_patch(&mut value, &patch.unwrap().0).unwrap();
        assert_eq!(
            value,
            json!({"list": ["a", "d", "c"], "-1": "a", "none": null})
        );
        let error = patched(json!({"op": "remove", "path": "/list/-2"})).unwrap_err();
        assert!(error.contains("path is invalid"), "{error}");
    }

    #[test]
    fn missing_members_are_replaced_and_null() {
        assert_eq!(
            patched(json!({"op": "replace", "path": "/a/c~1d", "value": 2})).unwrap()["a"],
            json!({"b": 1, "c/d": 2})
        );
        assert_eq!(
            patched(json!({"op": "replace", "path": "/a/b", "value": 2})).unwrap()["a"],
            json!({"b": 2})
        );
        assert_eq!(
            patched(json!({"op": "test", "path": "/a/c", "value": null})).unwrap()["a"],
            json!({"b": 1})
        );
        for refused in [
            json!({"op": "replace", "path": "/missing/c", "value": 2}),
            json!({"op": "replace", "path": "/list/1", "value": 2}),
            json!({"op": "remove", "path": "/a/c"}),
            json!({"op": "test", "path": "/a/b", "value": null}),
        ] {
            let expected = if refused["op"] == "test" {
                "value did not match"
            } else {
                "path is invalid"
            };
            let error = patched(refused).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
