//! Reduces objects to the values of entries, and restores objects with those fields.
//!
//! A field that a node's model, DNS server, ingress proxy or service links read must be kept here.
//!
//! Stored objects may predate a check at admission, so fields are bounded here too. Labels, ports
//! and the rules of policies are never cut, which could allow more. The size of an object bounds
//! them, and nodes count them before use.

pub(crate) mod slice;

use std::collections::BTreeMap;
use std::net::IpAddr;

use bytes::Bytes;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{
    Container, ContainerPort, LoadBalancerIngress, LoadBalancerStatus, Namespace, Node,
    NodeAddress, NodeCondition, NodeSpec, NodeStatus, Pod, PodIP, PodSpec, PodStatus, Service,
    ServicePort, ServiceSpec, ServiceStatus,
};

use k8s_openapi::api::networking::v1::NetworkPolicy;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use kube::{Resource, ResourceExt as _};
use prost::Message as _;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use skep_netmodel::{
    AUDIT, ClusterNetworkPolicy, HAS_POLICIES, ON_OTHER_NODE, ObjectName, RUNS_CLIENTS,
    SNAT_ADDRESSES, WIREGUARD_KEYS, WIREGUARD_POD_RANGES, WIREGUARD_ROTATE, runs_clients,
};

use crate::entry::{Key, hash};
use crate::v1::{self, Entry, Kind};

const HEADLESS: &str = "service.kubernetes.io/headless";
const PROXY_NAME: &str = "service.kubernetes.io/service-proxy-name";
/// The prefix of the annotations of a Service that nodes read.
const SERVICE_ANNOTATIONS: &str = "service.skep.io/";
pub(crate) const INTERNAL_IP: &str = "InternalIP";
/// The bytes of a name or an annotation that nodes get. No valid one that they read is longer.
#[doc(alias = "limit")]
const TEXT_LEN_MAX: usize = 256;
/// The items that nodes get of a short list: a Node's or a pod's addresses, pod CIDRs, an
/// endpoint's hints, and a Service's annotations. Further ones are ignored.
#[doc(alias = "limit")]
pub(crate) const LIST_LEN_MAX: usize = 32;
/// The addresses in a Node's status that a `nodes` peer matches. Further ones are ignored, so that
/// no node can make a policy exceed its limits.
#[doc(alias = "limit")]
pub const PEER_ADDRESSES_MAX: usize = 16;

/// A kind of object that nodes read as its API type. For slices, see [`crate::slice_entry`].
pub trait Streamed: Resource<DynamicType = ()> + Default + Send + Sync + 'static {
    /// The kind of its entries.
    const STREAM_KIND: Kind;

    /// The value of the object's entry. `None` if the network does not depend on the object.
    fn value(&self) -> Option<Bytes>;

    /// An object with the fields in `value`, as the node with the name `node` sees it. `None` if
    /// the value is malformed.
    fn from_value(value: &[u8], node: &str) -> Option<Self>;

    /// The object's entry, with its resource version as revision.
    fn entry(&self) -> Entry {
        entry_of(Self::STREAM_KIND, self.meta(), self.value())
    }

    /// The object of an entry. For a deletion, it has only a name. Its UID is made of its key.
    fn from_entry(entry: &Entry, node: &str) -> Option<Self> {
        let mut object = entry
            .value
            .as_ref()
            .map_or_else(|| Some(Self::default()), |it| Self::from_value(it, node))?;
        restore_identity(object.meta_mut(), entry);
        Some(object)
    }
}

fn entry_of(kind: Kind, meta: &ObjectMeta, value: Option<Bytes>) -> Entry {
    let version = meta.resource_version.as_deref();
    let revision = version.and_then(|text| text.parse().ok()).unwrap_or(0);
    Key::new(kind, ObjectName::of(meta)).entry(value, revision)
}

