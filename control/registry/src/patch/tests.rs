use proptest::prelude::*;
use std::sync::LazyLock;

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use serde_json::json;

use super::*;

static POD: LazyLock<ObjectShape> = LazyLock::new(ObjectShape::of::<Pod>);

fn apply(original: Value, patch: &Value) -> Value {
    strategic_merge(original, patch, &POD).unwrap()
}

#[test]
fn atomic_selector_is_replaced() {
    let budgets = ObjectShape::of::<PodDisruptionBudget>();
    let original = json!({"spec": {"selector": {"matchLabels": {"a": "b"}}, "minAvailable": 1}});
    let patch = json!({"spec": {"selector": {"matchLabels": {"c": "d"}}}});
    let merged = strategic_merge(original, &patch, &budgets).unwrap();
    assert_eq!(
        merged,
        json!({"spec": {"selector": {"matchLabels": {"c": "d"}}, "minAvailable": 1}})
    );
}

#[test]
fn atomic_list_can_have_a_merge_key() {
    let jobs = ObjectShape::of::<Job>();
    let original = json!({
        "status": {
            "conditions": [{"type": "A", "status": "True"}, {"type": "B", "status": "True"}],
        },
    });
    let patch = json!({"status": {"conditions": [{"type": "B", "reason": "x"}]}});
    let merged = strategic_merge(original, &patch, &jobs).unwrap();
    assert_eq!(
        merged["status"]["conditions"][1],
        json!({"type": "B", "status": "True", "reason": "x"})
    );
}

#[test]
fn containers_merge_by_name_and_ports_by_number() {
    let original = json!({
        "spec": {
            "containers": [
                {"name": "a", "image": "x", "ports": [{"containerPort": 80, "name": "web"}]},
                {"name": "b", "image": "y"},
            ],
        },
    });
    let patch = json!({
        "spec": {
            "containers": [
                {
                    "name": "a",
                    "ports": [
                        {"containerPort": 80, "name": null, "protocol": "UDP"},
                        {"containerPort": 81},
                    ],
                },
                {"name": "c", "image": "z", "command": null},
            ],
        },
    });
    let expected = json!({
        "spec": {
            "containers": [
                {
                    "name": "a",
                    "image": "x",
                    "ports": [{"containerPort": 80, "protocol": "UDP"}, {"containerPort": 81}],
                },
                {"name": "c", "image": "z"},
                {"name": "b", "image": "y"},
            ],
        },
    });
    assert_eq!(apply(original, &patch), expected);
}

fn names(pod: &Value) -> Vec<&str> {
    pod["spec"]["containers"]
        .as_array()
        .unwrap()
        .iter()
        .map(|c| c["name"].as_str().unwrap())
        .collect()
}

#[test]
fn new_elements_come_before_those_of_the_server() {
    let original =
        || json!({"spec": {"containers": [{"name": "a"}, {"name": "b"}, {"name": "c"}]}});
    let merged = |patch: &[&str]| {
        let containers: Vec<Value> = patch.iter().map(|name| json!({"name": name})).collect();
        apply(original(), &json!({"spec": {"containers": containers}}))
    };
    assert_eq!(names(&merged(&["new"])), ["new", "a", "b", "c"]);
    assert_eq!(names(&merged(&["b", "new"])), ["a", "b", "new", "c"]);
    assert_eq!(
        names(&merged(&["c", "a"])),
        ["b", "c", "a"],
        "the patch's order counts"
    );
    let finalizers = |list: Value| json!({"metadata": {"finalizers": list}});
    assert_eq!(
        apply(
            finalizers(json!(["a", "b"])),
            &finalizers(json!(["c", "b"]))
        ),
        finalizers(json!(["c", "a", "b"]))
    );
}

#[test]
fn a_list_that_the_object_lacks_is_taken_as_it_is() {
    let dns =
        json!([{"containerPort": 53, "protocol": "UDP"}, {"containerPort": 53, "protocol": "TCP"}]);
    let patch = json!({
        "spec": {
            "containers": [{"name": "a", "ports": dns}, {"name": "b", "$patch": "delete"}],
        },
    });
    let expected = json!({"spec": {"containers": [{"name": "a", "ports": dns}]}});
    assert_eq!(apply(json!({"spec": {}}), &patch), expected);
    assert_eq!(
        apply(json!({"spec": {"containers": [{"name": "a"}]}}), &patch),
        expected
    );
}

