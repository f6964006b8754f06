//! The fields of the numerous kinds that the checks read. The decoder skips all others.

use std::collections::BTreeMap;
use std::fmt;

use k8s_openapi::api::core::v1::{ContainerPort, Probe, ServicePort, ServiceSpec, ServiceStatus};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde::{Deserialize, Deserializer};

use crate::Kind;

pub(crate) type Labels = BTreeMap<String, String>;

/// A time in RFC 3339, which is parsed only if it is needed.
pub(crate) type Time = Option<String>;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Meta {
    pub(crate) namespace: String,
    pub(crate) name: String,
    pub(crate) labels: Labels,
    pub(crate) creation_timestamp: Time,
    pub(crate) deletion_timestamp: Time,
    /// Only those for load balancing.
    #[serde(deserialize_with = "balancing_annotations")]
    pub(crate) annotations: Labels,
    pub(crate) owner_references: Vec<Owner>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Owner {
    pub(crate) name: String,
    pub(crate) controller: bool,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Named {
    pub(crate) metadata: Meta,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Service {
    pub(crate) metadata: Meta,
    pub(crate) spec: ServiceSpec,
    pub(crate) status: ServiceStatus,
}

/// A pod, or the template of a workload under the workload's name.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Pod {
    pub(crate) metadata: Meta,
    pub(crate) spec: PodSpec,
    pub(crate) status: Status,
    #[serde(skip)]
    pub(crate) template: Option<Template>,
}

pub(crate) struct Template {
    pub(crate) kind: Kind,
    /// Whether it is normal for the workload to have no pods.
    pub(crate) is_idle: bool,
    /// The headless Service of a StatefulSet; otherwise empty.
    pub(crate) service_name: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PodSpec {
    pub(crate) containers: Vec<Container>,
    pub(crate) init_containers: Vec<Container>,
    pub(crate) host_network: bool,
    pub(crate) node_name: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Container {
    pub(crate) name: String,
    pub(crate) ports: Vec<ContainerPort>,
    pub(crate) readiness_probe: Option<Box<Probe>>,
    pub(crate) startup_probe: Option<Box<Probe>>,
    restart_policy: String,
}

/// The status of a pod or a workload.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Status {
    pub(crate) phase: String,
    pub(crate) conditions: Vec<Condition>,
    pub(crate) container_statuses: Vec<ContainerStatus>,
    pub(crate) init_container_statuses: Vec<ContainerStatus>,
    #[serde(rename = "podIPs")]
    pub(crate) addresses: Vec<Address>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Address {
    pub(crate) ip: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Condition {
    r#type: String,
    pub(crate) status: String,
    pub(crate) message: String,
    pub(crate) last_transition_time: Time,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ContainerStatus {
    pub(crate) name: String,
    pub(crate) ready: bool,
    pub(crate) started: Option<bool>,
    pub(crate) restart_count: i64,
    pub(crate) state: States,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct States {
    pub(crate) waiting: Option<State>,
    pub(crate) running: Option<State>,
    pub(crate) terminated: Option<State>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct State {
    pub(crate) reason: String,
    pub(crate) message: String,
    pub(crate) started_at: Time,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Workload {
    metadata: Meta,
    spec: WorkloadSpec,
    status: Status,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct WorkloadSpec {
    replicas: Option<i64>,
    service_name: String,
    template: Pod,
    job_template: Option<Box<Workload>>,
}

impl Workload {
    pub(crate) fn into_template(self, kind: Kind) -> Pod {
        let template = Some(Template {
            kind,
            is_idle: self.spec.replicas.unwrap_or(0) == 0,
            service_name: self.spec.service_name,
        });
        let Pod { metadata, spec, .. } = self
            .spec
            .job_template
            .map_or(self.spec.template, |job| job.spec.template);
        Pod {
            metadata: Meta {
                labels: metadata.labels,
                ..self.metadata
            },
            spec,
            status: self.status,
            template,
        }
    }
}

impl Service {
    /// The value of one of Skep's annotations for load balancing.
    pub(crate) fn annotation(&self, key: &str) -> Option<&str> {
        self.metadata.annotations.get(key).map(String::as_str)
    }

    pub(crate) fn ports(&self) -> &[ServicePort] {
        self.spec.ports.as_deref().unwrap_or_default()
    }

    pub(crate) fn is_headless(&self) -> bool {
        self.spec.cluster_ip.as_deref() == Some("None")
    }

    pub(crate) fn is_dns(&self) -> bool {
        self.metadata.namespace == "kube-system" && self.metadata.name == "kube-dns"
    }
}

impl Pod {
    pub(crate) fn condition(&self, name: &str) -> Option<&Condition> {
        self.status
            .conditions
            .iter()
            .find(|condition| condition.r#type == name)
    }

    /// Whether it is a real pod that has not finished and is not being deleted.
    pub(crate) fn is_active(&self) -> bool {
        self.template.is_none()
            && self.metadata.deletion_timestamp.is_none()
            && !matches!(self.status.phase.as_str(), "Succeeded" | "Failed")
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.condition("Ready")
            .is_some_and(|condition| condition.status == "True")
    }

    /// The containers that keep running, including sidecars.
    pub(crate) fn containers(&self) -> impl Iterator<Item = &Container> {
        self.spec.containers.iter().chain(
            self.spec
                .init_containers
                .iter()
                .filter(|it| it.restart_policy == "Always"),
        )
    }

    pub(crate) fn ports(&self) -> impl Iterator<Item = &ContainerPort> {
        self.containers().flat_map(|container| &container.ports)
    }

    pub(crate) fn port_named(&self, name: &str, of_protocol: &str) -> Option<i32> {
        let found = self
            .ports()
            .find(|it| it.name.as_deref() == Some(name) && protocol(&it.protocol) == of_protocol);
        found.map(|port| port.container_port)
    }

    /// The port of this pod that a Service's port leads to.
    pub(crate) fn target(&self, port: &ServicePort) -> Option<i32> {
        match &port.target_port {
            Some(IntOrString::String(name)) => self.port_named(name, protocol(&port.protocol)),
            Some(IntOrString::Int(number)) => Some(*number),
            None => Some(port.port),
        }
    }

    /// The cost of searching its containers, ports and conditions once.
    pub(crate) fn cost(&self) -> usize {
        let containers = self
            .spec
            .containers
            .iter()
            .chain(&self.spec.init_containers);
        1 + self.status.conditions.len()
            + containers
                .map(|container| 1 + container.ports.len())
                .sum::<usize>()
    }
}

impl fmt::Display for Pod {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.template {
            Some(template) => write!(f, "{:?} {}", template.kind, self.metadata.name),
            None => write!(f, "pod {}", self.metadata.name),
        }
    }
}

fn balancing_annotations<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Labels, D::Error> {
    let all = Option::<Labels>::deserialize(deserializer)?
        .into_iter()
        .flatten();
    Ok(all
        .filter(|(key, _)| key.starts_with(skep_balancing::PREFIX))
        .collect())
}

pub(crate) fn protocol(field: &Option<String>) -> &str {
    field.as_deref().unwrap_or("TCP")
}

/// `8080/TCP (http)`.
pub(crate) fn port_text(port: &ContainerPort) -> String {
    let name = port
        .name
        .as_ref()
        .map(|name| format!(" ({name})"))
        .unwrap_or_default();
    format!("{}/{}{name}", port.container_port, protocol(&port.protocol))
}
