//! The most important fields of each kind, as a list of terms.

use jiff::Timestamp;
use maud::{Html, html};
use serde_json::Value;
use skep_balancing::SUMMARY_ANNOTATIONS;

use super::{containers, labels, state};
use crate::kind::{Kind, NODES, PODS};
use crate::page::overview::age;
use crate::visit::Visit;

/// Label and JSON pointer.
type Field = (&'static str, &'static str);

/// Fields that are shown as they are, if they are there.
fn fields(plural: &str) -> &'static [Field] {
    match plural {
        "pods" => &[
            ("IP", "/status/podIP"),
            ("Service account", "/spec/serviceAccountName"),
            ("QoS", "/status/qosClass"),
        ],
        "deployments" => &[
            ("Ready", "/status/readyReplicas"),
            ("Wanted", "/spec/replicas"),
            ("Up to date", "/status/updatedReplicas"),
            ("Strategy", "/spec/strategy/type"),
        ],
        "statefulsets" | "replicasets" | "replicationcontrollers" => &[
            ("Ready", "/status/readyReplicas"),
            ("Wanted", "/spec/replicas"),
            ("Service", "/spec/serviceName"),
        ],
        "daemonsets" => &[
            ("Ready", "/status/numberReady"),
            ("Wanted", "/status/desiredNumberScheduled"),
        ],
        "jobs" => &[
            ("Succeeded", "/status/succeeded"),
            ("Wanted", "/spec/completions"),
            ("Active", "/status/active"),
            ("Failed", "/status/failed"),
        ],
        "cronjobs" => &[
            ("Schedule", "/spec/schedule"),
            ("Time zone", "/spec/timeZone"),
            ("Last run", "/status/lastScheduleTime"),
            ("Suspended", "/spec/suspend"),
        ],
        "services" => &[
            ("Type", "/spec/type"),
            ("Cluster IP", "/spec/clusterIP"),
            ("External name", "/spec/externalName"),
            ("Session affinity", "/spec/sessionAffinity"),
        ],
        "persistentvolumeclaims" => &[
            ("Capacity", "/status/capacity/storage"),
            ("Class", "/spec/storageClassName"),
            ("Volume", "/spec/volumeName"),
            ("Mode", "/spec/volumeMode"),
        ],
        "persistentvolumes" => &[
            ("Capacity", "/spec/capacity/storage"),
            ("Class", "/spec/storageClassName"),
            ("Claim", "/spec/claimRef/name"),
            ("Reclaim", "/spec/persistentVolumeReclaimPolicy"),
        ],
        "storageclasses" => &[
            ("Provisioner", "/provisioner"),
            ("Binding", "/volumeBindingMode"),
        ],
        "nodes" => &[
            ("Version", "/status/nodeInfo/kubeletVersion"),
            ("Kernel", "/status/nodeInfo/kernelVersion"),
            ("System", "/status/nodeInfo/osImage"),
            ("Runtime", "/status/nodeInfo/containerRuntimeVersion"),
            ("Pod CIDR", "/spec/podCIDR"),
            ("CPUs", "/status/allocatable/cpu"),
            ("Memory", "/status/allocatable/memory"),
            ("Max pods", "/status/allocatable/pods"),
        ],
        _ => &[],
    }
}

pub(super) fn view(visit: &Visit, kind: &Kind<'_>, namespace: &str, object: &Value) -> Html {
    let metadata = &object["metadata"];
    let now = Timestamp::now();
    let time = |field: &str| metadata[field].as_str().and_then(|time| time.parse().ok());
    let zero = Value::from(0);
    let present = fields(kind.plural).iter().filter_map(|(label, pointer)| {
        // A status leaves out a count of 0.
        let unset = pointer.ends_with("Replicas").then_some(&zero);
        Some((label, plain(object.pointer(pointer).or(unset)?)?))
    });
    let annotations = SUMMARY_ANNOTATIONS
        .iter()
        .filter(|_| kind.plural == "services")
        .filter_map(|(label, key)| Some((label, plain(&metadata["annotations"][key])?)));
    let present = present.chain(annotations);
    html! {
        dl.fields {
            @if kind.plural == PODS.plural { (field("Status", &state(containers::pod_status(object)))) }
            @else if let Some(phase) = object["status"]["phase"].as_str() { (field("Status", &state(phase))) }
            @if let Some(ended) = time("deletionTimestamp") { (field("Terminating for", &age(Some(ended), now))) }
            @for (label, text) in present { (field(label, &html! { (text) })) }
            @if let Some(node) = object["spec"]["nodeName"].as_str() {
                (field("Node", &html! { a href=(visit.link(&NODES.page_path("", node))) { (node) } }))
            }
            @for owner in metadata["ownerReferences"].as_array().into_iter().flatten() {
                (field("Controlled by", &reference(visit, namespace, owner)))
            }
            @if let Some(ports) = object["spec"]["ports"].as_array() {
                (field("Ports", &html! { @for port in ports { span.port { (service_port(port)) } " " } }))
            }
            (field("Age", &age(time("creationTimestamp"), now)))
            @if metadata["labels"].is_object() {
                (field("Labels", &html! { @for label in labels(&metadata["labels"]).split(',') { span.label { (label) } " " } }))
            }
        }
    }
}

fn field(label: &str, content: &Html) -> Html {
    html! { div { dt { (label) } dd { (content) } } }
}

/// A value as text. `None` if it is empty.
fn plain(value: &Value) -> Option<String> {
    match value {
        Value::String(text) if !text.is_empty() => Some(text.clone()),
        Value::Number(number) => Some(number.to_string()),
        Value::Bool(true) => Some("Yes".to_owned()),
        _ => None,
    }
}

/// An owner or another object, with a link if it has a page.
fn reference(visit: &Visit, namespace: &str, reference: &Value) -> Html {
    let text = |field: &str| reference[field].as_str().unwrap_or_default();
    html! {
        (text("kind")) " "
        @match Kind::of_reference(text("kind")) {
            Some(kind) => a href=(visit.link(&kind.page_path(namespace, text("name")))) { (text("name")) },
            None => (text("name")),
        }
    }
}

/// E.g. `80 → http/TCP, node port 30080`.
fn service_port(port: &Value) -> String {
    let target = port["targetPort"]
        .as_str()
        .map_or_else(|| port["targetPort"].to_string(), str::to_owned);
    let mut text = format!(
        "{} → {target}/{}",
        port["port"],
        port["protocol"].as_str().unwrap_or("TCP")
    );
    if let Some(node_port) = port["nodePort"].as_u64() {
        text.push_str(&format!(", node port {node_port}"));
    }
    text
}
