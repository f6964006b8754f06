//! Where the XDP program is attached. `tests/drivers` has the devices that need a booted kernel.

use std::net::IpAddr;

use skep_bpf::{Xdp, XdpObstacle, XdpVerdict};
use skep_cni::Uplink;
use skep_netmodel::{Frontend, Protocol};
use skep_netns::{
    Cluster, INTERFACE, Member, POD_PORT, Setup, backend, cluster_ip, node_port, service,
    xdp_pass_all,
};

/// Decides again, as the daemon does. Returns why the node's one device has no program.
fn decide(node: &Member) -> Option<XdpObstacle> {
    let datapath = node.datapath();
    let sync = || datapath.sync_xdp(datapath.balances_for_others()?);
    node.netns.enter(sync).unwrap().unwrap();
    obstacle(node)
}

fn obstacle(node: &Member) -> Option<XdpObstacle> {
    let devices = node.datapath().xdp_state().devices;
    let programs = node.datapath().inspect().programs().unwrap();
    assert_eq!(devices.len(), 1);
    assert_eq!(
        programs.iter().any(|row| row.attach == "xdp"),
        devices[0].verdict.is_attached()
    );

    match &devices[0].verdict {
        XdpVerdict::Attached { .. } => None,
        XdpVerdict::NotAttached(obstacle) => Some(obstacle.clone()),
    }
}

fn serve(node: &Member, frontend: Frontend, to: IpAddr) {
    let change = service("web", Protocol::Tcp, &[frontend], &[backend(to, POD_PORT)]);
    node.datapath().apply_services(&[change]).unwrap();
}

fn index(node: &Member, name: &str) -> u32 {
    let find = || nix::net::if_::if_nametoindex(name).unwrap();
    node.netns.enter(find).unwrap()
}

#[test]
fn auto_attaches_at_a_listed_driver_while_the_node_balances_for_others() {
    let mut cluster = Cluster::new(&Setup {
        tune: |options| options.xdp_drivers = vec!["veth".to_owned()],
        ..Setup::default()
    });
    let node = &cluster.nodes[0];
    let [local, remote] = [0, 1].map(|node| cluster.pod(node, 0).addresses);
    let port = node_port(30_080);

    for (frontend, to) in [
        (cluster_ip([10, 43, 0, 9], 80), remote[0]),
        (port, local[0]),
        (port, node.spec.addresses[0]),
    ] {
        serve(node, frontend, to);
        assert_eq!(decide(node), Some(XdpObstacle::NotBalancing), "{to}");
    }
    serve(node, port, remote[0]);
    assert_eq!(decide(node), None);
    serve(node, port, local[0]);
    assert_eq!(decide(node), Some(XdpObstacle::NotBalancing));

    // A backend behind another interface, such as the tunnel of another CNI.
    for command in [
        "link add other up type veth",
        "route add 203.0.113.1 dev other",
    ] {
        let arguments: Vec<_> = command.split(' ').collect();
        node.netns.ip(&arguments).unwrap();
    }
    serve(node, port, [203, 0, 113, 1].into());
    assert_eq!(decide(node), Some(XdpObstacle::NotBalancing));
    serve(node, port, remote[1]);
    assert_eq!(decide(node), None);

    // A new daemon keeps the program until it knows better.
    let node = &mut cluster.nodes[0];
    node.kill();
    node.revive_with(|_| {}).unwrap();
    assert_eq!(obstacle(node), None);

    node.kill();
    let drivers = skep_bpf::XDP_DRIVERS.map(str::to_owned);
    node.revive_with(|options| options.xdp_drivers = drivers.into())
        .unwrap();
    assert_eq!(obstacle(node), Some(XdpObstacle::Driver));
}

#[test]
fn a_refused_program_is_reported_and_is_no_error() {
    let cluster = Cluster::new(&Setup {
        nodes: 1,
        pods: 0,
        xdp: Xdp::Native,
        ..Setup::default()
    });
    let node = &cluster.nodes[0];
    let refusal = |name: &str| {
        let uplink = Uplink {
            name: name.to_owned(),
            index: index(node, name),
            addresses: Vec::new(),
            gateway_v6: None,
            is_veth: false,
            is_secondary: false,
            has_containers: false,
        };
        node.serve_interfaces(&[uplink]).unwrap();
        obstacle(node).map(|it| it.to_string()).unwrap_or_default()
    };

    let add_bridge = ["link", "add", "bridge", "type", "bridge"];
    node.netns.ip(&add_bridge).unwrap();
    assert!(refusal("bridge").contains("does not support XDP"));

    // A veth needs a receive queue for each transmit queue of its peer. The peer uses only one,
    // unless both ends ask for more.
    let add_veth = "link add narrow numrxqueues 1 numtxqueues 2 type veth peer numtxqueues 2";
    let add_veth: Vec<_> = add_veth.split(' ').collect();
    node.netns.ip(&add_veth).unwrap();
    assert!(refusal("narrow").contains("the driver refused the program"));

    let ifindex = index(node, INTERFACE);
    let _other = node.netns.enter(|| xdp_pass_all(ifindex).unwrap()).unwrap();
    assert!(refusal(INTERFACE).contains("another XDP program"));
}
