//! Floods from outside, and the connections that begin with a SYN cookie (ADR 384, 385).

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader, ErrorKind, Read as _, Write as _};
use std::net::{
    IpAddr, Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket,
};
use std::ops::Range;
use std::os::fd::AsRawFd as _;
use std::sync::Arc;
use std::time::Duration;

use etherparse::{PacketBuilder, TcpHeader};
use serde_json::json;
use skep_abi::{FLOODS, Flood, LAST_SYN_FLOOD, Metric, PROTO_TCP};
use skep_bpf::{ConnectionRow, Options, Xdp};
use skep_netmodel::RoutingMode::{self, Native, Vxlan};
use skep_netmodel::{
    Algorithm, Change, ClusterNetworkPolicy, Frontend, FrontendAddress, PolicyModel, PolicyState,
    Protocol, Scope,
};
use skep_netns::{
    AFFINITY_TIMEOUT_MAX_S, Cluster, Crafted, INTERFACE, Member, OUTSIDE, OUTSIDE_V6, Offload,
    POD_PORT, Server, Setup, ask, backend, call_at, datagrams_at, moved, on_one_cpu, service,
    set_offload, there_and_back, write_element, write_sysctl,
};
use skep_testkit::{Netns, wait_until};
use socket2::{Domain, SockRef, Socket, TcpKeepalive, Type};

use crate::announce::{ADDRESSES, serve};
use crate::mtu::path_mtu;
use crate::policy::set_policy;
use crate::reordering::enter_at;
use crate::sizes::client_behind_a_narrow_path;
use crate::xdp::accept_frames;

const THRESHOLD: u32 = 16;
const TIMEOUT: Duration = Duration::from_mins(1);
const FRONTENDS: [SocketAddr; 2] = [
    SocketAddr::new(ADDRESSES[0], 80),
    SocketAddr::new(ADDRESSES[1], 80),
];
/// The networks of forged addresses. They are routed to the host outside, which drops the cookies.
const FORGED: [&str; 2] = ["198.18.0.0/15", "2001:db8::/32"];
/// Packets that are sent before the node must have counted them, so that no queue overflows.
const BURST: u32 = 100;
/// `TCPI_OPT_SACK` and `TCPI_OPT_WSCALE`.
const SACK_AND_SCALE: u8 = 2 | 4;
const TCP_CLOSE: u8 = 7;

/// The way of a connection. Its client comes by the first node.
#[derive(Clone, Copy, Debug)]
struct Path {
    routing: RoutingMode,
    backend_node: usize,
    is_direct: bool,
    xdp: Xdp,
}

const REMOTE: Path = Path {
    routing: Native,
    backend_node: 1,
    is_direct: false,
    xdp: Xdp::Off,
};
const LOCAL: Path = Path {
    backend_node: 0,
    ..REMOTE
};
const TUNNELED: Path = Path {
    routing: Vxlan,
    ..REMOTE
};
const BY_XDP: Path = Path {
    xdp: Xdp::Native,
    ..REMOTE
};
const DIRECT: [Path; 3] = [direct(REMOTE), direct(TUNNELED), direct(BY_XDP)];

const fn direct(path: Path) -> Path {
    Path {
        is_direct: true,
        ..path
    }
}

impl Path {
    /// A cluster whose hosts compute and check all checksums.
    fn cluster(self, tune: fn(&mut Options)) -> Cluster {
        let cluster = Cluster::new(&Setup {
            routing: self.routing,
            xdp: self.xdp,
            tune,
            ..Setup::default()
        });
        set_offload(&cluster.outside, INTERFACE, Offload::Checksums, false);
        for node in &cluster.nodes {
            set_offload(&node.netns, INTERFACE, Offload::Checksums, false);
            accept_frames(&cluster.switch, &node.spec.name);
            serve(node, &[cluster.pod(self.backend_node, 0)], self.is_direct);
            for (forged, via) in FORGED.into_iter().zip([OUTSIDE, OUTSIDE_V6]) {
                let route = ["route", "add", forged, "via", &via.to_string()];
                node.netns.ip(&route).unwrap();
            }
        }
        enter_at(&cluster, 0);
        cluster
    }

    /// A cluster whose Service is under a SYN flood.
    fn flooded(self) -> Cluster {
        let cluster = self.cluster(low_threshold);
        begin_flood(&cluster, &cluster.nodes[0]);
        if self.is_direct {
            begin_flood(&cluster, self.proxy(&cluster));
        }
        cluster
    }

    /// The node that sees the replies, and sends the cookies.
    fn proxy(self, cluster: &Cluster) -> &Member {
        &cluster.nodes[if self.is_direct { self.backend_node } else { 0 }]
    }

