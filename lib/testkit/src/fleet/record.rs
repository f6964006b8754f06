//! The record of a cluster on disk, through which any process can find and stop it.

use std::collections::BTreeMap;
use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

use crate::background::BackgroundProcess;
use crate::cluster::state_dir;

/// The name of the first control plane.
pub const SERVER: &str = "server";

/// The address families of nodes, pods and Services.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Family {
    /// IPv4 only.
    Ipv4,
    /// IPv6 only.
    Ipv6,
    /// Both, IPv4 first.
    Dual,
}

impl Family {
    pub(super) fn has_v4(self) -> bool {
        self != Self::Ipv6
    }

    pub(super) fn has_v6(self) -> bool {
        self != Self::Ipv4
    }

    /// The given addresses that belong to the cluster's families, separated by a comma.
    fn join(self, v4: impl ToString, v6: impl ToString) -> String {
        let own = [
            self.has_v4().then(|| v4.to_string()),
            self.has_v6().then(|| v6.to_string()),
        ];
        own.into_iter().flatten().collect::<Vec<_>>().join(",")
    }
}

/// The options of a new cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default)]
pub struct Options {
    /// The number of control planes.
    pub servers: u8,
    /// The number of nodes.
    pub nodes: u8,
    /// Their address families.
    pub family: Family,
    /// The address of the first API server for kubectl on this machine. Port 0 selects a free one.
    pub listen: SocketAddr,
    /// Additional arguments for `skep server`.
    pub server_args: Vec<String>,
    /// Additional arguments for each `skep node`.
    pub node_args: Vec<String>,
    /// If set, each daemon's state directory is a file system of its own with this many MiB.
    pub disk_mib: Option<u32>,
    /// Whether each daemon has a wall clock of its own. See [`super::Fleet::clock`].
    pub has_clocks: bool,
    /// Whether each host is in a rack of its own. Host N then has 198.18.N.1 and fd00:18:N::1, and
    /// its router has the address that ends in 254. The routers are on the bridge, and have routes
    /// to all hosts but to no pods.
    pub racks: bool,
    /// Clusters at different sites can be [connected](super::connect). Site S > 0 has its hosts in
    /// 198.18.(100+S).0/24, and its pods in 10.(42+S).0.0/16. It has no racks.
    pub site: u8,
    /// The prefix length of the IPv4 range for cluster IPs. The IPv6 range has the same size.
    pub service_prefix_len: u8,
    /// The prefix length of the IPv6 range for all pods.
    pub pod_prefix_len_v6: u8,
}

impl Options {
    pub(super) fn cluster_cidr(&self) -> String {
        self.family.join(
            format!("10.{}.0.0/16", 42 + self.site),
            format!("fd00:{}::/{}", 42 + self.site, self.pod_prefix_len_v6),
        )
    }

    /// The subnet of the bridge.
    pub(super) fn subnet(&self) -> u8 {
        if self.site == 0 { 0 } else { 100 + self.site }
    }

    pub(super) fn service_cidr(&self) -> String {
        self.family.join(
            format!("10.96.0.0/{}", self.service_prefix_len),
            format!("fd00:96::/{}", 96 + self.service_prefix_len),
        )
    }
}

impl Default for Options {
    fn default() -> Self {
        let listen = ([127, 0, 0, 1], 0).into();
        Self {
            servers: 1,
            nodes: 2,
            family: Family::Ipv4,
            listen,
            server_args: Vec::new(),
            node_args: Vec::new(),
            disk_mib: None,
            has_clocks: false,
            racks: false,
            site: 0,
            service_prefix_len: 16,
            pod_prefix_len_v6: 48,
        }
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) name: String,
    pub(super) options: Options,
    /// The binary that started the cluster.
    pub(super) skep: Option<PathBuf>,
    /// The processes, by the name of their node or control plane.
    pub(super) processes: BTreeMap<String, BackgroundProcess>,
}

impl Record {
    pub(super) fn path(name: &str) -> PathBuf {
        state_dir(name).join("cluster.json")
    }

    pub(super) fn load(name: &str) -> Result<Self> {
        let path = Self::path(name);
        let text = fs::read(&path)
            .with_context(|| format!("there is no cluster {name}: read {}", path.display()))?;
        serde_json::from_slice(&text).with_context(|| format!("parse {}", path.display()))
    }

    pub(super) fn save(&self) -> Result<()> {
        let path = Self::path(&self.name);
        fs::create_dir_all(state_dir(&self.name))?;
        let new = path.with_extension("new");
        fs::write(&new, serde_json::to_vec_pretty(self)?)
            .with_context(|| format!("write {}", new.display()))?;
        fs::rename(&new, &path).with_context(|| format!("write {}", path.display()))
    }

    pub(super) fn nodes(&self) -> Vec<String> {
        (1..=self.options.nodes)
            .map(|number| self.host(number))
            .collect()
    }

    /// Control planes are named `server`, `server2`, … Each runs on the host with its number.
    pub(super) fn servers(&self) -> Vec<String> {
        let name = |number| {
            if number == 1 {
                SERVER.to_owned()
            } else {
                format!("{SERVER}{number}")
            }
        };
        (1..=self.options.servers).map(name).collect()
    }

    /// The names of all control planes and nodes.
    pub(super) fn daemons(&self) -> Vec<String> {
        [self.servers(), self.nodes()].concat()
    }

    /// The hosts of nodes and control planes.
    pub(super) fn hosts(&self) -> Vec<String> {
        (1..=self.options.nodes.max(self.options.servers))
            .map(|number| self.host(number))
            .collect()
    }

    /// A host's name, which is also that of its node.
    pub(super) fn host(&self, number: u8) -> String {
        format!("{}-{number}", self.name)
    }

    /// A node's number. The first is 1.
    pub(super) fn number(&self, node: &str) -> Result<u8> {
        let found = (1..=self.options.nodes).find(|number| self.host(*number) == node);
        found.with_context(|| format!("there is no node {node}"))
    }

    /// A control plane's number. The first is 1.
    pub(super) fn server_number(&self, server: &str) -> Result<u8> {
        let found = (1..).zip(self.servers()).find(|(_, name)| name == server);
        found
            .map(|(number, _)| number)
            .with_context(|| format!("there is no control plane {server}"))
    }

    /// A node's addresses, separated by a comma.
    pub(super) fn addresses(&self, number: u8) -> String {
        let (v4, v6) = self.host_addresses(number);
        self.options.family.join(v4, v6)
    }

    /// A node's primary address.
    pub(super) fn address(&self, number: u8) -> IpAddr {
        let (v4, v6) = self.host_addresses(number);
        if self.options.family.has_v4() {
            v4.into()
        } else {
            v6.into()
        }
    }

    fn host_addresses(&self, number: u8) -> (Ipv4Addr, Ipv6Addr) {
        if self.options.racks {
            subnet_addresses(number, 1)
        } else {
            subnet_addresses(self.options.subnet(), number)
        }
    }
}

/// The addresses of a host in a subnet.
pub(super) fn subnet_addresses(subnet: u8, host: u8) -> (Ipv4Addr, Ipv6Addr) {
    (
        Ipv4Addr::new(198, 18, subnet, host),
        Ipv6Addr::new(0xfd00, 0x18, subnet.into(), 0, 0, 0, 0, host.into()),
    )
}

/// The network namespace of the router of a host's rack.
pub(super) fn rack_netns_name(host: &str) -> String {
    format!("skep-{host}-rack")
}

/// The network namespace of a node.
pub(super) fn netns_name(node: &str) -> String {
    format!("skep-{node}")
}
