//! IPv6 routes whose MTU is not locked.

use std::net::SocketAddr;
use std::time::Duration;

use skep_cni::Uplinks;
use skep_netns::{
    Cluster, INTERFACE, Member, OUTSIDE_V6, POD_PORT, Setup, call_at, datagrams_at, there_and_back,
};

use crate::announce::ADDRESSES;
use crate::mtu::{learns, path_mtu, unfragmented};
use crate::sizes::{is_echoed, stage};

const SERVICE: SocketAddr = SocketAddr::new(ADDRESSES[1], 80);

/// Changes a node's routes, and passes their MTUs to its datapath as the daemon does.
pub(crate) struct Routes<'a> {
    cluster: &'a Cluster,
    node: &'a Member,
    uplinks: Uplinks,
}

impl<'a> Routes<'a> {
    pub(crate) fn of(cluster: &'a Cluster, node: usize) -> Self {
        let node = &cluster.nodes[node];
        let uplinks = cluster
            .block_on(Uplinks::watch(Some(&node.netns.path()), Vec::new()))
            .unwrap();
        Self {
            cluster,
            node,
            uplinks,
        }
    }

    /// Runs `ip -6 route`, after which the datapath needs `rows` routes.
    pub(crate) fn change(&self, command: &str, rows: usize) {
        let arguments: Vec<&str> = ["-6", "route"]
            .into_iter()
            .chain(command.split(' '))
            .collect();
        self.node.netns.ip(&arguments).unwrap();
        let mut seen = self.uplinks.route_mtus();
        let wait = async {
            let routes = tokio::time::timeout(
                Duration::from_secs(30),
                seen.wait_for(|all| all.len() == rows),
            )
            .await;
            routes.expect(command).unwrap().clone()
        };
        let datapath = self.node.datapath();
        datapath
            .sync_route_mtus(&self.cluster.block_on(wait))
            .unwrap();
        assert_eq!(
            datapath
                .inspect()
                .entries("ROUTE_MTU")
                .unwrap()
                .unwrap()
                .len(),
            rows
        );
    }
}

#[test]
fn a_pod_learns_the_mtu_of_a_route() {
    let cluster = Cluster::new(&Setup::default());
    Routes::of(&cluster, 0).change(&format!("add {OUTSIDE_V6} dev {INTERFACE} mtu 1400"), 1);
    // The programs keep the MTU while the daemon restarts.
    cluster.nodes[0].kill();
    cluster.nodes[0].revive().unwrap();
    learns(
        &unfragmented(
            &cluster.pod(0, 0).netns,
            SocketAddr::new(OUTSIDE_V6, POD_PORT),
        ),
        1_440,
        1_400,
    );
}

#[test]
fn a_client_learns_the_mtu_of_the_route_that_its_packets_take() {
    let cluster = stage(&Setup::default(), false);
    let routes = Routes::of(&cluster, 1);
    let socket = unfragmented(&cluster.outside, SERVICE);
    let pod = cluster.pod(0, 0).addresses[1];
    let via = cluster.nodes[0].spec.addresses[1];
    routes.change(&format!("add {pod} via {via} table 7 metric 5 mtu 1300"), 1);
    assert!(
        is_echoed(&socket, 1_440),
        "the MTU of an unused table applies"
    );
    routes.change(&format!("add fd00:42:1::/65 via {via} mtu 1400"), 2);
    routes.change(&format!("add {pod} via {via}"), 3);
    assert!(
        is_echoed(&socket, 1_440),
        "the MTU of a less specific route applies"
    );
    routes.change(&format!("del {pod} via {via}"), 2);
    assert!(
        is_echoed(&socket, 1_352),
        "a packet as large as the MTU is refused"
    );
    learns(&socket, 1_353, 1_400);
    cluster.nodes[1]
        .netns
        .ip(&["-6", "rule", "add", "to", &pod.to_string(), "table", "7"])
        .unwrap();
    learns(&socket, 1_352, 1_300);
}

#[test]
fn a_backend_learns_the_mtu_of_a_multipath_route_to_its_client() {
    // The replies leave by the backend's node or by the client's.
    for (dsr, exit) in [(true, 0), (false, 1)] {
        let cluster = stage(&Setup::default(), dsr);
        let gateways = ["fd00:77::a", "fd00:77::b"];
        for gateway in gateways {
            // They are deprecated, so that the client does not use them.
            cluster
                .outside
                .ip(&[
                    "addr",
                    "add",
                    gateway,
                    "dev",
                    INTERFACE,
                    "nodad",
                    "preferred_lft",
                    "0",
                ])
                .unwrap();
        }
        let [first, second] = gateways;
        let route = format!("add {OUTSIDE_V6} mtu 1300 nexthop via {first} nexthop via {second}");
        Routes::of(&cluster, exit).change(&route, 2);
        let (_, peer, mut stream) = call_at(&cluster.outside, SERVICE).unwrap();
        there_and_back(&mut stream, 100_000);
        assert_eq!(
            path_mtu(&datagrams_at(&cluster.pod(0, 0).netns, 0, peer)),
            1_300,
            "{dsr} {peer}"
        );
    }
}
