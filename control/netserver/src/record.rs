//! Decodes the watch cache's changes into what the state keeps of them. No lock is held meanwhile.

use std::collections::BTreeMap;

use bytes::Bytes;
use ipnet::IpNet;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Namespace, Node, Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::ResourceExt as _;
use prost::Message as _;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use skep_apiserver::{FeedSource, ObjectChange};
use skep_netmodel::slice::Slice;
use skep_netmodel::{ClusterNetworkPolicy, NODE_POLICY_PREFIX, ObjectName, PolicyScope};
use skep_netreport::server::HistoryEntry;
use skep_netstream::v1::Entry;
use skep_netstream::{
    NODE_FEATURE, PEER_ADDRESSES_MAX, Streamed, hash, host_ports, peer_addresses, set_pod_ranges,
    slice_entry,
};

use crate::cluster_policies::NodePeer;
use crate::history;
use crate::interest::{PodRecord, PolicyRecord};
use crate::peers::{self, Report};
use crate::progress::NodeRecord;
use crate::services::SliceRecord;

pub(crate) type Labels = BTreeMap<String, String>;

const fn source(group: &'static str, version: &'static str, resource: &'static str) -> FeedSource {
    FeedSource {
        group,
        version,
        resource,
        prefix: "",
    }
}

/// In the order of [`Record::decode`].
pub(crate) const SOURCES: [FeedSource; 10] = [
    source("", "v1", "namespaces"),
    source("", "v1", "nodes"),
    source("", "v1", "services"),
    source("discovery.k8s.io", "v1", "endpointslices"),
    source("", "v1", "pods"),
    source("networking.k8s.io", "v1", "networkpolicies"),
    source("skep.io", "v1alpha1", "egressaddresses"),
    source(
        "policy.networking.k8s.io",
        "v1alpha2",
        "clusternetworkpolicies",
    ),
    source("skep.io", "v1alpha1", "nodenetworkpolicies"),
    FeedSource {
        prefix: "kube-system/",
        ..source("coordination.k8s.io", "v1", "leases")
    },
];

/// The server settings that are sent to nodes.
#[derive(Clone, Debug, Default)]
pub struct Settings {
    /// The TCP ports of the API and the store, which no NodeNetworkPolicy closes.
    pub failsafe_ports: Vec<u16>,
    /// The ranges of all pod CIDRs. A node that requires encryption sends nothing else there.
    pub pod_ranges: Vec<IpNet>,
}

/// An entry as it is sent.
#[derive(Clone, Debug)]
pub(crate) struct Encoded {
    pub(crate) hash: u64,
    pub(crate) bytes: Bytes,
}

/// A change of an object.
pub(crate) struct Record {
    pub(crate) name: ObjectName,
    pub(crate) revision: u64,
    pub(crate) object: Object,
}

/// `None` stands for an object that is deleted, or on which the network does not depend.
pub(crate) enum Object {
    Namespace(Option<Labels>),
    Node(Option<(Encoded, (NodeRecord, NodePeer))>),
    /// With its selector, which is empty if the Service gets no endpoints by it.
    Service(Option<(Encoded, Labels)>, Option<HistoryEntry>),
    Slice(Option<(Encoded, SliceRecord)>, Option<HistoryEntry>),
    Pod(Option<PodRecord>),
    /// A pod whose object is gone. It may still run.
    DeletedPod,
    Policy(Option<PolicyRecord>),
    ClusterPolicy(Option<Box<ClusterNetworkPolicy>>),
    /// The namespaces of an EgressAddress.
    Egress(Vec<String>),
    ServerLease {
        exists: bool,
    },
    Report(Option<Report>),
}

#[derive(Deserialize)]
struct EgressAddress {
    spec: EgressSpec,
}

#[derive(Deserialize)]
struct EgressSpec {
    namespaces: Vec<String>,
}

impl Encoded {
    /// `None` if the entry has no value.
    pub(crate) fn of(entry: &Entry) -> Option<Self> {
        entry.value.is_some().then(|| Self {
            hash: entry.hash,
            bytes: entry.encode_to_vec().into(),
        })
    }
}

