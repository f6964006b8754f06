//! Decides what belongs to a namespace.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};

use jiff::Timestamp;
use tonic::Status;

use crate::InspectService;

/// Replaces a name that the user may not know.
pub(super) const HIDDEN: &str = "(hidden)";

/// A namespace, and its pods on this node.
#[derive(Clone)]
pub(super) struct Scope {
    pub(super) namespace: String,
    /// By address, as this node assigned it: a pod's status could claim that of another.
    pub(super) pods: HashMap<IpAddr, LocalPod>,
}

#[derive(Clone)]
pub(super) struct LocalPod {
    /// `namespace/name`.
    pub(super) name: String,
    /// The creation of its network namespace. Earlier flows are those of another pod.
    pub(super) since: Timestamp,
}

impl Scope {
    pub(super) async fn observe(service: &InspectService, namespace: &str) -> Result<Self, Status> {
        let mut pods = HashMap::new();
        let attachments = service.attachments().await?.into_iter();
        for pod in attachments.filter(|pod| pod.pod_namespace == namespace) {
            let created = pod.netns.metadata().and_then(|file| file.modified()).ok();
            // Without a creation time, the pod's flows cannot be told from those of a predecessor.
            let Some(since) = created.and_then(|time| Timestamp::try_from(time).ok()) else {
                continue;
            };
            let local = LocalPod {
                name: format!("{namespace}/{}", pod.pod_name),
                since,
            };
            pods.extend(
                pod.addresses
                    .into_iter()
                    .map(|address| (address, local.clone())),
            );
        }

        Ok(Self {
            namespace: namespace.to_owned(),
            pods,
        })
    }

    /// Whether `NAMESPACE/NAME` is in the namespace.
    pub(super) fn owns(&self, name: &str) -> bool {
        name.split_once('/')
            .is_some_and(|(namespace, _)| namespace == self.namespace)
    }

    /// The name if it is in the namespace, or else an empty one.
    pub(super) fn own(&self, name: String) -> String {
        if self.owns(&name) {
            name
        } else {
            String::new()
        }
    }

    /// The namespace's local pod at `ADDRESS[:PORT]`.
    pub(super) fn pod_at(&self, end: &str) -> Option<&LocalPod> {
        self.pods.get(&address(end)?)
    }

    /// Whether `NAMESPACE/NAME` is one of the namespace's local pods.
    pub(super) fn has_pod(&self, name: &str) -> bool {
        self.pods.values().any(|pod| pod.name == name)
    }

    /// Refuses a name of another namespace before any lookup, so that the error does not depend on
    /// its existence.
    pub(super) fn check(&self, target: &str) -> Result<(), Status> {
        if target.is_empty() || self.owns(target) || address(target).is_some() {
            return Ok(());
        }
        let namespace = &self.namespace;
        Err(Status::invalid_argument(format!(
            "expected {namespace}/NAME or an address: other namespaces require the permission to get nodes/proxy"
        )))
    }

    /// The namespace `a`, whose pod `a/web` has had 10.42.0.5 since 1,000 s after the epoch.
    #[cfg(test)]
    pub(super) fn example() -> Self {
        let pod = LocalPod {
            name: "a/web".to_owned(),
            since: Timestamp::constant(1_000, 0),
        };
        Self {
            namespace: "a".to_owned(),
            pods: [([10, 42, 0, 5].into(), pod)].into(),
        }
    }
}

/// The address in `ADDRESS[:PORT]`.
pub(super) fn address(end: &str) -> Option<IpAddr> {
    end.parse()
        .ok()
        .or_else(|| end.parse::<SocketAddr>().ok().map(|end| end.ip()))
}
