//! The host ports of the node's pods. The scheduler avoids conflicts, but a pod can bypass it.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{ContainerPort, Pod};
use parking_lot::Mutex;

/// The host ports reserved by each pod.
#[derive(Default)]
pub(crate) struct HostPorts {
    /// Keyed by pod UID.
    pods: Mutex<BTreeMap<String, Vec<HostPort>>>,
}

#[derive(Debug, Clone, PartialEq)]
struct HostPort {
    /// `None` for all addresses.
    ip: Option<String>,
    protocol: String,
    port: i32,
}

impl HostPorts {
    /// Reserves a pod's ports. Returns false if another pod has one of them; a pod that `runs` gets
    /// them anyway.
    pub(crate) fn reserve(&self, pod: &Pod, runs: bool) -> bool {
        let uid = pod.metadata.uid.clone().unwrap_or_default();
        let wanted = ports_of(pod);
        let mut pods = self.pods.lock();
        if wanted.is_empty() || pods.contains_key(&uid) {
            return true;
        }
        let is_taken = |port: &HostPort| pods.values().flatten().any(|it| it.conflicts(port));
        if !runs && wanted.iter().any(is_taken) {
            return false;
        }
        pods.insert(uid, wanted);
        true
    }

    /// Frees the ports of a pod.
    pub(crate) fn release(&self, uid: &str) {
        self.pods.lock().remove(uid);
    }
}

impl HostPort {
    fn conflicts(&self, other: &Self) -> bool {
        let same_ip = self.ip.is_none() || other.ip.is_none() || self.ip == other.ip;
        same_ip && self.port == other.port && self.protocol == other.protocol
    }
}

fn ports_of(pod: &Pod) -> Vec<HostPort> {
    let spec = pod.spec.iter();
    let sidecars = spec
        .clone()
        .flat_map(|spec| spec.init_containers.iter().flatten());
    let sidecars =
        sidecars.filter(|container| container.restart_policy.as_deref() == Some("Always"));
    let containers = spec.flat_map(|spec| &spec.containers).chain(sidecars);
    let host_port = |port: &ContainerPort| {
        Some(HostPort {
            ip: port
                .host_ip
                .clone()
                .filter(|ip| !matches!(ip.as_str(), "" | "0.0.0.0" | "::")),
            protocol: port.protocol.clone().unwrap_or_else(|| "TCP".to_owned()),
            port: port.host_port.filter(|port| *port > 0)?,
        })
    };
    containers
        .flat_map(|container| container.ports.iter().flatten())
        .filter_map(host_port)
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use skep_codec::from_value;

    use super::*;

    fn pod(uid: &str, port: &Value) -> Pod {
        from_value(json!({
            "metadata": {"uid": uid},
            "spec": {"containers": [{"name": "c", "ports": [port]}]},
        }))
        .unwrap()
    }

    #[test]
    fn a_port_belongs_to_the_first_pod_until_it_ends() {
        let ports = HostPorts::default();
        let web = json!({"containerPort": 80, "hostPort": 80});
        let other = json!({"containerPort": 80});
        assert!(ports.reserve(&pod("a", &web), false) && ports.reserve(&pod("a", &web), false));
        assert!(!ports.reserve(&pod("b", &web), false));
        assert!(!ports.reserve(
            &pod(
                "b",
                &json!({"containerPort": 1, "hostPort": 80, "hostIP": "10.0.0.1"})
            ),
            false
        ));
        assert!(ports.reserve(&pod("c", &other), false));
        assert!(ports.reserve(
            &pod(
                "d",
                &json!({"containerPort": 80, "hostPort": 80, "protocol": "UDP"})
            ),
            false
        ));
        ports.release("a");
        assert!(ports.reserve(&pod("b", &web), false));
        assert!(ports.reserve(&pod("e", &web), true), "it runs already");
    }
}
