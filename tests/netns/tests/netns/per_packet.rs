//! Pods whose sockets the hooks do not see, like virtual machines and sandboxes with their own
//! network stack. Their packets are translated.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use skep_abi::Metric;
use skep_netmodel::RoutingMode::{self, Native, Vxlan};
use skep_netmodel::{Backend, Protocol};
use skep_netns::{
    Cluster, POD_PORT, Server, Setup, ask, backend, call_at, cluster_ip, datagrams_at, moved,
    node_port, service,
};
use skep_testkit::Netns;

const VIPS: [&str; 2] = ["10.96.0.10", "fd00:96::10"];
pub(crate) const PORT: u16 = 30_080;

pub(crate) fn vip(family: usize, port: u16) -> SocketAddr {
    SocketAddr::new(VIPS[family].parse().unwrap(), port)
}

/// Services in both families and protocols on every node.
pub(crate) fn serve(cluster: &Cluster, backends: impl Fn(usize) -> Vec<Backend>) {
    let mut changes = Vec::new();
    for family in 0..2 {
        let frontends = [cluster_ip(vip(family, 80).ip(), 80), node_port(PORT)];
        for (name, protocol) in [("tcp", Protocol::Tcp), ("udp", Protocol::Udp)] {
            let skep_netmodel::Change::Set(mut spec) =
                service(name, protocol, &frontends, &backends(family))
            else {
                panic!("a service is set")
            };
            std::sync::Arc::make_mut(&mut spec).name.v6 = family == 1;
            changes.push(skep_netmodel::Change::Set(spec));
        }
    }
    for node in &cluster.nodes {
        node.datapath().apply_services(&changes).unwrap();
    }
}

fn ping(from: &Netns, to: IpAddr) -> bool {
    let family = if to.is_ipv4() { "-4" } else { "-6" };
    let mut command = from.command("busybox").unwrap();
    command
        .args([
            "ping",
            family,
            "-c",
            "2",
            "-i",
            "0.1",
            "-W",
            "30",
            &to.to_string(),
        ])
        .output()
        .unwrap()
        .status
        .success()
}

/// Connects from pod 0 of node 0 to the service. Returns the client's address as the backend sees
/// it.
fn reach(routing: RoutingMode, node: usize, pod: usize) {
    let cluster = Cluster::new(&Setup {
        routing,
        pods: 2,
        ..Setup::default()
    });
    let caller = cluster.pod(0, 0);
    let target = cluster.pod(node, pod);
    serve(&cluster, |family| {
        vec![backend(target.addresses[family], POD_PORT)]
    });
    let itself = caller.name == target.name;
    for family in 0..2 {
        let to = vip(family, 80);
        // Services: should preserve source pod IP for traffic thru service cluster IP. A pod cannot
        // answer to itself by its own address.
        let seen = if itself {
            cluster.nodes[0].spec.addresses[family]
        } else {
            caller.addresses[family]
        };
        let (name, peer, mut stream) = call_at(&caller.netns, to).unwrap();
        assert_eq!(
            (name.as_str(), peer.ip()),
            (target.name.as_str(), seen),
            "{to}"
        );
        assert_eq!(stream.peer_addr().unwrap(), to);
        let block = vec![7; 300_000];
        let mut writer = stream.try_clone().unwrap();
        std::thread::scope(|scope| {
            scope.spawn(|| writer.write_all(&block).unwrap());
            stream.read_exact(&mut vec![0; block.len()]).unwrap();
        });
        let (name, peer) = ask(&datagrams_at(&caller.netns, 0, to)).unwrap();
        assert_eq!(
            (name.as_str(), peer.ip()),
            (target.name.as_str(), seen),
            "{to}"
        );
        for node in &cluster.nodes {
            let to = SocketAddr::new(node.spec.addresses[family], PORT);
            assert_eq!(call_at(&caller.netns, to).unwrap().0, target.name, "{to}");
        }
    }
    assert!(cluster.nodes[0].counter(Metric::ServiceForward) > 10);
}

#[test]
fn a_backend_of_this_node_is_reached() {
    reach(Native, 0, 1);
}

#[test]
fn a_backend_of_another_node_is_reached() {
    reach(Native, 1, 0);
}

#[test]
fn a_backend_of_another_node_is_reached_through_the_tunnel() {
    reach(Vxlan, 1, 0);
}

