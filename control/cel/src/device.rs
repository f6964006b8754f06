//! Device selectors (KEP-4381): expressions over the variable `device`.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::LazyLock;

use k8s_openapi::api::resource::v1::{Device, DeviceAttribute, DeviceCapacity};
use serde_json::json;
use skep_schema::Structural;

use crate::eval::Evaluation;
use crate::value::Val;
use crate::{Outcome, Program, ResultValue};

/// The limit for the estimated cost of a selector.
const COST_MAX: u64 = 1_000_000;

/// Attributes and capacities are maps by domain and name.
static DEVICE: LazyLock<Structural> = LazyLock::new(|| {
    // The values have several types.
    let value = json!({"x-kubernetes-int-or-string": true, "maxLength": 64});
    let by_name = json!({"type": "object", "maxProperties": 32, "additionalProperties": value});
    let by_domain = json!({"type": "object", "maxProperties": 32, "additionalProperties": by_name});
    Structural::read(&json!({"type": "object", "properties": {
        "driver": {"type": "string", "maxLength": 63},
        "allowMultipleAllocations": {"type": "boolean"},
        "attributes": by_domain,
        "capacity": by_domain,
    }}))
});

/// Checks the expression of a selector.
///
/// # Errors
/// A message if the expression is malformed, uses an unknown field, or is too expensive.
pub fn check_device_selector(expression: &str) -> Result<(), String> {
    let checked =
        Program::read(expression).and_then(|program| program.check_variable("device", &DEVICE));
    match checked.map_err(|why| format!("compilation failed: {why}"))? {
        checked if !matches!(checked.kind.as_str(), "bool" | "dyn") => Err(format!(
            "must evaluate to bool or the unknown type, not {}",
            checked.kind
        )),
        checked if checked.cost > COST_MAX => Err("too complex, exceeds cost limit".to_owned()),
        _ => Ok(()),
    }
}

/// A parsed device selector.
#[derive(Debug)]
pub struct DeviceSelector(Program);

impl DeviceSelector {
    /// Parses an expression.
    ///
    /// # Errors
    /// A message if the expression is malformed.
    pub fn read(expression: &str) -> Result<Self, String> {
        Program::read(expression).map(Self)
    }

    /// Whether the expression is true for a device of a driver.
    ///
    /// # Errors
    /// A message if the result is not a boolean, e.g. because the device lacks an attribute.
    pub fn matches(&self, driver: &str, device: &Device) -> Result<bool, String> {
        self.matches_with_cost(driver, device).0
    }

    /// Like [`DeviceSelector::matches`], and also returns the cost, including that of the setup.
    pub fn matches_with_cost(&self, driver: &str, device: &Device) -> (Result<bool, String>, u64) {
        let (outcome, cost) = self.0.run_for_device(driver, device);
        let fields = device.attributes.as_ref().map_or(0, BTreeMap::len)
            + device.capacity.as_ref().map_or(0, BTreeMap::len);
        let result = match outcome {
            Outcome::Value(ResultValue::Bool(matches)) => Ok(matches),
            Outcome::Value(_) => Err("the result is not a bool".to_owned()),
            Outcome::Failed(why) => Err(why.to_string()),
            Outcome::Spent => Err("operation cancelled: actual cost limit exceeded".to_owned()),
        };
        (result, cost + (fields + self.0.depth) as u64)
    }
}

impl Program {
    /// Evaluates a selector, within the cost limit of one expression. Also returns the cost.
    fn run_for_device<'a>(&'a self, driver: &'a str, device: &'a Device) -> (Outcome, u64) {
        let capacity = |capacity: &DeviceCapacity| capacity.value.0.parse().ok().map(Val::Quantity);
        let fields = vec![
            (text("driver"), text(driver)),
            (
                text("allowMultipleAllocations"),
                Val::Bool(device.allow_multiple_allocations == Some(true)),
            ),
            (
                text("attributes"),
                by_domain(driver, device.attributes.as_ref(), attribute),
            ),
            (
                text("capacity"),
                by_domain(driver, device.capacity.as_ref(), capacity),
            ),
        ];
        let mut evaluation = Evaluation::new(
            vec![("device".to_owned(), Val::Map(Rc::new(fields)))],
            u64::MAX,
        );
        (
            Outcome::of(evaluation.run(self), |value| Ok(ResultValue::of(value))),
            u64::MAX - evaluation.budget,
        )
    }
}

