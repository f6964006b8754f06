//! The algorithms' distributions, the counts of connections, and the reports of suspects.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read as _;
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpStream};
use std::os::fd::AsRawFd as _;
use std::sync::Arc;
use std::time::Duration;

use nix::sys::socket::{SockaddrStorage, connect};
use skep_bpf::{Drift, Location};
use skep_netmodel::{Algorithm, BackendState, Change, Ejection, Protocol, ServiceSpec};
use skep_netns::{
    Cluster, POD_PORT, Setup, backend, call_at, call_from, cluster_ip, forget_flows, node_port,
    service, there_and_back,
};
use skep_testkit::Netns;

const VIP: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::new(10, 96, 0, 10)), 80);
const PORT: u16 = 30_080;

/// Two nodes. The first serves the three pods of the second.
fn cluster() -> Cluster {
    Cluster::new(&Setup {
        pods: 3,
        ..Setup::default()
    })
}

fn serve(
    cluster: &Cluster,
    algorithm: Algorithm,
    weights: [u16; 3],
    change: impl FnOnce(&mut ServiceSpec),
) {
    let pods = cluster.nodes[1].pods.iter().zip(weights);
    let backends: Vec<_> = pods
        .map(|(pod, weight)| skep_netmodel::Backend {
            weight,
            ..backend(pod.addresses[0], POD_PORT)
        })
        .collect();
    let frontends = [cluster_ip(VIP.ip(), VIP.port()), node_port(PORT)];
    let Change::Set(mut spec) = service("web", Protocol::Tcp, &frontends, &backends) else {
        panic!("a service is set")
    };
    Arc::make_mut(&mut spec).options.algorithm = algorithm;
    change(Arc::make_mut(&mut spec));
    Arc::make_mut(&mut spec).backends.sort_unstable();
    let datapath = cluster.nodes[0].datapath();
    datapath
        .apply_services(&[Change::Set(Arc::clone(&spec))])
        .unwrap();
    assert_eq!(datapath.inspect().verify_services([&*spec]).unwrap(), []);
}

/// A client whose socket is translated, and one whose packets are.
fn clients(cluster: &Cluster) -> [(&Netns, SocketAddr); 2] {
    [
        (&cluster.pod(0, 0).netns, VIP),
        (
            &cluster.outside,
            SocketAddr::new(cluster.nodes[0].spec.addresses[0], PORT),
        ),
    ]
}

/// A new connection, with the number of its backend.
fn call(cluster: &Cluster, (from, to): (&Netns, SocketAddr)) -> (usize, TcpStream) {
    let call = || call_at(from, to).unwrap();
    let (name, _, stream) = if to == VIP {
        cluster.nodes[0].inside(call)
    } else {
        call()
    };
    (
        cluster.nodes[1]
            .pods
            .iter()
            .position(|pod| pod.name == name)
            .unwrap(),
        stream,
    )
}

fn shares(backends: impl IntoIterator<Item = usize>) -> [usize; 3] {
    let mut shares = [0; 3];
    backends
        .into_iter()
        .for_each(|backend| shares[backend] += 1);
    shares
}

fn sample(cluster: &Cluster, client: (&Netns, SocketAddr), count: usize) -> [usize; 3] {
    shares((0..count).map(|_| call(cluster, client).0))
}

#[test]
fn each_algorithm_has_its_distribution() {
    let cluster = cluster();
    for client in clients(&cluster) {
        serve(&cluster, Algorithm::RoundRobin, [100; 3], |_| {});
        assert_eq!([(); 4].map(|()| sample(&cluster, client, 3)), [[1; 3]; 4]);
        serve(&cluster, Algorithm::RoundRobin, [100, 300, 200], |_| {});
        assert_eq!(
            [(); 4].map(|()| sample(&cluster, client, 6)),
            [[1, 3, 2]; 4]
        );
        for algorithm in [Algorithm::Random, Algorithm::Maglev] {
            serve(&cluster, algorithm, [100, 700, 200], |_| {});
            let found = sample(&cluster, client, 500);
            // Five standard deviations.
            let is_near =
                |(at, mean, most): (usize, usize, usize)| found[at].abs_diff(mean) <= most;
            assert!(
                [(0, 50, 34), (1, 350, 52), (2, 100, 45)]
                    .into_iter()
                    .all(is_near),
                "{algorithm:?}: {found:?}"
            );
        }
    }
}

