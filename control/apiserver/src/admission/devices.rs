//! Dynamic resource allocation (KEP-4381): selectors must compile, admin access needs a label of
//! the namespace, and each part of a claim's status needs its own permission. Upstream checks this
//! in the storage of claims; here it is a validating plugin.

use std::collections::BTreeSet;

use k8s_openapi::api::resource::v1::{
    AllocatedDeviceStatus, DeviceClass, DeviceRequest, DeviceSelector, ResourceClaim,
    ResourceClaimSpec, ResourceClaimStatus, ResourceClaimTemplate,
};
use skep_registry::{Errors, Object, Path, typed_ref};

use super::{Admission, Attributes, Operation};
use crate::authz::{Action, refusal};
use crate::request::UserInfo;
use crate::response::status::{ApiError, reject_invalid};

pub(super) const NAME: &str = "DeviceAccess";

const GROUP: &str = "resource.k8s.io";
const ADMIN_LABEL: &str = "resource.kubernetes.io/admin-access";
const NODE: &str = "authentication.kubernetes.io/node-name";
/// The user needs one of these verbs.
const VERBS: [&str; 2] = ["update", "patch"];
/// The CEL selectors of one ResourceClaim or template together. A new one with more is invalid.
#[doc(alias = "limit")]
const CLAIM_SELECTORS_BYTES_MAX: usize = 32 << 10;

pub(super) fn check(
    admission: &Admission,
    attributes: &Attributes<'_>,
    object: Option<&dyn Object>,
) -> Result<(), ApiError> {
    let target = attributes.target;
    let Some(object) = object.filter(|_| target.served.group == GROUP) else {
        return Ok(());
    };
    let mut errors = Errors::new();
    let creates = attributes.operation == Operation::Create;
    if let Some(class) = typed_ref::<DeviceClass>(object) {
        let selectors = class
            .spec
            .as_ref()
            .and_then(|spec| spec.selectors.as_deref());
        check_selectors(&mut errors, &Path::root("spec"), selectors);
    } else if let Some(template) = typed_ref::<ResourceClaimTemplate>(object).filter(|_| creates) {
        let spec = template
            .spec
            .as_ref()
            .and_then(|template| template.spec.as_ref());
        check_spec(
            &mut errors,
            admission,
            attributes,
            &Path::root("spec.spec"),
            spec,
        );
    } else if let Some(claim) = typed_ref::<ResourceClaim>(object) {
        // The spec is immutable.
        if creates {
            check_spec(
                &mut errors,
                admission,
                attributes,
                &Path::root("spec"),
                claim.spec.as_ref(),
            );
        } else if let Some(old) = attributes.old.and_then(typed_ref::<ResourceClaim>) {
            let of = |claim: &ResourceClaim| claim.status.clone().unwrap_or_default();
            check_status(&mut errors, admission, attributes, &of(claim), &of(old));
        }
    }
    reject_invalid(&target.served, &target.name, &errors.into_vec())
}

fn check_selectors(errors: &mut Errors, path: &Path<'_>, selectors: Option<&[DeviceSelector]>) {
    for (i, selector) in selectors.into_iter().flatten().enumerate() {
        let Some(cel) = &selector.cel else { continue };
        if let Err(why) = skep_cel::check_device_selector(&cel.expression) {
            let at = path.child("selectors");
            errors.invalid(
                &at.index(i).child("cel.expression"),
                cel.expression.as_str(),
                &why,
            );
        }
    }
}

fn check_spec(
    errors: &mut Errors,
    admission: &Admission,
    attributes: &Attributes<'_>,
    path: &Path<'_>,
    spec: Option<&ResourceClaimSpec>,
) {
    let path = path.child("devices.requests");
    let requests = spec
        .and_then(|spec| spec.devices.as_ref())
        .and_then(|devices| devices.requests.as_deref());
    if !selectors_fit(requests.unwrap_or_default()) {
        errors.forbidden(
            &path,
            &format!("all selectors together must have at most {CLAIM_SELECTORS_BYTES_MAX} bytes"),
        );
        return;
    }
    for (
        i,
        DeviceRequest {
            exactly,
            first_available,
            ..
        },
    ) in requests.into_iter().flatten().enumerate()
    {
        let path = path.index(i);
        if let Some(exactly) = exactly {
            check_selectors(errors, &path.child("exactly"), exactly.selectors.as_deref());
            if exactly.admin_access == Some(true) {
                check_admin_access(errors, admission, attributes, &path.child("adminAccess"));
            }
        }
        for (i, alternative) in first_available.iter().flatten().enumerate() {
            let path = path.child("firstAvailable");
            check_selectors(errors, &path.index(i), alternative.selectors.as_deref());
        }
    }
}

/// They are compiled here, and again in each attempt to schedule a pod.
fn selectors_fit(requests: &[DeviceRequest]) -> bool {
    let exact = requests
        .iter()
        .flat_map(|it| &it.exactly)
        .flat_map(|it| &it.selectors);
    let alternatives = requests
        .iter()
        .flat_map(|it| &it.first_available)
        .flatten()
        .flat_map(|it| &it.selectors);
    let all = exact
        .chain(alternatives)
        .flatten()
        .flat_map(|selector| &selector.cel);
    all.map(|cel| cel.expression.len()).sum::<usize>() <= CLAIM_SELECTORS_BYTES_MAX
}

