//! Addresses owned by one node: L2 announcements, direct server return, and egress IPs.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use skep_abi::Metric;
use skep_bpf::{Gateway, Memberships};
use skep_netmodel::RoutingMode::{Native, Vxlan};
use skep_netmodel::{Algorithm, Change, Frontend, FrontendAddress, Protocol, Scope};
use skep_netns::{
    Cluster, Member, MemberPod, OUTSIDE, OUTSIDE_V6, POD_PORT, Setup, ask, backend, call, call_at,
    datagrams, datagrams_at, moved, service, there_and_back,
};
use skep_testkit::wait_until;

/// In the network of the nodes and of the host outside.
pub(crate) const ADDRESSES: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(192, 168, 77, 200)),
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0x77, 0, 0, 0, 0, 0, 0x200)),
];
pub(crate) const LONG: Duration = Duration::from_secs(3_600);

pub(crate) fn announce(
    node: &Member,
    addresses: &[IpAddr],
    is_fresh: bool,
    valid: Duration,
) -> Memberships {
    let all = addresses.iter().copied().collect::<BTreeSet<_>>();
    let mut memberships = Memberships::default();
    let fresh = if is_fresh {
        all.clone()
    } else {
        BTreeSet::new()
    };
    let datapath = node.datapath();
    node.netns
        .enter(|| datapath.announce(&all, &fresh, valid, &mut memberships))
        .unwrap()
        .unwrap();
    memberships
}

/// Serves both addresses on a node, for TCP and UDP.
pub(crate) fn serve(node: &Member, pods: &[&MemberPod], dsr: bool) {
    for (family, address) in ADDRESSES.into_iter().enumerate() {
        let frontend = Frontend {
            address: FrontendAddress::Balancer(address),
            port: 80,
            scope: Scope::External,
        };
        let backends: Vec<_> = pods
            .iter()
            .map(|pod| backend(pod.addresses[family], POD_PORT))
            .collect();
        for (name, protocol) in [("tcp", Protocol::Tcp), ("udp", Protocol::Udp)] {
            let Change::Set(mut spec) = service(name, protocol, &[frontend], &backends) else {
                panic!("it is set")
            };
            let own = Arc::make_mut(&mut spec);
            let algorithm = if dsr {
                Algorithm::Maglev
            } else {
                Algorithm::Random
            };
            (own.options.dsr, own.options.algorithm) = (dsr, algorithm);
            node.datapath()
                .apply_services(&[Change::Set(spec)])
                .unwrap();
        }
    }
}

/// The MAC address that the host outside knows.
fn known(cluster: &Cluster, address: IpAddr) -> Option<String> {
    let shown = cluster
        .outside
        .command("ip")
        .unwrap()
        .args(["neigh", "show", &address.to_string()])
        .output()
        .unwrap();
    Some(
        String::from_utf8_lossy(&shown.stdout)
            .split_once("lladdr ")?
            .1
            .split(' ')
            .next()?
            .to_owned(),
    )
}

#[test]
fn neighbours_find_an_address_at_the_node_that_announces_it() {
    let cluster = Cluster::new(&Setup::default());
    let [first, second] = &cluster.nodes[..] else {
        panic!("there are two nodes")
    };
    [first, second]
        .into_iter()
        .zip(0..)
        .for_each(|(node, at)| serve(node, &[cluster.pod(at, 0)], false));
    let who = |address| {
        call_at(&cluster.outside, SocketAddr::new(address, 80))
            .unwrap()
            .0
    };

    // The second one's daemon has been silent for too long.
    let _groups = [
        announce(first, &ADDRESSES, false, LONG),
        announce(second, &ADDRESSES, false, Duration::ZERO),
    ];
    assert_eq!(
        ADDRESSES.map(who),
        [&cluster.pod(0, 0).name; 2].map(String::clone)
    );
    assert!(first.counter(Metric::NeighborReply) >= 2);
    assert_eq!(second.counter(Metric::NeighborReply), 0);

    // Nobody asks now, so only the announcement can tell of the change.
    let former = known(&cluster, ADDRESSES[0]);
    announce(first, &[], false, LONG);
    wait_until(
        "the host to learn the new node",
        Duration::from_secs(30),
        || {
            announce(second, &ADDRESSES, true, Duration::ZERO);
            Ok(ADDRESSES
                .iter()
                .all(|address| known(&cluster, *address) != former))
        },
    )
    .unwrap();
    assert_eq!(
        ADDRESSES.map(who),
        [&cluster.pod(1, 0).name; 2].map(String::clone)
    );
    assert_eq!(
        first
            .datapath()
            .inspect()
            .entries("ANNOUNCED")
            .unwrap()
            .unwrap(),
        []
    );
}