fn restore_identity(meta: &mut ObjectMeta, entry: &Entry) {
    meta.uid = Some(format!("{}/{}/{}", entry.kind, entry.namespace, entry.name));
    meta.namespace = filled(entry.namespace.clone());
    meta.name = Some(entry.name.clone());
    meta.resource_version = Some(entry.revision.to_string());
}

/// The value of a Namespace's entry.
pub fn namespace_value(labels: &BTreeMap<String, String>, has_policies: bool) -> Bytes {
    v1::Namespace {
        labels: labels.clone(),
        has_policies,
    }
    .encode_to_vec()
    .into()
}

/// Adds the ranges of all pod CIDRs to a Node that uses WireGuard. A node cannot set them itself.
pub fn set_pod_ranges(node: &mut Node, ranges: &[IpNet]) {
    let annotations = node.annotations_mut();
    annotations.remove(WIREGUARD_POD_RANGES);
    if WIREGUARD_KEYS
        .iter()
        .any(|slot| annotations.contains_key(*slot))
    {
        let ranges: Vec<String> = ranges.iter().map(ToString::to_string).collect();
        annotations.insert(WIREGUARD_POD_RANGES.to_owned(), ranges.join(","));
    }
}

/// The addresses for which a Node stands as the peer of a policy.
pub fn peer_addresses(node: &Node) -> Vec<IpAddr> {
    let all = node
        .status
        .iter()
        .flat_map(|status| status.addresses.iter().flatten());
    all.filter_map(|one| one.address.parse().ok())
        .take(PEER_ADDRESSES_MAX)
        .collect()
}

/// The host ports in a pod's entry.
pub fn host_ports(spec: &PodSpec) -> impl Iterator<Item = v1::Port> {
    let containers = spec
        .containers
        .iter()
        .chain(spec.init_containers.iter().flatten());
    containers
        .flat_map(|one| one.ports.iter().flatten())
        .filter_map(|one| {
            let host_port = one.host_port.filter(|number| *number != 0)?;
            Some(v1::Port {
                host_port,
                ..port(None, one.protocol.as_ref(), one.container_port)
            })
        })
}

impl Streamed for Namespace {
    const STREAM_KIND: Kind = Kind::Namespace;

    fn value(&self) -> Option<Bytes> {
        Some(namespace_value(self.labels(), false))
    }

    fn from_value(value: &[u8], _: &str) -> Option<Self> {
        let v1::Namespace {
            labels,
            has_policies,
        } = v1::Namespace::decode(value).ok()?;
        let annotations = has_policies.then(|| [(HAS_POLICIES.to_owned(), String::new())].into());
        Some(Self {
            metadata: ObjectMeta {
                labels: Some(labels),
                annotations,
                ..Default::default()
            },
            ..Self::default()
        })
    }
}

impl Streamed for Node {
    const STREAM_KIND: Kind = Kind::Node;

    fn value(&self) -> Option<Bytes> {
        let spec = self.spec.as_ref();
        let status = self.status.as_ref();
        let addresses = status
            .iter()
            .flat_map(|status| status.addresses.iter().flatten());
        let mut conditions = status
            .iter()
            .flat_map(|status| status.conditions.iter().flatten());
        let listed = spec
            .and_then(|spec| spec.pod_cidrs.clone())
            .filter(|cidrs| !cidrs.is_empty());
        let annotations = WIREGUARD_KEYS.into_iter().chain([
            WIREGUARD_ROTATE,
            WIREGUARD_POD_RANGES,
            SNAT_ADDRESSES,
        ]);
        let annotation = |key| self.annotations().get(key).map(cut);
        let node = v1::Node {
            addresses: ips(addresses
                .filter(|one| one.type_ == INTERNAL_IP)
                .map(|one| &one.address)),
            pod_cidrs: short(listed.unwrap_or_else(|| {
                spec.and_then(|spec| spec.pod_cidr.clone())
                    .into_iter()
                    .collect()
            })),
            is_ready: conditions.any(|one| one.type_ == "Ready" && one.status == "True"),
            annotations: annotations
                .filter_map(|key| Some((key.to_owned(), annotation(key)?)))
                .collect(),
            zone: self.labels().get(skep_netmodel::ZONE).map(cut),
            has_no_clients: !runs_clients(self),
        };
        Some(node.encode_to_vec().into())
    }

