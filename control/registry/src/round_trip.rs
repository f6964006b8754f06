//! Tests for every kind: JSON keeps all data, and defaults are set once.

use proptest::prelude::*;
use serde_json::{Map, Value, json};
use skep_schema::Definitions;

use crate::conversion::Converted;
use crate::decode::StrictErrors;
use crate::kind::Kind;
use crate::kinds;
use crate::typed::Typed;

/// The maximum depth of optional fields in generated objects.
const DEPTH_MAX: usize = 7;

/// Numbers that depend on the seed only.
struct Numbers(u64);

impl Numbers {
    fn below(&mut self, bound: usize) -> usize {
        self.0 = self
            .0
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        usize::try_from(self.0 >> 33).unwrap() % bound
    }
}

/// Generates a value that matches a schema.
fn make(schema: &Value, all: &Map<String, Value>, numbers: &mut Numbers, depth: usize) -> Value {
    let reference = schema
        .get("$ref")
        .or_else(|| schema.pointer("/allOf/0/$ref"))
        .and_then(Value::as_str);
    if let Some(name) = reference.and_then(|reference| reference.rsplit('/').next()) {
        // Quantities can be numbers, but are kept as strings.
        if name.ends_with(".Quantity") {
            return json!("1Gi");
        }
        let mut made = make(&all[name], all, numbers, depth);
        // Nested objects have `apiVersion` and `kind`.
        let has = |field: &str| all[name]["properties"].get(field).is_some();
        if depth > 0 && has("apiVersion") && has("metadata") {
            made["apiVersion"] = "v1".into();
            made["kind"] = name.rsplit('.').next().unwrap_or_default().into();
            if made.get("metadata").is_none() {
                made["metadata"] = json!({});
            }
        }
        return made;
    }
    let format = schema
        .get("format")
        .and_then(Value::as_str)
        .unwrap_or_default();
    let kind = match schema.get("type") {
        Some(Value::String(kind)) => kind.as_str(),
        Some(Value::Array(kinds)) => kinds
            .iter()
            .filter_map(Value::as_str)
            .find(|kind| *kind != "null")
            .unwrap_or(""),
        _ => "",
    };
    match (kind, format) {
        ("string", "date-time") => json!("2024-01-01T00:00:00Z"),
        ("string", "byte") => json!("AAEC"),
        ("string", _) => json!(["", "a", "b-1", "Always", "10%", "x.y/z"][numbers.below(6)]),
        ("integer", _) => json!(numbers.below(100_000)),
        ("number", _) => json!(1.5),
        ("boolean", _) => json!(numbers.below(2) == 0),
        ("array", _) => (0..numbers.below(3))
            .map(|_| make(&schema["items"], all, numbers, depth + 1))
            .collect(),
        ("object", _) => make_object(schema, all, numbers, depth),
        // An int-or-string, or a value without a type.
        _ => json!(numbers.below(10)),
    }
}

fn make_object(
    schema: &Value,
    all: &Map<String, Value>,
    numbers: &mut Numbers,
    depth: usize,
) -> Value {
    let mut object = Map::new();
    let required = schema
        .get("required")
        .and_then(Value::as_array)
        .cloned()
        .unwrap_or_default();
    for (name, field) in schema
        .get("properties")
        .and_then(Value::as_object)
        .into_iter()
        .flatten()
    {
        if required.contains(&json!(name)) || (depth < DEPTH_MAX && numbers.below(3) == 0) {
            object.insert(name.clone(), make(field, all, numbers, depth + 1));
        }
    }
    if let Some(rest) = schema
        .get("additionalProperties")
        .filter(|rest| rest.is_object())
    {
        for key in ["k", "k/l"].into_iter().take(numbers.below(3)) {
            object.insert(key.to_owned(), make(rest, all, numbers, depth + 1));
        }
    }
    Value::Object(object)
}

/// `Time` and `MicroTime` print fractions differently, which is not tested here.
fn without_fractions(value: &mut Value) {
    match value {
        Value::String(text) if text.starts_with("2024-01-01T00:00:00") => {
            "2024-01-01T00:00:00Z".clone_into(text);
        }
        Value::Array(items) => items.iter_mut().for_each(without_fractions),
        Value::Object(fields) => fields.values_mut().for_each(without_fractions),
        _ => {}
    }
}

