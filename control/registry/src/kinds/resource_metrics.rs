//! `metrics.k8s.io/v1beta1`: resource usage of nodes and pods. Objects are not stored: the API
//! server builds them from the nodes' stats.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as ApiQuantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use k8s_openapi::schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use k8s_openapi::{ClusterResourceScope, Metadata, NamespaceResourceScope, Resource};
use serde::{Deserialize, Serialize};
use skep_kubernetes::Quantity;

use crate::kind::Kind;
use crate::strategy::{Cell, Column};
use crate::table;

const GROUP: &str = "metrics.k8s.io";
const VERSION: &str = "v1beta1";
const API_VERSION: &str = "metrics.k8s.io/v1beta1";

/// Amounts by resource, such as `cpu` in cores and `memory` in bytes.
pub type ResourceUsage = BTreeMap<String, ApiQuantity>;

/// CPU usage in nanocores, and memory usage in bytes.
#[must_use]
pub fn resource_usage(cpu_nanos: u64, memory_bytes: u64) -> ResourceUsage {
    let number = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
    let memory = Quantity::from_value(number(memory_bytes)).in_binary();
    [
        ("cpu", Quantity::from_nanos(number(cpu_nanos)).into()),
        ("memory", ApiQuantity(memory)),
    ]
    .map(|(name, amount)| (name.to_owned(), amount))
    .into()
}

/// The resource usage of a container.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ContainerMetrics {
    /// The container's name.
    pub name: String,
    /// The usage.
    pub usage: ResourceUsage,
}

impl JsonSchema for ContainerMetrics {
    fn schema_name() -> Cow<'static, str> {
        "io.k8s.metrics.pkg.apis.metrics.v1beta1.ContainerMetrics".into()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        json_schema!({
            "description": "Resource usage of a container.",
            "type": "object",
            "properties": {
                "name": {"description": "The container's name.", "type": "string"},
                "usage": usage_schema(generator),
            },
            "required": ["name", "usage"],
        })
    }
}

fn usage_schema(generator: &mut SchemaGenerator) -> Schema {
    json_schema!({
        "description": "Usage by resource. Memory is the working set.",
        "type": "object",
        "additionalProperties": generator.subschema_for::<ApiQuantity>(),
    })
}

/// The schema of a kind, with its kind-specific field.
fn schema(generator: &mut SchemaGenerator, description: &str, own: (&str, Schema)) -> Schema {
    let mut schema = json_schema!({
        "description": description,
        "type": "object",
        "properties": {
            "apiVersion": {"description": "The versioned schema of this object.", "type": "string"},
            "kind": {"description": "The kind of this object.", "type": "string"},
            "metadata": generator.subschema_for::<ObjectMeta>(),
            "timestamp": generator.subschema_for::<Time>(),
            "window": {"description": "The measurement window, which ends at the timestamp.", "type": "string"},
        },
        "required": ["timestamp", "window", own.0],
    });
    if let Some(properties) = schema
        .ensure_object()
        .get_mut("properties")
        .and_then(|it| it.as_object_mut())
    {
        properties.insert(own.0.to_owned(), own.1.to_value());
    }
    schema
}