    fn from_value(value: &[u8], _: &str) -> Option<Self> {
        let v1::Node {
            addresses,
            pod_cidrs,
            is_ready,
            annotations,
            zone,
            has_no_clients,
        } = v1::Node::decode(value).ok()?;
        let zone = zone.map(|zone| (skep_netmodel::ZONE.to_owned(), zone));
        let clients = has_no_clients.then(|| (RUNS_CLIENTS.to_owned(), false.to_string()));
        let labels = Some(zone.into_iter().chain(clients).collect());
        let addresses = addresses.into_iter().map(|address| NodeAddress {
            address,
            type_: INTERNAL_IP.to_owned(),
        });
        let ready = NodeCondition {
            type_: "Ready".to_owned(),
            status: "True".to_owned(),
            ..Default::default()
        };
        let conditions = is_ready.then(|| vec![ready]);
        Some(Self {
            spec: Some(NodeSpec {
                pod_cidrs: Some(pod_cidrs),
                ..NodeSpec::default()
            }),
            status: Some(NodeStatus {
                addresses: Some(addresses.collect()),
                conditions,
                ..NodeStatus::default()
            }),
            metadata: ObjectMeta {
                labels,
                annotations: Some(annotations),
                ..ObjectMeta::default()
            },
        })
    }
}

/// The value of a Service's entry. It drops the fields that are known to be unused, so that a newer
/// node finds those that it needs.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct ServiceValue {
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    labels: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    annotations: BTreeMap<String, String>,
    /// Seconds since the Unix epoch. The older Service keeps a contested address.
    created: Option<i64>,
    spec: Option<ServiceSpec>,
    #[serde(skip_serializing_if = "Option::is_none")]
    status: Option<ServiceStatus>,
}

impl Streamed for Service {
    const STREAM_KIND: Kind = Kind::Service;

    fn value(&self) -> Option<Bytes> {
        let kept = |all: &BTreeMap<String, String>, keeps: fn(&str) -> bool| {
            all.iter()
                .filter(|(key, _)| keeps(key))
                .take(LIST_LEN_MAX)
                .map(|(key, value)| (cut(key), cut(value)))
                .collect()
        };
        let ingress = self
            .status
            .as_ref()
            .and_then(|status| status.load_balancer.as_ref()?.ingress.as_ref());
        let address = |one: &LoadBalancerIngress| {
            let [ip, ip_mode, hostname] =
                [&one.ip, &one.ip_mode, &one.hostname].map(|text| text.as_ref().map(cut));
            LoadBalancerIngress {
                ip,
                ip_mode,
                hostname,
                ports: None,
            }
        };
        let balancer = ingress.map(|all| LoadBalancerStatus {
            ingress: Some(all.iter().map(address).collect()),
        });
        let status = ServiceStatus {
            load_balancer: balancer,
            conditions: skep_netmodel::sleep::Sleep::conditions(self),
        };
        let value = ServiceValue {
            labels: kept(self.labels(), |key| [HEADLESS, PROXY_NAME].contains(&key)),
            annotations: kept(self.annotations(), |key| {
                key.starts_with(SERVICE_ANNOTATIONS)
            }),
            created: self
                .metadata
                .creation_timestamp
                .as_ref()
                .map(|time| time.0.as_second()),
            spec: self.spec.clone().map(without_unused),
            status: (status != ServiceStatus::default()).then_some(status),
        };
        serde_json::to_vec(&value).ok().map(Bytes::from)
    }

