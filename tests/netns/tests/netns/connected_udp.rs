//! A connected UDP socket follows its Service's backends, as clients of statsd and syslog expect.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use skep_bpf::reconnect_udp_sockets;
use skep_netmodel::{Backend, BackendState};
use skep_netns::{Cluster, MemberPod, POD_PORT, Setup, ask, backend, datagrams_at};
use skep_testkit::Netns;

use crate::per_packet::{PORT, serve, vip};

/// Sets the backends, as pods by node and number, and does what the daemon does then. Returns how
/// many sockets were reconnected.
fn change(cluster: &Cluster, client: &Netns, pods: &[(usize, usize)]) -> usize {
    let address =
        |&(node, pod): &(usize, usize), family: usize| cluster.pod(node, pod).addresses[family];
    serve(cluster, |family| {
        pods.iter()
            .map(|pod| backend(address(pod, family), POD_PORT))
            .collect()
    });
    let datapath = cluster.nodes[0].datapath();
    assert!(datapath.take_udp_changed() && !datapath.take_udp_changed());
    let gone = datapath.take_removed_backends();
    let stale = client
        .enter(|| datapath.inspect().stale_udp_sockets(&gone).unwrap())
        .unwrap();
    reconnect_udp_sockets(&stale).unwrap()
}

/// The cluster IPs, also as a mapped address, and the node ports.
fn frontends(cluster: &Cluster) -> Vec<SocketAddr> {
    let IpAddr::V4(v4) = vip(0, 80).ip() else {
        panic!("an IPv4 address")
    };
    let node_ports = cluster.nodes[0]
        .spec
        .addresses
        .iter()
        .map(|address| SocketAddr::new(*address, PORT));
    [vip(0, 80), vip(1, 80), (v4.to_ipv6_mapped(), 80).into()]
        .into_iter()
        .chain(node_ports)
        .collect()
}

/// Connects before there is a backend, and then sees backends come and go. Returns the number of
/// reconnects.
fn follow(cluster: &Cluster, client: &Netns, frontends: &[SocketAddr]) -> usize {
    let mut reconnects = change(cluster, client, &[]);
    let connect = |to: &SocketAddr| cluster.nodes[0].inside(|| datagrams_at(client, 0, *to));
    let sockets: Vec<UdpSocket> = frontends.iter().map(connect).collect();
    let sources: Vec<SocketAddr> = sockets
        .iter()
        .map(|socket| socket.local_addr().unwrap())
        .collect();
    for pod in [Some((0, 1)), Some((1, 0)), None, Some((0, 1))] {
        reconnects += change(cluster, client, pod.as_slice());
        let expected = pod
            .map(|(node, pod)| cluster.pod(node, pod).name.clone())
            .ok_or(ErrorKind::ConnectionRefused);
        for ((socket, to), source) in sockets.iter().zip(frontends).zip(&sources) {
            assert_eq!(
                ask(socket)
                    .map(|(name, _)| name)
                    .map_err(|error| error.kind()),
                expected,
                "{to}"
            );
            assert_eq!(
                (socket.local_addr().unwrap(), socket.peer_addr().unwrap()),
                (*source, *to)
            );
        }
    }
    // Some programs name the peer again in each call.
    for (socket, to) in sockets.iter().zip(frontends) {
        socket.send_to(b"who", to).unwrap();
        assert_eq!(socket.recv_from(&mut [0; 64]).unwrap().1, *to);
    }
    reconnects
}

fn cluster() -> Cluster {
    Cluster::new(&Setup {
        pods: 2,
        ..Setup::default()
    })
}

/// Conntrack: should be able to preserve UDP traffic when server pod cycles for a ClusterIP
/// service.
#[test]
fn a_pods_socket_follows_without_being_reconnected() {
    let cluster = cluster();
    assert_eq!(
        follow(&cluster, &cluster.pod(0, 0).netns, &frontends(&cluster)),
        0
    );
}

/// The node has no route to the cluster IPs.
#[test]
fn the_hosts_socket_follows() {
    let cluster = cluster();
    let mut frontends = frontends(&cluster);
    frontends.push((Ipv6Addr::LOCALHOST, PORT).into());
    frontends.push((Ipv4Addr::LOCALHOST, PORT).into());
    follow(&cluster, &cluster.nodes[0].netns, &frontends);
}