#[test]
fn lists_without_a_key_are_replaced() {
    let original =
        json!({"spec": {"tolerations": [{"key": "a"}], "nodeSelector": {"a": "1", "b": "2"}}});
    let patch =
        json!({"spec": {"tolerations": [{"key": "b"}], "nodeSelector": {"a": null, "c": "3"}}});
    let expected =
        json!({"spec": {"tolerations": [{"key": "b"}], "nodeSelector": {"b": "2", "c": "3"}}});
    assert_eq!(apply(original, &patch), expected);
}

#[test]
fn directives_delete_and_replace() {
    let original = || {
        json!({
            "spec": {
                "containers": [{"name": "a"}, {"name": "b"}],
                "securityContext": {"fsGroup": 1},
            },
        })
    };
    let patch = json!({"spec": {"containers": [{"name": "a", "$patch": "delete"}]}});
    assert_eq!(
        apply(original(), &patch)["spec"]["containers"],
        json!([{"name": "b"}])
    );
    let patch = json!({"spec": {"containers": [{"$patch": "replace"}, {"name": "z"}]}});
    assert_eq!(
        apply(original(), &patch)["spec"]["containers"],
        json!([{"name": "z"}])
    );
    let node = json!({"status": {"addresses": [{"type": "InternalIP", "address": "x"}]}});
    let two =
        json!([{"type": "InternalIP", "address": "a"}, {"type": "InternalIP", "address": "b"}]);
    let patch = json!({"status": {"addresses": [two[0], two[1], {"$patch": "replace"}]}});
    assert_eq!(
        strategic_merge(node, &patch, &ObjectShape::of::<Node>()).unwrap()["status"]["addresses"],
        two,
        "one key twice"
    );
    let patch = json!({"spec": {"securityContext": {"$patch": "replace", "runAsUser": 3}}});
    assert_eq!(
        apply(original(), &patch)["spec"]["securityContext"],
        json!({"runAsUser": 3})
    );
    let patch = json!({"spec": {"securityContext": {"$patch": "delete"}}});
    assert_eq!(
        apply(original(), &patch)["spec"]["securityContext"],
        json!({})
    );
    let error = strategic_merge(original(), &json!({"$patch": "x"}), &POD).unwrap_err();
    assert_eq!(error.to_string(), "unknown patch type: x");
}

