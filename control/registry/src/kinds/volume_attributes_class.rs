//! VolumeAttributesClass.

use jiff::Timestamp;
use k8s_openapi::api::storage::v1::VolumeAttributesClass;

use crate::field::{Errors, Path};
use crate::kind::Kind;
use crate::names;
use crate::strategy::{Cell, Column};
use crate::table;

const PARAMETERS_MAX: usize = 512;
const PARAMETER_BYTES_MAX: usize = 256 * 1024;

pub(crate) struct VolumeAttributesClasses;

impl Kind for VolumeAttributesClasses {
    type Object = VolumeAttributesClass;

    const RETURNS_DELETED: bool = true;
    const SHORT_NAMES: &'static [&'static str] = &["vac"];
    const COLUMNS: &'static [Column] = &[
        table::NAME,
        table::text("DriverName", "Name of the CSI driver."),
        table::AGE,
    ];

    fn validate(errors: &mut Errors, object: &VolumeAttributesClass) {
        names::validate_csi_driver(errors, &Path::root("driverName"), &object.driver_name);
        let path = Path::root("parameters");
        let parameters = object.parameters.clone().unwrap_or_default();
        if parameters.is_empty() {
            errors.required(&path, "must contain at least one key/value pair");
        }
        errors.max_items(&path, parameters.len(), PARAMETERS_MAX);
        if parameters.contains_key("") {
            errors.invalid(&path, "", "field can not be empty.");
        }
        if parameters
            .iter()
            .map(|(key, value)| key.len() + value.len())
            .sum::<usize>()
            > PARAMETER_BYTES_MAX
        {
            errors.too_long(&path, PARAMETER_BYTES_MAX);
        }
    }

    fn validate_update(
        errors: &mut Errors,
        new: &VolumeAttributesClass,
        old: &VolumeAttributesClass,
    ) {
        if new.driver_name != old.driver_name {
            errors.forbidden(
                &Path::root("driverName"),
                "updates to driverName are forbidden.",
            );
        }
        if new.parameters != old.parameters {
            errors.forbidden(
                &Path::root("parameters"),
                "updates to parameters are forbidden.",
            );
        }
    }

    fn row(object: &VolumeAttributesClass, now: Timestamp) -> Vec<Cell> {
        vec![
            table::name(&object.metadata),
            Cell::from(object.driver_name.as_str()),
            table::age(&object.metadata, now),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_are_required_and_immutable() {
        let class = |value: &str| VolumeAttributesClass {
            driver_name: "a.b".to_owned(),
            parameters: Some([("iops".to_owned(), value.to_owned())].into()),
            ..Default::default()
        };
        assert!(VolumeAttributesClasses::create_errors(&class("1")).is_empty());
        let errors = VolumeAttributesClasses::update_errors(&class("2"), &class("1"));
        assert_eq!(
            errors[0].message,
            "Forbidden: updates to parameters are forbidden."
        );
        let none = VolumeAttributesClass {
            parameters: None,
            ..class("1")
        };
        assert_eq!(
            VolumeAttributesClasses::create_errors(&none)[0].field,
            "parameters"
        );
    }
}
