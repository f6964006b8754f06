//! Connections that are older than the policies of their pod, in both families.

use std::io::Write as _;
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use k8s_openapi::api::core::v1::{Namespace, Pod};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use serde_json::{Value, json};
use skep_abi::Metric;
use skep_codec::from_value;
use skep_netmodel::{PolicyModel, Protocol};
use skep_netns::{
    Cluster, Crafted, Member, POD_PORT, Setup, backend, call, call_from, node_port, service,
    there_and_back,
};
use skep_testkit::wait_until;

/// Sets the only policy of a node. By default, it selects the last pod, whose label is `pod: last`.
pub(crate) fn set_policy(node: &Member, mut spec: Value) {
    let mut model = PolicyModel::new([]);
    model.set_complete();
    model.upsert_namespace(&from_value::<Namespace>(json!({"metadata": {"name": "x"}})).unwrap());
    for (number, pod) in node.pods.iter().enumerate() {
        let label = if number + 1 == node.pods.len() {
            "last"
        } else {
            "other"
        };
        let ips: Vec<_> = pod
            .addresses
            .iter()
            .map(|address| json!({"ip": address.to_string()}))
            .collect();
        let object = json!({
            "metadata": {"namespace": "x", "name": pod.name, "labels": {"pod": label}},
            "spec": {"containers": [{"name": "c"}]},
            "status": {"phase": "Running", "podIPs": ips},
        });
        pod.addresses
            .into_iter()
            .for_each(|address| model.attach(address, "x", &pod.name));
        model.upsert_pod(&from_value::<Pod>(object).unwrap());
    }
    let selector = json!({"matchLabels": {"pod": "last"}});
    if spec.get("tier").is_some() {
        spec["subject"] = json!({"pods": {"namespaceSelector": {}, "podSelector": selector}});
        model.upsert_cluster_policy(
            &from_value(json!({"metadata": {"name": "p"}, "spec": spec})).unwrap(),
        );
    } else {
        if spec.get("podSelector").is_none() {
            spec["podSelector"] = selector;
        }
        let policy = json!({"metadata": {"namespace": "x", "name": "p"}, "spec": spec});
        model.upsert_policy(&from_value::<NetworkPolicy>(policy).unwrap());
    }
    assert_eq!(model.take_delta().problems, []);
    node.datapath().sync_policy(model.state()).unwrap();
}

/// Waits until a counter of the node has risen by a number, because packets may be handled late.
pub(crate) fn rises(node: &Member, metric: Metric, by: u64, f: impl FnOnce()) {
    let before = node.counter(metric);
    f();
    wait_until(metric.name(), Duration::from_secs(60), || {
        Ok(node.counter(metric) - before >= by)
    })
    .unwrap();
}

/// The first policy allows connections in one direction only. Those that were opened in it
/// continue, whichever end sends first, and the others are denied.
#[test]
fn a_connection_older_than_all_policies_is_evaluated_by_its_opener() {
    for (allowed, denied_by) in [
        ("ingress", Metric::DropEgressPolicy),
        ("egress", Metric::DropIngressPolicy),
    ] {
        let cluster = Cluster::new(&Setup {
            pods: 2,
            ..Setup::default()
        });
        let node = &cluster.nodes[0];
        let selected = cluster.pod(0, 1);
        let mut to: Vec<TcpStream> = Vec::new();
        let mut from: Vec<TcpStream> = Vec::new();
        for peer in [cluster.pod(0, 0), cluster.pod(1, 0)] {
            for family in 0..2 {
                to.push(call(&peer.netns, selected.addresses[family]).unwrap().2);
                from.push(call(&selected.netns, peer.addresses[family]).unwrap().2);
            }
        }
        set_policy(
            node,
            json!({"policyTypes": ["Ingress", "Egress"], allowed: [{}]}),
        );
        let (open, denied) = if allowed == "ingress" {
            (to, from)
        } else {
            (from, to)
        };
        for mut stream in open {
            there_and_back(&mut stream, 100_000);
        }
        for mut stream in denied {
            rises(node, denied_by, 1, || stream.write_all(b"ping").unwrap());
        }
    }
}

/// The selected pod has accepted all connections, but only its sockets say so for the older ones.
#[test]
fn an_admin_deny_does_not_depend_on_the_sockets_of_a_pod() {
    let cluster = Cluster::new(&Setup::default());
    let open = || {
        cluster
            .pod(0, 0)
            .addresses
            .map(|to| call(&cluster.pod(1, 0).netns, to).unwrap().2)
    };
    let deny = |tier| {
        json!({
            "tier": tier,
            "priority": 0,
            "egress": [{"action": "Deny", "to": [{"namespaces": {}}]}],
        })
    };
    let node = &cluster.nodes[0];
    let idle = open();
    let mut picked_up = open();
    set_policy(node, deny("Baseline"));
    picked_up
        .iter_mut()
        .for_each(|stream| there_and_back(stream, 100));
    let mut seen = open();
    set_policy(node, deny("Admin"));
    seen.iter_mut()
        .for_each(|stream| there_and_back(stream, 100));
    for mut stream in idle.iter().chain(&picked_up) {
        rises(node, Metric::DropEgressPolicy, 1, || {
            stream.write_all(b"ping").unwrap();
        });
        stream.set_nonblocking(true).unwrap();
    }
    for stream in idle.iter().chain(&picked_up) {
        assert_eq!(
            stream
                .peek(&mut [0])
                .expect_err("an echo has arrived")
                .kind(),
            std::io::ErrorKind::WouldBlock
        );
    }
}

#[test]
fn a_syn_to_a_node_port_is_translated_also_against_the_direction_of_an_entry() {
    let cluster = Cluster::new(&Setup::default());
    let node = &cluster.nodes[0];
    let pod = cluster.pod(0, 0);
    let target = cluster.pod(1, 0).addresses[0];
    set_policy(node, json!({"ingress": [{}]}));
    let to = SocketAddr::new(pod.addresses[0], POD_PORT);
    let (_, peer, _stream) = call_from(&cluster.nodes[1].netns, 30_080, to).unwrap();
    let change = service(
        "web",
        Protocol::Tcp,
        &[node_port(30_080)],
        &[backend(target, POD_PORT)],
    );
    node.datapath().apply_services(&[change]).unwrap();
    let send = || Crafted::from_pod(pod, POD_PORT, peer, "S").run(&node.datapath().inspect());
    rises(node, Metric::ServiceForward, 1, || {
        drop(node.netns.enter(send).unwrap());
    });
}
