//! The requests of a claim, with their classes and parsed selectors.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::resource::v1::{
    Device, DeviceClass, DeviceRequest, DeviceSubRequest, DeviceToleration, ExactDeviceRequest,
    ResourceClaim,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use skep_cel::DeviceSelector;

use crate::allocator::Error;
use crate::budget::Budget;
use crate::inventory::Inventory;
use crate::selector::Selectors;

/// A request. The first alternative that can be satisfied is taken.
#[derive(Debug)]
pub(crate) struct Request {
    /// The index of its claim.
    pub(crate) claim: usize,
    pub(crate) alternatives: Vec<Alternative>,
}

/// An `exactly`, or an entry of `firstAvailable`.
#[derive(Debug)]
pub(crate) struct Alternative {
    /// `request` or `request/alternative`.
    pub(crate) name: String,
    pub(crate) class: Arc<DeviceClass>,
    /// The selectors of the class and the request, with their locations for error messages.
    pub(crate) selectors: Vec<(String, Arc<DeviceSelector>)>,
    /// `None` asks for all devices that match.
    pub(crate) count: Option<usize>,
    pub(crate) is_admin: bool,
    pub(crate) capacity: Option<BTreeMap<String, Quantity>>,
    pub(crate) tolerations: Vec<DeviceToleration>,
}

/// `namespace/name`.
pub(crate) fn claim_key(claim: &ResourceClaim) -> String {
    let [namespace, name] = [&claim.metadata.namespace, &claim.metadata.name]
        .map(|text| text.as_deref().unwrap_or_default());
    format!("{namespace}/{name}")
}

impl Request {
    pub(crate) fn new(
        inventory: &Inventory,
        parsed: &mut Selectors,
        (index, claim): (usize, &ResourceClaim),
        request: &DeviceRequest,
    ) -> Result<Self, Error> {
        let exactly = request
            .exactly
            .iter()
            .map(|exactly| (request.name.clone(), exactly.clone()));
        let listed = request
            .first_available
            .iter()
            .flatten()
            .map(|one| (format!("{}/{}", request.name, one.name), exact(one)));
        let alternatives = exactly
            .chain(listed)
            .map(|(name, spec)| Alternative::new(inventory, parsed, claim, name, spec));
        Ok(Self {
            claim: index,
            alternatives: alternatives.collect::<Result<_, _>>()?,
        })
    }
}

fn exact(alternative: &DeviceSubRequest) -> ExactDeviceRequest {
    let DeviceSubRequest {
        allocation_mode,
        capacity,
        count,
        device_class_name,
        selectors,
        tolerations,
        ..
    } = alternative.clone();
    ExactDeviceRequest {
        allocation_mode,
        capacity,
        count,
        device_class_name,
        selectors,
        tolerations,
        ..ExactDeviceRequest::default()
    }
}

impl Alternative {
    fn new(
        inventory: &Inventory,
        parsed: &mut Selectors,
        claim: &ResourceClaim,
        name: String,
        spec: ExactDeviceRequest,
    ) -> Result<Self, Error> {
        let Some(class) = inventory.class(&spec.device_class_name) else {
            return Err(Error::NoClass {
                request: name,
                class: spec.device_class_name,
            });
        };
        let of_class = class.spec.as_ref().and_then(|spec| spec.selectors.as_ref());
        let owners = [
            (format!("class {}", spec.device_class_name), of_class),
            (
                format!("claim {}", claim_key(claim)),
                spec.selectors.as_ref(),
            ),
        ];
        let mut selectors = Vec::new();
        for (owner, list) in owners {
            for (i, selector) in list.into_iter().flatten().enumerate() {
                let place = format!("{owner}: selector #{i}");
                let read = parsed.read(
                    &inventory.selectors,
                    selector.cel.as_ref().map_or("", |cel| &cel.expression),
                );
                let read = read.map_err(|why| Error::Selector(format!("{place}: {why}")))?;
                selectors.push((place, read));
            }
        }
        let count = usize::try_from(spec.count.unwrap_or(1)).unwrap_or(usize::MAX);
        Ok(Self {
            name,
            class: Arc::clone(class),
            selectors,
            count: (spec.allocation_mode.as_deref() != Some("All")).then_some(count),
            is_admin: spec.admin_access == Some(true),
            capacity: spec.capacity.and_then(|capacity| capacity.requests),
            tolerations: spec.tolerations.unwrap_or_default(),
        })
    }

    /// Whether all selectors are true for a device.
    pub(crate) fn selects(
        &self,
        driver: &str,
        device: &Device,
        budget: &Budget,
    ) -> Result<bool, Error> {
        for (place, selector) in &self.selectors {
            let failed = |why| {
                Error::Selector(format!(
                    "{place}: CEL runtime error for device {}: {why}",
                    device.name
                ))
            };
            let (matches, cost) = selector.matches_with_cost(driver, device);
            budget.spend(cost)?;
            if !matches.map_err(failed)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Whether the `requests` of a constraint or a configuration include it. An empty list includes
    /// all.
    pub(crate) fn is_in(&self, names: Option<&Vec<String>>) -> bool {
        let is_own =
            |name: &String| *name == self.name || self.name.split('/').next() == Some(name);
        names.is_none_or(|names| names.is_empty() || names.iter().any(is_own))
    }
}
