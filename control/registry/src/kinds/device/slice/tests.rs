use serde_json::{Value, json};

use super::*;

fn slice(spec: &Value) -> ResourceSlice {
    let mut whole = json!({
        "driver": "gpu.example.com",
        "pool": {"name": "n1", "generation": 1, "resourceSliceCount": 1},
        "nodeName": "n1",
    });
    for (field, value) in spec.as_object().unwrap() {
        whole[field] = value.clone();
    }
    crate::decode::decode(json!({"metadata": {"name": "s"}, "spec": whole}))
        .unwrap()
        .0
}

fn text(spec: &Value) -> Vec<String> {
    ResourceSlices::create_errors(&slice(spec))
        .iter()
        .map(ToString::to_string)
        .collect()
}

#[test]
fn devices_have_attributes_and_capacities() {
    let policy =
        json!({"default": "2Gi", "validRange": {"min": "1Gi", "max": "8Gi", "step": "1Gi"}});
    let good = json!({
        "devices": [{
            "name": "gpu-0",
            "attributes": {
                "model": {"string": "a"},
                "gpu.example.com/driver": {"version": "1.2.3-rc.1+x"},
            },
            "capacity": {"memory": {"value": "8Gi", "requestPolicy": policy}},
            "allowMultipleAllocations": true,
            "taints": [{"key": "broken", "effect": "NoSchedule"}],
            "bindingConditions": ["ready"],
            "bindingFailureConditions": ["failed"],
        }],
    });
    assert_eq!(text(&good), Vec::<String>::new());
    let row = ResourceSlices::row(&slice(&good), Timestamp::UNIX_EPOCH);
    assert_eq!(row[1..4], ["n1", "gpu.example.com", "n1"]);

    let policy = json!({"default": "3Gi", "validValues": ["4Gi", "1Gi"]});
    let bad = json!({"devices": [{
        "name": "A",
        "attributes": {"1": {"int": 1, "bool": true}, "v": {"version": "01.2.3"}},
        "capacity": {"memory": {"value": "2Gi", "requestPolicy": policy}, "x": {"value": "1"}},
        "allowMultipleAllocations": true,
        "nodeName": "n",
        "bindingConditions": ["ready"],
    }]});
    let errors = text(&bad);
    let starts = [
        "spec.devices[0].name: Invalid value: \"A\": a lowercase RFC 1123 label",
        "spec.devices[0].attributes: Invalid value: \"1\": a valid C identifier",
        "spec.devices[0].attributes[1]: Invalid value: \"\": exactly one value must be specified",
        "spec.devices[0].attributes[v].version: Invalid value: \"01.2.3\": must be a string compatible with semver.org",
        "spec.devices[0].capacity[memory].requestPolicy.validValues[1]: Invalid value: \"1Gi\": values must be sorted",
        "spec.devices[0].capacity[memory].requestPolicy.validValues[0]: Invalid value: \"4Gi\": option is larger than",
        "spec.devices[0].capacity[memory].requestPolicy.validValues: Invalid value: \"3Gi\": default value is not valid",
        "spec.devices[0]: Invalid value: null: `nodeName`, `nodeSelector` and `allNodes` can only be set",
        "spec.devices[0].bindingFailureConditions: Invalid value: null: bindingFailureConditions are required",
    ];
    for (error, start) in errors.iter().zip(starts) {
        assert!(error.starts_with(start), "{error}\n{start}");
    }
    assert_eq!(errors.len(), starts.len(), "{errors:?}");
}

#[test]
fn a_slice_is_for_one_node_or_says_for_which() {
    assert_eq!(
        text(&json!({"nodeName": null})),
        [format!("spec: Required value: {ONE_OF}")]
    );
    let both = json!({"allNodes": true, "perDeviceNodeSelection": false});
    assert_eq!(
        text(&both),
        [
            "spec.perDeviceNodeSelection: Invalid value: false: must be either unset or set to \
             true"
                .to_owned(),
            format!(
                "spec: Invalid value: \"{{`nodeName`, `allNodes`}}\": {ONE_OF}, but multiple \
                 fields are set"
            ),
        ]
    );
    let errors =
        ResourceSlices::update_errors(&slice(&json!({"nodeName": "b"})), &slice(&json!({})));
    assert_eq!(errors[0].field, "spec.nodeName");
}

#[test]
fn devices_with_taints_are_fewer() {
    let devices = |count: usize, taints: &Value| -> Vec<Value> {
        (0..count)
            .map(|i| json!({"name": format!("d{i}"), "taints": taints}))
            .collect()
    };
    assert_eq!(
        text(&json!({"devices": devices(128, &json!([]))})),
        Vec::<String>::new()
    );
    let tainted = devices(65, &json!([{"key": "k", "effect": "NoExecute"}]));
    assert_eq!(
        text(&json!({"devices": tainted})),
        ["spec.devices: Too many: 65: must have at most 64 items"]
    );
}
