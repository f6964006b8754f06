//! Request bodies: protobuf, JSON and YAML; patches; custom resources and their schemas.

#[rustfmt::skip]
#[path = "../../../control/apiserver/src/request/input/yaml.rs"]
mod yaml;

use std::sync::{Arc, LazyLock};

use jiff::Timestamp;
use serde_json::{Value, json};
use skep_apply::{Kind, Managers, Set, Writer};
use skep_registry::{Object, Registry, Resource};

static REGISTRY: LazyLock<Registry> =
    LazyLock::new(|| Registry::builtin().with(vec![skep_crd::definitions()]));

const NOW: Timestamp = Timestamp::constant(1_800_000_000, 0);

fn deployment() -> Value {
    let container = json!({
        "name": "web",
        "image": "web:1",
        "args": ["a"],
        "env": [{"name": "A", "value": "1"}],
        "ports": [{"containerPort": 80, "protocol": "TCP"}],
        "resources": {"limits": {"cpu": "500m"}},
    });
    json!({
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {
            "name": "web",
            "finalizers": ["a.io/b"],
            "creationTimestamp": "2026-01-01T00:00:00Z",
        },
        "spec": {
            "replicas": 2,
            "selector": {"matchLabels": {"app": "web"}},
            "strategy": {"rollingUpdate": {"maxSurge": "25%"}},
            "template": {
                "metadata": {"labels": {"app": "web"}},
                "spec": {
                    "containers": [container],
                    "volumes": [{"name": "v", "emptyDir": {}}],
                },
            },
        },
    })
}

fn resource_of(object: &Value) -> Option<&'static Arc<Resource>> {
    let api_version = object.get("apiVersion")?.as_str()?;
    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    REGISTRY.by_kind(group, version, object.get("kind")?.as_str()?)
}

/// Processes an object like a create request. A storable object must read back, also in a list.
fn admit(resource: &Resource, value: Value) -> Option<Box<dyn Object>> {
    let strategy = &resource.strategy;
    let mut object = strategy.decode(value).ok()?.object;
    strategy.default(&mut *object);
    strategy.validate(&*object);
    let json = object.to_json();
    skep_json::check_encoded(&json).ok()?;
    let read = strategy
        .decode_json(&json)
        .expect("a stored object decodes")
        .object;
    strategy.validate_update(&*read, &*object);
    strategy.row(&*read, NOW);
    strategy.fields(&*read);
    serde_json::from_slice::<Value>(&[b"{\"items\":[", &json[..], b"]}"].concat())
        .expect("a list of it parses");
    Some(object)
}

pub fn protobuf(body: &[u8]) {
    let Ok(value) = skep_protobuf::decode(body) else {
        return;
    };
    let Some(resource) = resource_of(&value) else {
        return;
    };
    let text = |key: &str| value[key].as_str().unwrap().to_owned();
    let api_version = text("apiVersion");
    let kind = text("kind");
    let Some(object) = admit(resource, value) else {
        return;
    };
    let encoded = skep_protobuf::encode(&api_version, &kind, &object.to_json())
        .expect("the kind has a message");
    skep_protobuf::decode(&encoded.expect("a stored object encodes"))
        .expect("its encoding decodes");
}

pub fn protobuf_seeds() -> Vec<Vec<u8>> {
    let empty = REGISTRY.resources().iter().map(|resource| {
        let api_version = format!("{}/{}", resource.group, resource.version);
        json!({
            "apiVersion": api_version.trim_start_matches('/'),
            "kind": resource.kind,
            "metadata": {"name": "a"},
        })
    });
    let revision = json!({
        "apiVersion": "apps/v1",
        "kind": "ControllerRevision",
        "revision": 1,
        "data": {"a": [1]},
    });
    let encode = |object: Value| {
        skep_protobuf::encode(
            object["apiVersion"].as_str()?,
            object["kind"].as_str()?,
            object.to_string().as_bytes(),
        )?
        .ok()
    };
    empty
        .chain([deployment(), revision, definition(&schema(), ".spec.a")])
        .filter_map(encode)
        .collect()
}

/// The first byte selects the type of the patch, or a `fieldsV1`.
pub fn patch(input: &[u8]) {
    let Some((kind, body)) = input.split_first() else {
        return;
    };
    let parsed = if *kind == b'a' {
        yaml::parse(body).ok().map(|(value, _)| value)
    } else {
        skep_json::parse(body).ok()
    };
    let Some(patch) = parsed else { return };
    let mut object = deployment();
    let resource = resource_of(&object).unwrap();
    let shape = resource.strategy.shape();
    match kind {
        b'j' => {
            let Ok(patch) = serde_json::from_value::<json_patch::Patch>(patch) else {
                return;
            };
            let _partly = skep_registry::apply_json_patch(&mut object, &patch);
        }
        b'm' => json_patch::merge(&mut object, &patch),
        b's' => object = skep_registry::strategic_merge(object, &patch, &shape).unwrap_or_default(),
        b'a' => object = apply(resource, &object, &patch).unwrap_or_default(),
        _ => {
            let Ok(set) = Set::from_fields(&patch) else {
                return;
            };
            Set::from_fields(&set.to_fields()).expect("encoded fields decode");
            return;
        }
    }
    skep_json::measure(&object, 0).expect("the result is within the limits");
    admit(resource, object);
}