/// Defines a kind whose objects report usage over a window.
macro_rules! measured {
    ($(#[$about:meta])* $name:ident, $plural:literal, $scope:ty, $description:literal, $field:ident: $type:ty, $schema:expr) => {
        $(#[$about])*
        #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
        #[serde(rename_all = "camelCase", default)]
        pub struct $name {
            api_version: String,
            kind: String,
            /// The name and labels of the node or pod.
            pub metadata: ObjectMeta,
            /// The end of the window.
            pub timestamp: Time,
            window: String,
            /// The usage.
            pub $field: $type,
        }

        impl $name {
            /// The usage during `window`, which ended at `timestamp`.
            #[must_use]
            pub fn new(metadata: ObjectMeta, timestamp: Timestamp, window: Duration, $field: $type) -> Self {
                Self { metadata, timestamp: Time(timestamp), window: in_seconds(window), $field, ..Self::default() }
            }
        }

        impl Default for $name {
            fn default() -> Self {
                Self {
                    api_version: API_VERSION.to_owned(),
                    kind: Self::KIND.to_owned(),
                    metadata: ObjectMeta::default(),
                    timestamp: Time(Timestamp::UNIX_EPOCH),
                    window: in_seconds(Duration::ZERO),
                    $field: Default::default(),
                }
            }
        }

        impl Resource for $name {
            const API_VERSION: &'static str = API_VERSION;
            const GROUP: &'static str = GROUP;
            const KIND: &'static str = stringify!($name);
            const VERSION: &'static str = VERSION;
            const URL_PATH_SEGMENT: &'static str = $plural;
            type Scope = $scope;
        }

        impl Metadata for $name {
            type Ty = ObjectMeta;

            fn metadata(&self) -> &ObjectMeta {
                &self.metadata
            }

            fn metadata_mut(&mut self) -> &mut ObjectMeta {
                &mut self.metadata
            }
        }

        impl JsonSchema for $name {
            fn schema_name() -> Cow<'static, str> {
                concat!("io.k8s.metrics.pkg.apis.metrics.v1beta1.", stringify!($name)).into()
            }

            fn json_schema(generator: &mut SchemaGenerator) -> Schema {
                let own: fn(&mut SchemaGenerator) -> Schema = $schema;
                let own = own(generator);
                schema(generator, $description, (stringify!($field), own))
            }
        }
    };
}

measured! {
    /// The resource usage of a node.
    NodeMetrics, "nodes", ClusterResourceScope, "Resource usage of a node.", usage: ResourceUsage, usage_schema
}

measured! {
    /// The resource usage of a pod's containers.
    PodMetrics, "pods", NamespaceResourceScope, "Resource usage of a pod's containers.",
    containers: Vec<ContainerMetrics>, |generator| json_schema!({
        "description": "Resource usage of each container.",
        "type": "array",
        "items": generator.subschema_for::<ContainerMetrics>(),
        "x-kubernetes-list-type": "atomic",
    })
}

/// Formats a duration below a minute like `metav1.Duration`, such as `15.013s`.
fn in_seconds(duration: Duration) -> String {
    format!("{}s", duration.as_millis() as f64 / 1e3)
}

/// The columns of upstream's metrics-server.
const COLUMNS: &[Column] = &[
    table::NAME,
    table::text("cpu", "CPU usage, in cores."),
    table::text("memory", "Memory usage (working set)."),
    table::text("Window", "Duration of the measurement window."),
];

fn row<'a>(
    metadata: &ObjectMeta,
    usages: impl Iterator<Item = &'a ResourceUsage> + Clone,
    window: &str,
) -> Vec<Cell> {
    let sum = |name: &str| -> Quantity {
        usages
            .clone()
            .filter_map(|usage| Quantity::try_from(usage.get(name)?).ok())
            .sum()
    };
    let cpu = sum("cpu").to_string();
    let memory = sum("memory").in_binary();
    vec![
        table::name(metadata),
        cpu.into(),
        memory.into(),
        window.into(),
    ]
}

pub(crate) struct MeasuredNodes;

impl Kind for MeasuredNodes {
    type Object = NodeMetrics;

    const SINGULAR: Option<&'static str> = Some("");
    const VERBS: &'static [&'static str] = &["get", "list"];
    const COLUMNS: &'static [Column] = COLUMNS;

    fn row(object: &NodeMetrics, _: Timestamp) -> Vec<Cell> {
        row(
            &object.metadata,
            std::iter::once(&object.usage),
            &object.window,
        )
    }
}

pub(crate) struct MeasuredPods;

impl Kind for MeasuredPods {
    type Object = PodMetrics;

    const SINGULAR: Option<&'static str> = Some("");
    const VERBS: &'static [&'static str] = &["get", "list"];
    const COLUMNS: &'static [Column] = COLUMNS;

    fn row(object: &PodMetrics, _: Timestamp) -> Vec<Cell> {
        row(
            &object.metadata,
            object.containers.iter().map(|container| &container.usage),
            &object.window,
        )
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn amounts_are_written_as_upstream_does() {
        let usage = json!(resource_usage(12_345_678, 3 << 20));
        assert_eq!(usage, json!({"cpu": "12345678n", "memory": "3Mi"}));
        assert_eq!(
            json!(resource_usage(2_000_000_000, 1000)),
            json!({"cpu": "2", "memory": "1k"})
        );
        let pod = PodMetrics::new(
            ObjectMeta {
                name: Some("a".to_owned()),
                ..ObjectMeta::default()
            },
            Timestamp::UNIX_EPOCH,
            Duration::from_millis(15_013),
            ["x", "y"]
                .map(|name| ContainerMetrics {
                    name: name.to_owned(),
                    usage: resource_usage(1_000_000, 4096),
                })
                .into(),
        );
        assert_eq!(json!(pod)["window"], "15.013s");
        assert_eq!(
            MeasuredPods::row(&pod, Timestamp::UNIX_EPOCH),
            ["a", "2m", "8Ki", "15.013s"]
        );
    }
}
