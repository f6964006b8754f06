//! The volumes of a pod that has no node yet, and what to bind when it gets one.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use skep_kubernetes::nodeaffinity::selector_matches;
use skep_registry::{NO_PROVISIONER, SELECTED_NODE, annotation, bound_to, is_bound_to};

use crate::csi::{CsiDrivers, CsiVolume};

const NODE_CONFLICT: &str = "node(s) didn't match PersistentVolume's node affinity";
const NO_VOLUME: &str = "node(s) didn't find available persistent volumes to bind";
const NO_ROOM: &str = "node(s) did not have enough free storage";
const VOLUME_GONE: &str =
    "node(s) unavailable due to one or more pvc(s) bound to non-existent pv(s)";

/// The volumes of a pod that has no node yet.
#[derive(Clone, Debug, Default)]
pub(crate) struct PodVolumes {
    /// Why the pod cannot run on any node.
    pub(crate) refusal: Option<String>,
    /// The volumes of its bound claims.
    pub(crate) bound: Vec<Arc<PersistentVolume>>,
    /// Whether the volume of a bound claim is gone.
    pub(crate) is_volume_gone: bool,
    /// Claims that are bound when the pod gets its node, the smallest first.
    pub(crate) delayed: Vec<DelayedClaim>,
    /// `NAMESPACE/NAME` of claims that only one pod may use.
    pub(crate) exclusive: Vec<String>,
    /// The pod's CSI volumes.
    pub(crate) csi_volumes: BTreeSet<CsiVolume>,
    /// `None` in tests that need no drivers.
    pub(crate) csi: Option<CsiDrivers>,
}

/// A claim whose class waits for the first consumer.
#[derive(Clone, Debug)]
pub(crate) struct DelayedClaim {
    pub(crate) claim: Arc<PersistentVolumeClaim>,
    pub(crate) class: Arc<StorageClass>,
    /// The volume that already names the claim.
    pub(crate) reserved: Option<Arc<PersistentVolume>>,
    /// Other volumes that fit the claim, the best first.
    pub(crate) available: Vec<Arc<PersistentVolume>>,
}

/// How a claim gets its volume on the pod's node.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Binding {
    /// This volume, which now names the claim.
    Volume(Arc<PersistentVolumeClaim>, Arc<PersistentVolume>),
    /// A new volume. The claim now has the node's name.
    Provision(Arc<PersistentVolumeClaim>),
    /// The binding was decided earlier, e.g. for another pod with the same claim.
    Decided(Arc<PersistentVolumeClaim>),
}

impl Binding {
    pub(crate) fn claim(&self) -> &Arc<PersistentVolumeClaim> {
        match self {
            Self::Volume(claim, _) | Self::Provision(claim) | Self::Decided(claim) => claim,
        }
    }
}

impl PodVolumes {
    /// The bindings to make if the pod gets this node.
    ///
    /// # Errors
    /// The pod's volumes do not fit the node.
    pub(crate) fn bindings(&self, node: &Node) -> Result<Vec<Binding>, Vec<String>> {
        let mut reasons = Vec::new();
        if !self.bound.iter().all(|volume| is_reachable(volume, node)) {
            reasons.push(NODE_CONFLICT.to_owned());
        }
        let mut taken: Vec<&Arc<PersistentVolume>> = Vec::new();
        let bindings: Option<Vec<Binding>> = self
            .delayed
            .iter()
            .map(|delayed| delayed.bind(node, &mut taken))
            .collect();
        let Some(bindings) = bindings else {
            reasons.push(NO_VOLUME.to_owned());
            return Err(reasons);
        };
        if self
            .csi
            .as_ref()
            .is_some_and(|csi| !self.has_room(csi, node, &bindings))
        {
            reasons.push(NO_ROOM.to_owned());
        }
        if self.is_volume_gone {
            reasons.push(VOLUME_GONE.to_owned());
        }
        if reasons.is_empty() {
            Ok(bindings)
        } else {
            Err(reasons)
        }
    }