/// Protobuf cannot tell some zeros from missing values.
fn without_zeros(value: Value) -> Value {
    let zero = |value: &Value| {
        [
            json!(""),
            json!(0),
            json!(false),
            json!([]),
            json!({}),
            Value::Null,
        ]
        .contains(value)
    };
    match value {
        Value::Object(fields) => {
            let fields = fields
                .into_iter()
                .map(|(name, value)| (name, without_zeros(value)));
            fields.filter(|(_, value)| !zero(value)).collect()
        }
        Value::Array(items) => items.into_iter().map(without_zeros).collect(),
        other => other,
    }
}

fn compare(back: &Value, made: &Value, path: String, differences: &mut Vec<String>) {
    match (back, made) {
        (Value::Object(a), Value::Object(b)) => {
            for key in a.keys().chain(b.keys().filter(|key| !a.contains_key(*key))) {
                let a = a.get(key).unwrap_or(&Value::Null);
                let b = b.get(key).unwrap_or(&Value::Null);
                compare(a, b, format!("{path}.{key}"), differences);
            }
        }
        (Value::Array(a), Value::Array(b)) if a.len() == b.len() => {
            for (i, (a, b)) in a.iter().zip(b).enumerate() {
                compare(a, b, format!("{path}[{i}]"), differences);
            }
        }
        _ if back != made => differences.push(format!("{path}: {made} became {back}")),
        _ => {}
    }
}

fn holds<K: Kind>(seed: u64) {
    let mut definitions = Definitions::new();
    let name = definitions.add::<K::Object>();
    let all = definitions.schemas();
    let name = name.rsplit('/').next().unwrap_or_default();
    let mut made = make(&all[name], &all, &mut Numbers(seed), 0);
    made["apiVersion"] = <K::Object as k8s_openapi::Resource>::API_VERSION.into();
    made["kind"] = <K::Object as k8s_openapi::Resource>::KIND.into();
    if !made["metadata"].is_object() {
        made["metadata"] = json!({});
    }
    let strategy: Box<dyn crate::strategy::Strategy> = Box::new(Typed::<K>::new());
    let decoded = strategy
        .decode(made.clone())
        .unwrap_or_else(|error| panic!("{name}: {error}: {made}"));
    assert_eq!(decoded.strict_errors, StrictErrors::default(), "{name}");
    let mut back = decoded.object.to_value();
    without_fractions(&mut back);
    let text = |field: &str| back[field].as_str().unwrap();
    let place = skep_protobuf::Place::root(text("apiVersion"), text("kind")).unwrap();
    // The types themselves write the zeros of required fields.
    place.prune(&mut made);
    place.prune(&mut back);
    let mut differences = Vec::new();
    compare(&back, &made, String::new(), &mut differences);
    assert_eq!(differences, Vec::<String>::new(), "{name}");

    let mut object = decoded.object;
    let mut encoded: Value = serde_json::from_slice(&object.to_json()).unwrap();
    assert_eq!(encoded["metadata"]["resourceVersion"], "", "{name}");
    let value = object.to_value();
    match value["metadata"].get("resourceVersion") {
        Some(version) => encoded["metadata"]["resourceVersion"] = version.clone(),
        None => drop(
            encoded["metadata"]
                .as_object_mut()
                .unwrap()
                .shift_remove("resourceVersion"),
        ),
    }
    let text = |field: &str| value[field].as_str().unwrap();
    let json = value.to_string();
    let marshaled = skep_protobuf::marshal(text("apiVersion"), text("kind"), json.as_bytes());
    assert_eq!(
        encoded.to_string(),
        String::from_utf8(marshaled.unwrap()).unwrap(),
        "{name}: encoded in the same order"
    );
    // Otherwise an update that changes nothing would be stored.
    let stored = object.to_json();
    let read = strategy.decode_json(&stored).unwrap();
    assert_eq!(read.strict_errors, StrictErrors::default(), "{name}");
    assert_eq!(
        str::from_utf8(&read.object.to_json()),
        str::from_utf8(&stored)
    );
    // Controllers and nodes read it without the registry's leniency.
    skep_codec::from_slice::<K::Object>(&stored).unwrap_or_else(|error| panic!("{name}: {error}"));
    // Embedded objects have no type in protobuf.
    let claims = encoded
        .pointer_mut("/spec/volumeClaimTemplates")
        .and_then(Value::as_array_mut);
    for claim in claims.into_iter().flatten() {
        let claim = claim.as_object_mut().unwrap();
        drop((claim.shift_remove("apiVersion"), claim.shift_remove("kind")));
    }
    let text = |field: &str| encoded[field].as_str().unwrap();
    let message = skep_protobuf::encode(
        text("apiVersion"),
        text("kind"),
        encoded.to_string().as_bytes(),
    );
    let message = message.unwrap().unwrap();
    let mut differences = Vec::new();
    compare(
        &without_zeros(skep_protobuf::decode(&message).unwrap()),
        &without_zeros(encoded),
        String::new(),
        &mut differences,
    );
    assert_eq!(differences, Vec::<String>::new(), "{name} in protobuf");
    strategy.default(&mut *object);
    let once = object.to_value();
    strategy.default(&mut *object);
    assert_eq!(object.to_value(), once, "{name}: defaults are set once");
    let _ = strategy.validate(&*object);
    assert_eq!(
        strategy.row(&*object, jiff::Timestamp::UNIX_EPOCH).len(),
        strategy.columns().len(),
        "{name}"
    );
    if let Some(stored) = strategy.encode_stored(&*object) {
        let seen = strategy.decode_stored(stored.to_value()).unwrap();
        let again = strategy.encode_stored(&*seen).unwrap();
        assert_eq!(
            again.to_value(),
            stored.to_value(),
            "{name}: the stored form is kept"
        );
    }
}

