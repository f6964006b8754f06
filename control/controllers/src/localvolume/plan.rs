//! Decides which volumes to create, change and delete. Pure.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{
    CSIPersistentVolumeSource, Node, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm,
    PersistentVolume, PersistentVolumeClaim, PersistentVolumeSpec, TopologySelectorTerm,
    VolumeNodeAffinity,
};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::Deserialize;
use serde_json::{Value, json};
use skep_registry::{SELECTED_NODE, annotation, bound_to, request, volume_name};

use super::LOCAL_VOLUME_DRIVER;
use super::resize::{self, NO_ATTRIBUTES, Step, requested};
use crate::objects::{name, uid};

/// The driver's data must be deleted before the volume.
pub(super) const FINALIZER: &str = "external-provisioner.volume.kubernetes.io/finalizer";
const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
const PROVISIONER: &str = "volume.kubernetes.io/storage-provisioner";

/// The object behind a key.
pub(super) enum Observed {
    /// A claim, with the volume that was provisioned for it.
    Claim {
        claim: Arc<PersistentVolumeClaim>,
        class: Option<Arc<StorageClass>>,
        volume: Option<Arc<PersistentVolume>>,
        /// All nodes, those with the fewest volumes first.
        nodes: Vec<Arc<Node>>,
    },
    Volume {
        volume: Arc<PersistentVolume>,
        has_node: bool,
    },
}

#[derive(Debug, PartialEq)]
pub(super) enum Plan {
    Nothing,
    /// The first of these nodes that has room creates the volume, and then the claim gets it.
    Create {
        nodes: Vec<String>,
        wanted: Value,
    },
    /// The claim asks for something that the driver lacks, such as the copy of a data source.
    Refuse {
        why: &'static str,
    },
    /// A volume populator creates and fills the volume (KEP-1495).
    LeaveToPopulator,
    /// The bound claim has changed.
    Resize(Step),
    /// The node deletes the data, and then the volume is removed.
    Delete {
        node: Option<String>,
    },
}

/// A volume that a node has created.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Created {
    pub(super) handle: String,
    pub(super) attributes: BTreeMap<String, String>,
    pub(super) topology: Vec<BTreeMap<String, String>>,
}

pub(super) fn plan(observed: &Observed) -> Plan {
    match observed {
        Observed::Claim {
            claim,
            volume: Some(volume),
            ..
        } => plan_bound(claim, volume),
        Observed::Claim {
            claim,
            class: Some(class),
            volume: None,
            nodes,
        } => plan_claim(claim, class, nodes),
        Observed::Claim { .. } => Plan::Nothing,
        Observed::Volume { volume, has_node } => plan_volume(volume, *has_node),
    }
}

fn plan_claim(claim: &PersistentVolumeClaim, class: &StorageClass, nodes: &[Arc<Node>]) -> Plan {
    let annotations = claim.metadata.annotations.as_ref();
    let is_ours = annotation(annotations, PROVISIONER) == Some(LOCAL_VOLUME_DRIVER);
    let is_open = volume_name(claim).is_none() && claim.metadata.deletion_timestamp.is_none();
    let nodes = match annotation(annotations, SELECTED_NODE) {
        Some(node) => vec![node.to_owned()],
        None if class.volume_binding_mode.as_deref() == Some("WaitForFirstConsumer") => {
            return Plan::Nothing;
        }
        None => nodes
            .iter()
            .filter(|node| is_allowed(node, class))
            .map(|node| name(node.as_ref()).to_owned())
            .collect(),
    };
    if !is_ours || !is_open {
        return Plan::Nothing;
    }
    let spec = claim.spec.clone().unwrap_or_default();
    let source = spec
        .data_source_ref
        .as_ref()
        .map(|source| source.kind.as_str());
    match source.or(spec.data_source.as_ref().map(|source| source.kind.as_str())) {
        None => {}
        Some("VolumeSnapshot") => {
            return Plan::Refuse {
                why: "CSI driver does not support snapshot restore",
            };
        }
        Some("PersistentVolumeClaim") => {
            return Plan::Refuse {
                why: "CSI driver does not support clone operations",
            };
        }
        Some(_) => return Plan::LeaveToPopulator,
    }
    if spec.selector.is_some() {
        return Plan::Refuse {
            why: "claim Selector is not supported",
        };
    }
    if spec
        .volume_attributes_class_name
        .is_some_and(|class| !class.is_empty())
    {
        return Plan::Refuse { why: NO_ATTRIBUTES };
    }
    let wanted = json!({
        "sizeBytes": request(claim).value(),
        "accessModes": spec.access_modes.unwrap_or_default(),
        "isBlock": spec.volume_mode.as_deref() == Some("Block"),
        "parameters": class.parameters.clone().unwrap_or_default(),
    });
    Plan::Create { nodes, wanted }
}