fn apply(resource: &Resource, live: &Value, config: &Value) -> Option<Value> {
    let shape = resource.strategy.shape();
    let reset = Set::new();
    let kind = Kind {
        shape: &shape,
        api_version: "v1",
        reset: &reset,
        is_served: &|_| true,
    };
    let writer = Writer {
        name: "fuzz",
        subresource: "",
        now: NOW,
    };
    let mut managers = Managers::default();
    let merged = managers.apply(&kind, &writer, live, config, true).ok()?;
    let mut managers = Managers::decode(&managers.encode()).expect("encoded managers decode");
    let _pruned = managers.apply(&kind, &writer, &merged, &json!({}), false);
    Some(merged)
}

pub fn patch_seeds() -> Vec<Vec<u8>> {
    let mut seeds = crate::seeds_of(&[
        r#"j[{"op":"add","path":"/metadata/finalizers/0","value":{"a":[1]}},{"op":"remove","path":"/spec/replicas"}]"#,
        r#"j[{"op":"copy","from":"/spec","path":"/spec/a"},{"op":"move","from":"/spec/a","path":"/spec/template/a"}]"#,
        r#"j[{"op":"test","path":"/a","value":null},{"op":"replace","path":"/spec/replicas","value":3}]"#,
        r#"m{"metadata":{"labels":{"a":"b"},"finalizers":null},"spec":{"paused":true}}"#,
        r#"s{"metadata":{"$deleteFromPrimitiveList/finalizers":["a.io/b"],"finalizers":["c.io/d"]}}"#,
        r#"s{"spec":{"strategy":{"$retainKeys":["type"],"type":"Recreate"},"template":{"spec":{
            "$setElementOrder/containers":[{"name":"b"},{"name":"web"}],
            "containers":[{"name":"b"},{"name":"web","env":[{"name":"A","$patch":"delete"}]}]}}}}"#,
        "ametadata:\n  labels: &l {a: b}\n  annotations:\n    <<: *l\n    c: |\n      d\nspec:\n  replicas: 0x10\n",
        r#"f{"f:spec":{".":{},"f:ports":{"k:{\"port\":80}":{"f:name":{}},"v:1":{},"i:0":{}}}}"#,
    ]);
    seeds.extend(["m", "s", "a"].map(|kind| format!("{kind}{}", deployment()).into_bytes()));
    seeds
}

fn schema() -> Value {
    let item = json!({
        "type": "object",
        "required": ["k"],
        "properties": {
            "k": {"type": "string", "pattern": "^[a-z]\\w*$", "maxLength": 9},
            "n": {
                "type": "integer",
                "default": 1,
                "minimum": 0,
                "multipleOf": 1,
                "anyOf": [{"enum": [1, 2]}],
            },
        },
    });
    json!({
        "type": "object",
        "properties": {
            "spec": {
                "type": "object",
                "properties": {
                    "a": {
                        "type": "array",
                        "items": item,
                        "x-kubernetes-list-type": "map",
                        "x-kubernetes-list-map-keys": ["k"],
                    },
                    "b": {
                        "type": "object",
                        "additionalProperties": {
                            "type": "string",
                            "format": "date-time",
                            "nullable": true,
                        },
                    },
                    "c": {
                        "type": "object",
                        "x-kubernetes-embedded-resource": true,
                        "x-kubernetes-preserve-unknown-fields": true,
                    },
                },
            },
        },
    })
}

fn definition(schema: &Value, column: &str) -> Value {
    let names = json!({"plural": "foos", "singular": "foo", "kind": "Foo", "listKind": "FooList"});
    json!({
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": "foos.example.com"},
        "spec": {
            "group": "example.com",
            "scope": "Namespaced",
            "names": names,
            "versions": [{
                "name": "v1",
                "served": true,
                "storage": true,
                "schema": {"openAPIV3Schema": schema},
                "additionalPrinterColumns": [{
                    "name": "A",
                    "type": "string",
                    "jsonPath": column,
                }],
            }],
        },
        "status": {
            "acceptedNames": names,
            "conditions": [{"type": "Established", "status": "True"}],
        },
    })
}

/// Defines a resource with a schema and a printer column, and admits an object of it.
pub fn admit_custom(schema: &Value, column: &str, object: Value) -> Option<()> {
    let definition = definition(schema, column);
    let definition = admit(resource_of(&definition)?, definition)?;
    let resource =
        skep_crd::resources(&serde_json::from_slice(&definition.to_json()).ok()?).pop()?;
    apply(&resource, &json!({}), &object);
    admit(&resource, object).map(drop)
}

/// The input is a JSON array of a schema and an object.
pub fn custom(input: &[u8]) {
    if let Ok(Value::Array(parts)) = skep_json::parse(input)
        && let Ok([schema, object]) = <[Value; 2]>::try_from(parts)
    {
        admit_custom(&schema, ".spec.a", object);
    }
}

pub fn custom_object() -> Value {
    json!({"metadata": {"name": "a"}, "spec": {
        "a": [{"k": "x"}, {"k": "y", "n": 2}], "b": {"t": "2026-01-01T00:00:00Z", "u": null},
        "c": {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"}, "d": [1.5]},
    }})
}

pub fn custom_seeds() -> Vec<Vec<u8>> {
    let formats = [
        "uri",
        "email",
        "hostname",
        "cidr",
        "mac",
        "uuid",
        "isbn",
        "creditcard",
        "duration",
        "date",
        "byte",
    ];
    let formatted =
        formats.map(|format| json!([{"properties": {"a": {"format": format}}}, {"a": "1"}]));
    formatted
        .into_iter()
        .chain([json!([schema(), custom_object()])])
        .map(|seed| seed.to_string().into())
        .collect()
}