#[test]
fn the_socket_of_another_cnis_pod_follows() {
    let mut cluster = cluster();
    cluster.nodes[0].kill();
    cluster.nodes[0]
        .revive_with(|options| options.foreign_pods = true)
        .unwrap();
    let datapath = cluster.nodes[0].datapath();
    let pod = cluster.pod(0, 0);
    // The kernel may keep a link for a while after its pin is gone. A second pin keeps it for
    // certain.
    let pins = cluster.nodes[0].pin_dir().join("links");
    std::fs::hard_link(
        pins.join(format!("pod_{}", pod.attachment.host_ifindex)),
        pins.join("kept"),
    )
    .unwrap();
    datapath.remove_endpoint(&pod.addresses).unwrap();
    datapath
        .detach_pod_interface(pod.attachment.host_ifindex)
        .unwrap();
    follow(&cluster, &pod.netns, &frontends(&cluster));
}

#[test]
fn a_socket_that_is_older_than_its_service_follows() {
    let cluster = cluster();
    let node = &cluster.nodes[0];
    node.netns
        .ip(&[
            "route",
            "add",
            "default",
            "via",
            &skep_netns::OUTSIDE.to_string(),
        ])
        .unwrap();
    let frontends = [vip(0, 80), SocketAddr::new(node.spec.addresses[1], PORT)];
    let sockets = frontends.map(|to| node.inside(|| datagrams_at(&node.netns, 0, to)));
    assert_eq!(change(&cluster, &node.netns, &[(1, 0)]), 2);
    for socket in &sockets {
        assert_eq!(ask(socket).unwrap().0, cluster.pod(1, 0).name);
    }
}

/// A QUIC connection cannot move, and finishes while its backend drains.
#[test]
fn a_flow_stays_with_a_terminating_backend() {
    let cluster = cluster();
    let node = &cluster.nodes[0];
    let old = cluster.pod(0, 1);
    let new = cluster.pod(1, 0);
    let served = |socket: &UdpSocket, to: SocketAddr| {
        // The peer is named in each call, as QUIC libraries do.
        socket.send_to(b"who", to).unwrap();
        let mut answer = [0; 128];
        let len = socket.recv(&mut answer).unwrap();
        String::from_utf8_lossy(&answer[..len])
            .split_once(' ')
            .unwrap()
            .0
            .to_owned()
    };
    let node_port = SocketAddr::new(node.spec.addresses[0], PORT);
    let connect = || {
        let inside = [&cluster.pod(0, 0).netns, &node.netns].map(|client| (client, vip(0, 80)));
        let inside = inside.map(|(client, to)| (node.inside(|| datagrams_at(client, 0, to)), to));
        inside
            .into_iter()
            .chain([(datagrams_at(&cluster.outside, 0, node_port), node_port)])
            .collect::<Vec<_>>()
    };
    change(&cluster, &node.netns, &[(0, 1)]);
    let flows = connect();
    flows
        .iter()
        .for_each(|(socket, to)| assert_eq!(served(socket, *to), old.name));
    drain(&cluster, old, new, POD_PORT);
    flows
        .iter()
        .for_each(|(socket, to)| assert_eq!(served(socket, *to), old.name));
    connect()
        .iter()
        .for_each(|(socket, to)| assert_eq!(served(socket, *to), new.name));
    change(&cluster, &node.netns, &[(1, 0)]);
    flows
        .iter()
        .for_each(|(socket, to)| assert_eq!(served(socket, *to), new.name));
}

/// Lists `old` as terminating and `new` as active.
fn drain(cluster: &Cluster, old: &MemberPod, new: &MemberPod, port: u16) {
    serve(cluster, |family| {
        let draining = Backend {
            state: BackendState::Terminating,
            ..backend(old.addresses[family], port)
        };
        vec![backend(new.addresses[family], port), draining]
    });
}