    /// Whether the drivers have room for the new volumes on the node.
    fn has_room(&self, csi: &CsiDrivers, node: &Node, bindings: &[Binding]) -> bool {
        let mut new = self
            .delayed
            .iter()
            .zip(bindings)
            .filter(|(_, binding)| matches!(binding, Binding::Provision(_)));
        new.all(|(delayed, _)| csi.has_room(&delayed.claim, &delayed.class, node))
    }
}

impl DelayedClaim {
    /// `taken` are the volumes of the pod's other claims.
    fn bind<'a>(
        &'a self,
        node: &Node,
        taken: &mut Vec<&'a Arc<PersistentVolume>>,
    ) -> Option<Binding> {
        let claim = &self.claim;
        let name = node.metadata.name.as_deref().unwrap_or_default();
        if let Some(selected) = annotation(claim.metadata.annotations.as_ref(), SELECTED_NODE) {
            return (selected == name).then(|| Binding::Decided(Arc::clone(claim)));
        }
        if let Some(volume) = &self.reserved {
            let bound = bound_to(volume, claim);
            let binding = if bound == **volume {
                Binding::Decided(Arc::clone(claim))
            } else {
                Binding::Volume(Arc::clone(claim), Arc::new(bound))
            };
            return is_reachable(volume, node).then_some(binding);
        }
        let free =
            |volume: &&Arc<PersistentVolume>| !taken.iter().any(|taken| Arc::ptr_eq(taken, volume));
        let best = self
            .available
            .iter()
            .filter(free)
            .find(|volume| is_reachable(volume, node));
        if let Some(volume) = best {
            taken.push(volume);
            return Some(Binding::Volume(
                Arc::clone(claim),
                Arc::new(bound_to(volume, claim)),
            ));
        }
        if self.class.provisioner == NO_PROVISIONER || !allows(&self.class, node) {
            return None;
        }
        let mut provisioned = claim.as_ref().clone();
        let annotations = provisioned.metadata.annotations.get_or_insert_default();
        annotations.insert(SELECTED_NODE.to_owned(), name.to_owned());
        Some(Binding::Provision(Arc::new(provisioned)))
    }
}

/// Whether a volume can be used on a node.
pub(crate) fn is_reachable(volume: &PersistentVolume, node: &Node) -> bool {
    let affinity = volume
        .spec
        .as_ref()
        .and_then(|spec| spec.node_affinity.as_ref());
    affinity
        .and_then(|affinity| affinity.required.as_ref())
        .is_none_or(|required| selector_matches(required, node))
}

/// Whether the class creates volumes for this node.
fn allows(class: &StorageClass, node: &Node) -> bool {
    let label = |key: &str| {
        node.metadata
            .labels
            .as_ref()
            .and_then(|labels| labels.get(key))
    };
    let terms = class.allowed_topologies.as_deref().unwrap_or_default();
    terms.is_empty()
        || terms.iter().any(|term| {
            let mut expressions = term.match_label_expressions.iter().flatten();
            expressions.all(|expression| {
                label(&expression.key).is_some_and(|value| expression.values.contains(value))
            })
        })
}

