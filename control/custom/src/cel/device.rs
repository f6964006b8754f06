//! A device as the variable `device` of a selector.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::rc::Rc;

use k8s_openapi::api::resource::v1::{Device, DeviceAttribute, DeviceCapacity};

use super::eval::Evaluation;
use super::value::Val;
use super::{CALL_COST_MAX, Outcome, Program, ResultValue};

impl Program {
    /// Evaluates a selector.
    pub(crate) fn run_for_device<'a>(&'a self, driver: &'a str, device: &'a Device) -> Outcome {
        let capacity = |capacity: &DeviceCapacity| capacity.value.0.parse().ok().map(Val::Quantity);
        let fields = vec![
            (text("driver"), text(driver)),
            (text("allowMultipleAllocations"), Val::Bool(device.allow_multiple_allocations == Some(true))),
            (text("attributes"), by_domain(driver, device.attributes.as_ref(), attribute)),
            (text("capacity"), by_domain(driver, device.capacity.as_ref(), capacity)),
        ];
        let mut evaluation = Evaluation::new(vec![("device".to_owned(), Val::Map(Rc::new(fields)))], CALL_COST_MAX);
        Outcome::of(evaluation.run(self), |value| Ok(ResultValue::of(value)))
    }
}

fn text(text: &str) -> Val<'_> {
    Val::Text(Cow::Borrowed(text))
}

fn attribute(attribute: &DeviceAttribute) -> Option<Val<'_>> {
    let version = || Some(Val::Semver(Rc::new(attribute.version.as_ref()?.parse().ok()?)));
    let plain = attribute.bool.map(Val::Bool).or(attribute.int.map(Val::Int));
    plain.or(attribute.string.as_deref().map(text)).or_else(version)
}

/// A name without a domain is in that of the driver.
fn by_domain<'a, T>(
    driver: &'a str,
    named: Option<&'a BTreeMap<String, T>>,
    value: impl Fn(&'a T) -> Option<Val<'a>>,
) -> Val<'a> {
    let mut domains: BTreeMap<&str, Vec<_>> = BTreeMap::new();
    for (name, held) in named.into_iter().flatten() {
        let (domain, name) = name.split_once('/').unwrap_or((driver, name));
        domains.entry(domain).or_default().extend(value(held).map(|value| (text(name), value)));
    }
    Val::Domains(Rc::new(domains.into_iter().map(|(domain, names)| (text(domain), Val::Map(Rc::new(names)))).collect()))
}
