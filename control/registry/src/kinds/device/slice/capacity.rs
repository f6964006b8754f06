//! Device capacities and their request policies.

use k8s_openapi::api::resource::v1::{CapacityRequestPolicyRange, DeviceCapacity};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as ApiQuantity;
use skep_kubernetes::Quantity;

use super::super::validate_set;
use crate::field::{Errors, Path};

const VALUES_MAX: usize = 10;

/// `shared` says whether the device allows multiple allocations.
pub(super) fn validate(
    errors: &mut Errors,
    path: &Path<'_>,
    capacity: &DeviceCapacity,
    shared: bool,
) {
    let Some(policy) = &capacity.request_policy else {
        return;
    };
    let path = path.child("requestPolicy");
    if !shared {
        return errors.forbidden(&path, "allowMultipleAllocations must be true");
    }
    let values = policy
        .valid_values
        .as_ref()
        .filter(|values| !values.is_empty());
    let (field, default) = match (values, &policy.valid_range) {
        (Some(_), Some(_)) => {
            let detail = "exactly one policy can be specified, cannot specify \"validValues\" and \"validRange\" at \
                          the same time";
            return errors.forbidden(&path, detail);
        }
        (None, None) => return,
        (Some(_), None) => ("validValues", policy.default.as_ref()),
        (None, Some(_)) => ("validRange", policy.default.as_ref()),
    };
    let Some(default) = default else {
        return errors.required(
            &path.child("default"),
            &format!("required when {field} is defined"),
        );
    };
    let path = path.child(field);
    if let Some(values) = values {
        validate_values(errors, &path, values, default, &capacity.value);
    }
    if let Some(range) = &policy.valid_range {
        validate_range(errors, &path, range, default, &capacity.value);
    }
}

/// A malformed quantity counts as zero.
fn amount(quantity: &ApiQuantity) -> Quantity {
    Quantity::try_from(quantity).unwrap_or_default()
}

fn validate_values(
    errors: &mut Errors,
    path: &Path<'_>,
    values: &Vec<ApiQuantity>,
    default: &ApiQuantity,
    whole: &ApiQuantity,
) {
    for (i, [_, next]) in values
        .array_windows()
        .enumerate()
        .filter(|(_, [one, next])| amount(one) > amount(next))
    {
        errors.invalid(
            &path.index(i + 1),
            next.0.as_str(),
            "values must be sorted in ascending order",
        );
    }
    let key = |value: &ApiQuantity| amount(value).value().to_string();
    validate_set(
        errors,
        path,
        Some(values),
        VALUES_MAX,
        key,
        |errors, path, value| {
            if amount(value) > amount(whole) {
                let detail = format!("option is larger than capacity value: {}", whole.0);
                errors.invalid(path, value.0.as_str(), &detail);
            }
        },
    );
    if !values.iter().any(|value| amount(value) == amount(default)) {
        errors.invalid(
            path,
            default.0.as_str(),
            "default value is not valid according to the requestPolicy",
        );
    }
}

fn validate_range(
    errors: &mut Errors,
    path: &Path<'_>,
    range: &CapacityRequestPolicyRange,
    default: &ApiQuantity,
    whole: &ApiQuantity,
) {
    let min = &range.min;
    let min_at = path.child("min");
    let max_at = path.child("max");
    let step_at = path.child("step");
    let mut order = |small: &ApiQuantity,
                     large: &ApiQuantity,
                     at: &Path<'_>,
                     shown: &ApiQuantity,
                     what: &str| {
        if amount(small) > amount(large) {
            errors.invalid(at, shown.0.as_str(), what);
        }
    };
    order(
        min,
        whole,
        &min_at,
        min,
        &format!("min is larger than capacity value: {}", whole.0),
    );
    order(
        min,
        default,
        &min_at,
        default,
        &format!("default is less than min: {}", min.0),
    );
    if let Some(max) = &range.max {
        order(
            min,
            max,
            &max_at,
            min,
            &format!("min is larger than max: {}", max.0),
        );
        order(
            max,
            whole,
            &max_at,
            max,
            &format!("max is larger than capacity value: {}", whole.0),
        );
        order(
            default,
            max,
            &max_at,
            default,
            &format!("default is more than max: {}", max.0),
        );
    }
    let Some(step) = &range.step else { return };
    let first = ApiQuantity::from(amount(min) + amount(step));
    order(
        &first,
        whole,
        &step_at,
        step,
        &format!(
            "one step {} is larger than capacity value: {}",
            first.0, whole.0
        ),
    );
    let size = amount(step).value();
    for value in [Some(default), range.max.as_ref()].into_iter().flatten() {
        let above = amount(value).value().saturating_sub(amount(min).value());
        if size == 0 || above % size != 0 {
            let detail = format!(
                "value is not a multiple of a given step ({}) from ({})",
                step.0, min.0
            );
            errors.invalid(&step_at, value.0.as_str(), &detail);
        }
    }
}
