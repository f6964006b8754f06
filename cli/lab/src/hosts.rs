//! The hosts of a subject: two nodes with pods, and a client outside. Addresses are the same for
//! all subjects, so that all get the same Services.

use std::net::IpAddr;
use std::os::fd::OwnedFd;

use anyhow::{Result, ensure};
use nix::net::if_::if_nametoindex;
use skep_bpf::Xdp;
use skep_guard::{Cgroup, Netns};
use skep_topology::{
    Cluster, INTERFACE, OUTSIDE_V6, Offload, Plain, SNAT_ADDRESSES_DEFAULT, Setup, inside,
    set_offload, write_sysctl, xdp_pass_all,
};

use crate::family::{Family, FamilyExt as _};
use crate::load::Server;
use crate::subject::{Path, Subject};

/// The switch's end of the first node's interface.
pub(crate) const SWITCH_PORT: &str = "node1";

/// The pod network implementation.
enum Network {
    Linux(Plain, Cgroup),
    Skep(Cluster),
}

/// Hosts whose servers run.
pub(crate) struct Hosts {
    // Fields are dropped in this order: servers before their namespaces.
    _servers: [Server; 2],
    _xdp_peer: Option<OwnedFd>,
    network: Network,
}

impl Hosts {
    /// Nodes with routes alone.
    pub(crate) fn plain(endpoints: u16) -> Result<Self> {
        let plain = Plain::new(2)?;
        as_on_a_wire(&plain.outside, &plain.nodes[1]);
        add_ipv6(&plain)?;
        let server = |pod, far| Server::start(pod, &server_addresses(far), endpoints);
        let servers = [
            server(&plain.pods[0][1], false)?,
            server(&plain.pods[1][0], true)?,
        ];
        let cgroup = Cgroup::create(&format!("{}-clients", plain.nodes[0].name()))?;
        Ok(Self {
            _servers: servers,
            _xdp_peer: None,
            network: Network::Linux(plain, cgroup),
        })
    }

    /// Nodes with Skep's datapath and pod network.
    pub(crate) fn skep(endpoints: u16, xdp: Xdp, sizes: skep_bpf::Sizes) -> Result<Self> {
        let cluster = Cluster::beside_others(&Setup {
            pods: 3,
            xdp,
            sizes,
            snat_addresses: SNAT_ADDRESSES_DEFAULT,
            ..Setup::default()
        })?;
        for (number, pod, far) in [(0, 1, false), (1, 0, true)] {
            let own = cluster.pod(number, pod).addresses;
            let expected = server_addresses(far);
            ensure!(
                own == expected,
                "a pod has the addresses {own:?} instead of {expected:?}"
            );
        }
        as_on_a_wire(&cluster.outside, &cluster.nodes[1].netns);
        let mut xdp_peer = None;
        if xdp == Xdp::Native {
            // The next host's NIC would merge the segments that XDP sends one by one.
            set_offload(&cluster.switch, SWITCH_PORT, Offload::Gro, true);
            xdp_peer = Some(receive_from_xdp(&cluster.switch)?);
        }
        let server = |node, pod| {
            Server::start(
                &cluster.pod(node, pod).netns,
                &cluster.pod(node, pod).addresses,
                endpoints,
            )
        };
        Ok(Self {
            _servers: [server(0, 1)?, server(1, 0)?],
            _xdp_peer: xdp_peer,
            network: Network::Skep(cluster),
        })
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

    /// The host outside.
    pub(crate) fn outside(&self) -> &Netns {
        match &self.network {
            Network::Linux(plain, _) => &plain.outside,
            Network::Skep(cluster) => &cluster.outside,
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
    pub(crate) fn as_client<T>(
        &self,
        (subject, path): (Subject, Path),
        f: impl FnOnce(&Netns) -> T,
    ) -> T {
        match (&self.network, path) {
            (Network::Linux(plain, _), Path::Outside) => f(&plain.outside),
            (Network::Linux(plain, cgroup), _) => inside(cgroup, || f(&plain.pods[0][0])),
            (Network::Skep(cluster), Path::Outside) => f(&cluster.outside),
            // A separate pod, because Skep remembers which pods need per-packet translation.
            (Network::Skep(cluster), _) if subject == Subject::SkepPacket => {
                f(&cluster.pod(0, 2).netns)
            }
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

/// Lets the switch receive what the first node sends with `XDP_TX`, until the result is closed.
pub(crate) fn receive_from_xdp(switch: &Netns) -> Result<OwnedFd> {
    switch.enter(|| Ok(xdp_pass_all(if_nametoindex(SWITCH_PORT)?)?))?
}

fn server_addresses(far: bool) -> [IpAddr; 2] {
    [Family::Ipv4, Family::Ipv6].map(|family| family.server(far))
}

/// Adds IPv6 addresses and routes that mirror those for IPv4. Nodes also get link-local addresses
/// without DAD, because they need one to solicit a neighbor for a forwarded packet.
pub(crate) fn add_ipv6(plain: &Plain) -> Result<()> {
    let ip = |netns: &Netns, line: &str| {
        netns.ip(&["-6"]
            .into_iter()
            .chain(line.split(' '))
            .collect::<Vec<_>>())
    };
    for ((node, pods), (number, other)) in plain.nodes.iter().zip(&plain.pods).zip([(1, 2), (2, 1)])
    {
        write_sysctl(node, "net/ipv6/conf/all/forwarding", "1")?;
        ip(
            node,
            &format!("address add fe80::1{number}/64 dev {INTERFACE} nodad"),
        )?;
        ip(
            node,
            &format!("address add fd00:77::1{number}/64 dev {INTERFACE} nodad"),
        )?;
        ip(
            node,
            &format!("route add fd00:42:{other}::/64 via fd00:77::1{other}"),
        )?;
        for (pod, index) in pods.iter().zip(1..) {
            ip(
                node,
                &format!("address add fe80::1/64 dev veth{index} nodad"),
            )?;
            ip(
                node,
                &format!("route add fd00:42:{number}::{index} dev veth{index}"),
            )?;
            ip(
                pod,
                &format!("address add fd00:42:{number}::{index}/128 dev eth0 nodad"),
            )?;
            ip(pod, "route add default via fe80::1 dev eth0")?;
        }
    }
    let first = Family::Ipv6.node();
    // A redirect would let packets from outside bypass the first node.
    write_sysctl(
        &plain.outside,
        &format!("net/ipv6/conf/{INTERFACE}/accept_redirects"),
        "0",
    )?;
    ip(
        &plain.outside,
        &format!("address add {OUTSIDE_V6}/64 dev {INTERFACE} nodad"),
    )?;
    ip(
        &plain.outside,
        &format!("route add {} via {first}", Family::Ipv6.cluster_cidr()),
    )?;
    ip(
        &plain.nodes[1],
        &format!("route add {OUTSIDE_V6} via {first}"),
    )
}

/// Packets reach the first node with whole checksums. Over a veth they would have partial ones,
/// which XDP leaves to tcx.
fn as_on_a_wire(outside: &Netns, other_node: &Netns) {
    for netns in [outside, other_node] {
        set_offload(netns, INTERFACE, Offload::Checksums, false);
    }
}
