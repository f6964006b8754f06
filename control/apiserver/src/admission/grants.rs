//! Users cannot grant permissions that they do not have. Upstream checks this in the storage of
//! roles and bindings; here it is a validating plugin.

use skep_rbac::RoleNotFound;
use skep_registry::Object;

use super::{Admission, Attributes};
use crate::authz::{GrantError, check_grant};
use crate::response::status::ApiError;

pub(super) const NAME: &str = "RBACEscalation";

pub(super) fn check(
    admission: &Admission,
    attributes: &Attributes<'_>,
    object: Option<&dyn Object>,
) -> Result<(), ApiError> {
    let (Some(object), "rbac.authorization.k8s.io") = (object, &*attributes.target.served.group)
    else {
        return Ok(());
    };
    let checked = check_grant(
        &admission.authorizers,
        &attributes.request.user,
        object,
        attributes.old,
    );
    checked.map_err(|error| match error {
        GrantError::Escalation(why) => attributes.forbidden(&why),
        GrantError::RoleNotFound(RoleNotFound(role)) => {
            let plural = if role.namespace.is_some() {
                "roles"
            } else {
                "clusterroles"
            };
            ApiError::not_found(plural, &attributes.target.served.group, &role.name)
        }
    })
}