macro_rules! all_hold {
    ($seed:expr; $($kind:ty),* $(,)?) => { $(holds::<$kind>($seed);)* };
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, ..ProptestConfig::default() })]

    #[test]
    fn json_keeps_all_data_and_defaults_are_idempotent(seed in any::<u64>()) {
        all_hold!(seed;
            kinds::ConfigMaps, kinds::EndpointsKind, kinds::Events, kinds::Namespaces, kinds::Nodes,
            kinds::PersistentVolumeClaims, kinds::PersistentVolumes, kinds::Pods, kinds::PodTemplates,
            kinds::ReplicationControllers, kinds::Secrets, kinds::ServiceAccounts, kinds::Services,
            kinds::MutatingAdmissionPolicies, kinds::MutatingAdmissionPolicyBindings,
            kinds::MutatingWebhookConfigurations, kinds::ValidatingAdmissionPolicies,
            kinds::ValidatingAdmissionPolicyBindings, kinds::ValidatingWebhookConfigurations,
            kinds::ControllerRevisions, kinds::DaemonSets, kinds::Deployments, kinds::ReplicaSets, kinds::StatefulSets,
            kinds::CronJobs, kinds::Jobs, kinds::HorizontalPodAutoscalers, Converted<kinds::HorizontalPodAutoscalersV1>,
            kinds::CertificateSigningRequests, kinds::Leases, kinds::EndpointSlices, Converted<kinds::EventsV1>,
            kinds::IngressClasses, kinds::Ingresses, kinds::IpAddresses, kinds::NetworkPolicies, kinds::ServiceCidrs,
            kinds::RuntimeClasses, kinds::PodDisruptionBudgets, kinds::LimitRanges, kinds::ResourceQuotas,
            kinds::PriorityClasses, kinds::StorageClasses, kinds::CsiDrivers, kinds::CsiNodes,
            kinds::CsiStorageCapacities, kinds::VolumeAttachments, kinds::VolumeAttributesClasses, kinds::ApiServices,
            kinds::ComponentStatuses, kinds::FlowSchemas, kinds::PriorityLevelConfigurations, kinds::DeviceClasses,
            kinds::ResourceClaims, kinds::ResourceClaimTemplates, kinds::ResourceSlices, kinds::DeviceTaintRules,
            kinds::ClusterTrustBundles, kinds::PodCertificateRequests, kinds::StorageVersionMigrations,
        );
    }
}