/// Whether a node runs the driver, is schedulable, and is in the class's topology.
fn is_allowed(node: &Node, class: &StorageClass) -> bool {
    let labels = node.metadata.labels.clone().unwrap_or_default();
    let mut taints = node
        .spec
        .iter()
        .flat_map(|spec| spec.taints.iter().flatten());
    let terms = class.allowed_topologies.as_deref().unwrap_or_default();
    let fits = |term: &TopologySelectorTerm| {
        let mut requirements = term.match_label_expressions.iter().flatten();
        requirements.all(|wanted| {
            labels
                .get(&wanted.key)
                .is_some_and(|value| wanted.values.contains(value))
        })
    };
    labels.contains_key(&topology_key())
        && !taints.any(|taint| taint.effect != "PreferNoSchedule")
        && (terms.is_empty() || terms.iter().any(fits))
}

fn plan_bound(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> Plan {
    let is_bound = is_ours(volume) && volume_name(claim) == Some(name(volume));
    resize::plan(claim, volume)
        .filter(|_| is_bound)
        .map_or(Plan::Nothing, Plan::Resize)
}

/// Volumes of other drivers have names like these, too.
fn is_ours(volume: &PersistentVolume) -> bool {
    annotation(volume.metadata.annotations.as_ref(), PROVISIONED_BY) == Some(LOCAL_VOLUME_DRIVER)
}

fn plan_volume(volume: &PersistentVolume, has_node: bool) -> Plan {
    let phase = volume
        .status
        .as_ref()
        .and_then(|status| status.phase.as_deref());
    let is_deleting = volume.metadata.deletion_timestamp.is_some();
    // Wait until the volume is no longer protected as in use.
    let is_free = phase != Some("Bound");
    let deletes = reclaim_policy(volume) == Some("Delete");
    let has_finalizer = volume
        .metadata
        .finalizers
        .iter()
        .flatten()
        .any(|finalizer| finalizer == FINALIZER);
    if !is_ours(volume)
        || !is_free
        || !(is_deleting && has_finalizer || deletes && phase == Some("Released"))
    {
        return Plan::Nothing;
    }
    // The data of a deleted node is gone with it.
    Plan::Delete {
        node: node_of(volume).filter(|_| deletes && has_node),
    }
}

fn reclaim_policy(volume: &PersistentVolume) -> Option<&str> {
    volume
        .spec
        .as_ref()?
        .persistent_volume_reclaim_policy
        .as_deref()
}

impl Created {
    /// Does not trust the volume name or location that a node reports.
    pub(super) fn confined(self, volume: &str, node: &str) -> Self {
        Self {
            handle: volume.to_owned(),
            topology: vec![[(topology_key(), node.to_owned())].into()],
            ..self
        }
    }
}

/// The key of the label with which the driver names its node.
fn topology_key() -> String {
    format!("{LOCAL_VOLUME_DRIVER}/node")
}

/// The node that has the volume.
pub(super) fn node_of(volume: &PersistentVolume) -> Option<String> {
    let required = volume
        .spec
        .as_ref()?
        .node_affinity
        .as_ref()?
        .required
        .as_ref()?;
    let mut requirements = required
        .node_selector_terms
        .iter()
        .flat_map(|term| term.match_expressions.iter().flatten());
    requirements
        .find(|requirement| requirement.key == topology_key())?
        .values
        .as_ref()?
        .first()
        .cloned()
}

/// The name of the volume for a claim.
pub(super) fn volume_name_for(claim: &PersistentVolumeClaim) -> String {
    format!("pvc-{}", uid(claim))
}

/// The volume for a claim, reserved for it.
pub(super) fn new_volume(
    claim: &PersistentVolumeClaim,
    class: &StorageClass,
    created: Created,
) -> PersistentVolume {
    let terms = created
        .topology
        .into_iter()
        .map(|segments| NodeSelectorTerm {
            match_expressions: Some(
                segments
                    .into_iter()
                    .map(|(key, value)| NodeSelectorRequirement {
                        key,
                        operator: "In".to_owned(),
                        values: Some(vec![value]),
                    })
                    .collect(),
            ),
            match_fields: None,
        });
    let required = Some(NodeSelector {
        node_selector_terms: terms.collect(),
    });
    let wanted = claim.spec.clone().unwrap_or_default();
    let policy = class
        .reclaim_policy
        .clone()
        .unwrap_or_else(|| "Delete".to_owned());
    let volume = PersistentVolume {
        metadata: ObjectMeta {
            name: Some(volume_name_for(claim)),
            annotations: Some([(PROVISIONED_BY.to_owned(), LOCAL_VOLUME_DRIVER.to_owned())].into()),
            finalizers: (policy == "Delete").then(|| vec![FINALIZER.to_owned()]),
            ..ObjectMeta::default()
        },
        spec: Some(PersistentVolumeSpec {
            access_modes: wanted.access_modes,
            capacity: Some([("storage".to_owned(), requested(claim))].into()),
            csi: Some(CSIPersistentVolumeSource {
                driver: LOCAL_VOLUME_DRIVER.to_owned(),
                volume_handle: created.handle,
                volume_attributes: Some(created.attributes)
                    .filter(|attributes| !attributes.is_empty()),
                ..CSIPersistentVolumeSource::default()
            }),
            mount_options: class.mount_options.clone(),
            node_affinity: Some(VolumeNodeAffinity { required }),
            persistent_volume_reclaim_policy: Some(policy),
            storage_class_name: Some(name(class).to_owned()),
            volume_mode: wanted.volume_mode,
            ..PersistentVolumeSpec::default()
        }),
        status: None,
    };
    bound_to(&volume, claim)
}

#[cfg(test)]
mod tests {
    use skep_codec::from_value;

    use super::*;

    fn claim() -> PersistentVolumeClaim {
        let annotations = json!({PROVISIONER: LOCAL_VOLUME_DRIVER, SELECTED_NODE: "a"});
        let spec = json!({
            "accessModes": ["ReadWriteOnce"],
            "resources": {"requests": {"storage": "1Gi"}},
        });
        let meta = json!({"name": "c", "namespace": "n", "uid": "u", "annotations": annotations});
        from_value(json!({"metadata": meta, "spec": spec})).unwrap()
    }

    fn class() -> StorageClass {
        let mode = "WaitForFirstConsumer";
        let class = json!({
            "metadata": {"name": "local"},
            "provisioner": LOCAL_VOLUME_DRIVER,
            "volumeBindingMode": mode,
        });
        from_value(class).unwrap()
    }

    fn volume() -> PersistentVolume {
        let topology = vec![[(topology_key(), "a".to_owned())].into()];
        new_volume(
            &claim(),
            &class(),
            Created {
                handle: "h".to_owned(),
                attributes: BTreeMap::new(),
                topology,
            },
        )
    }

    #[test]
    fn the_selected_node_creates_a_volume_once() {
        let planned = |claim: PersistentVolumeClaim, volume: Option<PersistentVolume>| {
            plan(&Observed::Claim {
                claim: Arc::new(claim),
                class: Some(Arc::new(class())),
                volume: volume.map(Arc::new),
                nodes: Vec::new(),
            })
        };
        let Plan::Create { nodes, wanted } = planned(claim(), None) else {
            panic!()
        };
        assert_eq!(
            (nodes, &wanted["sizeBytes"]),
            (vec!["a".to_owned()], &json!(1 << 30))
        );
        assert_eq!(planned(claim(), Some(volume())), Plan::Nothing);
        let with = |field: &str, value: Value| {
            let mut claim = serde_json::to_value(claim()).unwrap();
            claim["spec"][field] = value;
            planned(from_value(claim).unwrap(), None)
        };
        for (field, value) in [
            (
                "dataSourceRef",
                json!({"kind": "VolumeSnapshot", "name": "s"}),
            ),
            (
                "dataSource",
                json!({"kind": "PersistentVolumeClaim", "name": "s"}),
            ),
            ("selector", json!({})),
            ("volumeAttributesClassName", json!("fast")),
        ] {
            assert!(matches!(with(field, value), Plan::Refuse { .. }), "{field}");
        }
        assert_eq!(
            with("dataSourceRef", json!({"kind": "Hello", "name": "s"})),
            Plan::LeaveToPopulator
        );
        let mut other = claim();
        other
            .metadata
            .annotations
            .as_mut()
            .unwrap()
            .remove(SELECTED_NODE);
        assert_eq!(planned(other, None), Plan::Nothing);
        assert_eq!(node_of(&volume()).as_deref(), Some("a"));
    }

    #[test]
    fn a_class_can_create_volumes_before_there_are_pods() {
        let node = |name: &str, zone: &str, taints: Value| -> Arc<Node> {
            let labels = json!({topology_key(): name, "zone": zone});
            let node =
                json!({"metadata": {"name": name, "labels": labels}, "spec": {"taints": taints}});
            Arc::new(from_value(node).unwrap())
        };
        let nodes = vec![
            node("other", "2", json!([])),
            node("down", "1", json!([{"key": "k", "effect": "NoSchedule"}])),
            node("b", "1", json!([])),
            node("a", "1", json!([])),
        ];
        let mut class = class();
        class.volume_binding_mode = Some("Immediate".to_owned());
        let expressions = json!([{"key": "zone", "values": ["0", "1"]}]);
        class.allowed_topologies =
            from_value(json!([{"matchLabelExpressions": expressions}])).unwrap();
        let mut claim = claim();
        claim
            .metadata
            .annotations
            .as_mut()
            .unwrap()
            .remove(SELECTED_NODE);
        let Plan::Create { nodes, .. } = plan_claim(&claim, &class, &nodes) else {
            panic!()
        };
        assert_eq!(nodes, ["b", "a"]);
    }

    #[test]
    fn a_larger_request_expands_the_volume() {
        let mut claim = claim();
        let spec = claim.spec.as_mut().unwrap();
        spec.volume_name = volume().metadata.name;
        spec.resources = from_value(json!({"requests": {"storage": "2Gi"}})).unwrap();
        let planned = |claim: &PersistentVolumeClaim, volume: PersistentVolume| {
            let claim = Arc::new(claim.clone());
            let volume = Some(Arc::new(volume));
            plan(&Observed::Claim {
                claim,
                class: None,
                volume,
                nodes: Vec::new(),
            })
        };
        assert_eq!(planned(&claim, volume()), Plan::Nothing, "not bound yet");
        claim.status = from_value(json!({"capacity": {"storage": "1Gi"}})).unwrap();
        let mut other = volume();
        other.metadata.annotations =
            from_value(json!({PROVISIONED_BY: "other.example.com"})).unwrap();
        assert_eq!(planned(&claim, other), Plan::Nothing, "another driver's");
        assert_eq!(
            planned(&claim, volume()),
            Plan::Resize(Step::Begin(requested(&claim)))
        );
    }

    #[test]
    fn data_is_deleted_only_if_nobody_wants_it() {
        let planned = |phase: &str, policy: &str, is_deleting: bool, has_node: bool| {
            let mut volume = volume();
            volume.status.get_or_insert_default().phase = Some(phase.to_owned());
            volume
                .spec
                .as_mut()
                .unwrap()
                .persistent_volume_reclaim_policy = Some(policy.to_owned());
            volume.metadata.deletion_timestamp =
                from_value(json!(is_deleting.then_some("2026-01-01T00:00:00Z"))).unwrap();
            plan(&Observed::Volume {
                volume: Arc::new(volume),
                has_node,
            })
        };
        let deletes = Plan::Delete {
            node: Some("a".to_owned()),
        };
        assert_eq!(planned("Released", "Delete", false, true), deletes);
        assert_eq!(planned("Available", "Delete", true, true), deletes);
        assert_eq!(
            planned("Released", "Delete", false, false),
            Plan::Delete { node: None }
        );
        assert_eq!(
            planned("Released", "Retain", true, true),
            Plan::Delete { node: None }
        );
        for (phase, policy, is_deleting) in [
            ("Bound", "Delete", true),
            ("Available", "Delete", false),
            ("Released", "Retain", false),
        ] {
            assert_eq!(
                planned(phase, policy, is_deleting, true),
                Plan::Nothing,
                "{phase} {policy}"
            );
        }
    }
}