#[test]
fn a_client_keeps_the_backend_of_its_hash_unless_that_is_ejected() {
    let cluster = cluster();
    for client in clients(&cluster) {
        serve(&cluster, Algorithm::SourceHash, [100; 3], |_| {});
        let (own, mut stream) = call(&cluster, client);
        assert_eq!(sample(&cluster, client, 20)[own], 20);
        let address = cluster.pod(1, own).addresses[0];
        serve(&cluster, Algorithm::SourceHash, [100; 3], |spec| {
            spec.options.reset = true;
            let own = spec
                .backends
                .iter_mut()
                .find(|backend| backend.address == address)
                .unwrap();
            own.state = BackendState::Ejected(Ejection::Unanswered);
        });
        let moved = sample(&cluster, client, 20);
        assert!(moved[own] == 0 && moved.contains(&20), "{moved:?}");
        assert!(
            cluster.nodes[0]
                .datapath()
                .take_removed_backends()
                .is_empty()
        );
        there_and_back(&mut stream, 10);
    }
    // Each port has a hash of its own for each client.
    serve(&cluster, Algorithm::SourceHash, [100; 3], |spec| {
        spec.frontends = (0..40).map(|n| node_port(PORT + n)).collect();
    });
    let at = |n| {
        call(
            &cluster,
            (
                &cluster.outside,
                SocketAddr::new(cluster.nodes[0].spec.addresses[0], PORT + n),
            ),
        )
        .0
    };
    assert_eq!((0..40).map(at).collect::<BTreeSet<_>>().len(), 3);
}

/// The numbers in `CONNECTIONS`, and those of a count, by the backends' order.
fn counts(cluster: &Cluster) -> [Vec<usize>; 2] {
    let kernel = cluster.nodes[0].datapath().inspect();
    let current = kernel.entries("CONNECTIONS").unwrap().unwrap();
    let open = kernel
        .open_connections(&[cluster.pod(0, 0).attachment.netns.clone()])
        .unwrap();
    let open: BTreeMap<_, _> = open.into_values().flatten().collect();
    let ends = || {
        cluster.nodes[1]
            .pods
            .iter()
            .map(|pod| SocketAddr::new(pod.addresses[0], POD_PORT))
    };
    let current = |end| {
        current
            .iter()
            .find(|row| row.key.starts_with(&format!("{end} ")))
            .map_or(0, |row| row.value.parse().unwrap())
    };
    [
        ends().map(current).collect(),
        ends()
            .map(|end| open.get(&end).map_or(0, |open| open.all as usize))
            .collect(),
    ]
}

/// Closes a connection, and waits until the server has closed it too.
fn close(mut stream: TcpStream) {
    stream.shutdown(Shutdown::Write).unwrap();
    assert_eq!(stream.read(&mut [0]).unwrap(), 0);
}

#[test]
fn least_connections_fills_the_backend_whose_connections_have_closed() {
    let cluster = cluster();
    serve(&cluster, Algorithm::LeastConnections, [100; 3], |_| {});
    for client in clients(&cluster) {
        let mut open: Vec<_> = (0..150).map(|_| call(&cluster, client)).collect();
        let before = shares(open.iter().map(|(backend, _)| *backend));
        // Random choice has a standard deviation of 6.
        assert!(
            before.iter().all(|share| share.abs_diff(50) <= 8),
            "{before:?}"
        );
        assert_eq!(counts(&cluster), [before; 2]);
        open.extract_if(.., |(backend, _)| *backend == 0)
            .for_each(|(_, stream)| close(stream));
        assert_eq!(counts(&cluster), [[0, before[1], before[2]]; 2]);
        open.extend((0..200).map(|_| call(&cluster, client)));
        let after = shares(open.iter().map(|(backend, _)| *backend));
        assert!(after[0] + 12 >= after[1].min(after[2]), "{after:?}");
        open.into_iter().for_each(|(_, stream)| close(stream));
        assert_eq!(counts(&cluster), [[0; 3]; 2]);
    }
}

