//! The measurement of a pod's use (ADR 411). The tests take the part of the daemon.

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::ops::RangeInclusive;
use std::time::Duration;

use skep_bpf::{ActivityMeter, Counted};
use skep_netmodel::RoutingMode;
use skep_netns::{Cluster, Setup};
use skep_testkit::{Netns, wait_until};

const PORT: u16 = 7_000;
const TIMEOUT: Duration = Duration::from_secs(20);

/// A measured address on the first node.
struct Server<'a> {
    cluster: &'a Cluster,
    netns: &'a Netns,
    address: IpAddr,
    meter: ActivityMeter,
}

fn start(routing: RoutingMode) -> Cluster {
    Cluster::new(&Setup {
        routing,
        pods: 2,
        ..Setup::default()
    })
}

impl<'a> Server<'a> {
    fn in_pod(cluster: &'a Cluster, family: usize, counted: Counted) -> Self {
        let pod = cluster.pod(0, 0);
        let namespaces = [pod.attachment.netns.clone()];
        Self::new(
            cluster,
            (&pod.netns, pod.addresses[family]),
            &namespaces,
            counted,
        )
    }

    fn new(
        cluster: &'a Cluster,
        (netns, address): (&'a Netns, IpAddr),
        namespaces: &[std::path::PathBuf],
        counted: Counted,
    ) -> Self {
        let datapath = cluster.nodes[0].datapath();
        let mut meter = datapath.meter_activity(address, namespaces).unwrap();
        meter.count(&datapath.inspect(), counted).unwrap();
        Self {
            cluster,
            netns,
            address,
            meter,
        }
    }

    /// Runs `open` in a namespace and in the first node's cgroup.
    fn inside<T: Send>(&self, netns: &Netns, open: impl FnOnce() -> T + Send) -> T {
        self.cluster.nodes[0].inside(|| netns.enter(open).unwrap())
    }

    /// The client's and the server's end of a new connection.
    fn connect(&self, from: &Netns, port: u16) -> (TcpStream, TcpStream) {
        let to = SocketAddr::new(self.address, port);
        let listener = self.inside(self.netns, || TcpListener::bind(to).unwrap());
        let client = from.enter(|| TcpStream::connect_timeout(&to, TIMEOUT));
        (client.unwrap().unwrap(), listener.accept().unwrap().0)
    }

    fn client(&self) -> Option<IpAddr> {
        let kernel = self.cluster.nodes[0].datapath().inspect();
        let last = self.meter.last_use(&kernel).unwrap();
        last.client.map(|(address, _)| address)
    }

    fn open_connections(&mut self) -> usize {
        let node = &self.cluster.nodes[0];
        let scan = || self.meter.scan(&node.datapath().inspect());
        node.netns.enter(scan).unwrap().unwrap().len()
    }
}

/// Returns when a byte has arrived, and so has passed the program.
fn transfer(mut from: &TcpStream, mut to: &TcpStream) {
    from.write_all(b"?").unwrap();
    to.set_read_timeout(Some(TIMEOUT)).unwrap();
    to.read_exact(&mut [0]).unwrap();
}

#[test]
fn data_in_either_direction_is_use_and_a_handshake_is_not() {
    for routing in [RoutingMode::Native, RoutingMode::Vxlan] {
        let cluster = start(routing);
        let local = &cluster.pod(0, 1).netns;
        let remote = &cluster.pod(1, 0).netns;
        for from in [local, remote, &*cluster.nodes[0].netns] {
            for (family, is_request) in [(0, true), (0, false), (1, true), (1, false)] {
                let server = Server::in_pod(&cluster, family, Counted::default());
                let (client, accepted) = server.connect(from, PORT);
                assert_eq!(server.client(), None);

                if is_request {
                    transfer(&client, &accepted);
                } else {
                    transfer(&accepted, &client);
                }
                assert_eq!(server.client(), Some(client.local_addr().unwrap().ip()));
            }
        }
    }
}

#[test]
fn a_datagram_is_use_even_if_nothing_receives_it() {
    let cluster = start(RoutingMode::Native);
    let server = Server::in_pod(&cluster, 0, Counted::default());
    let client = cluster.pod(1, 0);
    let socket = client
        .netns
        .enter(|| UdpSocket::bind("0.0.0.0:0"))
        .unwrap()
        .unwrap();
    wait_until("a datagram", TIMEOUT, || {
        socket.send_to(b"?", (server.address, PORT))?;
        Ok(server.client() == Some(client.addresses[0]))
    })
    .unwrap();
}

#[test]
fn the_own_connections_of_a_pod_and_ignored_traffic_are_no_use() {
    let cluster = start(RoutingMode::Native);
    let monitor = cluster.pod(0, 1);
    let other = cluster.pod(1, 0);
    for family in [0, 1] {
        let counted = Counted {
            ignored_ports: vec![RangeInclusive::new(PORT + 1, PORT + 2)],
            ignored_sources: vec![monitor.addresses[family].into()],
            ..Counted::default()
        };
        let mut server = Server::in_pod(&cluster, family, counted);
        let elsewhere = SocketAddr::new(other.addresses[family], PORT);
        let listener = other
            .netns
            .enter(|| TcpListener::bind(elsewhere))
            .unwrap()
            .unwrap();
        let own = server.inside(server.netns, || TcpStream::connect(elsewhere).unwrap());

        let connections = [
            (own, listener.accept().unwrap().0),
            server.connect(&monitor.netns, PORT),
            server.connect(&other.netns, PORT + 2),
        ];
        for (client, accepted) in &connections {
            transfer(client, accepted);
            transfer(accepted, client);
        }
        assert_eq!((server.client(), server.open_connections()), (None, 0));
    }
}

#[test]
fn a_probe_is_no_use_and_another_connection_of_the_node_is() {
    let cluster = start(RoutingMode::Native);
    let node = &cluster.nodes[0];
    for (family, thread, is_use) in [
        (0, "kubelet", false),
        (1, "skep:worker", false),
        (0, "skep-proxy", true),
        (1, "curl", true),
    ] {
        let mut server = Server::in_pod(&cluster, family, Counted::default());
        let to = SocketAddr::new(server.address, PORT);
        let listener = server.inside(server.netns, || TcpListener::bind(to).unwrap());
        let client = server.inside(&node.netns, || {
            std::fs::write("/proc/thread-self/comm", thread).unwrap();
            TcpStream::connect(to).unwrap()
        });
        let (accepted, _) = listener.accept().unwrap();
        transfer(&client, &accepted);
        transfer(&accepted, &client);

        assert_eq!(server.client().is_some(), is_use, "{thread}");
        assert_eq!(server.open_connections(), usize::from(is_use), "{thread}");
    }
}

#[test]
fn a_connection_is_open_until_the_server_closes_it() {
    let cluster = start(RoutingMode::Native);
    let mut server = Server::in_pod(&cluster, 0, Counted::default());
    let (_pooled, accepted) = server.connect(&cluster.pod(1, 0).netns, PORT);
    assert_eq!(server.open_connections(), 1);
    drop(accepted);
    assert_eq!(server.open_connections(), 0);
}

#[test]
fn a_connection_that_the_client_has_closed_is_open_while_a_request_has_no_answer() {
    let cluster = start(RoutingMode::Native);
    let mut server = Server::in_pod(&cluster, 0, Counted::default());
    for (port, has_request) in [(PORT, false), (PORT + 1, true)] {
        let (client, mut accepted) = server.connect(&cluster.pod(1, 0).netns, port);
        if has_request {
            transfer(&client, &accepted);
        }
        client.shutdown(Shutdown::Write).unwrap();
        assert_eq!(accepted.read(&mut [0]).unwrap(), 0);
        assert_eq!(server.open_connections(), usize::from(has_request));

        transfer(&accepted, &client);
        assert_eq!(server.open_connections(), 0);
    }
}

#[test]
fn a_listener_in_the_ephemeral_range_counts_once_a_scan_has_found_it() {
    const GRPC: u16 = 50_051;
    let cluster = start(RoutingMode::Native);
    let mut server = Server::in_pod(&cluster, 0, Counted::default());
    let to = SocketAddr::new(server.address, GRPC);
    let listener = server.inside(server.netns, || TcpListener::bind(to).unwrap());
    assert_eq!(server.open_connections(), 0);

    let client = cluster.pod(1, 0).netns.enter(|| TcpStream::connect(to));
    transfer(&client.unwrap().unwrap(), &listener.accept().unwrap().0);
    assert!(server.client().is_some());
}

#[test]
fn in_the_host_network_only_the_served_ports_count() {
    let cluster = start(RoutingMode::Native);
    let node = &cluster.nodes[0];
    let client = cluster.pod(0, 1);
    for family in [0, 1] {
        let counted = Counted {
            served: vec![RangeInclusive::new(PORT, PORT)],
            ..Counted::default()
        };
        let own = (&*node.netns, node.spec.addresses[family]);
        let mut server = Server::new(&cluster, own, &[], counted);
        for (port, is_use) in [(PORT + 1, false), (PORT, true)] {
            let (client, accepted) = server.connect(&client.netns, port);
            transfer(&client, &accepted);
            assert_eq!(server.client().is_some(), is_use);
            assert_eq!(server.open_connections(), usize::from(is_use));
        }
    }
}

#[test]
fn a_scan_fails_once_the_address_has_passed_to_another_pod() {
    let cluster = start(RoutingMode::Native);
    let datapath = cluster.nodes[0].datapath();
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("netns");
    let lead_to = |pod: usize| {
        drop(std::fs::remove_file(&path));
        std::os::unix::fs::symlink(&cluster.pod(0, pod).attachment.netns, &path).unwrap();
    };
    lead_to(0);
    let address = cluster.pod(0, 0).addresses[0];
    let mut meter = datapath
        .meter_activity(address, std::slice::from_ref(&path))
        .unwrap();
    meter.scan(&datapath.inspect()).unwrap();

    lead_to(1);
    let error = meter.scan(&datapath.inspect()).unwrap_err().to_string();
    assert!(error.contains("find the pod"), "{error}");
}
