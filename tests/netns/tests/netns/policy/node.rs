//! NodeNetworkPolicies, with real connections in both families.

use std::io::Write as _;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::time::Duration;

use serde_json::{Value, json};
use skep_abi::Metric::{self, DropNodeEgressPolicy as EGRESS, DropNodeIngressPolicy as INGRESS};
use skep_codec::from_value;
use skep_netmodel::RoutingMode::{self, Native, Vxlan};
use skep_netmodel::{ClusterNetworkPolicy, PolicyModel, Protocol};
use skep_netns::{
    Cluster, INTERFACE, Member, OUTSIDE, OUTSIDE_V6, POD_PORT, Server, Setup, ask, backend, call,
    call_at, datagrams_at, node_port, service, there_and_back,
};
use skep_testkit::Netns;

use super::rises;

const OPEN: u16 = 7_000;
const CLOSED: u16 = 7_001;
/// SSH, a port of the servers, and one of the node's settings.
const FAILSAFE: [u16; 3] = [22, 7_443, 2_222];

/// A cluster whose first node has servers and policies. Pods are in the namespaces `node1` and
/// `node2`.
struct Stage {
    model: PolicyModel,
    _servers: Vec<Server>,
    cluster: Cluster,
}

impl Stage {
    fn new(routing: RoutingMode) -> Self {
        Self::on(Cluster::new(&Setup {
            routing,
            ..Setup::default()
        }))
    }

    fn on(cluster: Cluster) -> Self {
        let mut model = PolicyModel::new([]).with_failsafe(skep_netmodel::Failsafe {
            tcp: vec![FAILSAFE[2]],
            ..Default::default()
        });
        model.set_complete();
        for node in &cluster.nodes {
            for (pod, name) in node.pods.iter().zip(["p", "q"]) {
                let ips = pod.addresses.map(|address| json!({"ip": address}));
                let metadata = json!({"namespace": node.spec.name, "name": name});
                model.upsert_pod(
                    &from_value(json!({"metadata": metadata, "status": {"podIPs": ips}})).unwrap(),
                );
                if node.spec.name == "node1" {
                    pod.addresses
                        .into_iter()
                        .for_each(|address| model.attach(address, "node1", name));
                }
            }
        }
        let ports = [OPEN, CLOSED].into_iter().chain(FAILSAFE);
        let servers = ports
            .map(|port| Server::start_dual(&cluster.nodes[0].netns, "node", port))
            .collect();
        Self {
            model,
            _servers: servers,
            cluster,
        }
    }

    fn node(&self) -> &Member {
        &self.cluster.nodes[0]
    }

    /// Sets the rules of a direction: one that accepts, and one that denies all else.
    fn set(&mut self, direction: &str, peer: &Value, port: u16, annotations: &Value) {
        let protocols =
            ["tcp", "udp"].map(|protocol| json!({protocol: {"destinationPort": {"number": port}}}));
        let rules = json!([
            {
                "action": "Deny",
                "peers": [{"networks": ["0.0.0.0/0", "::/0"]}],
                "protocols": [{"tcp": {"destinationPort": {"number": 22}}}],
            },
            {"action": "Accept", "peers": [peer], "protocols": protocols},
            {"action": "Deny", "peers": [{"networks": ["0.0.0.0/0", "::/0"]}]},
        ]);
        let spec =
            json!({"tier": "Admin", "priority": 0, "subject": {"nodes": {}}, direction: rules});
        let policy =
            json!({"metadata": {"name": "wall", "annotations": annotations}, "spec": spec});
        self.model.upsert_cluster_policy(
            &from_value::<ClusterNetworkPolicy>(policy)
                .unwrap()
                .for_nodes(&FAILSAFE[1..2]),
        );
        self.write();
    }

    fn write(&mut self) {
        let delta = self.model.take_delta();
        let datapath = self.node().datapath();
        assert_eq!(delta.problems, []);
        datapath.apply_policy(&delta, self.model.state()).unwrap();
        assert_eq!(
            datapath
                .inspect()
                .verify_policy(self.model.state())
                .unwrap(),
            []
        );
    }

    /// TCP and UDP pass, or are dropped for a reason.
    #[track_caller]
    fn expect(&self, from: &Netns, to: (IpAddr, u16), dropped: Option<Metric>) {
        let socket = datagrams_at(from, 0, to.into());
        let to = SocketAddr::from(to);
        let Some(reason) = dropped else {
            there_and_back(&mut call_at(from, to).unwrap().2, 100_000);
            // With fragments. The first attempt may only discover the tunnel's MTU.
            let echo = || {
                socket
                    .send(&[7; 3_000])
                    .and_then(|_| socket.recv(&mut [0; 4_000]))
            };
            assert_eq!(echo().or_else(|_| echo()).unwrap(), 3_000);
            return;
        };
        // The node's own socket gets an error for a drop.
        rises(self.node(), reason, 1, || drop(socket.send(b"who")));
        let connect = || TcpStream::connect_timeout(&to, Duration::from_millis(50));
        rises(self.node(), reason, 1, || {
            drop(from.enter(connect).unwrap().unwrap_err());
        });
    }
}

