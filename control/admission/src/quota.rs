//! ResourceQuotas: the usage of objects, and whether a write exceeds a quota.

mod scope;
mod usage;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, ResourceQuota};
use skep_registry::{Object, typed_ref};

pub use self::usage::count_name;

use crate::amounts::{Amount, Amounts};

/// Why a quota refuses a write, with upstream's messages. The first field is the quota's name.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum QuotaError {
    /// A pod does not set these requests or limits, which the quota counts.
    #[error("failed quota: {0}: must specify {1}")]
    Unspecified(String, String),
    /// The quota controller has not yet computed the usage of these resources.
    #[error("status unknown for quota: {0}, resources: {1}")]
    UsageUnknown(String, String),
    /// The write exceeds the quota. The amounts are those requested, used and allowed.
    #[error("exceeded quota: {0}, requested: {1}, used: {2}, limited: {3}")]
    Exceeded(String, Amounts, Amounts, Amounts),
}

/// A resource by group and name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GroupResource<'a> {
    /// API group; empty for the core group.
    pub group: &'a str,
    /// The plural name.
    pub plural: &'a str,
}

/// A write that quotas may limit.
#[derive(Clone, Copy)]
pub struct Write<'a> {
    /// The resource of the object.
    pub resource: GroupResource<'a>,
    /// The object after the write.
    pub new: &'a dyn Object,
    /// The object before the write, if it exists.
    pub old: Option<&'a dyn Object>,
    /// The current time, which decides whether a deleted pod's grace period has expired.
    pub now: Timestamp,
}

impl GroupResource<'_> {
    /// Whether a write through a subresource can change the usage.
    #[must_use]
    pub fn is_charged(&self, subresource: &str, creates: bool) -> bool {
        match (self.group, self.plural, subresource) {
            ("" | "events.k8s.io", "events", _) => false,
            ("", "pods" | "services" | "persistentvolumeclaims", "") | ("", "pods", "resize") => {
                true
            }
            ("", "persistentvolumeclaims", "status") => true,
            (_, _, subresource) => creates && subresource.is_empty(),
        }
    }

    /// The quota resource names that objects of this resource count against.
    pub fn names<'n>(&self, hard: &'n Amounts) -> Vec<&'n str> {
        hard.names()
            .filter(|name| usage::counts_to(*self, name))
            .collect()
    }

    /// Whether the quota's scopes include an object.
    #[must_use]
    pub fn is_within(&self, quota: &ResourceQuota, object: &dyn Object) -> bool {
        scope::matches(quota, object)
    }

    /// The usage of an object.
    #[must_use]
    pub fn usage(&self, object: &dyn Object, now: Timestamp) -> Amounts {
        usage::of(*self, object, now)
    }
}

fn hard(quota: &ResourceQuota) -> Amounts {
    Amounts::from_api(
        quota
            .status
            .as_ref()
            .and_then(|status| status.hard.as_ref()),
    )
}

fn used(quota: &ResourceQuota) -> Amounts {
    Amounts::from_api(
        quota
            .status
            .as_ref()
            .and_then(|status| status.used.as_ref()),
    )
}

/// The usage after a write, or `None` if the write does not change it.
///
/// # Errors
/// [`QuotaError`] if the quota refuses the write.
pub fn charge(quota: &ResourceQuota, write: &Write<'_>) -> Result<Option<Amounts>, QuotaError> {
    let hard = hard(quota);
    let used = used(quota);
    let name = quota.metadata.name.as_deref().unwrap_or_default();
    let concerned = write.resource.names(&hard);
    if concerned.is_empty() || !write.resource.is_within(quota, write.new) {
        return Ok(None);
    }
    let old = write
        .old
        .filter(|old| write.resource.is_within(quota, *old));
    if old.is_none()
        && let Some(pod) = typed_ref::<Pod>(write.new)
        && let Some(missing) = usage::unspecified(&concerned, pod)
    {
        return Err(QuotaError::Unspecified(name.to_owned(), missing));
    }
    let mut more = write.resource.usage(write.new, write.now);
    if let Some(old) = old {
        more = more.subtract(&write.resource.usage(old, write.now));
    }
    let more = more.filter(|name, amount| !amount.quantity.is_zero() && hard.get(name).is_some());
    if old.is_some() && more.is_empty() {
        return Ok(None);
    }
    if concerned.iter().any(|name| used.get(name).is_none()) {
        return Err(QuotaError::UsageUnknown(
            name.to_owned(),
            concerned.join(","),
        ));
    }
    if more.is_empty() {
        return Ok(None);
    }
    let mut total = used.clone();
    total.add(&more);
    let exceeded = |name: &str, _: Amount| {
        let most = hard.get(name).unwrap_or_default();
        let now = total.get(name).unwrap_or_default();
        more.get(name).is_some() && now.quantity > most.quantity
    };
    let requested = more.filter(exceeded);
    if requested.is_empty() {
        return Ok(Some(total));
    }
    Err(QuotaError::Exceeded(
        name.to_owned(),
        requested,
        used.filter(exceeded),
        hard.filter(exceeded),
    ))
}

#[cfg(test)]
mod tests;
