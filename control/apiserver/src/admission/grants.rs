//! Users cannot grant permissions that they do not have. Upstream checks this in the storage of
//! roles and bindings; here it is a validating plugin.

use skep_registry::Object;

use super::{Admission, Attributes};
use crate::authz::check_grant;
use crate::response::status::ApiError;

pub(super) const NAME: &str = "RBACEscalation";

pub(super) fn check(
    admission: &Admission,
    attributes: &Attributes<'_>,
    object: Option<&dyn Object>,
) -> Result<(), ApiError> {
    let (Some(object), "rbac.authorization.k8s.io") = (object, &*attributes.target.served.group) else { return Ok(()) };
    let checked = check_grant(&admission.authorizers, &attributes.request.user, object, attributes.old);
    checked.map_err(|why| attributes.forbidden(&why))
}
