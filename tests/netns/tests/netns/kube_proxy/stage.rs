//! The hosts and objects of the matrix, which are the same for both proxies.

use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicU32, Ordering};

use serde_json::{Value, json};
use skep_bpf::Xdp;
use skep_netmodel::RoutingMode;
use skep_netns::{
    Cluster, INTERFACE, Member, OUTSIDE, OUTSIDE_V6, Offload, Setup, set_offload, write_sysctl,
};
use skep_testkit::Netns;

use super::table::{BACKENDS, Cell, POLICIES};
use crate::xdp::accept_frames;

pub(super) const TARGET_PORT: u16 = 9_090;
pub(super) const HOST_PORT: u16 = 9_091;
pub(super) const PROTOCOLS: [&str; 3] = ["tcp", "udp", "sctp"];
/// The pod of each node that is a backend and has a host port.
pub(super) const BACKEND_POD: usize = 2;
/// The node port of a Service is this plus its number.
pub(super) const NODE_PORTS: u16 = 30_000;

/// A client or a backend.
pub(super) struct Host<'a> {
    pub(super) netns: &'a Netns,
    pub(super) addresses: [IpAddr; 2],
    node: Option<&'a Member>,
}

impl<'a> Host<'a> {
    pub(super) fn named(cluster: &'a Cluster, name: &str) -> Self {
        let Some((node, pod)) = place(name) else {
            return Self {
                netns: &cluster.outside,
                addresses: [OUTSIDE, OUTSIDE_V6],
                node: None,
            };
        };
        let node = &cluster.nodes[node];
        let (netns, addresses) = match pod {
            Some(pod) => (&node.pods[pod].netns, node.pods[pod].addresses),
            None => (&*node.netns, node.spec.addresses[..].try_into().unwrap()),
        };
        Self {
            netns,
            addresses,
            node: Some(node),
        }
    }

    /// Runs `f` in the host's network namespace, and in its node's cgroup.
    pub(super) fn enter<T: Send>(&self, f: impl FnOnce() -> T + Send) -> T {
        match self.node {
            Some(node) => node.inside(|| self.netns.enter(f)).unwrap(),
            None => self.netns.enter(f).unwrap(),
        }
    }
}

/// The indexes of a host's node and pod; `None` outside the cluster.
pub(super) fn place(name: &str) -> Option<(usize, Option<usize>)> {
    Some(match name {
        "mesh" => (0, Some(0)),
        "pod" => (0, Some(1)),
        "backend" | "local" => (0, Some(BACKEND_POD)),
        "remote" => (1, Some(BACKEND_POD)),
        "local2" => (0, Some(BACKEND_POD + 1)),
        "remote2" => (1, Some(BACKEND_POD + 1)),
        "host" | "node1" => (0, None),
        "node2" => (1, None),
        _ => return None,
    })
}

pub(super) fn cluster(routing: &str) -> Cluster {
    let tune = |options: &mut skep_bpf::Options| {
        options.routed_cluster_ips = true;
        // No flow may expire between the rounds.
        for name in ["udp", "udp-stream"] {
            options.timeouts = options
                .timeouts
                .with(name, std::time::Duration::from_hours(1))
                .unwrap();
        }
    };
    cluster_with(
        routing,
        Setup {
            pods: 3,
            tune,
            ..Setup::default()
        },
    )
}

/// Whether the nodes balance in XDP, as with `./x compare services --xdp`.
pub(super) fn has_xdp() -> bool {
    std::env::var_os("SKEP_COMPARE_XDP").is_some()
}

/// Two nodes whose default route leads to the host outside. That sends everything to the first
/// node, and forwards nothing.
pub(super) fn cluster_with(routing: &str, setup: Setup) -> Cluster {
    let routing = if routing == "vxlan" {
        RoutingMode::Vxlan
    } else {
        RoutingMode::Native
    };
    let annotations = vec![("network.skep.io/service-translation", "packet")];
    let cluster = Cluster::new(&Setup {
        routing,
        annotations,
        xdp: if has_xdp() { Xdp::Native } else { Xdp::Off },
        ..setup
    });
    if has_xdp() {
        // XDP leaves packets to tc whose checksum no device has completed.
        set_offload(&cluster.outside, INTERFACE, Offload::Checksums, false);
        for node in &cluster.nodes {
            set_offload(&node.netns, INTERFACE, Offload::Checksums, false);
            accept_frames(&cluster.switch, &node.spec.name);
        }
    }
    for (name, router) in [
        ("node1", "outside"),
        ("node2", "outside"),
        ("outside", "node1"),
    ] {
        let netns = Host::named(&cluster, name).netns;
        for via in Host::named(&cluster, router).addresses {
            netns
                .ip(&["route", "add", "default", "via", &via.to_string()])
                .unwrap();
        }
        write_sysctl(netns, "net/ipv4/icmp_ratemask", "0").unwrap();
        write_sysctl(netns, "net/ipv6/icmp/ratemask", "\n").unwrap();
        for conf in [
            "ipv4/conf/all".to_owned(),
            format!("ipv4/conf/{INTERFACE}"),
            format!("ipv6/conf/{INTERFACE}"),
        ] {
            write_sysctl(netns, &format!("net/{conf}/accept_redirects"), "0").unwrap();
        }
    }
    write_sysctl(&cluster.outside, "net/ipv4/ip_forward", "0").unwrap();
    cluster
}