    fn backend(self, cluster: &Cluster) -> &Netns {
        &cluster.pod(self.backend_node, 0).netns
    }

    /// Opens a connection, which must begin with a cookie.
    fn call(self, cluster: &Cluster, from: &Netns, to: SocketAddr) -> (SocketAddr, TcpStream) {
        let call = || call_at(from, to).unwrap_or_else(|error| panic!("{self:?} {to}: {error}"));
        let ((_, peer, stream), cookies) =
            moved(self.proxy(cluster), Metric::SynCookieAccepted, call);
        assert_eq!(cookies, 1, "{self:?} {to}");
        (peer, stream)
    }
}

fn low_threshold(options: &mut Options) {
    options.flood_threshold = THRESHOLD;
}

/// Sends a packet from each of a range of forged addresses. `flags` has the letters of TCP's flags,
/// or is empty for UDP.
fn forge(cluster: &Cluster, to: SocketAddr, flags: &str, sources: Range<u32>) {
    let open = || {
        Socket::new(
            Domain::for_address(to),
            Type::RAW,
            Some(libc::IPPROTO_RAW.into()),
        )
    };
    let socket = cluster.outside.enter(open).unwrap().unwrap();
    for source in sources {
        let ip = match to.ip() {
            IpAddr::V4(to) => {
                let from = Ipv4Addr::from_bits(source.wrapping_add(0xc612_0000));
                PacketBuilder::ipv4(from.octets(), to.octets(), 64)
            }
            IpAddr::V6(to) => {
                let from = Ipv6Addr::from_bits(0x2001_0db8 << 96 | u128::from(source));
                PacketBuilder::ipv6(from.octets(), to.octets(), 64)
            }
        };
        let mut tcp = TcpHeader::new(40_000, to.port(), source, 1_000);
        [tcp.syn, tcp.ack, tcp.fin, tcp.rst] = ['S', 'A', 'F', 'R'].map(|it| flags.contains(it));

        let mut packet = Vec::new();
        if flags.is_empty() {
            ip.udp(40_000, to.port()).write(&mut packet, b"x").unwrap();
        } else {
            ip.tcp_header(tcp).write(&mut packet, &[]).unwrap();
        }
        let address = SocketAddr::new(to.ip(), 0).into();
        socket.send_to(&packet, &address).unwrap();
    }
}

/// As [`forge`], and waits until the node has counted each packet as one of `metrics`.
fn forge_counted(
    (cluster, node): (&Cluster, &Member),
    to: SocketAddr,
    flags: &str,
    sources: Range<u32>,
    metrics: &[Metric],
) {
    let count = || metrics.iter().map(|it| node.counter(*it)).sum::<u64>();
    for first in sources.step_by(BURST as usize) {
        let expected = count() + u64::from(BURST);
        forge(cluster, to, flags, first..first + BURST);
        let what = format!("{metrics:?} for {flags:?} to {to}");
        wait_until(&what, TIMEOUT, || Ok(count() >= expected)).unwrap();
    }
}

/// Asks until there is an answer. A flood may have filled the backend's receive buffer.
fn ask_after_flood(socket: &UdpSocket) {
    wait_until("an answer", TIMEOUT, || Ok(ask(socket).is_ok())).unwrap();
}

/// Sends SYNs until the node has noticed them. The flood then lasts, however slow the test is.
fn begin_flood(cluster: &Cluster, node: &Member) {
    let datapath = node.datapath();
    let kernel = datapath.inspect();
    // This resolves the neighbors.
    for to in FRONTENDS {
        ask(&datagrams_at(&cluster.outside, 0, to)).unwrap();
    }

    let mut sent = 100_000;
    let is_noticed = || {
        for to in FRONTENDS {
            forge(cluster, to, "S", sent..sent + 2 * THRESHOLD);
        }
        sent += 2 * THRESHOLD;
        Ok(kernel.floods()?.iter().any(|flood| flood.is_tcp))
    };
    wait_until("a flood", TIMEOUT, is_noticed).unwrap();

    let until = u32::MAX / 2;
    let stats = kernel.service_stats().unwrap();
    let of_tcp = stats.iter().filter(|row| row.service == "test/tcp");
    for id in of_tcp.flat_map(|row| &row.ids) {
        let lasting = Flood {
            until,
            proto: PROTO_TCP,
            ..Flood::default()
        };
        write_element(node.pin_dir(), &FLOODS, id, &lasting).unwrap();
    }
    write_element(node.pin_dir(), &LAST_SYN_FLOOD, &0_u32, &until).unwrap();
}

fn connections(node: &Member) -> Vec<ConnectionRow> {
    node.datapath().inspect().connections().unwrap()
}

