//! Hosts with plain Linux routing: the baseline for the overhead of a Service.

use std::net::{IpAddr, Ipv4Addr};

use anyhow::Result;
use skep_guard::{Netns, VethEnd, connect};

use crate::host::{unique_tag, write_sysctl};
use crate::switch::{INTERFACE, OUTSIDE, create_switch, node_addresses, plug};

/// Two nodes on a switch with routes to each other's pods, and a host outside. Addresses are those
/// of a [`crate::Cluster`].
pub struct Plain {
    /// The nodes.
    pub nodes: Vec<Netns>,
    /// The pods of each node, with the addresses `10.42.NODE.POD`. All numbers start at 1.
    pub pods: Vec<Vec<Netns>>,
    /// The host outside. It reaches pods through the first node, and they reach it the same way.
    pub outside: Netns,
    /// The switch between all of them.
    pub switch: Netns,
}

impl Plain {
    /// Creates the hosts, with this number of pods on each node.
    ///
    /// # Errors
    /// The host does not support it.
    pub fn new(pods: u8) -> Result<Self> {
        let tag = unique_tag();
        let switch = create_switch(&tag)?;
        let outside = Netns::create(&format!("{tag}-out"))?;
        plug(&switch, &outside, "out", &[OUTSIDE])?;
        let mut plain = Self {
            nodes: Vec::new(),
            pods: Vec::new(),
            outside,
            switch,
        };

        for number in 1..=2 {
            let node = Netns::create(&format!("{tag}-node{number}"))?;
            plug(
                &plain.switch,
                &node,
                &format!("node{number}"),
                &[address(number)],
            )?;
            write_sysctl(&node, "net/ipv4/ip_forward", "1")?;
            // Packets from outside leave through their ingress interface, and an ICMP redirect
            // would let the client skip the first node.
            write_sysctl(
                &node,
                &format!("net/ipv4/conf/{INTERFACE}/send_redirects"),
                "0",
            )?;
            write_sysctl(&node, "net/ipv4/conf/all/send_redirects", "0")?;

            let other = 3 - number;
            node.ip(&[
                "route",
                "add",
                &format!("10.42.{other}.0/24"),
                "via",
                &address(other).to_string(),
            ])?;
            let pods = (1..=pods).map(|pod| add_pod(&node, &tag, number, pod));
            plain.pods.push(pods.collect::<Result<_>>()?);
            plain.nodes.push(node);
        }

        // Both directions pass the first node, as they do for a node port with a remote backend.
        let first = address(1).to_string();
        plain
            .outside
            .ip(&["route", "add", "10.42.0.0/16", "via", &first])?;
        plain.nodes[1].ip(&["route", "add", &OUTSIDE.to_string(), "via", &first])?;
        Ok(plain)
    }
}

fn address(node: u8) -> IpAddr {
    node_addresses(node)[0]
}

fn add_pod(node: &Netns, tag: &str, number: u8, pod: u8) -> Result<Netns> {
    let netns = Netns::create(&format!("{tag}-node{number}-pod{pod}"))?;
    let gateway = Ipv4Addr::new(169, 254, 1, pod);
    let own = Ipv4Addr::new(10, 42, number, pod);
    let device = format!("veth{pod}");
    connect(
        &VethEnd {
            netns: node,
            device: &device,
            address: (gateway, 32),
        },
        &VethEnd {
            netns: &netns,
            device: "eth0",
            address: (own, 32),
        },
    )?;
    netns.ip(&["route", "add", &gateway.to_string(), "dev", "eth0"])?;
    netns.ip(&["route", "add", "default", "via", &gateway.to_string()])?;
    node.ip(&["route", "add", &own.to_string(), "dev", &device])?;
    Ok(netns)
}
