//! Pods with netkit interfaces, and the fallback to veths.

use std::net::SocketAddr;
use std::thread;
use std::time::Duration;

use skep_netns::{
    Cluster, OUTSIDE, Setup, call, call_at, has_interface_type, require, there_and_back,
};
use skep_testkit::cluster::read;

use crate::announce::{ADDRESSES, serve};
use crate::reordering::enter_at;

#[test]
fn known_flows_leave_from_the_netkit_device() {
    pods_ask_for_netkit(true);
}

#[test]
fn pods_get_veths_on_a_kernel_without_netkit() {
    pods_ask_for_netkit(false);
}

fn pods_ask_for_netkit(has_netkit: bool) {
    let cluster = Cluster::new(&Setup {
        netkit: true,
        pods: 2,
        ..Setup::default()
    });
    let node = &cluster.nodes[0];
    let pod = &cluster.pod(0, 0).netns;
    let kernel = if has_netkit {
        "a kernel with netkit"
    } else {
        "a kernel without netkit"
    };
    require(has_interface_type(&cluster, "netkit") == has_netkit, kernel);

    let details = read(
        pod.command("ip")
            .unwrap()
            .args(["-details", "link", "show", "eth0"]),
    )
    .unwrap();
    assert!(
        details.contains(if has_netkit { "netkit" } else { "veth" }),
        "{details}"
    );

    cluster
        .nodes
        .iter()
        .for_each(|node| serve(node, &[cluster.pod(0, 0)], false));
    enter_at(&cluster, 0);
    let mut streams = vec![
        call_at(&cluster.outside, SocketAddr::new(ADDRESSES[0], 80))
            .unwrap()
            .2,
    ];
    let near = cluster.pod(0, 1).addresses[0];
    let targets = [OUTSIDE, near]
        .into_iter()
        .chain(cluster.pod(1, 0).addresses);
    streams.extend(targets.map(|to| call(pod, to).unwrap().2));
    streams
        .iter_mut()
        .for_each(|stream| there_and_back(stream, 1 << 20));
    assert_eq!(
        node.netns
            .enter(|| node.datapath().inspect().verify_programs())
            .unwrap()
            .unwrap(),
        []
    );

    let kernel = node.datapath().inspect();
    let rows = thread::scope(|scope| {
        let sample = scope.spawn(|| kernel.sample_programs(Duration::from_secs(1)).unwrap());
        while !sample.is_finished() {
            there_and_back(&mut streams[3], 100);
        }
        sample.join().unwrap()
    });
    let runs = |name: &str| {
        rows.iter()
            .find(|row| row.name == name)
            .map(|row| row.run_count)
    };
    match runs("pod_netkit") {
        Some(all) => assert!(
            has_netkit && runs("pod_egress").unwrap() < all / 2,
            "{rows:?}"
        ),
        None => assert!(!has_netkit),
    }
}