/// Whether it is from one of the first forged addresses, which [`begin_flood`] does not use.
fn is_of_flood(row: &ConnectionRow) -> bool {
    match row.before[0].ip() {
        IpAddr::V4(from) => (0xc612_0000..0xc612_1000).contains(&from.to_bits()),
        IpAddr::V6(from) => from.to_bits() >> 16 == 0x2001_0db8 << 80,
    }
}

/// Replaces the rule for the packets that a host receives.
fn filter(netns: &Netns, rule: &str) {
    let script = format!(
        "flush ruleset; add table inet test; \
         add chain inet test input {{ type filter hook input priority 0; {rule}; }}"
    );
    let output = netns.command("nft").unwrap().arg(script).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

/// A counter of `/proc/net/netstat` about TCP.
fn tcp_counter(netns: &Netns, name: &str) -> u64 {
    let read = || std::fs::read_to_string("/proc/thread-self/net/netstat").unwrap();
    let text = netns.enter(read).unwrap();
    let mut lines = text.lines().map(str::split_whitespace);
    let mut counters = lines.next().unwrap().zip(lines.next().unwrap());
    let (_, value) = counters.find(|(it, _)| *it == name).unwrap();
    value.parse().unwrap()
}

fn tcp_info(stream: &TcpStream) -> libc::tcp_info {
    let mut len = size_of::<libc::tcp_info>() as libc::socklen_t;
    // SAFETY: the structure has only integers, and the kernel writes at most `len` bytes.
    unsafe {
        let mut info: libc::tcp_info = std::mem::zeroed();
        let into = (&raw mut info).cast();
        let fd = stream.as_raw_fd();
        let result = libc::getsockopt(fd, libc::IPPROTO_TCP, libc::TCP_INFO, into, &raw mut len);
        assert_eq!(result, 0);
        info
    }
}

fn set_tcp_option(socket: &Socket, name: i32, value: u32) {
    let from = (&raw const value).cast();
    // SAFETY: the value has four bytes.
    let result = unsafe { libc::setsockopt(socket.as_raw_fd(), libc::IPPROTO_TCP, name, from, 4) };
    assert_eq!(result, 0);
}

/// Sets the sequence number of the socket's SYN.
fn set_first_seq(socket: &Socket, seq: u32) {
    const SEND_QUEUE: u32 = 2;
    set_tcp_option(socket, libc::TCP_REPAIR, 1);
    set_tcp_option(socket, libc::TCP_REPAIR_QUEUE, SEND_QUEUE);
    set_tcp_option(socket, libc::TCP_QUEUE_SEQ, seq);
    set_tcp_option(socket, libc::TCP_REPAIR, 0);
}

/// Connects, without waiting for the backend.
fn connect(cluster: &Cluster, to: SocketAddr) -> TcpStream {
    let connect = || TcpStream::connect_timeout(&to, TIMEOUT);
    let stream = cluster.outside.enter(connect).unwrap().unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream
}

fn read_greeting(stream: &TcpStream) {
    let mut line = String::new();
    BufReader::new(stream).read_line(&mut line).unwrap();
    assert!(line.ends_with('\n'), "{line:?}");
}

fn tcp_service(at: SocketAddr, address: IpAddr, port: u16) -> Change {
    let frontend = Frontend {
        address: FrontendAddress::Balancer(at.ip()),
        port: at.port(),
        scope: Scope::External,
    };
    service("tcp", Protocol::Tcp, &[frontend], &[backend(address, port)])
}

/// Serves TCP at the first node, with a backend for each family.
fn serve_at(cluster: &Cluster, addresses: &[IpAddr], port: u16) {
    for (at, address) in FRONTENDS.into_iter().zip(addresses) {
        let change = tcp_service(at, *address, port);
        let datapath = cluster.nodes[0].datapath();
        datapath.apply_services(&[change]).unwrap();
    }
}

/// A policy for all nodes, which denies none of the tests' clients.
fn host_firewall() -> PolicyModel {
    let rules = json!([{"action": "Deny", "peers": [{"networks": ["203.0.113.0/24"]}]}]);
    let spec = json!({"tier": "Admin", "priority": 0, "subject": {"nodes": {}}, "ingress": rules});
    let policy = json!({"metadata": {"name": "wall"}, "spec": spec});
    let policy: ClusterNetworkPolicy = skep_codec::from_value(policy).unwrap();
    let mut model = PolicyModel::new([]);
    model.set_complete();
    model.upsert_cluster_policy(&policy.for_nodes(&[]));
    model
}

#[test]
fn a_syn_flood_reaches_no_backend_and_no_table() {
    for path in [LOCAL, REMOTE, BY_XDP].into_iter().chain(DIRECT) {
        let cluster = path.flooded();
        let proxy = path.proxy(&cluster);
        let entry = &cluster.nodes[0];
        let rows = || cluster.nodes.iter().flat_map(connections);

        let ((), forwarded) = moved(proxy, Metric::NodePortForward, || {
            for to in FRONTENDS {
                forge_counted(
                    (&cluster, proxy),
                    to,
                    "S",
                    0..1_000,
                    &[Metric::SynCookieSent],
                );
                for flags in ["R", "SF", "SA"] {
                    let dropped = [Metric::DropSynCookie];
                    forge_counted((&cluster, entry), to, flags, 0..BURST, &dropped);
                }
            }
        });
        assert_eq!((forwarded, rows().find(is_of_flood)), (0, None), "{path:?}");

        for to in FRONTENDS {
            path.call(&cluster, &cluster.outside, to);
        }
        let floods = proxy.datapath().inspect().floods().unwrap();
        let [flood] = &floods[..] else {
            panic!("{floods:?}")
        };
        assert_eq!(
            (flood.service.as_str(), flood.cookies_accepted),
            ("test/tcp", 2)
        );
        assert!(flood.cookies_sent >= 2_002, "{flood:?}");
    }
}

#[test]
fn a_flood_from_few_ports_is_noticed_and_loses_its_entries() {
    for path in [LOCAL, BY_XDP, direct(REMOTE)] {
        let cluster = path.cluster(low_threshold);
        let proxy = path.proxy(&cluster);
        for to in FRONTENDS {
            let before = proxy.counter(Metric::SynCookieSent);
            let is_kept_out = || {
                (0..THRESHOLD).for_each(|_| forge(&cluster, to, "S", 0..2));
                let mut rows = cluster.nodes.iter().flat_map(connections);
                let has_cookies = proxy.counter(Metric::SynCookieSent) > before;
                Ok(has_cookies && !rows.any(|row| is_of_flood(&row)))
            };
            wait_until(&format!("cookies of {path:?}"), TIMEOUT, is_kept_out).unwrap();
        }
    }
}

#[test]
fn a_flood_is_noticed_among_forged_acks_and_from_the_addresses_of_pods() {
    let is_noticed = |path: Path, send: fn(&Cluster, u32)| {
        let cluster = path.cluster(low_threshold);
        let mut numbers = 0..;
        let has_flood = || {
            for number in numbers.by_ref().take(THRESHOLD as usize) {
                send(&cluster, number);
            }
            Ok(!cluster.nodes[0].datapath().inspect().floods()?.is_empty())
        };
        wait_until("a flood", TIMEOUT, has_flood).unwrap();
    };

    is_noticed(direct(REMOTE), |cluster, number| {
        forge(cluster, FRONTENDS[0], "A", 2 * number..2 * number + 1);
        forge(cluster, FRONTENDS[0], "S", 2 * number + 1..2 * number + 2);
    });
    is_noticed(LOCAL, |cluster, _| {
        let IpAddr::V4(pod) = cluster.pod(1, 0).addresses[0] else {
            panic!("the first address is of IPv4")
        };
        let source = pod.to_bits().wrapping_sub(0xc612_0000);
        forge(cluster, FRONTENDS[0], "S", source..source + 1);
    });
}

/// Only with direct server return do the SYNs of a flood pass the firewall and get a backend.
#[test]
fn a_flood_gets_no_entry_in_the_host_firewall_and_no_affinity() {
    let path = direct(REMOTE);
    let cluster = path.flooded();
    let to = FRONTENDS[0];
    let model = host_firewall();

    let mut sticky = tcp_service(to, cluster.pod(1, 0).addresses[0], POD_PORT);
    if let Change::Set(spec) = &mut sticky {
        let spec = Arc::make_mut(spec);
        spec.affinity_timeout_s = AFFINITY_TIMEOUT_MAX_S;
        spec.options.dsr = true;
        spec.options.algorithm = Algorithm::Maglev;
    }
    for node in &cluster.nodes {
        node.datapath().sync_policy(model.state()).unwrap();
        node.datapath().apply_services(&[sticky.clone()]).unwrap();
    }

    let sent = [Metric::SynCookieSent];
    forge_counted((&cluster, path.proxy(&cluster)), to, "S", 0..BURST, &sent);
    path.call(&cluster, &cluster.outside, to);
    for node in &cluster.nodes {
        let clients = node.datapath().inspect().affinity().unwrap();
        let clients: Vec<_> = clients.into_iter().map(|row| row.client).collect();
        assert_eq!(clients, [OUTSIDE.to_string()]);
        assert_eq!(connections(node).into_iter().find(is_of_flood), None);
    }
}

/// A load balancer with direct server return would drop a cookie that came back to it.
#[test]
fn xdp_routes_its_cookies_and_forwards_their_connections() {
    const XDP_TX: i32 = 3;
    const BALANCER: [u8; 6] = [2, 0, 0, 0, 0, 0xba];
    let cluster = BY_XDP.flooded();
    let node = &cluster.nodes[0];
    // Returns the MAC address that gets the cookie.
    let answer = |client: IpAddr, sender: &[u8]| {
        let run = || {
            let ifindex = nix::net::if_::if_nametoindex(INTERFACE).unwrap();
            let syn = Crafted::at_uplink("host_ingress", (client, 1), FRONTENDS[0], "S");
            let mut frame = syn.frame();
            frame[6..12].copy_from_slice(sender);
            let kernel = node.datapath().inspect();
            let verdict = kernel.test_run(&format!("xdp_{ifindex}"), &mut frame, ifindex);
            assert_eq!(verdict.unwrap(), XDP_TX);
            frame[..6].to_vec()
        };
        node.netns.enter(run).unwrap()
    };
    let gateway = answer(OUTSIDE, &BALANCER);
    assert_ne!(gateway, BALANCER);
    for sender in [&gateway[..], &gateway, &BALANCER, &BALANCER] {
        assert_eq!(answer([198, 18, 0, 1].into(), sender), gateway);
    }

    for to in FRONTENDS {
        let (_, mut stream) = BY_XDP.call(&cluster, &cluster.outside, to);
        let transfer = || there_and_back(&mut stream, 1 << 20);
        let ((), forwarded) = moved(node, Metric::XdpForward, transfer);
        assert!(forwarded > 1_000, "{to}: {forwarded}");
    }
}

#[test]
fn completed_handshakes_are_no_flood_and_a_guess_is_no_cookie() {
    for path in [REMOTE, direct(REMOTE)] {
        let cluster = path.cluster(low_threshold);
        let node = &cluster.nodes[0];
        for _ in 0..20 * THRESHOLD {
            call_at(&cluster.outside, FRONTENDS[0]).unwrap();
        }
        assert_eq!(node.datapath().inspect().floods().unwrap(), []);
    }

    let cluster = REMOTE.flooded();
    let node = &cluster.nodes[0];
    let picked_up = [Metric::NodePortForward];
    forge_counted((&cluster, node), FRONTENDS[0], "A", 0..BURST, &picked_up);
    assert_eq!(node.counter(Metric::SynCookieAccepted), 0);
}

#[test]
fn a_cookie_keeps_the_options_and_its_connection_recovers_from_loss() {
    for path in [LOCAL, REMOTE, TUNNELED, BY_XDP].into_iter().chain(DIRECT) {
        // Several CPUs reorder a flow on a veth. Its ends then discard stale SACK blocks, and the
        // node may miss a number (ADR 372). Both would look like wrong translations.
        on_one_cpu(|| transfer_with_loss(path));
    }
}

fn transfer_with_loss(path: Path) {
    let cluster = path.flooded();
    let proxy = path.proxy(&cluster);
    let backend = path.backend(&cluster);
    let policy = json!({"ingress": [{"ports": [{"port": POD_PORT}]}]});
    set_policy(&cluster.nodes[path.backend_node], policy);
    for netns in [&cluster.outside, backend] {
        filter(netns, "meta length > 1000 numgen inc mod 50 == 20 drop");
    }

    for (to, headers_len) in FRONTENDS.into_iter().zip([40, 60]) {
        // `begin_flood` has made the node forget the backend's MSS.
        path.call(&cluster, &cluster.outside, to);
        let (_, mut stream) = path.call(&cluster, &cluster.outside, to);
        let recoveries = tcp_counter(backend, "TCPSackRecovery");
        there_and_back(&mut stream, 2 << 20);

        let info = tcp_info(&stream);
        let mss = proxy.network.mtu() - headers_len;
        assert_eq!(
            (info.tcpi_options, info.tcpi_snd_mss),
            (SACK_AND_SCALE, mss),
            "{path:?}"
        );
        assert!(
            tcp_counter(backend, "TCPSackRecovery") > recoveries,
            "{path:?}"
        );

        stream.shutdown(Shutdown::Write).unwrap();
        assert_eq!(stream.read(&mut [0]).unwrap(), 0);
        let client = stream.local_addr().unwrap();
        let is_closed = |row: &ConnectionRow| row.before[0] == client && row.state == "time-wait";
        let has_closed = || Ok(connections(proxy).iter().any(is_closed));
        wait_until("the entry to close", TIMEOUT, has_closed).unwrap();
    }
    for netns in [&cluster.outside, backend] {
        assert_eq!(tcp_counter(netns, "TCPSACKDiscard"), 0, "{path:?}");
    }
    assert_eq!(proxy.counter(Metric::CtOutOfWindow), 0, "{path:?}");
}

#[test]
fn the_first_cookie_has_the_mss_of_the_backends() {
    let cluster = TUNNELED.cluster(low_threshold);
    let node = &cluster.nodes[0];
    for (to, headers_len) in FRONTENDS.into_iter().zip([40, 60]) {
        // This resolves the neighbors.
        ask(&datagrams_at(&cluster.outside, 0, to)).unwrap();
        let replies = node.counter(Metric::NodePortReverse);
        let cookies = node.counter(Metric::SynCookieSent);
        let is_flooded = || {
            forge(&cluster, to, "S", 0..2 * THRESHOLD);
            Ok(node.counter(Metric::NodePortReverse) > replies
                && node.counter(Metric::SynCookieSent) > cookies)
        };
        wait_until("a flood", TIMEOUT, is_flooded).unwrap();

        let (_, mut stream) = TUNNELED.call(&cluster, &cluster.outside, to);
        there_and_back(&mut stream, 100_000);
        let mss = tcp_info(&stream).tcpi_snd_mss;
        assert_eq!(mss, node.network.mtu() - headers_len);
    }
}

#[test]
fn a_client_may_ask_for_ecn_and_fast_open_and_send_keepalives() {
    let cluster = BY_XDP.flooded();
    write_sysctl(&cluster.outside, "net/ipv4/tcp_ecn", "1").unwrap();
    // The client sends data in its SYN, even without a Fast Open cookie.
    write_sysctl(&cluster.outside, "net/ipv4/tcp_fastopen", "5").unwrap();
    for to in FRONTENDS {
        let open = || Socket::new(Domain::for_address(to), Type::STREAM, None);
        let socket = cluster.outside.enter(open).unwrap().unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        socket
            .send_to_with_flags(b"early\n", &to.into(), libc::MSG_FASTOPEN)
            .unwrap();
        let stream = TcpStream::from(socket);
        let mut lines = BufReader::new(&stream).lines().map(Result::unwrap);
        assert_eq!(lines.nth(1).unwrap(), "early");

        let received = tcp_info(&stream).tcpi_segs_in;
        let second = Duration::from_secs(1);
        let keepalive = TcpKeepalive::new().with_time(second).with_interval(second);
        SockRef::from(&stream)
            .set_tcp_keepalive(&keepalive)
            .unwrap();
        let is_answered = || Ok(tcp_info(&stream).tcpi_segs_in > received + 1);
        wait_until("answers to keepalives", TIMEOUT, is_answered).unwrap();
        assert_eq!(tcp_info(&stream).tcpi_options, SACK_AND_SCALE);
    }
    assert_eq!(cluster.nodes[0].counter(Metric::SynCookieAccepted), 2);
}

#[test]
fn a_client_may_reuse_a_port_that_its_backend_remembers() {
    const PORT: u16 = 7_000;
    let cluster = LOCAL.flooded();
    let backend = LOCAL.backend(&cluster);
    let listener = backend.enter(|| TcpListener::bind(("::", PORT)));
    let listener = listener.unwrap().unwrap();
    serve_at(&cluster, &cluster.pod(0, 0).addresses, PORT);

    let to = FRONTENDS[0];
    let mut abandoned = Vec::new();
    // After the backend's FIN, it is in `TIME_WAIT`. Without that, it still has its socket, and the
    // node its entry. A SYN with an old number is challenged by both.
    for (seq, is_closed) in [(9_000, true), (20_000, true), (1_000, false), (500, true)] {
        let open = || Socket::new(Domain::IPV4, Type::STREAM, None);
        let socket = cluster.outside.enter(open).unwrap().unwrap();
        set_first_seq(&socket, seq);
        socket.set_reuse_address(true).unwrap();
        let own = SocketAddr::new(OUTSIDE, 40_000);
        socket.bind(&own.into()).unwrap();
        socket.connect_timeout(&to.into(), TIMEOUT).unwrap();
        let mut client = TcpStream::from(socket);
        client.write_all(b"?").unwrap();

        SockRef::from(&listener)
            .set_read_timeout(Some(TIMEOUT))
            .unwrap();
        let (mut server, _) = listener.accept().unwrap();
        server.read_exact(&mut [0]).unwrap();
        if is_closed {
            drop(server);
            assert_eq!(client.read(&mut [0]).unwrap(), 0);
            client.shutdown(Shutdown::Write).unwrap();
            let has_closed = || Ok(tcp_info(&client).tcpi_state == TCP_CLOSE);
            wait_until("the last ACK", TIMEOUT, has_closed).unwrap();
        } else {
            // In this mode, a socket closes without a word.
            set_tcp_option(&SockRef::from(&client), libc::TCP_REPAIR, 1);
            drop(client);
            abandoned.push(server);
        }
    }
    assert_eq!(cluster.nodes[0].counter(Metric::SynCookieAccepted), 4);
}

#[test]
fn with_direct_server_return_a_cookies_connection_may_move_to_another_node() {
    for path in DIRECT {
        let cluster = path.flooded();
        for (first, second) in [(0, 1), (1, 0)] {
            enter_at(&cluster, first);
            let streams = FRONTENDS.map(|to| path.call(&cluster, &cluster.outside, to).1);
            enter_at(&cluster, second);
            for mut stream in streams {
                there_and_back(&mut stream, 100_000);
            }
        }
    }
}

#[test]
fn either_end_may_lack_window_scaling_and_sack() {
    let cluster = REMOTE.flooded();
    for netns in [&cluster.outside, REMOTE.backend(&cluster)] {
        let allow = |value| {
            for option in ["net/ipv4/tcp_window_scaling", "net/ipv4/tcp_sack"] {
                write_sysctl(netns, option, value).unwrap();
            }
        };
        allow("0");
        let (_, mut stream) = REMOTE.call(&cluster, &cluster.outside, FRONTENDS[0]);
        there_and_back(&mut stream, 2 << 20);
        allow("1");
    }
}

#[test]
fn a_backend_in_the_host_network_gets_connections_and_a_closed_port_resets_them() {
    let cluster = REMOTE.flooded();
    let node = &cluster.nodes[0];
    // Here, devices leave checksums incomplete.
    for netns in [&cluster.outside, &*node.netns] {
        set_offload(netns, INTERFACE, Offload::Checksums, true);
    }
    let _server = Server::start_dual(&node.netns, "node", POD_PORT);
    serve_at(&cluster, &node.spec.addresses, POD_PORT);
    for to in FRONTENDS {
        there_and_back(&mut REMOTE.call(&cluster, &cluster.outside, to).1, 1 << 20);
    }

    serve_at(&cluster, &cluster.pod(1, 0).addresses, POD_PORT + 1);
    for to in FRONTENDS {
        let error = call_at(&cluster.outside, to).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::ConnectionReset);
    }
}

