//! Failures that Skep does not cause: refusals by backends, and the kernel's own drops.

use std::net::{IpAddr, SocketAddr, TcpStream};
use std::time::Duration;

use skep_bpf::{FlowVerdict, FlowWatch, KernelDrops, Metric, WATCHES_MAX, reason_name};
use skep_netmodel::Protocol;
use skep_netns::{
    Cluster, Member, OUTSIDE, OUTSIDE_V6, Setup, ask, backend, call, cluster_ip, datagrams,
    datagrams_at, node_port, on_one_cpu, service, there_and_back, write_sysctl,
};
use skep_testkit::{Netns, wait_until};
use socket2::{Domain, Socket, Type};

const WITHIN: Duration = Duration::from_secs(30);
const PORT: u16 = 9;

fn failures() -> FlowWatch {
    FlowWatch {
        verdicts: (FlowVerdict::DROPPED | FlowVerdict::REFUSED).into(),
        ..FlowWatch::default()
    }
}

/// Waits for an entry of the flow history, and returns its Service.
fn kept(node: &Member, reason: &str, from: IpAddr, to: SocketAddr) -> Option<String> {
    let kernel = node.datapath().inspect();
    let find = || {
        let mut events = kernel
            .recent_flows(Duration::MAX, &failures())
            .unwrap()
            .into_iter()
            .map(|(event, _)| event);
        let wanted = (reason, from, to.ip(), to.port());
        events.find(|it| {
            wanted
                == (
                    reason_name(it.reason),
                    it.src.into(),
                    it.dst.into(),
                    it.dst_port.get(),
                )
        })
    };
    wait_until(&format!("{reason} from {from} to {to}"), WITHIN, || {
        Ok(find().is_some())
    })
    .unwrap();
    kernel.service_name(find().unwrap().service).unwrap()
}

fn counted(node: &Member) -> Vec<(&'static str, u64)> {
    match node.datapath().inspect().kernel_drops().unwrap() {
        KernelDrops::Traced(rows) => rows
            .into_iter()
            .map(|(name, row)| (name, row.packets))
            .collect(),
        KernelDrops::Untraced(cause) => panic!("{cause}"),
    }
}

fn block(netns: &Netns, hook: &str) {
    let chain = format!("add chain inet test {hook} {{ type filter hook {hook} priority 0; }}");
    let rules =
        format!("add table inet test; {chain}; add rule inet test {hook} udp dport {PORT} drop");
    assert!(
        netns
            .command("nft")
            .unwrap()
            .arg(rules)
            .status()
            .unwrap()
            .success()
    );
}

fn send(from: &Netns, to: IpAddr) -> SocketAddr {
    let to = SocketAddr::new(to, PORT);
    let _fails_if_dropped_on_output = datagrams_at(from, 0, to).send(b"x");
    to
}

#[test]
fn a_wrong_target_port_is_kept_with_its_service() {
    let cluster = Cluster::new(&Setup {
        pods: 2,
        ..Setup::default()
    });
    let node = &cluster.nodes[0];
    let client = cluster.pod(0, 0);
    for (protocol, reason) in [
        (Protocol::Tcp, "reset"),
        (Protocol::Udp, "port_unreachable"),
    ] {
        let refused = |from: &Netns, to: SocketAddr| match protocol {
            Protocol::Tcp => from.enter(|| TcpStream::connect(to)).unwrap().unwrap_err(),
            _ => ask(&datagrams_at(from, 0, to)).unwrap_err(),
        };
        for (server, family) in [(0, 0), (0, 1), (1, 0), (1, 1)] {
            let vip: IpAddr = ["10.96.0.10", "fd00:96::10"][family].parse().unwrap();
            let to = SocketAddr::new(cluster.pod(server, 1).addresses[family], PORT);
            let web = service(
                "web",
                protocol,
                &[cluster_ip(vip, 80), node_port(30_080)],
                &[backend(to.ip(), PORT)],
            );
            node.datapath().apply_services(&[web]).unwrap();
            node.inside(|| refused(&client.netns, (vip, 80).into()));
            refused(
                &cluster.outside,
                (node.spec.addresses[family], 30_080).into(),
            );
            for from in [client.addresses[family], [OUTSIDE, OUTSIDE_V6][family]] {
                assert_eq!(
                    kept(node, reason, from, to).as_deref(),
                    Some("test/web"),
                    "{reason} from {from} to {to}"
                );
            }
        }
    }
}

