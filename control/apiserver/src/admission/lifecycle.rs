//! NamespaceLifecycle (`k8s.io/apiserver/pkg/admission/plugin/namespace/lifecycle`): nothing is
//! created in a namespace that is missing or terminating, and some namespaces and priority classes
//! cannot be deleted.

use std::sync::Arc;

use bytes::Bytes;
use skep_registry::Object;
use skep_store::Revision;

use super::{Admission, Attributes, Operation};
use crate::object::{Cached, Served};
use crate::response::status::ApiError;
use crate::storage::Target;

/// Namespaces that cannot be deleted.
const IMMORTAL: [&str; 3] = ["default", "kube-system", "kube-public"];

pub(super) fn admit(
    admission: &Admission,
    attributes: &Attributes<'_>,
    _: &mut dyn Object,
) -> Result<(), ApiError> {
    find(admission, attributes).map(drop)
}

/// The store key and revision of a new object's namespace. The namespace must not change until the
/// object is stored, or the object could outlive a namespace that is being deleted.
pub(super) fn condition(
    admission: &Admission,
    attributes: &Attributes<'_>,
) -> Result<Option<(Bytes, Revision)>, ApiError> {
    let found = find(admission, attributes)?;
    Ok(found.map(|(served, found)| (Target::of(served, &found.key).store_key(), found.revision)))
}

/// The namespace of a new object, if it may be created there. An object that has outlived its
/// namespace can still be updated, so that its finalizers can be removed.
fn find<'a>(
    admission: &'a Admission,
    attributes: &Attributes<'_>,
) -> Result<Option<(&'a Served, Arc<Cached>)>, ApiError> {
    if attributes.operation != Operation::Create {
        return Ok(None);
    }
    let target = attributes.target;
    let (Some(namespaces), Some(namespace)) = (&admission.namespaces, target.namespace.as_deref())
    else {
        return Ok(None);
    };
    let Some(found) = admission.storage.cache.get(namespaces, namespace) else {
        return Err(ApiError::not_found("namespaces", "", namespace));
    };
    if found.field("status.phase") == Some("Terminating") {
        return Err(ApiError::namespace_terminating(
            &target.served,
            attributes.name(),
            namespace,
        ));
    }
    Ok(Some((namespaces, found)))
}

pub(super) fn check_delete(
    _: &Admission,
    attributes: &Attributes<'_>,
    _: Option<&dyn Object>,
) -> Result<(), ApiError> {
    let deletes = attributes.operation == Operation::Delete && attributes.is_for("", "namespaces");
    if deletes && IMMORTAL.contains(&attributes.target.name.as_str()) {
        return Err(attributes.forbidden("this namespace may not be deleted"));
    }
    // No other class can have such a name.
    let is_class = attributes.operation == Operation::Delete
        && attributes.is_for("scheduling.k8s.io", "priorityclasses");
    if is_class && attributes.target.name.starts_with("system-") {
        return Err(attributes.forbidden("this is a system priority class and cannot be deleted"));
    }
    Ok(())
}