#[test]
fn a_backend_learns_the_path_mtu_from_a_router_and_from_the_node() {
    for path in [LOCAL, BY_XDP, direct(TUNNELED)] {
        let cluster = path.flooded();
        let far = client_behind_a_narrow_path(&cluster);
        for (to, near) in FRONTENDS.into_iter().zip([OUTSIDE, OUTSIDE_V6]) {
            let backend = path.backend(&cluster);
            let learned = |client| {
                let (peer, mut stream) = path.call(&cluster, client, to);
                there_and_back(&mut stream, 300_000);
                path_mtu(&datagrams_at(backend, 0, peer))
            };
            let route = format!("route add {near} dev {INTERFACE} mtu lock 1340");
            let route: Vec<_> = route.split(' ').collect();
            path.proxy(&cluster).netns.ip(&route).unwrap();

            assert_eq!(learned(&cluster.outside), 1_340, "{path:?} {to}");
            assert_eq!(learned(&far), 1_300, "{path:?} {to}");
        }
    }
}

#[test]
fn each_packet_of_the_handshakes_may_be_lost() {
    let cluster = REMOTE.flooded();
    let node = &cluster.nodes[0];
    let backend = REMOTE.backend(&cluster);
    let to = FRONTENDS[0];
    let lose_first = |netns, flags| {
        let rule = format!("tcp flags == {flags} numgen inc mod 1000 == 0 drop");
        filter(netns, &rule);
    };

    // The backend repeats its SYN-ACK, and the client probes the closed window.
    for (netns, flags) in [
        (backend, "ack"),
        (&cluster.outside, "ack"),
        (backend, "syn"),
    ] {
        lose_first(netns, flags);
        let mut stream = connect(&cluster, to);
        stream.write_all(b"\n").unwrap();
        let mut lines = BufReader::new(&stream).lines().map(Result::unwrap);
        assert_eq!(lines.nth(1).unwrap(), "");
        filter(netns, "accept");
    }

    // A client that waits for the server to speak needs the daemon's probe.
    let check = |patience| {
        let check = || node.datapath().check_orphans(patience);
        node.netns.enter(check).unwrap().unwrap()
    };
    lose_first(backend, "syn");
    let stream = connect(&cluster, to);
    wait_until("a probe", TIMEOUT, || Ok(check(TIMEOUT).probed > 0)).unwrap();
    read_greeting(&stream);

    filter(backend, "drop");
    let mut stream = connect(&cluster, to);
    wait_until("a reset", TIMEOUT, || Ok(check(Duration::ZERO).reset > 0)).unwrap();
    let error = stream.read(&mut [0]).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionReset);
}