/// Services: should be able to connect to itself through its own service (hairpin).
#[test]
fn a_pod_reaches_itself_through_its_service() {
    reach(Native, 0, 0);
}

/// Services should function for service endpoints using hostNetwork.
#[test]
fn host_network_backends_and_those_outside_are_reached() {
    let cluster = Cluster::new(&Setup::default());
    let mut hosts = vec![("outside", vec![skep_netns::OUTSIDE, skep_netns::OUTSIDE_V6])];
    hosts.extend(
        cluster
            .nodes
            .iter()
            .map(|node| (node.spec.name.as_str(), node.spec.addresses.clone())),
    );
    let start =
        |node: &skep_netns::Member| Server::start_dual(&node.netns, &node.spec.name, POD_PORT);
    let _servers: Vec<Server> = cluster.nodes.iter().map(start).collect();
    let pod = &cluster.pod(0, 0).netns;
    for (name, addresses) in hosts {
        serve(&cluster, |family| {
            vec![backend(addresses[family], POD_PORT)]
        });
        for to in [vip(0, 80), vip(1, 80)] {
            assert_eq!(call_at(pod, to).unwrap().0, name, "{to}");
            assert_eq!(ask(&datagrams_at(pod, 0, to)).unwrap().0, name, "{to}");
        }
    }
}

/// The host stack sends the ICMP error, about the translated packet.
#[test]
fn a_client_learns_the_path_mtu_from_its_node() {
    let cluster = Cluster::new(&Setup::default());
    serve(&cluster, |family| {
        vec![backend(cluster.pod(1, 0).addresses[family], POD_PORT)]
    });
    cluster.nodes[0]
        .netns
        .ip(&["link", "set", skep_netns::INTERFACE, "mtu", "1400"])
        .unwrap();
    for to in [vip(0, 80), vip(1, 80)] {
        crate::mtu::learns(
            &crate::mtu::unfragmented(&cluster.pod(0, 0).netns, to),
            1_420,
            1_400,
        );
    }
}

/// Services: should be rejected when no endpoints exist.
#[test]
fn without_a_backend_and_at_other_ports_it_is_refused_at_once() {
    let cluster = Cluster::new(&Setup::default());
    serve(&cluster, |_| Vec::new());
    let pod = cluster.pod(0, 0);
    for family in 0..2 {
        for port in [80, 81] {
            let to = vip(family, port);
            let refused = |error: std::io::Error| {
                assert_eq!(error.kind(), ErrorKind::ConnectionRefused, "{to}");
            };
            let (_, leaked) = moved(&cluster.nodes[0], Metric::MasqueradeForward, || {
                refused(call_at(&pod.netns, to).unwrap_err());
                let socket = datagrams_at(&pod.netns, 0, to);
                socket.send(b"who").unwrap();
                refused(socket.recv(&mut [0; 8]).unwrap_err());
            });
            assert_eq!(leaked, 0);
        }
    }
}

/// The flag on the pod's endpoint must survive a new daemon, or an idle connection breaks.
#[test]
fn a_server_may_speak_first_after_the_daemons_restart() {
    const QUIET: u16 = 7_000;
    let cluster = Cluster::new(&Setup::default());
    let node = &cluster.nodes[0];
    let caller = cluster.pod(0, 0);
    let target = cluster.pod(1, 0);
    serve(&cluster, |family| {
        vec![backend(target.addresses[family], QUIET)]
    });
    let listener = target
        .netns
        .enter(|| TcpListener::bind(("::", QUIET)).unwrap())
        .unwrap();
    for family in 0..2 {
        let mut client = caller
            .netns
            .enter(|| TcpStream::connect(vip(family, 80)).unwrap())
            .unwrap();
        let (mut server, _) = listener.accept().unwrap();
        node.kill();
        node.revive().unwrap();
        node.adopt(caller).unwrap();
        server.write_all(b"hello").unwrap();
        client
            .set_read_timeout(Some(Duration::from_secs(30)))
            .unwrap();
        client.read_exact(&mut [0; 5]).unwrap();
    }
}

#[test]
fn a_services_address_answers_ping() {
    let cluster = Cluster::new(&Setup::default());
    serve(&cluster, |_| Vec::new());
    for family in 0..2 {
        assert!(ping(&cluster.pod(0, 0).netns, vip(family, 0).ip()));
    }
    assert_eq!(cluster.nodes[0].counter(Metric::Echo), 4);
}
