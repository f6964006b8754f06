//! The hosts of a subject: two nodes with pods, and a client outside. Addresses are the same for
//! all subjects, so that all get the same Services.

use std::net::{IpAddr, Ipv4Addr};

use anyhow::{Result, ensure};
use skep_bpf::Xdp;
use skep_guard::{Cgroup, Netns};
use skep_topology::{Cluster, LINK, Offload, Plain, Setup, inside, set_offload};

use crate::load::Server;
use crate::subject::{Path, Subject};

/// The server on the client's node.
pub(crate) const NEAR: Ipv4Addr = Ipv4Addr::new(10, 42, 1, 2);
/// The server on the other node.
pub(crate) const FAR: Ipv4Addr = Ipv4Addr::new(10, 42, 2, 1);
/// The client's node, as clients outside see it.
pub(crate) const NODE: Ipv4Addr = Ipv4Addr::new(192, 168, 77, 11);

/// The pod network implementation.
enum Network {
    Linux(Plain, Cgroup),
    Skep(Cluster),
}

/// Hosts whose servers run.
pub(crate) struct Hosts {
    // Fields are dropped in this order: servers before their namespaces.
    _servers: [Server; 2],
    network: Network,
}

impl Hosts {
    /// Nodes with routes alone.
    pub(crate) fn plain(endpoints: u16) -> Result<Self> {
        let plain = Plain::new(2)?;
        as_on_a_wire(&plain.outside, &plain.nodes[1]);
        let servers = [Server::start(&plain.pods[0][1], endpoints)?, Server::start(&plain.pods[1][0], endpoints)?];
        let cgroup = Cgroup::create(&format!("{}-clients", plain.nodes[0].name()))?;
        Ok(Self { _servers: servers, network: Network::Linux(plain, cgroup) })
    }

    /// Nodes with Skep's datapath and pod network.
    pub(crate) fn skep(endpoints: u16, xdp: Xdp) -> Result<Self> {
        let cluster = Cluster::beside_others(&Setup { pods: 3, xdp, ..Setup::default() })?;
        for (number, pod, address) in [(0, 1, NEAR), (1, 0, FAR)] {
            let own = cluster.pod(number, pod).addresses[0];
            ensure!(own == IpAddr::V4(address), "a pod has the address {own} instead of {address}");
        }
        as_on_a_wire(&cluster.outside, &cluster.nodes[1].netns);
        if xdp == Xdp::Native {
            // A veth only receives from XDP if its other end has GRO on.
            set_offload(&cluster.switch, "node1", Offload::Merging, true);
        }
        let server = |node, pod| Server::start(&cluster.pod(node, pod).netns, endpoints);
        Ok(Self { _servers: [server(0, 1)?, server(1, 0)?], network: Network::Skep(cluster) })
    }

    /// Skep's nodes, if the hosts run Skep.
    pub(crate) fn cluster(&self) -> Option<&Cluster> {
        match &self.network {
            Network::Linux(..) => None,
            Network::Skep(cluster) => Some(cluster),
        }
    }

    /// The client's node, which has the rules.
    pub(crate) fn node(&self) -> &Netns {
        match &self.network {
            Network::Linux(plain, _) => &plain.nodes[0],
            Network::Skep(cluster) => &cluster.nodes[0].netns,
        }
    }

    /// The pod of the server on the client's node, or on the other.
    pub(crate) fn server(&self, far: bool) -> &Netns {
        let (node, pod) = if far { (1, 0) } else { (0, 1) };
        match &self.network {
            Network::Linux(plain, _) => &plain.pods[node][pod],
            Network::Skep(cluster) => &cluster.pod(node, pod).netns,
        }
    }

    /// Runs `f` for the client of a path, with the client's namespace. Clients in pods are in a
    /// cgroup whose sockets can be translated.
    pub(crate) fn as_client<T>(&self, (subject, path): (Subject, Path), f: impl FnOnce(&Netns) -> T) -> T {
        match (&self.network, path) {
            (Network::Linux(plain, _), Path::Outside) => f(&plain.outside),
            (Network::Linux(plain, cgroup), _) => inside(cgroup, || f(&plain.pods[0][0])),
            (Network::Skep(cluster), Path::Outside) => f(&cluster.outside),
            // A separate pod, because Skep remembers which pods need per-packet translation.
            (Network::Skep(cluster), _) if subject == Subject::SkepPacket => f(&cluster.pod(0, 2).netns),
            (Network::Skep(cluster), _) => cluster.nodes[0].inside(|| f(&cluster.pod(0, 0).netns)),
        }
    }

    /// The cgroup of clients, if Skep does not run the nodes.
    pub(crate) fn cgroup(&self) -> Option<&Cgroup> {
        match &self.network {
            Network::Linux(_, cgroup) => Some(cgroup),
            Network::Skep(_) => None,
        }
    }
}

/// Packets reach the first node with whole checksums. Over a veth they would have partial ones,
/// which XDP leaves to tcx.
fn as_on_a_wire(outside: &Netns, other_node: &Netns) {
    for netns in [outside, other_node] {
        set_offload(netns, LINK, Offload::Checksums, false);
    }
}