#[test]
fn a_socket_that_connects_again_is_counted_again() {
    let cluster = cluster();
    serve(&cluster, Algorithm::LeastConnections, [100; 3], |_| {});
    let [client, _] = clients(&cluster);
    let (_, stream) = call(&cluster, client);
    let none = libc::sockaddr {
        sa_family: libc::AF_UNSPEC as u16,
        sa_data: [0; 14],
    };
    let len = size_of_val(&none) as u32;
    // SAFETY: the address is valid for its size.
    let result = unsafe { libc::connect(stream.as_raw_fd(), &raw const none, len) };
    assert_eq!(result, 0);
    assert_eq!(counts(&cluster)[0], [0; 3]);
    connect(stream.as_raw_fd(), &SockaddrStorage::from(VIP)).unwrap();
    assert_eq!(
        counts(&cluster).map(|counts| counts.iter().sum::<usize>()),
        [1, 1]
    );
}

#[test]
fn the_counts_of_evicted_flows_are_corrected() {
    let cluster = cluster();
    serve(&cluster, Algorithm::LeastConnections, [100; 3], |_| {});
    let [(backend, _socket), _flow] = clients(&cluster).map(|client| call(&cluster, client));
    forget_flows(cluster.nodes[0].pin_dir()).unwrap();
    let datapath = cluster.nodes[0].datapath();
    let mut drift = Drift::default();
    let mut correct = || {
        let count = || {
            datapath
                .inspect()
                .open_connections(&[cluster.pod(0, 0).attachment.netns.clone()])
        };
        datapath.correct_connections(&mut drift, count).unwrap();
        counts(&cluster)[0].clone()
    };
    assert_eq!(
        correct().iter().sum::<usize>(),
        2,
        "one count is not trusted"
    );
    assert_eq!(correct(), shares([backend]));
    correct();
    assert_eq!(
        datapath
            .inspect()
            .entries("CONNECTIONS")
            .unwrap()
            .unwrap()
            .len(),
        1
    );
}

#[test]
fn a_reused_port_gets_a_new_backend() {
    let cluster = cluster();
    serve(&cluster, Algorithm::RoundRobin, [100; 3], |_| {});
    let [_, (from, to)] = clients(&cluster);
    skep_netns::write_sysctl(from, "net/ipv4/tcp_max_tw_buckets", "0").unwrap();
    let call = |_| {
        let (name, _, stream) = call_from(from, 40_000, to).unwrap();
        close(stream);
        name
    };
    assert_eq!((0..3).map(call).collect::<BTreeSet<_>>().len(), 3);
}

#[test]
fn a_backend_that_accepts_nothing_is_reported() {
    let cluster = cluster();
    let node = &cluster.nodes[0];
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let mut suspects = runtime
        .block_on(async { node.datapath().suspects() })
        .unwrap();
    for (closed, (from, to)) in (1..).zip(clients(&cluster)) {
        serve(&cluster, Algorithm::RoundRobin, [100; 3], |spec| {
            spec.backends[0].port = closed;
        });
        // A healthy backend has answered each SYN before the next, however long that took.
        for _ in 0..2 {
            let fails = |_: &u8| {
                if to == VIP {
                    node.inside(|| call_at(from, to))
                } else {
                    call_at(from, to)
                }
                .is_err()
            };
            assert_eq!((0..3).filter(fails).count(), 1);
            std::thread::sleep(Duration::from_millis(300));
        }
        let reported = runtime.block_on(async {
            tokio::time::timeout(Duration::from_secs(60), suspects.next()).await
        });
        assert_eq!(
            reported
                .unwrap()
                .unwrap()
                .iter()
                .map(|key| key.port.get())
                .collect::<Vec<_>>(),
            [closed]
        );
    }
    let locate = |address| node.datapath().inspect().locate(address).unwrap();
    let addresses = [
        cluster.pod(0, 0).addresses[0],
        cluster.pod(1, 0).addresses[0],
        skep_netns::OUTSIDE,
    ];
    let expected = [
        Location::Local,
        Location::Node(cluster.nodes[1].spec.addresses[0]),
        Location::Unknown,
    ];
    assert_eq!(addresses.map(locate), expected);
}
