//! The flows between a client and a backend are related (ADR 376).

use std::cell::Cell;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

use serde_json::json;
use skep_abi::Metric;
use skep_netmodel::{
    Algorithm, BackendState, Frontend, FrontendAddress, ObjectName, Protocol, Scope, ServiceSpec,
};
use skep_netns::{
    Cluster, OUTSIDE, OUTSIDE_V6, ask, call_at, datagrams_at, forget_flows, node_port,
};
use skep_testkit::{Netns, wait_until};

use crate::policy::{rises, set_policy};
use crate::port_ranges::{PODS, balancer, names, on_each_path, serve, stage};

const TIMEOUT: Duration = Duration::from_secs(10);
const NODE_PORT: u16 = 30_080;
/// Timeouts of session affinity, with algorithms.
const STICKY: [(u32, Algorithm); 2] = [(60, Algorithm::Random), (0, Algorithm::SourceHash)];
/// Neither session affinity nor a hash.
const PLAIN: (u32, Algorithm) = (0, Algorithm::Random);

/// Makes a spec one of the two ports of a Service with Service-wide affinity.
fn share(spec: &mut ServiceSpec, service: &str, sticky: (u32, Algorithm)) {
    spec.name.service = ObjectName::new("test", service);
    spec.name.port = spec.protocol.name().to_lowercase();
    spec.options.has_service_affinity = true;
    (spec.affinity_timeout_s, spec.options.algorithm) = sticky;
}

/// Makes a pod the last backend of a spec, and terminating.
pub(crate) fn terminate(cluster: &Cluster, spec: &mut ServiceSpec, (node, pod): (usize, usize)) {
    for backend in &mut spec.backends {
        if cluster.pod(node, pod).addresses.contains(&backend.address) {
            backend.state = BackendState::Terminating;
        }
    }
    spec.backends.sort_unstable();
}

/// The node of a server in the range, by its name.
fn node_of(name: &str) -> usize {
    name.split_once(':').unwrap().0.parse().unwrap()
}

pub(crate) fn bind(netns: &Netns, port: u16) -> UdpSocket {
    let socket = netns.enter(|| UdpSocket::bind(("::", port)));
    let socket = socket.unwrap().unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket
}

/// The sender of the next datagram.
pub(crate) fn sender(socket: &UdpSocket) -> SocketAddr {
    let (_, from) = socket.recv_from(&mut [0; 8]).unwrap();
    SocketAddr::new(from.ip().to_canonical(), from.port())
}

#[test]
fn tcp_and_udp_of_a_client_reach_one_backend() {
    let (cluster, _servers) = stage();
    let round = Cell::new(0);
    for sticky in STICKY.repeat(2) {
        on_each_path(&cluster, |client, ip| {
            // A new Service knows no client. Hashes must agree whatever the target ports are.
            let service = format!("media-{}", round.replace(round.get() + 1));
            serve(&cluster, &PODS, |spec| {
                share(spec, &service, sticky);
                if spec.protocol == Protocol::Udp {
                    let port = round.get() + 1_000;
                    spec.backends.iter_mut().for_each(|it| it.port = port);
                }
            });

            // No connection is open when the datagram is sent.
            let to = SocketAddr::new(ip, 12_345);
            let tcp = call_at(client, to).unwrap().0;
            forget_flows(cluster.nodes[0].pin_dir()).unwrap();
            let udp = ask(&datagrams_at(client, 0, to)).unwrap().0;
            assert_eq!(tcp, udp, "{sticky:?} {ip}");
        });
    }
}

#[test]
fn an_open_connection_takes_later_flows_to_its_backend() {
    let (cluster, _servers) = stage();
    serve(&cluster, &PODS, |spec| share(spec, "rtsp", PLAIN));
    on_each_path(&cluster, |client, ip| {
        let (first, _, _control) = call_at(client, (ip, 12_345).into()).unwrap();
        for _ in 0..8 {
            assert_eq!(names(client, ip, 12_345), [first.as_str(); 2], "{ip}");
        }
    });
}

#[test]
fn a_client_keeps_a_terminating_backend_while_it_is_connected() {
    let (cluster, _servers) = stage();
    let [local, remote] = PODS;
    let direct = (0, Algorithm::Maglev);
    for (sticky, old, new) in [
        (PLAIN, local, remote),
        (STICKY[0], remote, local),
        (STICKY[1], local, remote),
        (direct, remote, local),
    ] {
        on_each_path(&cluster, |client, ip| {
            let ftp = |spec: &mut ServiceSpec| {
                share(spec, "ftp", sticky);
                spec.options.dsr = sticky == direct;
            };
            let transfer = || node_of(&call_at(client, (ip, 12_345).into()).unwrap().0);
            serve(&cluster, &[old], ftp);
            let control = call_at(client, (ip, 80).into()).unwrap();

            serve(&cluster, &PODS, |spec| {
                ftp(spec);
                terminate(&cluster, spec, old);
            });
            // More transfers than a session remembers.
            for _ in 0..8 {
                assert_eq!(transfer(), old.0, "{sticky:?} {ip}");
            }

            drop(control);
            wait_until("the ready backend", TIMEOUT, || Ok(transfer() == new.0)).unwrap();
        });
    }
}

