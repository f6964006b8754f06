//! Sums of resource requests.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Container, PodSpec};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as ApiQuantity;
use skep_kubernetes::{Aggregate, Quantity, aggregate_containers};

/// The default request for scoring a container without one, so that such pods are spread over the
/// nodes.
const CPU_MILLIS_UNASKED: i64 = 100;
const MEMORY_BYTES_UNASKED: i64 = 200 * 1024 * 1024;

/// The resources that every node has. They are found without comparing names.
const STANDARD: [&str; 4] = ["cpu", "memory", "ephemeral-storage", "pods"];

/// The name of a resource, prepared for many lookups.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Resource<'a> {
    /// An index of [`STANDARD`].
    Standard(usize),
    Other(&'a str),
}

impl<'a> Resource<'a> {
    pub(crate) const CPU: Self = Self::Standard(0);
    pub(crate) const MEMORY: Self = Self::Standard(1);
    pub(crate) const PODS: Self = Self::Standard(3);

    pub(crate) fn named(name: &'a str) -> Self {
        STANDARD
            .iter()
            .position(|standard| *standard == name)
            .map_or(Self::Other(name), Self::Standard)
    }
}

/// Amounts by resource name: thousandths for `cpu`, whole units for others.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Resources {
    standard: [i64; STANDARD.len()],
    /// No amount is 0.
    others: BTreeMap<String, i64>,
}

impl Resources {
    /// The amounts of a resource list. An invalid quantity counts as 0; validation rejects it
    /// earlier.
    pub fn of(list: Option<&BTreeMap<String, ApiQuantity>>) -> Self {
        let mut resources = Self::default();
        resources.overwrite(list);
        resources
    }

    /// The amount of a resource; 0 if there is none.
    pub fn get(&self, name: &str) -> i64 {
        self.amount(Resource::named(name))
    }

    #[inline]
    pub(crate) fn amount(&self, resource: Resource<'_>) -> i64 {
        match resource {
            Resource::Standard(index) => self.standard[index],
            Resource::Other(name) => self.others.get(name).copied().unwrap_or(0),
        }
    }

    /// All resources with an amount above 0.
    pub fn iter(&self) -> impl Iterator<Item = (&str, i64)> {
        let others = self
            .others
            .iter()
            .map(|(name, amount)| (name.as_str(), *amount));
        STANDARD
            .into_iter()
            .zip(self.standard)
            .chain(others)
            .filter(|(_, amount)| *amount > 0)
    }

    /// Adds the amounts of `other`.
    pub fn add(&mut self, other: &Self) {
        self.combine(other, i64::saturating_add);
    }

    /// Subtracts the amounts of `other`.
    pub fn subtract(&mut self, other: &Self) {
        self.combine(other, i64::saturating_sub);
    }

    fn combine(&mut self, other: &Self, combine: impl Fn(i64, i64) -> i64) {
        for (own, amount) in self.standard.iter_mut().zip(other.standard) {
            *own = combine(*own, amount);
        }
        for (name, amount) in &other.others {
            self.set(name, combine(self.get(name), *amount));
        }
    }

    /// Sets the amounts that the list has.
    fn overwrite(&mut self, list: Option<&BTreeMap<String, ApiQuantity>>) {
        for (name, quantity) in list.into_iter().flatten() {
            let quantity = Quantity::try_from(quantity).unwrap_or(Quantity::ZERO);
            self.set(
                name,
                if name == "cpu" {
                    quantity.millis()
                } else {
                    quantity.value()
                },
            );
        }
    }

    fn set(&mut self, name: &str, amount: i64) {
        match Resource::named(name) {
            Resource::Standard(index) => self.standard[index] = amount,
            Resource::Other(_) if amount == 0 => drop(self.others.remove(name)),
            Resource::Other(_) => drop(self.others.insert(name.to_owned(), amount)),
        }
    }
}

impl Aggregate for Resources {
    fn increase(&mut self, other: &Self) {
        self.add(other);
    }

    fn raise(&mut self, other: &Self) {
        self.combine(other, i64::max);
    }

    fn increase_own(&mut self, other: &Self) {
        for (own, amount) in self.standard.iter_mut().zip(other.standard) {
            *own = own.saturating_add(amount);
        }
        self.others
            .iter_mut()
            .for_each(|(name, own)| *own = own.saturating_add(other.get(name)));
    }
}

/// The requests of a pod: the sum of its containers or the largest init step, whichever is larger,
/// plus its overhead.
pub(crate) fn pod_requests(spec: &PodSpec) -> Resources {
    requests_with(spec, &Resources::default())
}

/// The `cpu` and `memory` of [`pod_requests`], with default amounts for containers without
/// requests.
pub(crate) fn pod_non_zero_requests(spec: &PodSpec) -> [i64; 2] {
    let unasked = Resources {
        standard: [CPU_MILLIS_UNASKED, MEMORY_BYTES_UNASKED, 0, 0],
        others: BTreeMap::new(),
    };
    let total = requests_with(spec, &unasked);
    [Resource::CPU, Resource::MEMORY].map(|resource| total.amount(resource))
}

fn requests_with(spec: &PodSpec, unasked: &Resources) -> Resources {
    let mut total = aggregate_containers(spec, |container| {
        let mut amounts = unasked.clone();
        amounts.overwrite(requests(container));
        amounts
    });
    total.overwrite(
        spec.resources
            .as_ref()
            .and_then(|resources| resources.requests.as_ref()),
    );
    total.add(&Resources::of(spec.overhead.as_ref()));
    total
}

fn requests(container: &Container) -> Option<&BTreeMap<String, ApiQuantity>> {
    container.resources.as_ref()?.requests.as_ref()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use skep_codec::from_value;

    use super::*;

    fn container(cpu: &str, policy: Option<&str>) -> Value {
        json!({"name": "c", "restartPolicy": policy, "resources": {"requests": {"cpu": cpu}}})
    }

    #[test]
    fn init_containers_and_sidecars_count_as_upstream() {
        let spec: PodSpec = from_value(json!({
            "containers": [container("100m", None), container("200m", None)],
            "initContainers": [
                container("350m", None),
                container("50m", Some("Always")),
                container("320m", None),
            ],
            "overhead": {"cpu": "1m"},
        }))
        .unwrap();
        // The last init container runs together with the sidecar: 370m. The containers need only
        // 350m.
        assert_eq!(pod_requests(&spec).get("cpu"), 371);
    }

    #[test]
    fn missing_requests_get_defaults_for_scoring() {
        let spec: PodSpec =
            from_value(json!({"containers": [{"name": "a"}, container("0", None)]})).unwrap();
        assert_eq!(
            pod_non_zero_requests(&spec),
            [100, 2 * MEMORY_BYTES_UNASKED]
        );
        assert_eq!(pod_requests(&spec).get("memory"), 0);
    }
}