/// The kernel soon reuses a source port, while the flow of its last socket is still tracked.
#[test]
fn a_new_socket_on_the_port_of_an_old_flow_gets_an_active_backend() {
    for netkit in [false, true] {
        let cluster = Cluster::new(&Setup {
            pods: 2,
            netkit,
            ..Setup::default()
        });
        let client = &cluster.pod(0, 0).netns;
        let old = cluster.pod(0, 1);
        let new = cluster.pod(1, 0);
        for family in 0..2 {
            let open =
                |port| cluster.nodes[0].inside(|| datagrams_at(client, port, vip(family, 80)));
            let served = |socket: &UdpSocket| ask(socket).unwrap().0;
            serve(&cluster, |family| {
                vec![backend(old.addresses[family], POD_PORT)]
            });
            for port in [20_001, 20_002] {
                assert_eq!(served(&open(port)), old.name);
            }
            let successor = open(20_002);
            assert_eq!(served(&successor), old.name);
            drain(&cluster, old, new, POD_PORT);
            assert_eq!(served(&open(20_001)), new.name);
            assert_eq!(
                served(&successor),
                old.name,
                "it took over the flow while the backend was active"
            );
        }
    }
}

/// The packets of a kernel tunnel refer to the sockets that send through it.
#[test]
fn a_tunnel_in_a_pod_stays_with_a_terminating_backend() {
    const VXLAN_PORT: u16 = 4789;
    let cluster = cluster();
    let client = &cluster.pod(0, 0).netns;
    let old = cluster.pod(0, 1);
    let new = cluster.pod(1, 0);
    let ip = |command: &str| client.ip(&command.split(' ').collect::<Vec<_>>()).unwrap();
    for family in 0..2 {
        serve(&cluster, |family| {
            vec![backend(old.addresses[family], VXLAN_PORT)]
        });
        let server = old
            .netns
            .enter(|| UdpSocket::bind((old.addresses[family], VXLAN_PORT)))
            .unwrap()
            .unwrap();
        server
            .set_read_timeout(Some(Duration::from_secs(10)))
            .unwrap();
        let remote = vip(family, 80).ip();
        ip(&format!(
            "link add tunnel up arp off type vxlan id 1 remote {remote} dstport 80"
        ));
        ip("address add 198.51.100.1/24 dev tunnel");
        let send_from_new_socket = |payload: &str| {
            // The outer source port follows from the flow hash, which `connect` would make random.
            let socket = client
                .enter(|| UdpSocket::bind("198.51.100.1:9"))
                .unwrap()
                .unwrap();
            socket
                .send_to(payload.as_bytes(), "198.51.100.2:9")
                .unwrap();
            let mut frame = [0; 256];
            let mut len = 0;
            // The interface also sends multicast listener reports.
            while !frame[..len].ends_with(payload.as_bytes()) {
                len = server.recv(&mut frame).expect(payload);
            }
        };
        send_from_new_socket("while active");
        drain(&cluster, old, new, VXLAN_PORT);
        send_from_new_socket("while terminating");
        ip("link delete tunnel");
    }
}

#[test]
fn other_sockets_to_a_removed_backend_stay() {
    let cluster = cluster();
    let node = &cluster.nodes[0];
    let old = cluster.pod(0, 0);
    let other = |pods: &[&MemberPod]| {
        let backends: Vec<_> = pods
            .iter()
            .map(|pod| backend(pod.addresses[0], POD_PORT))
            .collect();
        let frontends = [skep_netns::cluster_ip([10, 96, 0, 11], 80)];
        let change =
            skep_netns::service("other", skep_netmodel::Protocol::Udp, &frontends, &backends);
        node.datapath().apply_services(&[change]).unwrap();
    };
    other(&[old]);
    change(&cluster, &node.netns, &[(0, 0)]);
    let connect = |to: SocketAddr| node.inside(|| datagrams_at(&node.netns, 0, to));
    let mut sockets: Vec<UdpSocket> = (0..16)
        .map(|_| connect(([10, 96, 0, 11], 80).into()))
        .collect();
    sockets.push(connect((old.addresses[0], POD_PORT).into()));
    other(&[old, cluster.pod(0, 1), cluster.pod(1, 0)]);
    change(&cluster, &node.netns, &[(1, 1)]);
    for socket in &sockets {
        assert_eq!(ask(socket).unwrap().0, old.name);
    }
}