#[test]
fn cookies_and_their_connections_outlive_the_daemon_and_the_table() {
    let mut cluster = LOCAL.flooded();
    let call = |cluster: &Cluster| FRONTENDS.map(|to| call_at(&cluster.outside, to).unwrap().2);
    let mut streams = Vec::from(call(&cluster));
    cluster.nodes[0].kill();
    streams.extend(call(&cluster));
    let resize = |options: &mut Options| options.sizes.connections = 4_096;
    cluster.nodes[0].revive_with(resize).unwrap();

    let node = &cluster.nodes[0];
    let datapath = node.datapath();
    node.adopt(cluster.pod(0, 0)).unwrap();
    datapath.sync_remotes(&[]).unwrap();
    datapath.sync_policy(&PolicyState::default()).unwrap();
    let sync = || datapath.sync_services([]);
    node.netns.enter(sync).unwrap().unwrap();

    assert_eq!(datapath.inspect().connection_counts().unwrap().rows, 4_096);
    assert_eq!(node.counter(Metric::SynCookieAccepted), 4);
    for stream in &mut streams {
        there_and_back(stream, 1 << 20);
    }
}

#[test]
fn a_udp_flood_displaces_no_established_flow() {
    const ROWS: u32 = 256;
    for path in [LOCAL, BY_XDP, direct(REMOTE)] {
        let cluster = path.cluster(|options| {
            low_threshold(options);
            options.sizes.connections = ROWS;
            options.timeouts = options
                .timeouts
                .with("udp", Duration::from_hours(1))
                .unwrap();
        });
        let node = path.proxy(&cluster);
        let floods = || node.datapath().inspect().floods().unwrap();

        // Each flow has answered a reply, and is idle during the flood.
        let flows = FRONTENDS.map(|to| {
            let socket = datagrams_at(&cluster.outside, 0, to);
            ask(&socket).unwrap();
            ask(&socket).unwrap();
            socket
        });
        let entries = || {
            let clients = flows.each_ref().map(|it| it.local_addr().unwrap());
            let mut rows = connections(node);
            rows.retain(|row| clients.contains(&row.before[0]));
            rows.iter().map(|row| row.after).collect::<BTreeSet<_>>()
        };
        let before = entries();

        let handled = [Metric::NodePortForward, Metric::DropTableFull];
        let flood = |to, sources| forge_counted((&cluster, node), to, "", sources, &handled);
        flood(FRONTENDS[0], 0..BURST);
        assert_eq!((before.len(), floods()), (2, vec![]));
        for to in FRONTENDS {
            flood(to, BURST..10 * ROWS);
        }

        assert!(node.counter(Metric::CtEvicted) > u64::from(10 * ROWS));
        assert_eq!(entries(), before, "{path:?}");
        // A lost answer takes as long as the report lasts, so the report comes first.
        let reported: Vec<_> = floods()
            .into_iter()
            .map(|it| (it.kind(), it.service))
            .collect();
        assert_eq!(reported, [("UDP", "test/udp".to_owned())]);
        flows.iter().for_each(ask_after_flood);
        call_at(&cluster.outside, FRONTENDS[0]).unwrap();
    }
}