/// The address that a cell's client sends to.
pub(super) fn frontend(
    cluster: &Cluster,
    &[backends, _, _, address, policy, _, family, ..]: &Cell,
) -> SocketAddr {
    let (number, _) = services()
        .find(|(_, service)| *service == (backends, policy))
        .unwrap();
    let node = |name| Host::named(cluster, name).addresses;
    let (addresses, port) = match address {
        "node-port1" => (node("node1"), NODE_PORTS + number),
        "node-port2" => (node("node2"), NODE_PORTS + number),
        "host-port" => (
            node(if backends.starts_with("local") {
                "node1"
            } else {
                "node2"
            }),
            HOST_PORT,
        ),
        kind => (addresses(kind, number), 80),
    };
    SocketAddr::new(addresses[usize::from(family == "v6")], port)
}

/// The number, backends and policy of each Service.
fn services() -> impl Iterator<Item = (u16, (&'static str, &'static str))> {
    (1..).zip(
        BACKENDS
            .iter()
            .flat_map(|backends| POLICIES.iter().map(move |policy| (*backends, *policy))),
    )
}

pub(super) fn addresses(kind: &str, number: u16) -> [IpAddr; 2] {
    let prefixes = match kind {
        "cluster-ip" => ["10.96.0.", "fd00:96::"],
        "external-ip" => ["198.51.100.", "2001:db8:1::"],
        _ => ["203.0.113.", "2001:db8:2::"],
    };
    prefixes.map(|prefix| format!("{prefix}{number}").parse().unwrap())
}

pub(super) fn service_objects() -> Vec<Value> {
    services()
        .map(|(number, (_, policy))| service_object(number, policy))
        .collect()
}

pub(super) fn service_object(number: u16, policy: &str) -> Value {
    let node_port = NODE_PORTS + number;
    let port = |name: &str| {
        json!({
            "name": name,
            "protocol": name.to_uppercase(),
            "port": 80,
            "nodePort": node_port,
        })
    };
    let policy = |side| {
        if policy == side || policy == "both" {
            "Local"
        } else {
            "Cluster"
        }
    };
    let cluster_ips = addresses("cluster-ip", number);
    let ingress = addresses("balancer", number).map(|ip| json!({"ip": ip, "ipMode": "VIP"}));
    json!({
        "metadata": {"namespace": "test", "name": format!("s{number}")},
        "spec": {
            "type": "LoadBalancer",
            "ipFamilies": ["IPv4", "IPv6"],
            "ports": PROTOCOLS.map(port),
            "clusterIP": cluster_ips[0],
            "clusterIPs": cluster_ips,
            "externalIPs": addresses("external-ip", number),
            "internalTrafficPolicy": policy("internal"),
            "externalTrafficPolicy": policy("external"),
            "healthCheckNodePort": (
                policy("external") == "Local"
            ).then_some(node_port + 1_000),
        },
        "status": {"loadBalancer": {"ingress": ingress}},
    })
}

/// The EndpointSlices `before` or `after` the change.
pub(super) fn slice_objects(cluster: &Cluster, time: &str) -> Vec<Value> {
    let objects = |(number, (backends, _)): (u16, (&str, &str))| {
        let endpoints = match backends
            .split('>')
            .nth(usize::from(time == "after"))
            .unwrap()
        {
            "none" => vec![],
            "terminating" => vec![("local", false)],
            "draining" => vec![("local", false), ("remote", true)],
            name => vec![(name, true)],
        };
        [0, 1].map(|family| slice_object(cluster, number, family, &endpoints))
    };
    services().flat_map(objects).collect()
}

/// An EndpointSlice with these hosts, which are ready or terminating.
pub(super) fn slice_object(
    cluster: &Cluster,
    number: u16,
    family: usize,
    hosts: &[(&str, bool)],
) -> Value {
    static VERSION: AtomicU32 = AtomicU32::new(1);
    let version = VERSION.fetch_add(1, Ordering::Relaxed).to_string();
    let endpoint = |&(name, is_ready): &(&str, bool)| {
        let host = Host::named(cluster, name);
        let conditions = json!({"ready": is_ready, "serving": true, "terminating": !is_ready});
        let node = &host.node.unwrap().spec.name;
        json!({"addresses": [host.addresses[family]], "nodeName": node, "conditions": conditions})
    };
    let endpoints: Vec<_> = hosts.iter().map(endpoint).collect();
    let ports = PROTOCOLS
        .map(|name| json!({"name": name, "protocol": name.to_uppercase(), "port": TARGET_PORT}));
    json!({
        "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
        "metadata": {
            "namespace": "test", "name": format!("s{number}-{family}"), "resourceVersion": version,
            "labels": {"kubernetes.io/service-name": format!("s{number}")},
        },
        "addressType": (["IPv4", "IPv6"][family]), "endpoints": endpoints, "ports": ports,
    })
}