    fn from_value(value: &[u8], _: &str) -> Option<Self> {
        let ServiceValue {
            labels,
            annotations,
            created,
            spec,
            status,
        } = skep_codec::from_slice(value).ok()?;
        let creation_timestamp = created
            .and_then(|seconds| jiff::Timestamp::from_second(seconds).ok())
            .map(Time);
        let labels = Some(labels);
        let annotations = Some(annotations);
        Some(Self {
            metadata: ObjectMeta {
                labels,
                annotations,
                creation_timestamp,
                ..Default::default()
            },
            spec,
            status,
        })
    }
}

/// Also drops values that equal the defaults that readers assume.
fn without_unused(spec: ServiceSpec) -> ServiceSpec {
    let unless = |value: Option<String>, default: &str| value.filter(|value| value != default);
    let port = |port: ServicePort| ServicePort {
        target_port: None,
        protocol: unless(port.protocol, "TCP"),
        ..port
    };
    ServiceSpec {
        // Nodes only ask whether there is one.
        selector: spec
            .selector
            .filter(|selector| !selector.is_empty())
            .map(|_| [Default::default()].into()),
        cluster_ips: spec
            .cluster_ips
            .filter(|ips| ips != spec.cluster_ip.as_slice()),
        ports: spec
            .ports
            .map(|ports| ports.into_iter().map(port).collect()),
        type_: unless(spec.type_, "ClusterIP"),
        session_affinity: unless(spec.session_affinity, "None"),
        internal_traffic_policy: unless(spec.internal_traffic_policy, "Cluster"),
        external_name: spec.external_name.map(cut),
        load_balancer_class: spec.load_balancer_class.map(cut),
        load_balancer_source_ranges: spec
            .load_balancer_source_ranges
            .map(|all| all.iter().map(|it| cut(it.trim())).collect()),
        load_balancer_ip: None,
        traffic_distribution: None,
        ip_families: None,
        ip_family_policy: None,
        ..spec
    }
}

impl Streamed for Pod {
    const STREAM_KIND: Kind = Kind::Pod;

    fn value(&self) -> Option<Bytes> {
        let spec = self.spec.as_ref()?;
        let status = self.status.as_ref();
        let has_ended = matches!(
            status.and_then(|status| status.phase.as_deref()),
            Some("Succeeded" | "Failed")
        );
        let listed = status
            .into_iter()
            .flat_map(|status| status.pod_ips.iter().flatten());
        let mut addresses = ips(listed.map(|one| &one.ip));
        if addresses.is_empty() {
            addresses = ips(status.and_then(|status| status.pod_ip.as_ref()));
        }
        let node = spec.node_name.as_ref().filter(|name| !name.is_empty());
        if has_ended || spec.host_network == Some(true) || (node.is_none() && addresses.is_empty())
        {
            return None;
        }
        let is_sidecar = |one: &&Container| one.restart_policy.as_deref() == Some("Always");
        let containers = spec
            .containers
            .iter()
            .chain(spec.init_containers.iter().flatten().filter(is_sidecar));
        let named = containers
            .flat_map(|one| one.ports.iter().flatten())
            .filter(|one| one.name.is_some());
        let ports = named
            .map(|one| port(one.name.as_ref(), one.protocol.as_ref(), one.container_port))
            .collect();
        let labels = self.labels().clone();
        let node = node.map_or(0, hash);
        let host_ports = host_ports(spec).collect();
        Some(
            v1::Pod {
                labels,
                node,
                addresses,
                ports,
                host_ports,
            }
            .encode_to_vec()
            .into(),
        )
    }