#[test]
fn retain_keys_removes_what_is_not_listed() {
    let original =
        json!({"spec": {"strategy": {"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 1}}}});
    let patch = json!({"spec": {"strategy": {"$retainKeys": ["type"], "type": "Recreate"}}});
    let deployments = ObjectShape::of::<Deployment>();
    let merged = strategic_merge(original.clone(), &patch, &deployments).unwrap();
    assert_eq!(merged, json!({"spec": {"strategy": {"type": "Recreate"}}}));
    let patch = json!({"spec": {"strategy": {"$retainKeys": ["type"], "other": 1}}});
    assert_eq!(
        strategic_merge(original, &patch, &deployments).unwrap_err(),
        PatchError::NotRetained("other".to_owned())
    );
}

#[test]
fn primitives_are_added_removed_and_ordered() {
    let original = json!({"metadata": {"finalizers": ["a", "b", "c"]}});
    let patch = json!({
        "metadata": {
            "$deleteFromPrimitiveList/finalizers": ["b"],
            "finalizers": ["d"],
            "$setElementOrder/finalizers": ["d", "a"],
        },
    });
    assert_eq!(
        apply(original, &patch),
        json!({"metadata": {"finalizers": ["d", "a", "c"]}})
    );
}

#[test]
fn element_order_keeps_elements_of_the_server() {
    let original =
        json!({"spec": {"containers": [{"name": "a"}, {"name": "server"}, {"name": "b"}]}});
    let patch = json!({
        "spec": {
            "$setElementOrder/containers": [{"name": "b"}, {"name": "new"}, {"name": "a"}],
            "containers": [{"name": "new"}],
        },
    });
    assert_eq!(names(&apply(original, &patch)), ["server", "b", "new", "a"]);
    let original =
        json!({"spec": {"containers": [{"name": "a"}, {"name": "server"}, {"name": "b"}]}});
    let order = json!({"spec": {"$setElementOrder/containers": [{"name": "b"}, {"name": "a"}]}});
    assert_eq!(
        names(&apply(original, &order)),
        ["server", "b", "a"],
        "without a list in the patch"
    );
}

#[test]
fn malformed_patches_are_refused() {
    for (patch, expected) in [
        (json!([]), "the patch must be an object"),
        (
            json!({"spec": {"containers": [{"image": "x"}]}}),
            "merge key: name",
        ),
        (
            json!({"spec": {"containers": ["x"]}}),
            "an element of containers must be an object",
        ),
        (
            json!({"spec": {"$setElementOrder/containers": 1, "containers": []}}),
            "containers must be a list",
        ),
        (
            json!({"spec": {"$setElementOrder/containers": [{"name": "a"}, {"name": "b"}],
            "containers": [{"name": "b"}, {"name": "a"}]}}),
            "are not in the order",
        ),
        (
            json!({"metadata": {"$deleteFromPrimitiveList/finalizers": "a"}}),
            "finalizers must be a list",
        ),
    ] {
        let original = json!({"spec": {"containers": []}});
        let error = strategic_merge(original, &patch, &POD)
            .unwrap_err()
            .to_string();
        assert!(error.contains(expected), "{error}");
    }
}

/// Values with the fields and directives that patches of pods have.
fn any_patch() -> impl Strategy<Value = Value> {
    let leaf = prop_oneof![
        Just(Value::Null),
        any::<i64>().prop_map(Value::from),
        prop_oneof![
            Just("a"),
            Just("b"),
            Just("delete"),
            Just("replace"),
            Just("merge")
        ]
        .prop_map(Value::from),
    ];
    let key = prop_oneof![
        Just("metadata"),
        Just("spec"),
        Just("containers"),
        Just("name"),
        Just("ports"),
        Just("containerPort"),
        Just("finalizers"),
        Just("$patch"),
        Just("$retainKeys"),
        Just("$setElementOrder/containers"),
        Just("$deleteFromPrimitiveList/finalizers"),
    ];
    leaf.prop_recursive(5, 48, 4, move |inner| {
        let fields = proptest::collection::vec((key.clone(), inner.clone()), 0..4);
        prop_oneof![
            proptest::collection::vec(inner, 0..4).prop_map(Value::from),
            fields.prop_map(|fields| Value::Object(
                fields.into_iter().map(|(k, v)| (k.to_owned(), v)).collect()
            )),
        ]
    })
}

proptest! {
    #[test]
    fn any_patch_applies_without_panic(original in any_patch(), patch in any_patch()) {
        let _ = strategic_merge(original, &patch, &POD);
    }

    #[test]
    fn a_patch_without_nulls_is_idempotent(names in proptest::collection::vec("[a-c]", 0..4), image in "[x-z]") {
        let mut containers = Vec::new();
        for name in &names {
            if !containers.iter().any(|c: &Value| c["name"] == json!(name)) {
                containers.push(json!({"name": name, "image": image}));
            }
        }
        let original = json!({
            "spec": {"containers": [{"name": "a", "image": "o", "stdin": true}]},
        });
        let patch = json!({"spec": {"containers": containers}});
        let once = apply(original, &patch);
        prop_assert_eq!(apply(once.clone(), &patch), once);
    }
}

#[test]
fn elements_with_the_same_key_are_limited() {
    let original = json!({"spec": {"containers": [{"name": "a"}]}});
    let patch = |times: usize| {
        json!({
            "spec": {"containers": vec![json!({"name": "a", "image": "b"}); times]},
        })
    };
    assert_eq!(
        apply(original.clone(), &patch(list::SAME_KEY_MAX)),
        patch(1)
    );
    let beyond = strategic_merge(original, &patch(list::SAME_KEY_MAX + 1), &POD);
    assert_eq!(beyond, Err(PatchError::Repeated("containers".to_owned())));
}