impl Record {
    /// `None` for a Lease that does not matter here. `is_live` is false for the initial list.
    pub(crate) fn decode(
        change: &ObjectChange,
        is_live: bool,
        settings: &Settings,
    ) -> Option<Self> {
        let (namespace, name) = change.key.split_once('/').unwrap_or(("", &change.key));
        let mut name = ObjectName::new(namespace, name);
        let now = change.now.as_ref();
        let object = match change.source {
            0 => Object::Namespace(
                parse::<Namespace>(now).map(|namespace| namespace.labels().clone()),
            ),
            1 => Object::Node(parse(now).and_then(|now| node(now, settings))),
            2 => {
                let now = parse::<Service>(now);
                let entry = history::of_service(
                    change,
                    parse(change.before.as_ref()).as_ref(),
                    now.as_ref(),
                    is_live,
                );
                Object::Service(now.and_then(service), entry)
            }
            3 => {
                let now = parse::<EndpointSlice>(now);
                let entry = history::of_slice(
                    change,
                    parse(change.before.as_ref()).as_ref(),
                    now.as_ref(),
                    is_live,
                );
                Object::Slice(
                    now.and_then(|now| {
                        let record = SliceRecord::of(&Slice::decode(&now));
                        Some((Encoded::of(&slice_entry(&now))?, record))
                    }),
                    entry,
                )
            }
            4 if now.is_none() => Object::DeletedPod,
            4 => Object::Pod(now.and_then(|json| placed_pod(json)).and_then(pod)),
            5 => Object::Policy(parse(now).and_then(|now: NetworkPolicy| {
                let entry = Encoded::of(&now.entry())?;
                let scope = PolicyScope::of(&now, &name)?;
                Some(PolicyRecord {
                    entry,
                    scope,
                    subject_nodes: Vec::new(),
                })
            })),
            6 => Object::Egress(
                parse::<EgressAddress>(now)
                    .map(|now| now.spec.namespaces)
                    .unwrap_or_default(),
            ),
            7 => Object::ClusterPolicy(parse(now)),
            8 => {
                name.name.insert_str(0, NODE_POLICY_PREFIX);
                let for_nodes =
                    |now: ClusterNetworkPolicy| Box::new(now.for_nodes(&settings.failsafe_ports));
                Object::ClusterPolicy(parse(now).map(for_nodes))
            }
            _ if name.name.starts_with(peers::SERVER_PREFIX) => Object::ServerLease {
                exists: now.is_some(),
            },
            _ if name.name.starts_with(peers::REPORT_PREFIX) => Object::Report(
                parse::<Lease>(now).map(|lease| Report::of(&lease).unwrap_or_default()),
            ),
            _ => return None,
        };
        Some(Self {
            name,
            revision: change.revision,
            object,
        })
    }
}

/// The watch cache holds only objects that it has decoded itself.
fn parse<T: DeserializeOwned>(json: Option<&Bytes>) -> Option<T> {
    skep_codec::from_slice(json?).ok()
}

/// A pod without a node and without an address has no entry, and is not decoded.
fn placed_pod(json: &[u8]) -> Option<Pod> {
    str::from_utf8(json)
        .ok()
        .filter(|text| text.contains("\"nodeName\"") || text.contains("\"podIP"))?;
    skep_codec::from_slice(&skep_json::null_managed_fields(json)).ok()
}

fn node(mut node: Node, settings: &Settings) -> Option<(Encoded, (NodeRecord, NodePeer))> {
    set_pod_ranges(&mut node, &settings.pod_ranges);
    let addresses = peer_addresses(&node);
    let entry = Encoded::of(&node.entry())?;
    let status = node.status.unwrap_or_default();
    let record = NodeRecord {
        is_ready: status
            .conditions
            .iter()
            .flatten()
            .any(|one| one.type_ == "Ready" && one.status == "True"),
        has_feature: status
            .declared_features
            .iter()
            .flatten()
            .any(|feature| feature == NODE_FEATURE),
        is_skep: status
            .node_info
            .is_some_and(|info| info.kubelet_version.contains("+skep")),
    };
    Some((
        entry,
        (
            record,
            (node.metadata.labels.unwrap_or_default(), addresses),
        ),
    ))
}

fn service(service: Service) -> Option<(Encoded, Labels)> {
    let entry = Encoded::of(&service.entry())?;
    let spec = service
        .spec
        .filter(|spec| spec.type_.as_deref() != Some("ExternalName"));
    let spec = spec.filter(|_| service.metadata.deletion_timestamp.is_none());
    Some((
        entry,
        spec.and_then(|spec| spec.selector).unwrap_or_default(),
    ))
}

fn pod(pod: Pod) -> Option<PodRecord> {
    let entry = Encoded::of(&pod.entry())?;
    let status = pod.status.unwrap_or_default();
    let texts = status
        .pod_ips
        .into_iter()
        .flatten()
        .map(|one| one.ip)
        .chain(status.pod_ip);
    let mut addresses: Vec<_> = texts
        .filter_map(|text| text.parse().ok())
        .take(PEER_ADDRESSES_MAX)
        .collect();
    addresses.sort_unstable();
    addresses.dedup();
    Some(PodRecord {
        entry,
        uid: hash(pod.metadata.uid.unwrap_or_default()),
        has_host_ports: pod
            .spec
            .as_ref()
            .is_some_and(|spec| host_ports(spec).next().is_some()),
        node: pod
            .spec
            .and_then(|spec| spec.node_name)
            .filter(|name| !name.is_empty())
            .map(hash),
        labels: pod.metadata.labels.unwrap_or_default().into(),
        addresses,
        started_s: status.start_time.map_or(0, |time| time.0.as_second()),
    })
}
