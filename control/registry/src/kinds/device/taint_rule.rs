//! DeviceTaintRule (KEP-5055).

use jiff::Timestamp;
use k8s_openapi::api::resource::v1::DeviceTaintRule;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use super::{validate_pool, validate_taint};
use crate::condition::validate_conditions;
use crate::field::{Errors, Path};
use crate::kind::{Kind, with_generations, with_status};
use crate::metadata::MetadataField;
use crate::strategy::{Cell, Column, Subresource};
use crate::{names, table};

const CONDITIONS_MAX: usize = 8;

pub(crate) struct DeviceTaintRules;

impl Kind for DeviceTaintRules {
    type Object = DeviceTaintRule;

    const RETURNS_DELETED: bool = true;
    const SUBRESOURCES: &'static [Subresource] = &[Subresource::Status];
    const STATUS_RESETS: &'static [MetadataField] = MetadataField::ALL;
    const COLUMNS: &'static [Column] = &[
        table::NAME,
        table::text("Key", "Key of the taint."),
        table::text("Value", "Value of the taint."),
        table::text("Effect", "Effect of the taint."),
        table::text(
            "TimeAdded",
            "Time since the taint was added or its effect changed.",
        ),
        table::AGE,
    ];

    with_status!(DeviceTaintRule);
    with_generations!(DeviceTaintRule);

    // `tolerationSeconds` count from this time, so a new effect gets a new one.
    fn record_times(new: &mut DeviceTaintRule, old: Option<&DeviceTaintRule>, now: Timestamp) {
        let taint = &mut new.spec.taint;
        let was = old.map(|old| &old.spec.taint);
        let is_stale =
            was.is_some_and(|was| was.effect != taint.effect && was.time_added == taint.time_added);
        if is_stale || taint.time_added.is_none() {
            taint.time_added = Some(Time(Timestamp::from_second(now.as_second()).unwrap_or(now)));
        }
    }

    fn validate(errors: &mut Errors, object: &DeviceTaintRule) {
        let path = Path::root("spec.deviceSelector");
        let selector = object.spec.device_selector.as_ref();
        if let Some(driver) = selector.and_then(|selector| selector.driver.as_deref()) {
            names::validate_csi_driver(errors, &path.child("driver"), driver);
        }
        if let Some(pool) = selector.and_then(|selector| selector.pool.as_deref()) {
            validate_pool(errors, &path.child("pool"), pool);
        }
        if let Some(device) = selector.and_then(|selector| selector.device.as_deref()) {
            errors.invalid_each(&path.child("device"), device, names::dns1123_label(device));
        }
        validate_taint(errors, &Path::root("spec.taint"), &object.spec.taint);
    }

    fn validate_status_update(errors: &mut Errors, new: &DeviceTaintRule, _: &DeviceTaintRule) {
        let path = Path::root("status.conditions");
        let conditions = new
            .status
            .as_ref()
            .and_then(|status| status.conditions.as_deref())
            .unwrap_or_default();
        validate_conditions(errors, &path, conditions);
        errors.max_items(&path, conditions.len(), CONDITIONS_MAX);
    }

    fn row(object: &DeviceTaintRule, now: Timestamp) -> Vec<Cell> {
        let taint = &object.spec.taint;
        vec![
            table::name(&object.metadata),
            Cell::from(taint.key.as_str()),
            Cell::from(taint.value.as_deref().unwrap_or_default()),
            Cell::from(taint.effect.as_str()),
            Cell::from(table::since(taint.time_added.as_ref(), now)),
            table::age(&object.metadata, now),
        ]
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_new_effect_restarts_the_time_unless_the_client_sets_one() {
        let time = |second| Timestamp::from_second(second).unwrap();
        let rule = |effect: &str, added: Option<i64>| {
            let taint = json!({
                "key": "k",
                "effect": effect,
                "timeAdded": added.map(|added| time(added).to_string()),
            });
            DeviceTaintRules::defaulted(json!({"spec": {"taint": taint}}))
        };
        for (effect, given, wanted) in [
            ("None", Some(1), 1),
            ("None", None, 9),
            ("NoExecute", Some(1), 9),
            ("NoExecute", Some(2), 2),
        ] {
            let mut new = rule(effect, given);
            DeviceTaintRules::record_times(&mut new, Some(&rule("None", Some(1))), time(9));
            assert_eq!(
                new.spec.taint.time_added,
                Some(Time(time(wanted))),
                "{effect} {given:?}"
            );
        }
    }
}
