//! Small valid objects.

use serde_json::{Map, Value, json};

/// An object of a built-in kind, without its metadata.
pub(super) fn builtin(plural: &str) -> Value {
    let template = |policy: &str| {
        let spec = json!({"restartPolicy": policy, "containers": [{"name": "c", "image": "i"}]});
        json!({"metadata": {"labels": {"a": "b"}}, "spec": spec})
    };
    let workload = || {
        json!({
            "selector": {"matchLabels": {"a": "b"}},
            "template": template("Always"),
            "replicas": 0,
        })
    };
    let job = || json!({"template": template("Never"), "suspend": true});
    let spec = match plural {
        "pods" => json!({"schedulerName": "none", "containers": [{"name": "c", "image": "i"}]}),
        "services" => json!({"ports": [{"port": 80}]}),
        "deployments" | "replicasets" | "statefulsets" => workload(),
        "daemonsets" => {
            json!({"selector": {"matchLabels": {"a": "b"}}, "template": template("Always")})
        }
        "replicationcontrollers" => {
            json!({"selector": {"a": "b"}, "template": template("Always"), "replicas": 0})
        }
        "jobs" => job(),
        "cronjobs" => {
            json!({"schedule": "0 0 1 1 *", "suspend": true, "jobTemplate": {"spec": job()}})
        }
        _ => return json!({}),
    };
    json!({"spec": spec})
}

/// The smallest value that a schema of a definition accepts, apart from its patterns and rules.
pub(super) fn of_schema(schema: &Value) -> Value {
    if let Some(value) = schema.get("default").or_else(|| schema["enum"].get(0)) {
        return value.clone();
    }
    let bound = |field: &str| schema[field].as_u64().unwrap_or(0);
    match schema["type"].as_str() {
        Some("object") => {
            let required = schema["required"]
                .as_array()
                .into_iter()
                .flatten()
                .filter_map(Value::as_str);
            let field =
                |name: &str| Some((name.to_owned(), of_schema(schema["properties"].get(name)?)));
            Value::Object(required.filter_map(field).collect::<Map<_, _>>())
        }
        Some("array") => (0..bound("minItems"))
            .map(|_| of_schema(&schema["items"]))
            .collect(),
        Some("integer" | "number") => bound("minimum").max(1).into(),
        Some("boolean") => true.into(),
        Some("string") => match schema["format"].as_str() {
            Some("date-time") => "2020-01-01T00:00:00Z".into(),
            Some("duration") => "1s".into(),
            _ => "a"
                .repeat(usize::try_from(bound("minLength")).unwrap_or(0).max(1))
                .into(),
        },
        _ if schema["x-kubernetes-int-or-string"] == true => 1.into(),
        _ => json!({}),
    }
}