fn outside() -> Value {
    json!({"networks": [format!("{OUTSIDE}/32"), format!("{OUTSIDE_V6}/128")]})
}

#[test]
fn ingress_rules_cover_hosts_and_pods_but_no_failsafe_port() {
    for routing in [Native, Vxlan] {
        let mut stage = Stage::new(routing);
        let remote_pods =
            json!({"namespaces": {"matchLabels": {"kubernetes.io/metadata.name": "node2"}}});
        for (peer, accepted) in [(outside(), 0), (remote_pods, 3)] {
            stage.set("ingress", &peer, OPEN, &json!({}));
            let cluster = &stage.cluster;
            let node = stage.node();
            let clients = [
                &cluster.outside,
                &cluster.nodes[1].netns,
                &cluster.pod(0, 0).netns,
                &cluster.pod(1, 0).netns,
            ];
            for (family, own) in node.spec.addresses.iter().copied().enumerate() {
                for (index, client) in clients.into_iter().enumerate() {
                    stage.expect(client, (own, OPEN), (index != accepted).then_some(INGRESS));
                    stage.expect(client, (own, CLOSED), Some(INGRESS));
                    FAILSAFE
                        .into_iter()
                        .for_each(|port| drop(call_at(client, (own, port).into()).unwrap()));
                }
                // Replies to the node and to its masqueraded pods, and the pods' own traffic.
                let outside = [OUTSIDE, OUTSIDE_V6][family];
                let [local, remote] = [0, 1].map(|it| cluster.pod(it, 0));
                for to in [outside, local.addresses[family], remote.addresses[family]] {
                    stage.expect(&node.netns, (to, POD_PORT), None);
                    stage.expect(&local.netns, (to, POD_PORT), None);
                }
            }
        }
    }
}

#[test]
fn the_hosts_other_addresses_are_covered_too() {
    let mut stage = Stage::new(Native);
    stage.set("ingress", &outside(), OPEN, &json!({}));
    let node = stage.node();
    let outside = &stage.cluster.outside;
    for (address, via) in ["198.51.100.7", "2001:db8::7"]
        .into_iter()
        .zip(&node.spec.addresses)
    {
        node.netns
            .ip(&["address", "add", address, "dev", "lo"])
            .unwrap();
        outside
            .ip(&[
                "route",
                "add",
                address,
                "via",
                &via.to_string(),
                "dev",
                INTERFACE,
            ])
            .unwrap();
        call_at(outside, (address.parse::<IpAddr>().unwrap(), OPEN).into()).unwrap();
        for client in [outside, &node.pods[0].netns] {
            stage.expect(client, (address.parse().unwrap(), CLOSED), Some(INGRESS));
        }
    }
}

#[test]
fn egress_rules_cover_only_the_nodes_own_connections() {
    for routing in [Native, Vxlan] {
        let mut stage = Stage::new(routing);
        stage.set("egress", &outside(), POD_PORT, &json!({}));
        let cluster = &stage.cluster;
        let node = stage.node();
        for (family, outside) in [OUTSIDE, OUTSIDE_V6].into_iter().enumerate() {
            let [local, remote] = [0, 1].map(|node| cluster.pod(node, 0));
            stage.expect(&node.netns, (outside, POD_PORT), None);
            stage.expect(&node.netns, (outside, CLOSED), Some(EGRESS));
            stage.expect(
                &node.netns,
                (remote.addresses[family], POD_PORT),
                Some(EGRESS),
            );
            stage.expect(&node.netns, (local.addresses[family], POD_PORT), None);
            stage.expect(&local.netns, (remote.addresses[family], POD_PORT), None);
            for client in [&cluster.outside, &local.netns, &remote.netns] {
                stage.expect(client, (node.spec.addresses[family], CLOSED), None);
            }
        }
    }
}

