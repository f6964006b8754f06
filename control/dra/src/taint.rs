//! Taints of devices (KEP-5055).

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use k8s_openapi::api::resource::v1::{
    Device, DeviceTaint, DeviceTaintRule, DeviceToleration, ResourceSliceSpec,
};

/// The DeviceTaintRules of a cluster.
#[derive(Clone, Debug, Default)]
pub(crate) struct Rules {
    /// By [`rule_pool`] and name.
    by_pool: HashMap<String, BTreeMap<String, Arc<DeviceTaintRule>>>,
    /// The pool of each rule.
    pools: HashMap<String, String>,
}

impl Rules {
    pub(crate) fn set(&mut self, name: &str, rule: Option<Arc<DeviceTaintRule>>) {
        if let Some(pool) = self.pools.remove(name)
            && self
                .by_pool
                .get_mut(&pool)
                .is_some_and(|rules| rules.remove(name).is_some() && rules.is_empty())
        {
            self.by_pool.remove(&pool);
        }
        if let Some(rule) = rule {
            let pool = rule_pool(&rule).to_owned();
            self.pools.insert(name.to_owned(), pool.clone());
            self.by_pool
                .entry(pool)
                .or_default()
                .insert(name.to_owned(), rule);
        }
    }

    /// Whether a request with these tolerations may have the device, given its own taints and those
    /// of the rules.
    pub(crate) fn allows(
        &self,
        slice: &ResourceSliceSpec,
        device: &Device,
        tolerations: &[DeviceToleration],
    ) -> bool {
        let pool = slice.pool.name.as_str();
        let rules = [pool, ""]
            .into_iter()
            .filter_map(|pool| self.by_pool.get(pool))
            .flat_map(BTreeMap::values);
        let added = rules
            .filter(|rule| selects(rule, &slice.driver, pool, &device.name))
            .map(|rule| &rule.spec.taint);
        let taints = device.taints.iter().flatten().chain(added);
        let mut hard = taints.filter(|taint| matches!(&*taint.effect, "NoSchedule" | "NoExecute"));
        hard.all(|taint| {
            tolerations
                .iter()
                .any(|toleration| tolerates(toleration, taint))
        })
    }
}

/// The name of the only pool in which a rule selects devices, or else the empty name.
#[must_use]
pub fn rule_pool(rule: &DeviceTaintRule) -> &str {
    rule.spec
        .device_selector
        .as_ref()
        .and_then(|selector| selector.pool.as_deref())
        .unwrap_or_default()
}

/// Whether a rule taints a device. An empty selector matches all devices, a missing one none.
#[must_use]
pub fn selects(rule: &DeviceTaintRule, driver: &str, pool: &str, device: &str) -> bool {
    rule.spec.device_selector.as_ref().is_some_and(|selector| {
        let terms = [
            (&selector.driver, driver),
            (&selector.pool, pool),
            (&selector.device, device),
        ];
        terms
            .into_iter()
            .all(|(wanted, actual)| wanted.as_deref().is_none_or(|wanted| wanted == actual))
    })
}

/// Whether a toleration matches a taint.
#[must_use]
pub fn tolerates(toleration: &DeviceToleration, taint: &DeviceTaint) -> bool {
    let fits = |own: &Option<String>, other: &str| {
        own.as_deref()
            .is_none_or(|own| own.is_empty() || own == other)
    };
    let is_equal = toleration.value.as_deref().unwrap_or_default()
        == taint.value.as_deref().unwrap_or_default();
    fits(&toleration.effect, &taint.effect)
        && fits(&toleration.key, &taint.key)
        && (is_equal || toleration.operator.as_deref() == Some("Exists"))
}