/// Admin access is for monitoring devices that others use.
fn check_admin_access(
    errors: &mut Errors,
    admission: &Admission,
    attributes: &Attributes<'_>,
    path: &Path<'_>,
) {
    let name = attributes.target.namespace.as_deref().unwrap_or_default();
    let namespace = admission
        .namespaces
        .as_ref()
        .and_then(|served| admission.storage.cache.get(served, name));
    let allowed =
        namespace.is_some_and(|found| found.selectable.labels.get(ADMIN_LABEL) == Some("true"));
    if !allowed {
        let detail = format!(
            "admin access to devices requires the `{ADMIN_LABEL}: true` label on the containing namespace"
        );
        errors.forbidden(path, &detail);
    }
}

fn check_status(
    errors: &mut Errors,
    admission: &Admission,
    attributes: &Attributes<'_>,
    new: &ResourceClaimStatus,
    old: &ResourceClaimStatus,
) {
    let user = &attributes.request.user;
    let may = |verb: &str, subresource: &str, namespace: Option<&str>, name: Option<&str>| {
        let action = Action::Resource {
            verb,
            group: GROUP,
            resource: "resourceclaims",
            subresource,
            namespace,
            name,
        };
        admission.authorizers.allows(user, &action)
    };
    let results = |status: &ResourceClaimStatus| {
        let devices = status
            .allocation
            .as_ref()
            .and_then(|allocation| allocation.devices.clone());
        devices
            .and_then(|devices| devices.results)
            .unwrap_or_default()
    };
    let administers = |status| {
        results(status)
            .iter()
            .position(|result| result.admin_access == Some(true))
    };
    let path = Path::root("status.allocation");
    if let (Some(i), None) = (administers(new), administers(old)) {
        let at = path.child("devices.results");
        check_admin_access(
            errors,
            admission,
            attributes,
            &at.index(i).child("adminAccess"),
        );
    }
    let binds = new.allocation != old.allocation || new.reserved_for != old.reserved_for;
    if binds && !VERBS.iter().any(|verb| may(verb, "binding", None, None)) {
        let detail = "changing status.allocation or status.reservedFor requires resource=\"resourceclaims/binding\", \
                      verb=\"update\" permission";
        errors.forbidden(&path, detail);
    }
    if new.allocation.is_none() {
        return;
    }
    let prefixes = if is_on_node_of(user, new) {
        &["associated-node", "arbitrary-node"][..]
    } else {
        &["arbitrary-node"]
    };
    let namespace = attributes.target.namespace.as_deref();
    for driver in changed_drivers(new, old) {
        let verbs = prefixes
            .iter()
            .flat_map(|prefix| VERBS.map(|verb| format!("{prefix}:{verb}")));
        let verbs: Vec<String> = verbs.collect();
        if !verbs
            .iter()
            .any(|verb| may(verb, "driver", namespace, Some(driver)))
        {
            let verb = "arbitrary-node:update";
            let resource = "resourceclaims";
            let subresource = "driver";
            let action = Action::Resource {
                verb,
                group: GROUP,
                resource,
                subresource,
                namespace,
                name: Some(driver),
            };
            let detail = format!(
                "changing status.devices requires resource=\"resourceclaims/driver\", verb={verbs:?} permission: \
                 {resource}.{GROUP} \"{driver}\" is forbidden: {}",
                refusal(user, &action, "")
            );
            errors.forbidden(&Path::root("status.devices"), &detail);
        }
    }
}

/// The drivers of devices whose status was added, changed or removed.
fn changed_drivers<'a>(
    new: &'a ResourceClaimStatus,
    old: &'a ResourceClaimStatus,
) -> BTreeSet<&'a str> {
    let devices = |status: &'a ResourceClaimStatus| status.devices.iter().flatten();
    let missing = |from: &'a ResourceClaimStatus, device: &AllocatedDeviceStatus| {
        devices(from).all(|one| one != device)
    };
    let added = devices(new).filter(|device| missing(old, device));
    let removed = devices(old).filter(|device| missing(new, device));
    added
        .chain(removed)
        .map(|device| device.driver.as_str())
        .collect()
}

/// Whether the user is a service account on the only node where the devices can be used.
fn is_on_node_of(user: &UserInfo, status: &ResourceClaimStatus) -> bool {
    let selector = status
        .allocation
        .as_ref()
        .and_then(|allocation| allocation.node_selector.as_ref());
    let Some([term]) = selector.map(|selector| selector.node_selector_terms.as_slice()) else {
        return false;
    };
    let expressions = term.match_expressions.as_deref();
    let fields = term.match_fields.as_deref();
    let ([], [field]) = (expressions.unwrap_or_default(), fields.unwrap_or_default()) else {
        return false;
    };
    let is_name = field.key == "metadata.name" && field.operator == "In";
    let nodes = user.extra.get(NODE).filter(|nodes| nodes.len() == 1);
    is_name
        && user.name.starts_with("system:serviceaccount:")
        && nodes.is_some()
        && nodes == field.values.as_ref()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_selectors_of_a_claim_share_a_limit() {
        let fits = |more: usize| {
            let of = |len: usize| json!({"selectors": [{"cel": {"expression": " ".repeat(len)}}]});
            let requests =
                json!([{"exactly": of(CLAIM_SELECTORS_BYTES_MAX)}, {"firstAvailable": [of(more)]}]);
            let requests: Vec<DeviceRequest> = skep_codec::from_value(requests).unwrap();
            selectors_fit(&requests)
        };
        assert_eq!([0, 1].map(fits), [true, false]);
    }
}
