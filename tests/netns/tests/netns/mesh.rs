//! Pods with a sidecar, whose sockets the hooks see and leave alone.

use std::net::SocketAddr;

use skep_abi::{Metric, PROTO_TCP};
use skep_bpf::{ExplainContext, Explainer, Question};
use skep_netmodel::Protocol;
use skep_netmodel::ServiceTranslation::{Packet, Socket};
use skep_netns::{
    Cluster, POD_PORT, Server, Setup, ask, backend, call_at, cluster_ip, datagrams_at, moved,
    service,
};
use skep_testkit::Netns;

use crate::per_packet::{serve, vip};

/// One node. Its first pod has a sidecar, and its second is the backend.
fn meshed() -> Cluster {
    let annotations = vec![("sidecar.istio.io/status", "{}")];
    let cluster = Cluster::new(&Setup {
        nodes: 1,
        pods: 2,
        annotations,
        ..Setup::default()
    });
    serve(&cluster, |family| {
        vec![backend(cluster.pod(0, 1).addresses[family], POD_PORT)]
    });
    cluster
}

/// The sidecar takes the Service's address by a local route, as with TPROXY.
#[test]
fn a_sidecar_gets_connections_with_the_services_address() {
    let cluster = meshed();
    let node = &cluster.nodes[0];
    let pod = &cluster.pod(0, 0).netns;
    let _sidecars = [80, 81].map(|port| Server::start_dual(pod, "sidecar", port));
    for family in 0..2 {
        pod.ip(&[
            "route",
            "add",
            "local",
            &vip(family, 0).ip().to_string(),
            "dev",
            "lo",
        ])
        .unwrap();
    }
    // A mesh also routes ports that the Service lacks, and Services without backends.
    for has_backends in [true, false] {
        if !has_backends {
            serve(&cluster, |_| Vec::new());
        }
        for to in [vip(0, 80), vip(1, 80), vip(0, 81), vip(1, 81)] {
            assert_eq!(
                node.inside(|| call_at(pod, to)).unwrap().0,
                "sidecar",
                "{to}"
            );
        }
    }
}

#[test]
fn only_the_marked_pod_is_translated_per_packet() {
    let cluster = meshed();
    let node = &cluster.nodes[0];
    let backend = &cluster.pod(0, 1).name;
    let is_per_packet = |pod: usize, to: SocketAddr| {
        let call = || {
            node.inside(|| call_at(&cluster.pod(0, pod).netns, to))
                .unwrap()
        };
        let ((name, ..), calls) = moved(node, Metric::Connect, call);
        assert_eq!(name, *backend);
        calls == 0
    };
    for to in [vip(0, 80), vip(1, 80)] {
        assert_eq!([is_per_packet(0, to), is_per_packet(1, to)], [true, false]);
        let socket = node.inside(|| datagrams_at(&cluster.pod(0, 0).netns, 0, to));
        assert_eq!(ask(&socket).unwrap().0, *backend);
    }
    let unconnected = node.inside(|| skep_netns::udp_socket(&cluster.pod(0, 0).netns));
    let SocketAddr::V4(to) = vip(0, 80) else {
        panic!("an IPv4 address")
    };
    assert_eq!(skep_netns::ask_udp(&unconnected, to).unwrap().2, to.into());
    assert_eq!(node.counter(Metric::SendMsg), 0);
}

#[test]
fn endpoints_and_explanations_show_the_path() {
    let cluster = meshed();
    let node = &cluster.nodes[0];
    let kernel = node.datapath().inspect();
    let around = ExplainContext::default();
    let shown: Vec<_> = kernel
        .endpoints()
        .unwrap()
        .into_iter()
        .map(|row| row.translation)
        .collect();
    assert_eq!(shown, [Packet, Socket, Packet, Socket]);
    let explain = || {
        let explainer = Explainer::open(&kernel, &around).unwrap();
        [0, 1].map(|pod| {
            let source = Some(cluster.pod(0, pod).addresses[0]);
            let destination = vip(0, 80).ip();
            let question = Question {
                source,
                destination,
                port: 80,
                proto: PROTO_TCP,
                has_socket: true,
            };
            explainer.explain(&question).unwrap().steps
        })
    };
    let [meshed, plain] = node.netns.enter(explain).unwrap();
    assert!(
        meshed[0].decision.contains("per packet") && meshed[1].at.starts_with("pod_egress"),
        "{meshed:#?}"
    );
    assert_eq!(plain[0].at, "connect4");
    node.datapath()
        .remove_endpoint(&cluster.pod(0, 0).addresses)
        .unwrap();
    assert_eq!(kernel.entries("POD_NETNS").unwrap().unwrap().len(), 1);
}

/// Docker in a pod with `hostNetwork` has its bridge in the node's network namespace.
#[test]
fn a_container_behind_a_bridge_of_the_host_reaches_cluster_ips() {
    let cluster = Cluster::new(&Setup::default());
    let node = &cluster.nodes[0];
    let name = format!("skep-nested-{}", std::process::id());
    let container = Netns::create(&name).unwrap();
    let ip = |netns: &Netns, line: &str| {
        netns
            .ip(&line.split(' ').collect::<Vec<_>>())
            .map(drop)
            .unwrap();
    };
    ip(&node.netns, "link add docker0 up type bridge");
    ip(
        &node.netns,
        &format!(
            "link add port up master docker0 type veth peer eth0 netns {}",
            container.path().display()
        ),
    );
    ip(&container, "link set eth0 up");
    for (prefix, rest) in [("172.17.0.", "16"), ("fd00:17::", "64 nodad")] {
        ip(
            &node.netns,
            &format!("address add {prefix}1/{rest} dev docker0"),
        );
        ip(
            &container,
            &format!("address add {prefix}2/{rest} dev eth0"),
        );
        ip(&container, &format!("route add default via {prefix}1"));
    }
    cluster.sync_interfaces().unwrap();
    let _server = Server::start_dual(&node.netns, "host", POD_PORT);
    for family in 0..2 {
        let pods = [0, 1]
            .map(|node| cluster.pod(node, 0))
            .map(|pod| (pod.name.as_str(), pod.addresses[family]));
        for (port, (name, address)) in (80..).zip(
            pods.into_iter()
                .chain([("host", node.spec.addresses[family])]),
        ) {
            let to = vip(family, port);
            let backends = [backend(address, POD_PORT)];
            let changes =
                [("tcp", Protocol::Tcp), ("udp", Protocol::Udp)].map(|(name, protocol)| {
                    service(name, protocol, &[cluster_ip(to.ip(), port)], &backends)
                });
            node.datapath().apply_services(&changes).unwrap();
            assert_eq!(node.inside(|| call_at(&container, to)).expect(name).0, name);
            // The host's UDP socket is not bound to an address, and would reply from the bridge's.
            if name != "host" {
                assert_eq!(
                    ask(&node.inside(|| datagrams_at(&container, 0, to)))
                        .expect(name)
                        .0,
                    name
                );
            }
        }
    }
    assert_eq!(node.counter(Metric::Connect), 0);
    // With another kind of port, other machines may be behind the bridge.
    ip(
        &node.netns,
        "link add other master docker0 type vxlan id 7 dstport 4789",
    );
    cluster.sync_interfaces().unwrap();
    assert_eq!(
        call_at(&container, vip(1, 82)).unwrap_err().kind(),
        std::io::ErrorKind::NetworkUnreachable
    );
}