#[test]
fn with_direct_server_return_the_backend_sees_and_answers_the_client() {
    for routing in [Native, Vxlan] {
        let cluster = Cluster::new(&Setup {
            routing,
            nodes: 3,
            ..Setup::default()
        });
        let entry = &cluster.nodes[0];
        let pod = cluster.pod(1, 0);
        cluster
            .nodes
            .iter()
            .for_each(|node| serve(node, &[pod], true));
        let _groups = announce(entry, &ADDRESSES, false, LONG);
        let mut streams = Vec::new();
        for (address, client) in ADDRESSES.into_iter().zip([OUTSIDE, OUTSIDE_V6]) {
            let to = SocketAddr::new(address, 80);
            let (name, peer, mut stream) = call_at(&cluster.outside, to).unwrap();
            assert_eq!((&name, peer.ip()), (&pod.name, client), "{routing:?}");
            there_and_back(&mut stream, 1 << 20);
            assert_eq!(
                ask(&datagrams_at(&cluster.outside, 0, to)).unwrap().1.ip(),
                client
            );
            streams.push(stream);
        }
        assert!(entry.counter(Metric::DsrForward) > 10);
        assert_eq!(entry.counter(Metric::NodePortReverse), 0);

        // Connections outlast the node by which they came.
        let former = known(&cluster, ADDRESSES[0]);
        announce(entry, &[], false, LONG);
        let mut _groups = Memberships::default();
        wait_until(
            "the host to learn the new node",
            Duration::from_secs(30),
            || {
                _groups = announce(&cluster.nodes[2], &ADDRESSES, true, LONG);
                Ok(ADDRESSES
                    .iter()
                    .all(|address| known(&cluster, *address) != former))
            },
        )
        .unwrap();
        streams
            .iter_mut()
            .for_each(|stream| there_and_back(stream, 1 << 10));

        // Two nodes that each take the other for the backend's do not send a packet back and forth.
        serve(&cluster.nodes[1], &[cluster.pod(2, 0)], true);
        let to = SocketAddr::new(ADDRESSES[0], 80);
        let ((name, peer, _), direct) = moved(&cluster.nodes[1], Metric::DsrForward, || {
            call_at(&cluster.outside, to).unwrap()
        });
        assert_eq!(
            (&name, peer.ip(), direct),
            (
                &cluster.pod(2, 0).name,
                cluster.nodes[1].spec.addresses[0],
                0
            )
        );
    }
}

#[test]
fn pods_leave_with_their_egress_address_or_not_at_all() {
    for routing in [Native, Vxlan] {
        let cluster = Cluster::new(&Setup {
            routing,
            pods: 2,
            ..Setup::default()
        });
        let node = &cluster.nodes[0];
        let gateway = &cluster.nodes[1];
        let far = cluster.pod(0, 0);
        let near = cluster.pod(1, 0);
        let other = cluster.pod(0, 1);
        let _groups = announce(gateway, &ADDRESSES, false, LONG);
        for (family, (address, to)) in ADDRESSES.into_iter().zip([OUTSIDE, OUTSIDE_V6]).enumerate()
        {
            let set = |node: &Member, addresses: &[IpAddr], gateway| {
                let changes: BTreeMap<_, _> = addresses
                    .iter()
                    .map(|address| (*address, Some(gateway)))
                    .collect();
                node.datapath().set_gateways(&changes, true).unwrap();
            };
            set(
                node,
                &[far.addresses[family]],
                Gateway::Via(near.addresses[family]),
            );
            set(
                gateway,
                &[far.addresses[family], near.addresses[family], address],
                Gateway::Here(address),
            );
            for pod in [far, near] {
                let (_, peer, mut stream) = call(&pod.netns, to).unwrap();
                assert_eq!(peer.ip(), address, "{routing:?}");
                there_and_back(&mut stream, 1 << 20);
                let socket = datagrams(&pod.netns, 0, to);
                assert_eq!([(); 2].map(|()| ask(&socket).unwrap().1.ip()), [address; 2]);
            }
            assert_eq!(
                call(&other.netns, to).unwrap().1.ip(),
                node.spec.addresses[family]
            );
            assert_eq!(
                call(&far.netns, near.addresses[family]).unwrap().1.ip(),
                far.addresses[family]
            );

            let is_dropped_at = |node: &Member| {
                let dropped = node.counter(Metric::DropNoGateway);
                datagrams(&far.netns, 0, to).send(b"who").unwrap();
                wait_until("the drop", Duration::from_secs(30), || {
                    Ok(node.counter(Metric::DropNoGateway) > dropped)
                })
                .unwrap();
            };
            set(gateway, &[], Gateway::Missing);
            is_dropped_at(gateway);
            set(node, &[far.addresses[family]], Gateway::Missing);
            is_dropped_at(node);
            set(node, &[], Gateway::Missing);
            assert_eq!(
                call(&far.netns, to).unwrap().1.ip(),
                node.spec.addresses[family]
            );
        }
    }
}
