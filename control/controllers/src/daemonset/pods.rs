//! The pods of a DaemonSet, and their placement on nodes.

use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::{
    Node, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, Pod, PodSpec, Taint, Toleration,
};
use skep_informer::EventType;
use skep_kubernetes::nodeaffinity::selects_node;
use skep_kubernetes::tolerates;

use crate::history::{REVISION, revision_of};
use crate::objects::ObjectKey;
use crate::pod;

/// The annotation in which `apps/v1` stores the template generation.
const TEMPLATE_GENERATION: &str = "deprecated.daemonset.template.generation";
/// The label of a pod with the generation of its template.
const POD_GENERATION: &str = "pod-template-generation";

/// Whether a node should have a pod of a DaemonSet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Placement {
    /// The node should have a pod.
    Run,
    /// The node gets no new pod, but an existing one may stay.
    Stay,
    /// The node should have no pod.
    Leave,
}

impl Placement {
    /// `spec` comes from [`pod_spec`].
    pub(crate) fn of(spec: &PodSpec, node: &Node) -> Self {
        let is_other = |name: &str| !name.is_empty() && Some(name) != node.metadata.name.as_deref();
        if spec.node_name.as_deref().is_some_and(is_other) || !selects_node(spec, node) {
            return Self::Leave;
        }
        let tolerations = spec.tolerations.as_deref().unwrap_or_default();
        let is_tolerated = |taint: &Taint| {
            tolerations
                .iter()
                .any(|toleration| tolerates(toleration, taint))
        };
        let taints = node
            .spec
            .iter()
            .flat_map(|spec| spec.taints.iter().flatten());
        let mut placement = Self::Run;
        for taint in taints.filter(|taint| !is_tolerated(taint)) {
            match taint.effect.as_str() {
                "NoExecute" => return Self::Leave,
                "NoSchedule" => placement = Self::Stay,
                _ => {}
            }
        }
        placement
    }
}

/// The spec of the template, with the tolerations that all pods of DaemonSets have.
pub(crate) fn pod_spec(daemon_set: &DaemonSet) -> PodSpec {
    let mut spec = daemon_set.spec.template.spec.clone().unwrap_or_default();
    for (condition, effect) in [
        ("not-ready", "NoExecute"),
        ("unreachable", "NoExecute"),
        ("disk-pressure", "NoSchedule"),
        ("memory-pressure", "NoSchedule"),
        ("pid-pressure", "NoSchedule"),
        ("unschedulable", "NoSchedule"),
    ] {
        tolerate(&mut spec, condition, effect);
    }
    if spec.host_network == Some(true) {
        tolerate(&mut spec, "network-unavailable", "NoSchedule");
    }
    spec
}

/// Adds a toleration without `tolerationSeconds`.
fn tolerate(spec: &mut PodSpec, condition: &str, effect: &str) {
    let wanted = Toleration {
        key: Some(format!("node.kubernetes.io/{condition}")),
        operator: Some("Exists".to_owned()),
        effect: Some(effect.to_owned()),
        ..Toleration::default()
    };
    let tolerations = spec.tolerations.get_or_insert_default();
    tolerations.retain(|toleration| {
        Toleration {
            toleration_seconds: None,
            ..toleration.clone()
        } != wanted
    });
    tolerations.push(wanted);
}

/// A new pod for a node. The scheduler binds it, because only that node matches.
pub(crate) fn new_pod(daemon_set: &DaemonSet, spec: &PodSpec, node: &str, revision: &str) -> Pod {
    let mut pod = pod::from_template(daemon_set, &daemon_set.spec.template);
    let labels = pod.metadata.labels.get_or_insert_default();
    labels.insert(REVISION.to_owned(), revision.to_owned());
    if let Some(generation) = template_generation(daemon_set) {
        labels.insert(POD_GENERATION.to_owned(), generation.to_owned());
    }
    let mut spec = spec.clone();
    let name = NodeSelectorRequirement {
        key: "metadata.name".to_owned(),
        operator: "In".to_owned(),
        values: Some(vec![node.to_owned()]),
    };
    let affinity = spec
        .affinity
        .get_or_insert_default()
        .node_affinity
        .get_or_insert_default();
    // The node matches the terms of the template, so this term can take their place.
    affinity.required_during_scheduling_ignored_during_execution = Some(NodeSelector {
        node_selector_terms: vec![NodeSelectorTerm {
            match_fields: Some(vec![name]),
            match_expressions: None,
        }],
    });
    Pod {
        spec: Some(spec),
        ..pod
    }
}

/// A pod's target node: the one it is bound to, or the one in its affinity.
pub(crate) fn target_node(pod: &Pod) -> Option<&str> {
    pod::node_name(pod).or_else(|| {
        let affinity = pod
            .spec
            .as_ref()?
            .affinity
            .as_ref()?
            .node_affinity
            .as_ref()?;
        let required = affinity
            .required_during_scheduling_ignored_during_execution
            .as_ref()?;
        let fields = required
            .node_selector_terms
            .iter()
            .flat_map(|term| term.match_fields.iter().flatten());
        let mut names =
            fields.filter(|field| field.key == "metadata.name" && field.operator == "In");
        names.next()?.values.as_ref()?.first().map(String::as_str)
    })
}

/// The event for a terminated pod that is deleted to be replaced.
pub(crate) fn ended(pod: &Pod) -> Option<(EventType, &'static str, String)> {
    let (kind, reason, found, verb) = match pod::phase(pod) {
        "Failed" => (EventType::Warning, "FailedDaemonPod", "failed", "kill"),
        "Succeeded" => (
            EventType::Normal,
            "SucceededDaemonPod",
            "succeeded",
            "delete",
        ),
        _ => return None,
    };
    let node = target_node(pod).unwrap_or_default();
    let pod = ObjectKey::of(pod);
    Some((
        kind,
        reason,
        format!("Found {found} daemon pod {pod} on node {node}, will try to {verb} it"),
    ))
}

/// Whether a pod has the current template.
pub(crate) fn is_updated(daemon_set: &DaemonSet, pod: &Pod, revision: &str) -> bool {
    let generation = pod
        .metadata
        .labels
        .as_ref()
        .and_then(|labels| labels.get(POD_GENERATION))
        .map(String::as_str);
    revision_of(pod) == revision
        || generation.is_some() && generation == template_generation(daemon_set)
}

fn template_generation(daemon_set: &DaemonSet) -> Option<&str> {
    daemon_set
        .metadata
        .annotations
        .as_ref()?
        .get(TEMPLATE_GENERATION)
        .map(String::as_str)
}
