//! Where a pod's connections to Services are translated (ADR 298).

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use k8s_openapi::api::core::v1::{Container, Pod};
use serde::{Deserialize, Serialize};

use crate::UnknownMode;

/// Annotations that sidecar injectors add to a pod: those of Istio, Linkerd, Consul, Kuma and Kong
/// Mesh, NGINX Service Mesh, and AWS App Mesh.
const SIDECAR_ANNOTATIONS: [&str; 8] = [
    "sidecar.istio.io/status",
    "linkerd.io/proxy-version",
    "consul.hashicorp.com/connect-inject-status",
    "consul.hashicorp.com/mesh-inject-status",
    "consul.hashicorp.com/transparent-proxy-status",
    "kuma.io/sidecar-injected",
    "injector.nsm.nginx.com/status",
    "appmesh.k8s.aws/proxyEgressPort",
];
/// Prefixes of the usual runtime handlers of Kata Containers and gVisor.
const GUEST_KERNEL_HANDLERS: [&str; 3] = ["kata", "runsc", "gvisor"];

/// Where a Service's address is replaced by a backend's.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ServiceTranslation {
    /// In the system calls of a socket.
    #[default]
    Socket,
    /// In each packet, after it has left the pod. The pod's network stack sees the Service's
    /// address.
    Packet,
}

impl ServiceTranslation {
    /// The pod annotation that selects a mode.
    pub const ANNOTATION: &str = "network.skep.io/service-translation";

    /// The mode that a pod's annotations ask for; `None` leaves it to the node.
    pub fn of_pod(annotations: &BTreeMap<String, String>) -> Option<Self> {
        let has_sidecar = SIDECAR_ANNOTATIONS
            .iter()
            .filter_map(|key| annotations.get(*key))
            .any(|value| value != "false");
        let chosen = annotations
            .get(Self::ANNOTATION)
            .and_then(|value| value.parse().ok());
        // A sidecar intercepts connections in the pod, and must see the Service's address.
        chosen.or(has_sidecar.then_some(Self::Packet))
    }

    /// The mode that a pod needs although its annotations do not ask for one. Meshes without a CNI
    /// plugin redirect connections to their sidecar in an init container.
    pub fn of_init_containers(pod: &Pod) -> Option<Self> {
        let annotated = pod.metadata.annotations.as_ref().and_then(Self::of_pod);
        let mut containers = pod.spec.as_ref()?.init_containers.iter().flatten();
        (annotated.is_none() && containers.any(has_net_admin)).then_some(Self::Packet)
    }

    /// As [`ServiceTranslation::of_pod`], for a pod of another CNI plugin. Only pods in the mode
    /// `packet` have programs there, so that is also the default of those that may forward packets
    /// or redirect connections (ADR 396).
    pub fn of_foreign_pod(pod: &Pod) -> Option<Self> {
        let spec = pod
            .spec
            .as_ref()
            .filter(|it| it.host_network != Some(true))?;
        let mut containers = spec
            .containers
            .iter()
            .chain(spec.init_containers.iter().flatten());
        let by_annotations = pod.metadata.annotations.as_ref().and_then(Self::of_pod);
        // KubeVirt wires a virtual machine's pod from outside, so that needs no capability.
        let role = pod
            .metadata
            .labels
            .as_ref()
            .and_then(|it| it.get("kubevirt.io"));
        let forwards =
            role.is_some_and(|it| it == "virt-launcher") || containers.any(has_net_admin);
        by_annotations.or(forwards.then_some(Self::Packet))
    }

    /// The mode that a RuntimeClass's handler needs, if any. The sockets of a guest kernel run no
    /// hooks.
    pub fn of_handler(handler: &str) -> Option<Self> {
        GUEST_KERNEL_HANDLERS
            .iter()
            .any(|prefix| handler.starts_with(prefix))
            .then_some(Self::Packet)
    }
}

impl fmt::Display for ServiceTranslation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Socket => "socket",
            Self::Packet => "packet",
        })
    }
}

impl FromStr for ServiceTranslation {
    type Err = UnknownMode;

    fn from_str(text: &str) -> Result<Self, UnknownMode> {
        match text {
            "socket" => Ok(Self::Socket),
            "packet" => Ok(Self::Packet),
            _ => Err(UnknownMode::Translation(text.to_owned())),
        }
    }
}

/// Whether a container can change the routes and the netfilter rules of its pod.
fn has_net_admin(container: &Container) -> bool {
    let Some(context) = &container.security_context else {
        return false;
    };
    let added = context.capabilities.as_ref().and_then(|it| it.add.as_ref());
    // Runtimes accept any case, and some the prefix.
    let grants = |name: &String| {
        let name = name.to_uppercase();
        matches!(name.trim_start_matches("CAP_"), "NET_ADMIN" | "ALL")
    };
    context.privileged == Some(true) || added.into_iter().flatten().any(grants)
}

#[cfg(test)]
mod tests {
    use super::ServiceTranslation::{self, Packet, Socket};

    #[test]
    fn the_annotation_overrides_the_marks_of_a_mesh() {
        let own = ServiceTranslation::ANNOTATION;
        let istio = ("sidecar.istio.io/status", "{}");
        for (annotations, expected) in [
            (vec![("sidecar.istio.io/inject", "false")], None),
            (vec![istio], Some(Packet)),
            (
                vec![("linkerd.io/proxy-version", "edge-26.1.1")],
                Some(Packet),
            ),
            (
                vec![("consul.hashicorp.com/connect-inject-status", "injected")],
                Some(Packet),
            ),
            (vec![("consul.hashicorp.com/connect-inject", "true")], None),
            (vec![("kuma.io/sidecar-injected", "true")], Some(Packet)),
            (vec![("kuma.io/sidecar-injected", "false")], None),
            (vec![(own, "packet")], Some(Packet)),
            (vec![(own, "socket"), istio], Some(Socket)),
            (vec![(own, "yes"), istio], Some(Packet)),
            (vec![(own, "yes")], None),
        ] {
            let annotations = annotations
                .into_iter()
                .map(|(key, value)| (key.to_owned(), value.to_owned()))
                .collect();
            assert_eq!(
                ServiceTranslation::of_pod(&annotations),
                expected,
                "{annotations:?}"
            );
        }
    }

    #[test]
    fn a_virtual_machine_beside_another_plugin_needs_packets() {
        let mut pod = super::Pod {
            spec: Some(k8s_openapi::api::core::v1::PodSpec::default()),
            ..super::Pod::default()
        };
        assert_eq!(ServiceTranslation::of_foreign_pod(&pod), None);
        pod.metadata.labels = Some([("kubevirt.io".into(), "virt-launcher".into())].into());
        assert_eq!(ServiceTranslation::of_foreign_pod(&pod), Some(Packet));
    }

    #[test]
    fn handlers_with_a_guest_kernel_need_packets() {
        let modes = ["kata-qemu", "runsc", "runc", ""].map(ServiceTranslation::of_handler);
        assert_eq!(modes, [Some(Packet), Some(Packet), None, None]);
    }
}
