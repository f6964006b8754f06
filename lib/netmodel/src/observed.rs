//! The connections that a node has seen, as it reports them for previews and suggestions.

use std::collections::BTreeMap;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::{Container, ContainerPort, Pod, PodIP, PodSpec, PodStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::{Deserialize, Serialize};

/// A node's open and recent connections.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Observed {
    /// One for all connections from an address to a port.
    pub connections: Vec<Connection>,
    /// Whether connections may be missing, because there were too many.
    pub is_partial: bool,
}

/// Connections from an address to a port, after a Service's translation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Connection {
    /// The end that opened them.
    pub source: (Owner, IpAddr),
    /// The other end.
    pub destination: (Owner, IpAddr),
    /// The destination's port.
    pub port: u16,
    /// `TCP`, `UDP` or `SCTP`.
    pub protocol: String,
    /// Seconds since the last one. `None` if a TCP connection is still open.
    pub age_s: Option<u32>,
    /// The name that the source has resolved, if a policy has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub domain: Option<String>,
}

/// The owner of an address, as the reporting node sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Owner {
    /// A pod of any node.
    Pod,
    /// The node's DNS server.
    Dns,
    /// The node itself, or a frontend that it serves.
    Node,
    /// Another node, or a host outside the cluster.
    Other,
}

/// The DNS server as a pod, for network policy. Policies allow DNS by these labels, which
/// upstream's DNS pods have.
pub fn dns_server_pod(addresses: &[IpAddr]) -> Option<Pod> {
    let first = addresses.first()?;
    let pod_ips = addresses
        .iter()
        .map(|address| PodIP {
            ip: address.to_string(),
        })
        .collect();
    Some(Pod {
        metadata: ObjectMeta {
            namespace: Some("kube-system".to_owned()),
            name: Some("kube-dns".to_owned()),
            labels: Some(BTreeMap::from([(
                "k8s-app".to_owned(),
                "kube-dns".to_owned(),
            )])),
            ..ObjectMeta::default()
        },
        spec: Some(PodSpec {
            containers: vec![Container {
                ports: Some(vec![port("dns", "UDP"), port("dns-tcp", "TCP")]),
                ..Container::default()
            }],
            ..PodSpec::default()
        }),
        status: Some(PodStatus {
            pod_ip: Some(first.to_string()),
            pod_ips: Some(pod_ips),
            ..PodStatus::default()
        }),
    })
}

fn port(name: &str, protocol: &str) -> ContainerPort {
    ContainerPort {
        name: Some(name.to_owned()),
        protocol: Some(protocol.to_owned()),
        container_port: 53,
        ..ContainerPort::default()
    }
}
