//! The types of the Summary API. Unknown values are left out.

use std::borrow::Cow;

use serde::Serialize;

use crate::stats::cgroup::Pressure;

#[derive(Serialize)]
pub(super) struct Summary<'a> {
    pub(super) node: Node<'a>,
    pub(super) pods: Vec<Pod<'a>>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Node<'a> {
    pub(super) node_name: &'a str,
    pub(super) system_containers: Vec<Container<'a>>,
    #[serde(flatten)]
    pub(super) usage: Usage<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) network: Option<Network<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) fs: Option<FileSystem<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) runtime: Option<Runtime<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) rlimit: Option<Rlimit<'a>>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Runtime<'a> {
    pub(super) image_fs: FileSystem<'a>,
    pub(super) container_fs: FileSystem<'a>,
}

#[derive(Serialize)]
pub(super) struct Rlimit<'a> {
    pub(super) time: &'a str,
    pub(super) maxpid: u64,
    pub(super) curproc: u64,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Pod<'a> {
    pub(super) pod_ref: PodRef<'a>,
    pub(super) containers: Vec<Container<'a>>,
    #[serde(flatten)]
    pub(super) usage: Usage<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) network: Option<Network<'a>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) volume: Vec<Volume<'a>>,
    #[serde(rename = "ephemeral-storage", skip_serializing_if = "Option::is_none")]
    pub(super) ephemeral_storage: Option<FileSystem<'a>>,
    #[serde(rename = "process_stats", skip_serializing_if = "Option::is_none")]
    pub(super) process_stats: Option<Processes>,
}

#[derive(Serialize)]
pub(super) struct PodRef<'a> {
    pub(super) name: &'a str,
    pub(super) namespace: &'a str,
    pub(super) uid: &'a str,
}

#[derive(Serialize)]
pub(super) struct Processes {
    pub(super) process_count: usize,
}

#[derive(Serialize)]
pub(super) struct Container<'a> {
    pub(super) name: &'a str,
    #[serde(flatten)]
    pub(super) usage: Usage<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) rootfs: Option<FileSystem<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) logs: Option<FileSystem<'a>>,
}

/// The fields that the node, pods and containers have in common.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Usage<'a> {
    pub(super) start_time: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) cpu: Option<Cpu<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) memory: Option<Memory<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) io: Option<Io<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) swap: Option<Swap<'a>>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Cpu<'a> {
    pub(super) time: &'a str,
    pub(super) usage_nano_cores: u64,
    pub(super) usage_core_nano_seconds: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) psi: Option<Pressure>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Memory<'a> {
    pub(super) time: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) available_bytes: Option<u64>,
    pub(super) usage_bytes: u64,
    pub(super) working_set_bytes: u64,
    pub(super) rss_bytes: u64,
    pub(super) page_faults: u64,
    pub(super) major_page_faults: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) psi: Option<Pressure>,
}

#[derive(Serialize)]
pub(super) struct Io<'a> {
    pub(super) time: &'a str,
    pub(super) psi: Pressure,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Swap<'a> {
    pub(super) time: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) swap_available_bytes: Option<u64>,
    pub(super) swap_usage_bytes: u64,
}

#[derive(Serialize)]
pub(super) struct Network<'a> {
    pub(super) time: &'a str,
    #[serde(flatten)]
    pub(super) default: Interface<'a>,
    pub(super) interfaces: Vec<Interface<'a>>,
}

#[derive(Clone, Copy, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Interface<'a> {
    pub(super) name: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) rx_bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) rx_errors: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) tx_bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) tx_errors: Option<u64>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct FileSystem<'a> {
    pub(super) time: Cow<'a, str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) available_bytes: Option<u64>,
    pub(super) capacity_bytes: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) used_bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) inodes_free: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) inodes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) inodes_used: Option<u64>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Volume<'a> {
    #[serde(flatten)]
    pub(super) usage: FileSystem<'a>,
    pub(super) name: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) pvc_ref: Option<ClaimRef<'a>>,
}

#[derive(Serialize)]
pub(super) struct ClaimRef<'a> {
    pub(super) name: &'a str,
    pub(super) namespace: &'a str,
}
