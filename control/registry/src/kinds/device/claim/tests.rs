use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde_json::{Value, json};

use super::*;
use crate::field::texts;

fn claim(spec: &Value, status: &Value) -> ResourceClaim {
    let value = json!({
        "metadata": {"name": "c", "namespace": "n"},
        "spec": {"devices": spec},
        "status": status,
    });
    ResourceClaims::defaulted(value)
}

#[test]
fn a_request_wants_one_device_of_a_class_by_default() {
    let good = claim(
        &json!({
            "requests": [
                {
                    "name": "a",
                    "exactly": {
                        "deviceClassName": "gpu",
                        "tolerations": [{"key": "k", "value": "v"}],
                    },
                },
                {
                    "name": "b",
                    "firstAvailable": [{
                        "name": "c",
                        "deviceClassName": "gpu",
                        "allocationMode": "All",
                    }],
                },
            ],
            "constraints": [{
                "requests": ["a", "b/c"],
                "matchAttribute": "gpu.example.com/numa",
            }],
        }),
        &json!({}),
    );
    assert_eq!(
        texts(&ResourceClaims::create_errors(&good)),
        Vec::<String>::new()
    );
    let requests = good.spec.unwrap().devices.unwrap().requests.unwrap();
    let exactly = requests[0].exactly.as_ref().unwrap();
    assert_eq!(
        (exactly.allocation_mode.as_deref(), exactly.count),
        (Some("ExactCount"), Some(1))
    );
    assert_eq!(
        exactly.tolerations.as_ref().unwrap()[0].operator.as_deref(),
        Some("Equal")
    );
    assert_eq!(requests[1].first_available.as_ref().unwrap()[0].count, None);
}

#[test]
fn errors_match_upstream() {
    let bad = json!({"requests": [
        {"name": "a", "exactly": {"deviceClassName": "", "count": -1}},
        {"name": "a"},
        {"name": "b", "exactly": {"deviceClassName": "x", "allocationMode": "All", "count": 1,
            "tolerations": [{"operator": "Exists", "value": "v", "effect": "E"}]}}],
        "constraints": [{"requests": ["b/x", "b/x"], "distinctAttribute": "1"}, {}],
        "config": [{"requests": ["d"]}]});
    let errors = texts(&ResourceClaims::create_errors(&claim(&bad, &json!({}))));
    let starts = [
        "spec.devices.requests[0].exactly.deviceClassName: Required value",
        "spec.devices.requests[0].exactly.count: Invalid value: -1: must be greater than zero",
        "spec.devices.requests[1]: Required value: exactly one of `exactly` or `firstAvailable` is required",
        "spec.devices.requests[2].exactly.count: Invalid value: 1: must not be specified when allocationMode is 'All'",
        "spec.devices.requests[2].exactly.tolerations[0].value: Invalid value: \"v\": must be empty for operator",
        "spec.devices.requests[2].exactly.tolerations[0].effect: Unsupported value: \"E\"",
        "spec.devices.requests[1]: Duplicate value: \"a\"",
        "spec.devices.constraints[0].requests[0]: Invalid value: \"b/x\": must be the name of a request in the claim",
        "spec.devices.constraints[0].requests[1]: Invalid value: \"b/x\": must be the name of a request in the claim",
        "spec.devices.constraints[0].requests[1]: Duplicate value: \"b/x\"",
        "spec.devices.constraints[0].distinctAttribute: Invalid value: \"1\": a valid C identifier must start with",
        "spec.devices.constraints[0].distinctAttribute: Invalid value: \"1\": a fully qualified name must be a domain",
        "spec.devices.constraints[1]: Required value: exactly one of \"matchAttribute\" or \"distinctAttribute\"",
        "spec.devices.config[0].requests[0]: Invalid value: \"d\": must be the name of a request in the claim",
        "spec.devices.config[0].opaque: Required value",
    ];
    for (error, start) in errors.iter().zip(starts) {
        assert!(error.starts_with(start), "{error}\n{start}");
    }
    assert_eq!(errors.len(), starts.len(), "{errors:?}");
}

#[test]
fn spec_is_immutable() {
    let spec =
        |class: &str| json!({"requests": [{"name": "a", "exactly": {"deviceClassName": class}}]});
    let old = claim(&spec("a"), &json!({}));
    let new = claim(&spec("b"), &json!({}));
    assert_eq!(ResourceClaims::update_errors(&new, &old)[0].field, "spec");
    assert!(ResourceClaims::update_errors(&old, &old).is_empty());
}

/// A claim with one request, and a status in which a pod uses its device.
fn used(device: &str, spoken_of: &str) -> ResourceClaim {
    let result =
        json!({"request": "a", "driver": "gpu.example.com", "pool": "n1", "device": device});
    let said = json!({"driver": "gpu.example.com", "pool": "n1", "device": spoken_of,
        "networkData": {"ips": ["10.9.8.7/24"]}});
    let status = json!({"allocation": {"devices": {"results": [result]}}, "devices": [said],
        "reservedFor": [{"resource": "pods", "name": "p", "uid": "u"}]});
    claim(
        &json!({"requests": [{"name": "a", "exactly": {"deviceClassName": "gpu"}}]}),
        &status,
    )
}

#[test]
fn only_allocated_devices_have_a_status() {
    let pending = claim(
        &json!({"requests": [{"name": "a", "exactly": {"deviceClassName": "gpu"}}]}),
        &json!({}),
    );
    assert_eq!(
        texts(&ResourceClaims::status_update_errors(
            &used("d", "d"),
            &pending
        )),
        Vec::<String>::new()
    );
    let errors = texts(&ResourceClaims::status_update_errors(
        &used("d", "e"),
        &pending,
    ));
    assert_eq!(
        errors,
        [
            "status.devices[0]: Invalid value: \"gpu.example.com/n1/e\": must be an allocated device in the claim"
        ]
    );
    let errors = ResourceClaims::status_update_errors(&used("e", "e"), &used("d", "d"));
    assert_eq!(errors[0].field, "status.allocation");

    let mut freed = used("d", "d");
    freed.status.as_mut().unwrap().allocation = None;
    ResourceClaims::prepare_for_status_update(&mut freed, &used("d", "d"));
    assert_eq!(freed.status.as_ref().unwrap().devices, None);
    let errors = texts(&ResourceClaims::status_update_errors(
        &freed,
        &used("d", "d"),
    ));
    assert_eq!(
        errors,
        ["status.reservedFor: Forbidden: may not be specified when `allocated` is not set"]
    );
}

#[test]
fn state_is_that_of_kubectl() {
    let mut claim = used("d", "d");
    assert_eq!(state(&claim), "allocated,reserved");
    claim.status = None;
    assert_eq!(state(&claim), "pending");
    claim.metadata.deletion_timestamp = Some(Time(Timestamp::UNIX_EPOCH));
    assert_eq!(state(&claim), "deleted");
}
