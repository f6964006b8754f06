//! The requests or limits of a pod's containers together.
//! Upstream: `k8s.io/component-helpers/resource`.

use k8s_openapi::api::core::v1::{Container, PodSpec};

use crate::Quantity;

/// An amount of one resource, or amounts of several. The default is zero.
pub trait Aggregate: Default {
    /// Adds each amount of `other`.
    fn increase(&mut self, other: &Self);

    /// Raises each amount to at least that of `other`.
    fn raise(&mut self, other: &Self);

    /// Like [`Aggregate::increase`], but may skip resources that `self` lacks. Maps do so, or the
    /// work would be the number of init containers times the number of resources.
    fn increase_own(&mut self, other: &Self) {
        self.increase(other);
    }
}

impl Aggregate for i64 {
    fn increase(&mut self, other: &Self) {
        *self = self.saturating_add(*other);
    }

    fn raise(&mut self, other: &Self) {
        *self = (*self).max(*other);
    }
}

impl Aggregate for Quantity {
    fn increase(&mut self, other: &Self) {
        *self = *self + *other;
    }

    fn raise(&mut self, other: &Self) {
        *self = (*self).max(*other);
    }
}

/// The total of all containers and sidecars, or of an init container and the sidecars before it,
/// whichever is larger. Pod-level resources and overhead are not included.
pub fn aggregate_containers<T: Aggregate>(spec: &PodSpec, of: impl Fn(&Container) -> T) -> T {
    let mut total = T::default();
    let mut sidecars = T::default();
    let mut peak = T::default();
    spec.containers
        .iter()
        .for_each(|container| total.increase(&of(container)));
    for container in spec.init_containers.iter().flatten() {
        let mut step = of(container);
        if container.restart_policy.as_deref() == Some("Always") {
            sidecars.increase(&step);
        } else {
            // For other resources it needs only the sidecars' amounts, which are part of the total.
            step.increase_own(&sidecars);
            peak.raise(&step);
        }
    }
    total.increase(&sidecars);
    total.raise(&peak);
    total
}
