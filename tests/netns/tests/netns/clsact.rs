//! tc filters in place of tcx, as on kernels before 6.6.

use skep_netmodel::RoutingMode;
use skep_netns::{Cluster, INTERFACE, Member, OUTSIDE, Setup, call, there_and_back};
use skep_testkit::cluster::read;

fn cluster() -> Cluster {
    Cluster::new(&Setup {
        routing: RoutingMode::Vxlan,
        tune: |options| options.prefers_clsact = true,
        ..Setup::default()
    })
}

fn tc(node: &Member, words: &str) -> String {
    read(node.netns.command("tc").unwrap().args(words.split(' '))).unwrap()
}

fn differences(node: &Member) -> usize {
    node.netns
        .enter(|| node.datapath().inspect().verify_programs())
        .unwrap()
        .unwrap()
        .len()
}

#[test]
fn filters_outlive_the_daemon_and_are_replaced_repaired_and_removed() {
    let mut cluster = cluster();
    let node = &cluster.nodes[0];
    let pod = &cluster.pod(0, 0).netns;
    let mut streams = [OUTSIDE, cluster.pod(1, 0).addresses[1]].map(|to| call(pod, to).unwrap().2);
    node.kill();
    call(pod, OUTSIDE).unwrap();
    cluster.nodes[0].revive_with(|_| {}).unwrap();
    let node = &cluster.nodes[0];
    let filters = || {
        tc(node, &format!("filter show dev {INTERFACE} egress"))
            .matches("direct-action")
            .count()
    };
    assert_eq!((filters(), differences(node)), (1, 0));

    tc(node, &format!("qdisc del dev {INTERFACE} clsact"));
    assert_eq!(differences(node), 2);
    node.netns
        .enter(|| node.datapath().repair_programs())
        .unwrap()
        .unwrap();
    streams
        .iter_mut()
        .for_each(|stream| there_and_back(stream, 100_000));

    node.kill();
    node.netns
        .enter(|| skep_bpf::detach_all(node.pin_dir()))
        .unwrap()
        .unwrap();
    assert_eq!(filters(), 0);
}

/// Linux 6.1 takes an egress filter there, and runs it on incoming packets.
#[test]
fn an_interface_with_the_ingress_qdisc_is_refused() {
    let cluster = cluster();
    let node = &cluster.nodes[0];
    tc(node, &format!("qdisc del dev {INTERFACE} clsact"));
    tc(node, &format!("qdisc add dev {INTERFACE} ingress"));
    let error = node
        .netns
        .enter(|| node.datapath().repair_programs())
        .unwrap()
        .unwrap_err()
        .to_string();
    assert!(error.contains("tc qdisc del dev uplink ingress"), "{error}");
    assert_eq!(
        tc(node, &format!("filter show dev {INTERFACE} ingress")),
        ""
    );
}
