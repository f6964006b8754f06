//! The ports at which the scheduler and the controllers serve metrics, and the Services by which
//! Prometheus finds them. On the API server's port, every job would get the API's metrics, and
//! kube-prometheus' availability rules would be wrong.

use serde_json::{Value, json};
use skep_telemetry::Component;

/// The namespace of the Services.
pub(crate) const NAMESPACE: &str = "kube-system";

/// The port name that kube-prometheus' ServiceMonitors select.
pub(crate) const PORT_NAME: &str = "https-metrics";

/// The HTTPS port of an upstream binary whose work this process does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ComponentPort {
    /// The upstream binary.
    pub name: &'static str,
    /// Its default `--secure-port`.
    pub port: u16,
    pub(crate) component: Component,
    /// Differs from `name`, which users give to Services that select upstream's pods.
    pub(crate) service: &'static str,
}

impl ComponentPort {
    /// The ports of the scheduler and the controller manager.
    pub const ALL: [Self; 2] = [
        Self {
            name: "kube-scheduler",
            port: 10259,
            component: Component::Scheduler,
            service: "skep-scheduler",
        },
        Self {
            name: "kube-controller-manager",
            port: 10257,
            component: Component::ControllerManager,
            service: "skep-controller-manager",
        },
    ];

    /// A headless Service without a selector. The servers add themselves as its endpoints.
    pub(crate) fn manifest(&self) -> Value {
        json!({
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": {
                "name": self.service,
                "namespace": NAMESPACE,
                "labels": {"app.kubernetes.io/name": self.name},
            },
            "spec": {
                "clusterIP": "None",
                "ports": [{
                    "name": PORT_NAME,
                    "port": self.port,
                    "protocol": "TCP",
                    "targetPort": self.port,
                }],
            },
        })
    }
}

/// The component to which an in-process client belongs.
pub(crate) fn of_user(user: &str) -> Component {
    match user {
        "system:kube-scheduler" => Component::Scheduler,
        "system:kube-controller-manager" | "system:skep-controller-manager" => {
            Component::ControllerManager
        }
        _ if user.starts_with("system:node:") => Component::Node,
        _ => Component::ApiServer,
    }
}