#[test]
fn a_busy_client_does_not_keep_a_terminating_backend() {
    let (cluster, _servers) = stage();
    let [old, new] = PODS;
    on_each_path(&cluster, |client, ip| {
        let to = SocketAddr::new(ip, 12_345);
        serve(&cluster, &[old], |spec| share(spec, "busy", PLAIN));
        ask(&datagrams_at(client, 0, to)).unwrap();
        let mut open = call_at(client, to).unwrap();

        serve(&cluster, &PODS, |spec| {
            share(spec, "busy", PLAIN);
            terminate(&cluster, spec, old);
        });
        // The client always has a connection, and a request that has not expired.
        let has_left = || {
            ask(&datagrams_at(client, 0, to))?;
            open = call_at(client, to)?;
            Ok(node_of(&open.0) == new.0)
        };
        wait_until("the ready backend", TIMEOUT, has_left).unwrap();
    });
}

/// A client outside sends to port 15,000 of the load balancer. Returns its socket and its address.
fn request(cluster: &Cluster, (node, pod): (usize, usize), to: IpAddr) -> (UdpSocket, SocketAddr) {
    let server = bind(&cluster.pod(node, pod).netns, 15_000);
    let client = bind(&cluster.outside, 0);
    client.send_to(b"read", (to, 15_000)).unwrap();
    (client, sender(&server))
}

#[test]
fn a_backend_sends_first_from_the_address_that_its_client_has_called() {
    let (cluster, _servers) = stage();
    for (backend, dsr) in [(PODS[0], false), (PODS[1], true)] {
        serve(&cluster, &[backend], |spec| {
            share(spec, "tftp", (0, Algorithm::Maglev));
            spec.options.dsr = dsr;
            spec.frontends.push(node_port(NODE_PORT));
        });
        let pod = &cluster.pod(backend.0, backend.1).netns;
        for family in 0..2 {
            let address = balancer(family);
            let (client, peer) = request(&cluster, backend, address);
            // The client's latest connection is to another address, which has no range for UDP.
            let other = SocketAddr::new(cluster.nodes[0].spec.addresses[family], NODE_PORT);
            let _other = call_at(&cluster.outside, other).unwrap();

            let data = bind(pod, 15_001);
            for _ in 0..2 {
                data.send_to(b"data", peer).unwrap();
                assert_eq!(sender(&client), (address, 15_001).into());
                client.send_to(b"ack", (address, 15_001)).unwrap();
                assert_eq!(sender(&data), peer);
            }

            // Other ports of the pod are not the Service's.
            bind(pod, 25_000).send_to(b"other", peer).unwrap();
            assert_ne!(sender(&client).ip(), address);
        }
    }
}

#[test]
fn of_two_addresses_a_socket_hears_from_the_one_that_it_has_called() {
    let (cluster, _servers) = stage();
    let addresses = [balancer(0), "203.0.113.11".parse().unwrap()];
    let via = cluster.nodes[0].spec.addresses[0].to_string();
    let route = ["route", "replace", &addresses[1].to_string(), "via", &via];
    cluster.outside.ip(&route).unwrap();
    serve(&cluster, &PODS[..1], |spec| {
        share(spec, "tftp", PLAIN);
        if !spec.name.v6 {
            spec.frontends.push(Frontend {
                address: FrontendAddress::Balancer(addresses[1]),
                port: 80,
                scope: Scope::External,
            });
        }
    });

    let requests = addresses.map(|address| request(&cluster, PODS[0], address));
    let data = bind(&cluster.pod(0, 1).netns, 15_001);
    for (address, (client, peer)) in addresses.into_iter().zip(requests) {
        data.send_to(b"data", peer).unwrap();
        assert_eq!(sender(&client), (address, 15_001).into());
    }
}

#[test]
fn early_media_needs_an_open_connection_and_the_consent_of_egress_policies() {
    let (cluster, _servers) = stage();
    let node = &cluster.nodes[0];
    serve(&cluster, &PODS[..1], |spec| share(spec, "rtsp", PLAIN));
    let pod = &cluster.pod(0, 1).netns;
    let player = bind(&cluster.outside, 4_000);

    for (family, outside) in [OUTSIDE, OUTSIDE_V6].into_iter().enumerate() {
        let play = |port| {
            bind(pod, port).send_to(b"rtp", (outside, 4_000)).unwrap();
        };
        let allow_egress = |rules| {
            let types = ["Ingress", "Egress"];
            set_policy(
                node,
                json!({"policyTypes": types, "ingress": [{}], "egress": rules}),
            );
        };

        allow_egress(json!([{}]));
        play(15_000);
        assert_ne!(sender(&player).ip(), balancer(family));

        let _control = call_at(&cluster.outside, (balancer(family), 80).into()).unwrap();
        for _ in 0..2 {
            play(15_001);
            assert_eq!(sender(&player), (balancer(family), 15_001).into());
        }

        allow_egress(json!([]));
        rises(node, Metric::DropEgressPolicy, 1, || play(15_002));
    }
}