#[test]
fn node_ports_are_evaluated_as_the_client_calls_them() {
    for routing in [Native, Vxlan] {
        let mut stage = Stage::new(routing);
        let mut changes = Vec::new();
        for (port, node, protocol) in [(30_000, 0), (30_001, 1)]
            .into_iter()
            .flat_map(|(a, b)| [(a, b, Protocol::Tcp), (a, b, Protocol::Udp)])
        {
            let to = |address| {
                service(
                    &format!("{port}-{protocol:?}"),
                    protocol,
                    &[node_port(port)],
                    &[backend(address, POD_PORT)],
                )
            };
            changes.extend(stage.cluster.pod(node, 0).addresses.map(to));
        }
        stage.node().datapath().apply_services(&changes).unwrap();
        for (open, closed) in [(30_000, 30_001), (30_001, 30_000)] {
            stage.set("ingress", &outside(), open, &json!({}));
            for &own in &stage.node().spec.addresses {
                stage.expect(&stage.cluster.outside, (own, open), None);
                stage.expect(&stage.cluster.outside, (own, closed), Some(INGRESS));
            }
        }
    }
}

#[test]
fn a_flow_that_xdp_forwards_is_denied_too() {
    let mut stage = Stage::on(crate::xdp::wired());
    let remote = backend(stage.cluster.pod(1, 0).addresses[0], POD_PORT);
    stage
        .node()
        .datapath()
        .apply_services(&[service(
            "udp",
            Protocol::Udp,
            &[node_port(30_000)],
            &[remote],
        )])
        .unwrap();
    let socket = datagrams_at(
        &stage.cluster.outside,
        0,
        (stage.node().spec.addresses[0], 30_000).into(),
    );
    rises(stage.node(), Metric::XdpForward, 1, || {
        (0..10).for_each(|_| drop(ask(&socket).unwrap()));
    });
    stage.set("ingress", &outside(), OPEN, &json!({}));
    rises(stage.node(), INGRESS, 10, || {
        (0..10).for_each(|_| drop(socket.send(b"who")));
    });
}

#[test]
fn xdp_applies_the_policies_once_to_a_new_connection() {
    const NODE_PORT: u16 = 30_000;
    let mut stage = Stage::on(crate::xdp::wired());
    let audit = json!({"network.skep.io/audit": "true"});
    stage.set("ingress", &outside(), OPEN, &audit);
    let node = stage.node();
    let to = SocketAddr::new(node.spec.addresses[0], NODE_PORT);

    // tc delivers to a local backend, and refuses if there is none.
    for backend_node in [Some(1), Some(0), None] {
        let pod = backend_node.map(|node| stage.cluster.pod(node, 0));
        let backends = pod.map(|pod| backend(pod.addresses[0], POD_PORT));
        let frontends = [node_port(NODE_PORT)];
        let change = service("tcp", Protocol::Tcp, &frontends, backends.as_slice());
        node.datapath().apply_services(&[change]).unwrap();

        let call = || call_at(&stage.cluster.outside, to).is_ok();
        let outcome = skep_netns::moved(node, Metric::PolicyAudited, call);
        assert_eq!(outcome, (pod.is_some(), 1), "{backend_node:?}");
    }
    assert!(node.counter(Metric::XdpForward) > 0);
}

#[test]
fn open_connections_are_evaluated_by_their_opener_also_after_a_restart() {
    let mut stage = Stage::new(Native);
    let own = stage.node().spec.addresses[0];
    let connect = |port| {
        call_at(&stage.cluster.outside, (own, port).into())
            .unwrap()
            .2
    };
    let [mut ssh, mut open, mut closed] = [22, OPEN, CLOSED].map(connect);
    let mut outgoing = call(&stage.node().netns, OUTSIDE).unwrap().2;

    stage.set(
        "ingress",
        &outside(),
        OPEN,
        &json!({"network.skep.io/audit": "true"}),
    );
    rises(stage.node(), Metric::PolicyAudited, 1, || {
        there_and_back(&mut closed, 10);
    });
    stage.set("ingress", &outside(), OPEN, &json!({}));
    stage.node().kill();
    stage.node().revive().unwrap();
    [&mut ssh, &mut open, &mut outgoing]
        .into_iter()
        .for_each(|stream| there_and_back(stream, 10_000));
    rises(stage.node(), INGRESS, 1, || closed.write_all(b"x").unwrap());
    let rule = stage.node().datapath().inspect().denying_rule(
        (OUTSIDE, (own, CLOSED).into(), 6),
        INGRESS,
        false,
    );
    assert_eq!(rule.unwrap().as_deref(), Some("Admin:node/wall ingress[2]"));

    stage.model.remove_cluster_policy("node/wall");
    stage.write();
    ask(&datagrams_at(
        &stage.cluster.outside,
        0,
        (own, CLOSED).into(),
    ))
    .unwrap();
    assert!(
        stage
            .model
            .state()
            .rows
            .keys()
            .all(|key| key.subject != skep_netmodel::NODE)
    );
}