/// Whether the claim has a volume or a selected node, and waits for the binding to complete.
pub(crate) fn is_decided<'a>(
    claim: &PersistentVolumeClaim,
    node: &str,
    mut volumes: impl Iterator<Item = &'a Arc<PersistentVolume>>,
) -> bool {
    annotation(claim.metadata.annotations.as_ref(), SELECTED_NODE) == Some(node)
        || volumes.any(|volume| is_bound_to(volume, claim))
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use skep_codec::from_value;
    use skep_registry::available_volumes;

    use super::*;

    fn node(name: &str) -> Node {
        from_value(json!({"metadata": {"name": name, "labels": {"host": name}}})).unwrap()
    }

    fn volume(name: &str, host: &str, size: &str) -> Arc<PersistentVolume> {
        let expressions = json!([{"key": "host", "operator": "In", "values": [host]}]);
        let affinity =
            json!({"required": {"nodeSelectorTerms": [{"matchExpressions": expressions}]}});
        let spec = json!({
            "capacity": {"storage": size},
            "nodeAffinity": affinity,
            "storageClassName": "late",
        });
        let status = json!({"phase": "Available"});
        Arc::new(
            from_value(json!({"metadata": {"name": name}, "spec": spec, "status": status}))
                .unwrap(),
        )
    }

    fn delayed(
        name: &str,
        size: &str,
        provisioner: &str,
        volumes: &[Arc<PersistentVolume>],
    ) -> DelayedClaim {
        let spec =
            json!({"resources": {"requests": {"storage": size}}, "storageClassName": "late"});
        let claim = from_value(
            json!({"metadata": {"name": name, "namespace": "n", "uid": name}, "spec": spec}),
        );
        let claim: Arc<PersistentVolumeClaim> = Arc::new(claim.unwrap());
        let zones = json!([{"matchLabelExpressions": [{"key": "host", "values": ["a", "b"]}]}]);
        let class =
            from_value(json!({"provisioner": provisioner, "allowedTopologies": zones})).unwrap();
        let available = available_volumes(&claim, volumes)
            .into_iter()
            .cloned()
            .collect();
        DelayedClaim {
            claim,
            class: Arc::new(class),
            reserved: None,
            available,
        }
    }

    fn chosen(pod: &PodVolumes, node: &Node) -> Vec<String> {
        let bindings = pod.bindings(node).unwrap();
        let name = |binding: &Binding| match binding {
            Binding::Volume(claim, volume) => {
                assert!(is_bound_to(volume, claim));
                volume.metadata.name.clone().unwrap()
            }
            Binding::Provision(claim) => {
                format!(
                    "new on {}",
                    claim.metadata.annotations.as_ref().unwrap()[SELECTED_NODE]
                )
            }
            Binding::Decided(_) => "decided".to_owned(),
        };
        bindings.iter().map(name).collect()
    }

    #[test]
    fn each_claim_gets_a_volume_of_its_own_on_the_node() {
        let volumes = [
            volume("a1", "a", "1Gi"),
            volume("a2", "a", "2Gi"),
            volume("b1", "b", "9Gi"),
        ];
        let claims = ["one", "two"].map(|name| delayed(name, "1Gi", NO_PROVISIONER, &volumes));
        let mut pod = PodVolumes {
            delayed: claims.to_vec(),
            ..PodVolumes::default()
        };
        assert_eq!(chosen(&pod, &node("a")), ["a1", "a2"]);
        assert_eq!(pod.bindings(&node("b")).unwrap_err(), [NO_VOLUME]);
        pod.bound.push(volume("c1", "c", "1Gi"));
        assert_eq!(pod.bindings(&node("a")).unwrap_err(), [NODE_CONFLICT]);
        assert_eq!(
            pod.bindings(&node("b")).unwrap_err(),
            [NODE_CONFLICT, NO_VOLUME]
        );
    }

    #[test]
    fn a_new_volume_is_made_where_the_class_allows_it() {
        let mut claim = delayed("c", "1Gi", "example.com/x", &[]);
        let pod = |claim: &DelayedClaim| PodVolumes {
            delayed: vec![claim.clone()],
            ..PodVolumes::default()
        };
        assert_eq!(chosen(&pod(&claim), &node("a")), ["new on a"]);
        assert_eq!(pod(&claim).bindings(&node("c")).unwrap_err(), [NO_VOLUME]);
        let Some(Binding::Provision(selected)) = pod(&claim).bindings(&node("a")).unwrap().pop()
        else {
            panic!()
        };
        claim.claim = selected;
        assert_eq!(chosen(&pod(&claim), &node("a")), ["decided"]);
        assert_eq!(pod(&claim).bindings(&node("b")).unwrap_err(), [NO_VOLUME]);
    }
}