#[test]
fn forged_flows_that_are_established_leave_room_for_tcp_and_for_older_flows() {
    const ROWS: u32 = 256;
    /// A little less than the share of all UDP from outside.
    const FILLED: usize = 218;
    let cluster = LOCAL.cluster(|options| {
        options.sizes.connections = ROWS;
        for name in ["udp", "udp-stream"] {
            let lasting = options.timeouts.with(name, Duration::from_hours(1));
            options.timeouts = lasting.unwrap();
        }
    });
    let node = &cluster.nodes[0];
    let firewall = host_firewall();
    node.datapath().sync_policy(firewall.state()).unwrap();
    let older = datagrams_at(&cluster.outside, 0, FRONTENDS[0]);
    ask(&older).unwrap();
    ask(&older).unwrap();

    let is_established = |row: &&ConnectionRow| ["assured", "stream"].contains(&row.state);
    // Each source sends in several rounds, between which its backend replies.
    let mut first = 0;
    let is_filled = || {
        for to in FRONTENDS {
            forge(&cluster, to, "", first..first + 4);
        }
        first += 1;
        Ok(connections(node).iter().filter(is_established).count() >= FILLED)
    };
    wait_until("forged flows to fill their share", TIMEOUT, is_filled).unwrap();

    ask_after_flood(&older);
    let _open = [(); 5].map(|()| call_at(&cluster.outside, FRONTENDS[0]).unwrap());
}
