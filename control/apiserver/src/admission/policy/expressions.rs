//! The expressions of new policies and webhooks must compile. Upstream checks this when it
//! validates the objects; here it is a validating plugin, because the strategies do not depend on
//! CEL.

use k8s_openapi::api::admissionregistration::v1::{
    MatchCondition, MutatingAdmissionPolicy, MutatingWebhookConfiguration,
    ValidatingAdmissionPolicy, ValidatingWebhookConfiguration,
};
use skep_registry::{Errors, FieldError, Object, Path, typed_ref};

use crate::admission::{Admission, Attributes};
use crate::response::status::{ApiError, reject_invalid};

pub(in crate::admission) const NAME: &str = "AdmissionExpressions";

pub(in crate::admission) fn check(
    _: &Admission,
    attributes: &Attributes<'_>,
    object: Option<&dyn Object>,
) -> Result<(), ApiError> {
    let target = attributes.target;
    let Some(object) = object.filter(|_| {
        target.served.group == super::GROUP && attributes.request.subresource.is_empty()
    }) else {
        return Ok(());
    };
    let mut errors = compile_errors(object);
    if let Some(old) = attributes.old.filter(|_| !errors.is_empty()) {
        // Expressions that an earlier version accepted stay valid.
        let old = compile_errors(old);
        errors.retain(|error| old.iter().all(|known| known.message != error.message));
    }
    reject_invalid(&target.served, &target.name, &errors)
}

fn compile_errors(object: &dyn Object) -> Vec<FieldError> {
    if let Some(policy) = typed_ref::<ValidatingAdmissionPolicy>(object) {
        return skep_admission_policy::check_validating(policy);
    }
    if let Some(policy) = typed_ref::<MutatingAdmissionPolicy>(object) {
        return skep_admission_policy::check_mutating(policy);
    }
    let all: Vec<Option<&[MatchCondition]>> =
        if let Some(found) = typed_ref::<MutatingWebhookConfiguration>(object) {
            found
                .webhooks
                .iter()
                .flatten()
                .map(|hook| hook.match_conditions.as_deref())
                .collect()
        } else if let Some(found) = typed_ref::<ValidatingWebhookConfiguration>(object) {
            found
                .webhooks
                .iter()
                .flatten()
                .map(|hook| hook.match_conditions.as_deref())
                .collect()
        } else {
            Vec::new()
        };
    let mut errors = Errors::new();
    let path = Path::root("webhooks");
    for (i, conditions) in all.into_iter().enumerate() {
        skep_admission_policy::check_conditions(
            &mut errors,
            &path.index(i).child("matchConditions"),
            conditions,
            false,
        );
    }
    errors.into_vec()
}