    fn from_value(value: &[u8], node: &str) -> Option<Self> {
        let pod = v1::Pod::decode(value).ok()?;
        let port = |v1::Port {
                        name,
                        protocol,
                        number,
                        host_port,
                    }| ContainerPort {
            name: (host_port == 0).then_some(name),
            host_port: (host_port != 0).then_some(host_port),
            protocol: filled(protocol),
            container_port: number,
            ..ContainerPort::default()
        };
        let ports = Some(
            pod.ports
                .into_iter()
                .chain(pod.host_ports)
                .map(port)
                .collect(),
        );
        let containers = vec![Container {
            ports,
            ..Container::default()
        }];
        let node_name = (pod.node == hash(node)).then(|| node.to_owned());
        let annotations = node_name
            .is_none()
            .then(|| [(ON_OTHER_NODE.to_owned(), String::new())].into());
        let pod_ips = Some(pod.addresses.into_iter().map(|ip| PodIP { ip }).collect());
        Some(Self {
            metadata: ObjectMeta {
                labels: Some(pod.labels),
                annotations,
                ..ObjectMeta::default()
            },
            spec: Some(PodSpec {
                containers,
                node_name,
                ..PodSpec::default()
            }),
            status: Some(PodStatus {
                pod_ips,
                ..PodStatus::default()
            }),
        })
    }
}

/// The value of a policy's entry.
#[derive(Serialize, Deserialize)]
struct PolicyValue<S> {
    #[serde(flatten)]
    spec: S,
    /// The annotation [`AUDIT`].
    #[serde(skip_serializing_if = "Option::is_none")]
    audit: Option<String>,
}

fn encode_policy(spec: &impl Serialize, annotations: &BTreeMap<String, String>) -> Option<Bytes> {
    serde_json::to_vec(&PolicyValue {
        spec,
        audit: annotations.get(AUDIT).map(cut),
    })
    .ok()
    .map(Bytes::from)
}

fn decode_policy<S: DeserializeOwned>(value: &[u8]) -> Option<(ObjectMeta, S)> {
    let PolicyValue { spec, audit } = skep_codec::from_slice(value).ok()?;
    Some((
        ObjectMeta {
            annotations: audit.map(|it| [(AUDIT.to_owned(), it)].into()),
            ..Default::default()
        },
        spec,
    ))
}

impl Streamed for NetworkPolicy {
    const STREAM_KIND: Kind = Kind::Policy;

    fn value(&self) -> Option<Bytes> {
        encode_policy(self.spec.as_ref()?, self.annotations())
    }

    fn from_value(value: &[u8], _: &str) -> Option<Self> {
        decode_policy(value).map(|(metadata, spec)| Self {
            metadata,
            spec: Some(spec),
        })
    }
}

impl Streamed for ClusterNetworkPolicy {
    const STREAM_KIND: Kind = Kind::ClusterPolicy;

    fn value(&self) -> Option<Bytes> {
        encode_policy(&self.spec, self.annotations())
    }

    fn from_value(value: &[u8], _: &str) -> Option<Self> {
        decode_policy(value).map(|(metadata, spec)| Self { metadata, spec })
    }
}

fn port(name: Option<&String>, protocol: Option<&String>, number: i32) -> v1::Port {
    let protocol = protocol
        .filter(|protocol| *protocol != "TCP")
        .cloned()
        .unwrap_or_default();
    v1::Port {
        name: name.map(cut).unwrap_or_default(),
        protocol,
        number,
        host_port: 0,
    }
}

fn cut(text: impl AsRef<str>) -> String {
    let text = text.as_ref();
    text[..text.floor_char_boundary(TEXT_LEN_MAX)].to_owned()
}

fn short(texts: impl IntoIterator<Item = impl AsRef<str>>) -> Vec<String> {
    texts.into_iter().take(LIST_LEN_MAX).map(cut).collect()
}

/// A short list of the texts that are IP addresses.
fn ips<'a>(texts: impl IntoIterator<Item = &'a String>) -> Vec<String> {
    short(
        texts
            .into_iter()
            .filter(|text| text.parse::<IpAddr>().is_ok()),
    )
}

fn filled(text: String) -> Option<String> {
    (!text.is_empty()).then_some(text)
}

#[cfg(test)]
mod tests;
