//! Host ports of pods.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use skep_netmodel::{Frontend, FrontendAddress, Protocol, Scope};
use skep_netns::{
    Cluster, OUTSIDE, OUTSIDE_V6, POD_PORT, Setup, ask, backend, call_at, datagrams_at, service,
};

/// Outside the range of node ports.
const PORT: u16 = 9_053;
const LOOPBACK: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::LOCALHOST),
    IpAddr::V6(Ipv6Addr::LOCALHOST),
];

/// A host port serves TCP and UDP in both families, for clients outside, on the node, in other pods
/// and in the pod itself. Loopback in a pod stays the pod's own.
#[test]
fn a_nodes_port_leads_to_its_pod() {
    let cluster = Cluster::new(&Setup {
        pods: 2,
        ..Setup::default()
    });
    let node = &cluster.nodes[0];
    let pod = cluster.pod(0, 0);
    let other = cluster.pod(0, 1);
    for family in 0..2 {
        let own = node.spec.addresses[family];
        let frontends = [own, LOOPBACK[family]].map(|ip| Frontend {
            address: FrontendAddress::External(ip),
            port: PORT,
            scope: Scope::External,
        });
        let backends = [backend(pod.addresses[family], POD_PORT)];
        let changes = [("tcp", Protocol::Tcp), ("udp", Protocol::Udp)].map(|(name, protocol)| {
            service(&format!("pod/{name}"), protocol, &frontends, &backends)
        });
        node.datapath().apply_services(&changes).unwrap();

        let at = SocketAddr::new(own, PORT);
        let (name, peer, stream) = call_at(&cluster.outside, at).unwrap();
        assert_eq!(
            (name.as_str(), peer.ip()),
            (pod.name.as_str(), [OUTSIDE, OUTSIDE_V6][family])
        );
        assert_eq!(stream.peer_addr().unwrap(), at);
        assert_eq!(
            ask(&datagrams_at(&cluster.outside, 0, at)).unwrap().0,
            pod.name
        );
        // A pod of another node, whose sockets are not translated here.
        assert_eq!(call_at(&cluster.pod(1, 0).netns, at).unwrap().0, pod.name);
        node.inside(|| {
            for caller in [&node.netns, &other.netns, &pod.netns] {
                assert_eq!(call_at(caller, at).unwrap().0, pod.name);
                assert_eq!(ask(&datagrams_at(caller, 0, at)).unwrap().0, pod.name);
            }
            let loopback = SocketAddr::new(LOOPBACK[family], PORT);
            assert_eq!(call_at(&node.netns, loopback).unwrap().0, pod.name);
            assert_eq!(
                ask(&datagrams_at(&node.netns, 0, loopback)).unwrap().0,
                pod.name
            );
            assert_eq!(
                call_at(&other.netns, loopback).unwrap_err().kind(),
                ErrorKind::ConnectionRefused
            );
        });
    }
    let rows = node.datapath().inspect().services().unwrap();
    assert!(rows.iter().all(|row| row.kind == "HostPort"), "{rows:?}");
}
