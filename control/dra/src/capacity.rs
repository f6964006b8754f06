//! Consumable capacity of devices that several claims share (KEP-5075).

use std::collections::BTreeMap;

use k8s_openapi::api::resource::v1::{Device, DeviceCapacity};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as ApiQuantity;
use skep_kubernetes::Quantity;

/// Amounts by capacity name.
pub(crate) type Amounts<'a> = BTreeMap<&'a str, Quantity>;

/// The API has validated all quantities.
pub(crate) fn amount(quantity: &ApiQuantity) -> Quantity {
    Quantity::try_from(quantity).unwrap_or_default()
}

/// How much of each capacity a request consumes. `None` if even an unused device has too little.
pub(crate) fn consumption<'a>(
    device: &'a Device,
    requested: Option<&BTreeMap<String, ApiQuantity>>,
) -> Option<Amounts<'a>> {
    let exists = |name| {
        device
            .capacity
            .as_ref()
            .is_some_and(|all| all.contains_key(name))
    };
    if !requested.into_iter().flat_map(BTreeMap::keys).all(exists) {
        return None;
    }
    let taken = |(name, capacity): (&'a String, &DeviceCapacity)| {
        let taken = rounded(
            capacity,
            requested
                .and_then(|requested| requested.get(name))
                .map(amount),
        )?;
        (taken <= amount(&capacity.value)).then_some((name.as_str(), taken))
    };
    device.capacity.iter().flatten().map(taken).collect()
}

/// The least amount that the capacity's policy allows for a request.
fn rounded(capacity: &DeviceCapacity, requested: Option<Quantity>) -> Option<Quantity> {
    let Some(policy) = &capacity.request_policy else {
        return requested.or(Some(amount(&capacity.value)));
    };
    let Some(requested) = requested else {
        return Some(amount(policy.default.as_ref().unwrap_or(&capacity.value)));
    };
    if let Some(range) = &policy.valid_range {
        let min = amount(&range.min);
        let mut taken = requested.max(min);
        if let Some(step) = range
            .step
            .as_ref()
            .map(amount)
            .filter(|step| *step > Quantity::ZERO)
        {
            // Thousandths would overflow for the largest whole amounts.
            let (count, of): (fn(Quantity) -> i64, fn(i64) -> Quantity) = match step.is_whole() {
                true => (Quantity::value, Quantity::from_value),
                false => (Quantity::millis, Quantity::from_millis),
            };
            let above = count(taken - min);
            let step = count(step);
            taken = min + of(above) + of((step - above % step) % step);
        }
        return range
            .max
            .as_ref()
            .is_none_or(|max| taken <= amount(max))
            .then_some(taken);
    }
    match policy.valid_values.as_deref() {
        None | Some([]) => Some(requested),
        Some(values) => values
            .iter()
            .map(amount)
            .filter(|value| *value >= requested)
            .min(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use skep_codec::from_value;

    use super::*;

    #[test]
    fn requests_are_rounded_up_to_what_the_policy_allows() {
        let range = json!({"default": "4", "validRange": {"min": "4", "step": "3", "max": "10"}});
        let values = json!({"default": "2", "validValues": ["2", "8"]});
        for (policy, requested, expected) in [
            (&Value::Null, None, Some(16)),
            (&Value::Null, Some(5), Some(5)),
            (&range, None, Some(4)),
            (&range, Some(1), Some(4)),
            (&range, Some(5), Some(7)),
            (&range, Some(10), Some(10)),
            (&range, Some(11), None),
            (&values, Some(3), Some(8)),
            (&values, Some(9), None),
        ] {
            let capacity = from_value(json!({"value": "16", "requestPolicy": policy})).unwrap();
            let taken =
                rounded(&capacity, requested.map(Quantity::from_value)).map(Quantity::value);
            assert_eq!(taken, expected, "{policy} {requested:?}");
        }
    }

    #[test]
    fn a_step_can_be_a_fraction() {
        let policy = json!({"default": "100m", "validRange": {"min": "100m", "step": "250m"}});
        let capacity = from_value(json!({"value": "1", "requestPolicy": policy})).unwrap();
        assert_eq!(
            rounded(&capacity, Some(Quantity::from_millis(400))),
            Some(Quantity::from_millis(600))
        );
    }
}