#[test]
fn the_node_of_a_drop_counts_it_once_with_the_kernels_reason() {
    // Several CPUs reorder a flow on a veth, and the kernel then drops segments of its own accord.
    on_one_cpu(count_drops);
}

fn count_drops() {
    let cluster = Cluster::new(&Setup::default());
    let node = &cluster.nodes[0];
    let pod = cluster.pod(0, 0);
    let remote = cluster.pod(1, 0);
    for (netns, hook) in [
        (&*node.netns, "input"),
        (&pod.netns, "input"),
        (&pod.netns, "output"),
    ] {
        block(netns, hook);
    }
    for family in 0..2 {
        let own = pod.addresses[family];
        let other = remote.addresses[family];
        let host = node.spec.addresses[family];
        // Healthy traffic, and a drop that concerns no pod.
        there_and_back(&mut call(&pod.netns, other).unwrap().2, 100_000);
        ask(&datagrams(&pod.netns, 0, other)).unwrap();
        send(&cluster.outside, host);
        for (netns, from, to) in [
            (&remote.netns, other, host),
            (&remote.netns, other, own),
            (&pod.netns, own, other),
        ] {
            kept(node, "kernel_netfilter_drop", from, send(netns, to));
        }
    }
    assert_eq!(
        [counted(node), counted(&cluster.nodes[1])],
        [vec![("kernel_netfilter_drop", 6)], vec![]]
    );

    let mut events = node.datapath().flow_events().unwrap();
    node.datapath()
        .set_watches(&[failures(); WATCHES_MAX])
        .unwrap();
    let socket = datagrams_at(&pod.netns, 0, (OUTSIDE, PORT).into());
    let mut sent = 0;
    while node.counter(Metric::KernelDropNotReported) == 0 {
        assert_eq!(
            socket.send(b"x").unwrap_err().kind(),
            std::io::ErrorKind::PermissionDenied
        );
        assert!(sent < 10_000, "events are limited");
        sent += 1;
    }
    let reported = std::iter::from_fn(|| events.next_event())
        .filter(|it| it.dst_port.get() == PORT)
        .count();
    assert_eq!((reported as u64, counted(node)[0].1), (sent - 1, 6 + sent));

    write_sysctl(&pod.netns, "net/ipv4/conf/all/rp_filter", "1").unwrap();
    pod.netns
        .ip(&[
            "route",
            "add",
            "unreachable",
            &remote.addresses[0].to_string(),
        ])
        .unwrap();
    kept(
        node,
        "kernel_ip_rpfilter",
        remote.addresses[0],
        send(&remote.netns, pod.addresses[0]),
    );
}

#[test]
fn a_syn_at_a_full_accept_queue_is_a_drop() {
    let cluster = Cluster::new(&Setup {
        pods: 2,
        ..Setup::default()
    });
    let node = &cluster.nodes[0];
    let server = cluster.pod(0, 0);
    let socket = |netns: &Netns, to: SocketAddr| {
        netns
            .enter(|| Socket::new(Domain::for_address(to), Type::STREAM, None))
            .unwrap()
            .unwrap()
    };
    let listen = |to: SocketAddr| {
        let listener = socket(&server.netns, to);
        listener
            .bind(&to.into())
            .and_then(|()| listener.listen(0))
            .unwrap();
        (
            listener,
            node.netns
                .enter(|| TcpStream::connect(to))
                .unwrap()
                .unwrap(),
        )
    };
    let ends = server
        .addresses
        .map(|address| SocketAddr::new(address, PORT));
    // After these refusals, the programs check the SYNs that fill the queues.
    for to in ends.repeat(8) {
        node.netns
            .enter(|| TcpStream::connect(to))
            .unwrap()
            .unwrap_err();
    }
    let _full = ends.map(listen);
    assert_eq!(counted(node), []);
    for (family, to) in ends.into_iter().enumerate() {
        for client in [cluster.pod(0, 1), cluster.pod(1, 0)] {
            let waiting = socket(&client.netns, to);
            waiting.set_nonblocking(true).unwrap();
            waiting.connect(&to.into()).unwrap_err();
            kept(
                node,
                "kernel_tcp_listen_overflow",
                client.addresses[family],
                to,
            );
        }
    }
}
