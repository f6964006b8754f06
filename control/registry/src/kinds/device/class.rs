//! DeviceClass.

use k8s_openapi::api::resource::v1::DeviceClass;

use super::{LIST_MAX, validate_configuration, validate_items, validate_selectors};
use crate::field::{Errors, Path};
use crate::kind::{Kind, with_generations};
use crate::resource_name;

pub(crate) struct DeviceClasses;

impl Kind for DeviceClasses {
    type Object = DeviceClass;

    const RETURNS_DELETED: bool = true;

    with_generations!(DeviceClass);

    fn default(object: &mut DeviceClass) {
        object.spec.get_or_insert_default();
    }

    fn validate(errors: &mut Errors, object: &DeviceClass) {
        let path = Path::root("spec");
        let spec = object.spec.clone().unwrap_or_default();
        validate_selectors(errors, &path.child("selectors"), spec.selectors.as_ref());
        let at = path.child("config");
        validate_items(
            errors,
            &at,
            spec.config.as_ref(),
            LIST_MAX,
            |errors, path, config| {
                validate_configuration(errors, path, config.opaque.as_ref());
            },
        );
        if let Some(name) = spec
            .extended_resource_name
            .filter(|name| !resource_name::is_extended(name))
        {
            errors.invalid(
                &path.child("extendedResourceName"),
                name,
                "must be a valid extended resource name",
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn a_class_names_an_extended_resource_and_configures_drivers() {
        let text = |spec: Value| -> Vec<String> {
            DeviceClasses::create_errors(&crate::decode::decode(json!({"spec": spec})).unwrap().0)
                .iter()
                .map(ToString::to_string)
                .collect()
        };
        let opaque = json!({"driver": "gpu.example.com", "parameters": {"a": 1}});
        let good = json!({
            "selectors": [{"cel": {"expression": "true"}}],
            "config": [{"opaque": opaque}],
            "extendedResourceName": "example.com/gpu",
        });
        assert_eq!(text(good), Vec::<String>::new());
        let bad = json!({
            "selectors": [{}],
            "config": [{}, {"opaque": {"driver": "a", "parameters": 1}}],
            "extendedResourceName": "cpu",
        });
        assert_eq!(
            text(bad),
            [
                "spec.selectors[0].cel: Required value",
                "spec.config[0].opaque: Required value",
                "spec.config[1].opaque.parameters: Invalid value: \"<value omitted>\": must be a valid JSON object",
                "spec.extendedResourceName: Invalid value: \"cpu\": must be a valid extended resource name",
            ]
        );
        assert_eq!(
            text(json!({"selectors": vec![json!({}); 33]})),
            ["spec.selectors: Too many: 33: must have at most 32 items"]
        );
    }
}
