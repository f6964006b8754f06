//! Pod and node Events, with the kubelet as their source.

use k8s_openapi::api::core::v1::{EventSource, ObjectReference, Pod};
use skep_informer::{EventType, reference};
use tokio_util::sync::CancellationToken;

/// The message of a pod's Event, or of a failure in its status. The rest is cut off.
#[doc(alias = "limit")]
const POD_MESSAGE_BYTES_MAX: usize = 12 << 10;

/// Cuts a message that may quote a pod's spec or output.
pub(crate) fn truncate(message: &mut String) {
    message.truncate(message.floor_char_boundary(POD_MESSAGE_BYTES_MAX));
    message.shrink_to_fit();
}

/// Sends events without blocking.
#[derive(Clone)]
pub(crate) struct Recorder(skep_informer::Recorder);

impl Recorder {
    /// Writes events until `stop`.
    pub(crate) fn spawn(client: kube::Client, node_name: &str, stop: CancellationToken) -> Self {
        let source = EventSource {
            component: Some("kubelet".to_owned()),
            host: Some(node_name.to_owned()),
        };
        Self(skep_informer::Recorder::spawn_as(client, source, stop))
    }

    /// A `Normal` event of a pod, or of one container in it.
    pub(crate) fn normal(
        &self,
        pod: &Pod,
        container: Option<&str>,
        reason: &'static str,
        message: impl Into<String>,
    ) {
        self.of_pod(
            EventType::Normal,
            pod_reference(pod, container),
            reason,
            message.into(),
        );
    }

    /// A `Warning` event of a pod, or of one container in it.
    pub(crate) fn warning(
        &self,
        pod: &Pod,
        container: Option<&str>,
        reason: &'static str,
        message: impl Into<String>,
    ) {
        self.of_pod(
            EventType::Warning,
            pod_reference(pod, container),
            reason,
            message.into(),
        );
    }

    fn of_pod(
        &self,
        kind: EventType,
        pod: ObjectReference,
        reason: &'static str,
        mut message: String,
    ) {
        truncate(&mut message);
        self.0.event(kind, pod, reason, message);
    }

    /// A `Normal` event of the node.
    pub(crate) fn node(&self, name: &str, reason: &'static str, message: impl Into<String>) {
        self.0
            .event(EventType::Normal, node_reference(name), reason, message);
    }

    /// A `Warning` event of the node.
    pub(crate) fn node_warning(
        &self,
        name: &str,
        reason: &'static str,
        message: impl Into<String>,
    ) {
        self.0
            .event(EventType::Warning, node_reference(name), reason, message);
    }
}

fn node_reference(name: &str) -> ObjectReference {
    ObjectReference {
        api_version: Some("v1".to_owned()),
        kind: Some("Node".to_owned()),
        name: Some(name.to_owned()),
        // Upstream's convention. `kubectl describe node` finds events by it.
        uid: Some(name.to_owned()),
        ..ObjectReference::default()
    }
}

fn pod_reference(pod: &Pod, container: Option<&str>) -> ObjectReference {
    let is_init = |name: &str| {
        pod.spec
            .iter()
            .flat_map(|spec| spec.init_containers.iter().flatten())
            .any(|init| init.name == name)
    };
    let field_path = container.map(|name| {
        let mut added = pod
            .spec
            .iter()
            .flat_map(|spec| spec.ephemeral_containers.iter().flatten());
        let list = match added.any(|added| added.name == name) {
            true => "ephemeralContainers",
            false if is_init(name) => "initContainers",
            false => "containers",
        };
        format!("spec.{list}{{{name}}}")
    });
    ObjectReference {
        field_path,
        ..reference(pod)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_cut_between_characters() {
        let start = "x".repeat(POD_MESSAGE_BYTES_MAX - 1);
        for (end, kept) in [("x", "x"), ("xx", "x"), ("é", "")] {
            let mut message = [&start, end].concat();
            truncate(&mut message);
            assert_eq!(message.strip_prefix(&start), Some(kept));
        }
    }
}
