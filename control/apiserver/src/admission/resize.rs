//! PodResizeValidator: a pod cannot be resized to more than its node has for all pods.

use k8s_openapi::api::core::v1::{Node, Pod};
use skep_admission::resize;
use skep_registry::{Object, typed_ref};

use super::{Admission, Attributes};
use crate::response::status::ApiError;

pub(super) fn check(
    admission: &Admission,
    attributes: &Attributes<'_>,
    object: Option<&dyn Object>,
) -> Result<(), ApiError> {
    let resized =
        |object| typed_ref::<Pod>(object).filter(|_| attributes.request.subresource == "resize");
    let (Some(pod), Some(old)) = (object.and_then(resized), attributes.old.and_then(resized))
    else {
        return Ok(());
    };
    let Some(spec) = pod
        .spec
        .as_ref()
        .filter(|_| pod.metadata.generation != old.metadata.generation)
    else {
        return Ok(());
    };
    let Some(name) = spec.node_name.as_deref().filter(|name| !name.is_empty()) else {
        return Ok(());
    };
    let cached = admission
        .nodes
        .as_ref()
        .and_then(|nodes| admission.storage.cache.get(nodes, name));
    let Some(node) = cached.as_ref().and_then(|cached| cached.typed::<Node>()) else {
        return Err(attributes.forbidden(&format!("node \"{name}\" not found")));
    };
    let os = node
        .metadata
        .labels
        .as_ref()
        .and_then(|labels| labels.get("kubernetes.io/os"));
    if let Some(os) = os.filter(|os| *os != "linux") {
        let why =
            format!("pod resize is only supported on linux nodes, node \"{name}\" is \"{os}\"");
        return Err(attributes.forbidden(&why).because("UnsupportedPlatform"));
    }
    let allocatable = node
        .status
        .as_ref()
        .and_then(|status| status.allocatable.clone())
        .unwrap_or_default();
    match resize::shortage(spec, &allocatable) {
        Some(why) => Err(attributes.forbidden(&why).because("NodeCapacity")),
        None => Ok(()),
    }
}
