//! Connections from outside whose flow was evicted.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use skep_abi::Metric;
use skep_netmodel::{Algorithm, Change, Frontend, FrontendAddress, Protocol, Scope, ServiceSpec};
use skep_netns::{
    AFFINITY_TIMEOUT_MAX_S, Cluster, POD_PORT, Setup, backend, call_at, forget_flows, moved,
    node_port, service,
};

const PORT: u16 = 30_080;
/// Load balancers' addresses of each family. No host has them.
const BALANCER: [&str; 2] = ["203.0.113.10", "2001:db8:9::10"];

/// A service of all pods in both families, or of the first pod of one node.
fn serve(cluster: &Cluster, only: Option<usize>, with: impl Fn(&mut ServiceSpec)) {
    for (family, balancer) in BALANCER.iter().enumerate() {
        let balancer: IpAddr = balancer.parse().unwrap();
        let frontends = [
            Frontend {
                address: FrontendAddress::Balancer(balancer),
                port: 80,
                scope: Scope::External,
            },
            node_port(PORT),
        ];
        let pods = match only {
            Some(node) => vec![cluster.pod(node, 0)],
            None => cluster.nodes.iter().flat_map(|node| &node.pods).collect(),
        };
        let backends: Vec<_> = pods
            .iter()
            .map(|pod| backend(pod.addresses[family], POD_PORT))
            .collect();
        let Change::Set(mut spec) = service("web", Protocol::Tcp, &frontends, &backends) else {
            panic!("a service is set")
        };
        with(Arc::make_mut(&mut spec));
        cluster.nodes[0]
            .datapath()
            .apply_services(&[Change::Set(spec)])
            .unwrap();
    }
}

fn places(cluster: &Cluster, family: usize) -> [SocketAddr; 2] {
    let own = cluster.nodes[0].spec.addresses[family];
    let (flag, len) = [("-4", 32), ("-6", 128)][family];
    let to = format!("{}/{len}", BALANCER[family]);
    cluster
        .outside
        .ip(&[flag, "route", "replace", &to, "via", &own.to_string()])
        .unwrap();
    [
        SocketAddr::new(own, PORT),
        SocketAddr::new(BALANCER[family].parse().unwrap(), 80),
    ]
}

/// Connects to each address several times, so that backends on both nodes are used, and continues
/// after the flow was evicted.
fn all_go_on(cluster: &Cluster, what: &str) {
    for family in 0..2 {
        for place in places(cluster, family) {
            for _ in 0..8 {
                let (name, _, mut stream) = call_at(&cluster.outside, place).unwrap();
                forget_flows(cluster.nodes[0].pin_dir()).unwrap();
                stream.write_all(b"still there?").unwrap();
                let mut echo = [0; 12];
                let read = stream.read_exact(&mut echo);
                assert!(
                    read.is_ok() && echo == *b"still there?",
                    "{what}: {place} with {name}: {read:?}"
                );
            }
        }
    }
}

#[test]
fn a_forgotten_connection_finds_its_backend_again() {
    let cluster = Cluster::new(&Setup {
        pods: 2,
        ..Setup::default()
    });
    serve(&cluster, None, |spec| {
        spec.options.algorithm = Algorithm::Maglev;
    });
    all_go_on(&cluster, "by the table");
    serve(&cluster, None, |spec| {
        spec.affinity_timeout_s = AFFINITY_TIMEOUT_MAX_S;
    });
    all_go_on(&cluster, "by affinity");
    for node in 0..2 {
        serve(&cluster, Some(node), |_| {});
        all_go_on(&cluster, "there is one backend");
    }
}

#[test]
fn where_any_backend_may_have_had_it_the_connection_is_reset() {
    let cluster = Cluster::new(&Setup {
        pods: 2,
        ..Setup::default()
    });
    serve(&cluster, None, |_| {});
    for family in 0..2 {
        for place in places(&cluster, family) {
            let (_, _, mut stream) = call_at(&cluster.outside, place).unwrap();
            forget_flows(cluster.nodes[0].pin_dir()).unwrap();
            let speak = || {
                stream
                    .write_all(b"still there?")
                    .and_then(|()| stream.read(&mut [0; 12]))
            };
            let (heard, refused) = moved(&cluster.nodes[0], Metric::Rejected, speak);
            // The write fails if a RST has arrived before.
            let kind = heard.unwrap_err().kind();
            assert!(
                matches!(kind, ErrorKind::ConnectionReset | ErrorKind::BrokenPipe),
                "{place}: {kind}"
            );
            assert!(refused > 0 || kind == ErrorKind::BrokenPipe, "{place}");
        }
    }
}