fn text(text: &str) -> Val<'_> {
    Val::Text(Cow::Borrowed(text))
}

fn attribute(attribute: &DeviceAttribute) -> Option<Val<'_>> {
    let version = || {
        Some(Val::Semver(Rc::new(
            attribute.version.as_ref()?.parse().ok()?,
        )))
    };
    let plain = attribute
        .bool
        .map(Val::Bool)
        .or(attribute.int.map(Val::Int));
    plain
        .or(attribute.string.as_deref().map(text))
        .or_else(version)
}

/// A name without a domain is in the driver's domain.
fn by_domain<'a, T>(
    driver: &'a str,
    named: Option<&'a BTreeMap<String, T>>,
    value: impl Fn(&'a T) -> Option<Val<'a>>,
) -> Val<'a> {
    let mut domains: BTreeMap<&str, Vec<_>> = BTreeMap::new();
    for (name, entry) in named.into_iter().flatten() {
        let (domain, name) = name.split_once('/').unwrap_or((driver, name));
        domains
            .entry(domain)
            .or_default()
            .extend(value(entry).map(|value| (text(name), value)));
    }
    Val::Domains(Rc::new(
        domains
            .into_iter()
            .map(|(domain, names)| (text(domain), Val::Map(Rc::new(names))))
            .collect(),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attributes_have_their_types_and_domains() {
        let device = serde_json::from_value(json!({
            "name": "d",
            "attributes": {
                "model": {"string": "a"}, "cores": {"int": 8}, "gpu.io/fast": {"bool": true},
                "pci.io/firmware": {"version": "1.10.0"},
            },
            "capacity": {"memory": {"value": "16Gi"}},
        }))
        .unwrap();
        let matches = |text: &str| {
            DeviceSelector::read(text)
                .unwrap()
                .matches("gpu.io", &device)
        };
        for holds in [
            "device.driver == 'gpu.io' && !device.allowMultipleAllocations",
            "cel.bind(gpu, device.attributes['gpu.io'], gpu.model == 'a' && gpu.cores > 4 && gpu.fast)",
            "device.attributes['pci.io'].firmware.isGreaterThan(semver('1.9.0'))",
            "device.capacity['gpu.io'].memory.compareTo(quantity('16384Mi')) == 0",
            "!has(device.attributes['other.io'].model) && !('other.io' in device.attributes)",
            "device.attributes['other.io'].?model.orValue('none') == 'none'",
        ] {
            assert_eq!(matches(holds), Ok(true), "{holds}");
            assert_eq!(matches(&format!("!({holds})")), Ok(false), "{holds}");
        }
        assert_eq!(
            matches("device.attributes['other.io'].model == 'a'"),
            Err("no such key: model".to_owned())
        );
        assert_eq!(
            matches("device.attributes['gpu.io'].cores").unwrap_err(),
            "the result is not a bool"
        );
    }

    #[test]
    fn selectors_know_only_the_device() {
        for good in [
            r#"device.driver == "gpu.example.com""#,
            r#"device.attributes["gpu.example.com"].model == "a" && device.capacity["gpu.example.com"].memory.compareTo(quantity("10Gi")) >= 0"#,
            r#"cel.bind(gpu, device.attributes["gpu.example.com"], gpu.big && gpu.model.startsWith("a"))"#,
            r#"device.attributes["gpu.example.com"].version.isGreaterThan(semver("1.0.0"))"#,
        ] {
            assert_eq!(check_device_selector(good), Ok(()), "{good}");
        }
        for (bad, why) in [
            ("self.driver == ''", "undeclared reference to 'self'"),
            ("device.name == ''", "undefined field 'name'"),
            ("device.driver ==", "compilation failed"),
            (
                "device.driver == 1",
                "no matching overload for '_==_' applied to '(string, int)'",
            ),
            (
                "device.driver",
                "must evaluate to bool or the unknown type, not string",
            ),
        ] {
            let error = check_device_selector(bad).unwrap_err();
            assert!(error.contains(why), "{bad}: {error}");
        }
    }
}
