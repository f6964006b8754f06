//! LimitRanger (`plugin/pkg/admission/limitranger`): resource defaults for pods, and bounds for
//! pods and claims.

use std::collections::{HashMap, HashSet};

use k8s_openapi::api::core::v1::{LimitRange, PersistentVolumeClaim, Pod};
use skep_admission::limits;
use skep_registry::{Object, typed_mut, typed_ref};

use super::{Admission, Attributes, Operation};
use crate::response::status::ApiError;

/// Maximum number of violations in an error.
const VIOLATIONS_MAX: usize = 100;

pub(super) fn fill(
    admission: &Admission,
    attributes: &Attributes<'_>,
    object: &mut dyn Object,
) -> Result<(), ApiError> {
    if attributes.operation == Operation::Create
        && attributes.is_for("", "pods")
        && let Some(pod) = typed_mut::<Pod>(object)
    {
        let ranges = ranges(admission, attributes);
        limits::check_size(&ranges, pod).map_err(|why| attributes.forbidden(&why))?;
        ranges
            .iter()
            .for_each(|range| limits::set_defaults(range, pod));
    }
    Ok(())
}

pub(super) fn check(
    admission: &Admission,
    attributes: &Attributes<'_>,
    object: Option<&dyn Object>,
) -> Result<(), ApiError> {
    let resizes = attributes.request.subresource == "resize";
    let Some(object) = object.filter(|_| resizes || attributes.request.subresource.is_empty())
    else {
        return Ok(());
    };
    // Any other update of a pod cannot change its resources.
    let pod =
        typed_ref::<Pod>(object).filter(|_| resizes || attributes.operation == Operation::Create);
    let claim = typed_ref::<PersistentVolumeClaim>(object);
    if pod.is_none() && claim.is_none() {
        return Ok(());
    }
    let ranges = ranges(admission, attributes);
    pod.map_or(Ok(()), |pod| limits::check_size(&ranges, pod))
        .map_err(|why| attributes.forbidden(&why))?;
    for range in ranges {
        let mut found = violations(&range, object);
        // An update need not fix what it leaves unchanged: the range may be newer than the object.
        let mut known: HashMap<String, usize> = HashMap::new();
        for violation in attributes
            .old
            .iter()
            .flat_map(|old| violations(&range, *old))
        {
            *known.entry(violation).or_default() += 1;
        }
        found.retain(|violation| {
            known
                .get_mut(violation)
                .filter(|left| **left > 0)
                .map(|left| *left -= 1)
                .is_none()
        });
        let mut seen = HashSet::new();
        found.retain(|violation| seen.insert(violation.clone()));
        found.truncate(VIOLATIONS_MAX);
        match found.as_slice() {
            [] => {}
            [one] => return Err(attributes.forbidden(one)),
            many => return Err(attributes.forbidden(&format!("[{}]", many.join(", ")))),
        }
    }
    Ok(())
}

fn violations(range: &LimitRange, object: &dyn Object) -> Vec<String> {
    let of_pod = typed_ref::<Pod>(object).map(|pod| limits::check_pod(range, pod));
    let of_claim = || {
        typed_ref::<PersistentVolumeClaim>(object).map(|claim| limits::check_claim(range, claim))
    };
    of_pod.or_else(of_claim).unwrap_or_default()
}

/// The ranges in the request's namespace.
fn ranges(admission: &Admission, attributes: &Attributes<'_>) -> Vec<LimitRange> {
    let Some(namespace) = &attributes.target.namespace else {
        return Vec::new();
    };
    admission
        .storage
        .objects(admission.limit_ranges.as_ref(), &format!("{namespace}/"))
}
