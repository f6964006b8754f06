//! PodTopologyLabels (`plugin/pkg/admission/podtopologylabels`, KEP-4742): a pod gets the zone and
//! the region of its node as labels, which the downward API can pass on.

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use skep_registry::{Object, typed_mut};

use super::{Admission, Attributes, Operation};
use crate::response::status::ApiError;

pub(super) const NAME: &str = "PodTopologyLabels";
const LABELS: [&str; 2] = [
    "topology.kubernetes.io/region",
    "topology.kubernetes.io/zone",
];

/// Labels a pod that is created with the name of its node.
pub(super) fn fill(
    admission: &Admission,
    attributes: &Attributes<'_>,
    object: &mut dyn Object,
) -> Result<(), ApiError> {
    if attributes.operation == Operation::Create
        && let Some(Pod {
            metadata,
            spec: Some(spec),
            ..
        }) = typed_mut::<Pod>(object)
        && let Some(node) = &spec.node_name
    {
        admission.copy_topology(node, metadata);
    }
    Ok(())
}

impl Admission {
    /// Copies a node's topology labels to a pod.
    pub(crate) fn copy_topology(&self, node: &str, pod: &mut ObjectMeta) {
        let nodes = self.nodes.as_ref().filter(|_| self.is_enabled(NAME));
        let Some(node) = nodes.and_then(|nodes| self.storage.cache.get(nodes, node)) else {
            return;
        };
        for (key, value) in node
            .selectable
            .labels
            .iter()
            .filter(|(key, _)| LABELS.contains(key))
        {
            pod.labels
                .get_or_insert_default()
                .insert(key.to_owned(), value.to_owned());
        }
    }
}
