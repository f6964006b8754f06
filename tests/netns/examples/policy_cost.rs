//! Cost of policies: the same traffic between the same pods without and with policies, in turns.
//! Both ends run on one CPU with real-time priority, so that other load affects both alike. It also
//! measures the program of a pod's interface alone, for a packet of an open connection and for a
//! short connection.
//!
//! `policy_cost [POLICIES [SAMPLES [RULES]]]` prints results as JSON lines. Each sample is the
//! median of many turns. With RULES, they are ClusterNetworkPolicies with that many rules each.

use std::collections::BTreeMap;
use std::io::{self, Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use etherparse::{PacketBuilder, TcpHeader};
use nix::sched::sched_yield;
use nix::sys::socket::{setsockopt, sockopt::Linger};
use serde_json::{Value, json};
use skep_benchmark::{Row, Unit};
use skep_bpf::EndpointSpec;
use skep_codec::from_value;
use skep_netmodel::PolicyModel;
use skep_netns::{Cluster, Setup, take_cpu};

const PORT: u16 = 5001;
/// Duration of one kind of traffic in a turn.
const TURN: Duration = Duration::from_millis(15);
/// Turns of a sample, without and with policies.
const TURNS: usize = 9;
/// Datagrams before the receiver runs.
const BURST: usize = 64;
/// Bytes of a stream before the receiver acknowledges them.
const BLOCK: usize = 1 << 20;

const KINDS: [(&str, Kind); 4] = [
    ("tcp_request_response", Kind::Requests(1)),
    ("tcp_connect_request_response", Kind::Connections),
    ("tcp_stream", Kind::Requests(BLOCK)),
    ("udp_datagrams", Kind::Datagrams),
];

#[derive(Clone, Copy)]
enum Kind {
    /// One connection: these bytes to the server, and one byte back.
    Requests(usize),
    /// Short connections of one byte in each direction.
    Connections,
    /// Datagrams without a reply.
    Datagrams,
}

/// Addresses without pods, for synthetic packets.
const MADE: [Ipv4Addr; 2] = [Ipv4Addr::new(10, 42, 1, 250), Ipv4Addr::new(10, 42, 1, 251)];
/// MAC address of both, and of both ends of their veth, so that the program's output is its
/// next input.
const MADE_MAC: [u8; 6] = [2, 0, 0, 0, 0, 1];

/// Microseconds by name and index of a metric.
type Samples = BTreeMap<(&'static str, &'static str), Vec<f64>>;

fn main() -> Result<()> {
    let mut args = std::env::args().skip(1).map(|text| text.parse::<usize>());
    let policies = args.next().transpose()?.unwrap_or(1_000);
    let samples = args.next().transpose()?.unwrap_or(9);
    let rules = args.next().transpose()?;
    let cluster = Cluster::new(&Setup { pods: 2, ..Setup::default() });
    let servers = [("same-node", cluster.pod(0, 1)), ("across", cluster.pod(1, 0))];
    for (_, pod) in servers {
        pod.netns.enter(start_server)??;
    }
    let mut made = Made::new(&cluster)?;
    let states = [models(&cluster, 0, None)?, models(&cluster, policies, rules)?];
    let (mut times, mut ratios) = ([Samples::new(), Samples::new()], Samples::new());
    for _ in 0..samples {
        let mut turns = [Samples::new(), Samples::new()];
        for turn in 0..TURNS {
            // The first part of a turn is the same as the last one of the turn before.
            for enforced in [turn % 2, 1 - turn % 2] {
                for (node, model) in cluster.nodes.iter().zip(&states[enforced]) {
                    node.datapath().sync_policy(model.state())?;
                }
                let mut note = |name, place, took| turns[enforced].entry((name, place)).or_default().push(took);
                for (place, pod) in servers {
                    for (name, kind) in KINDS {
                        let to = SocketAddr::new(pod.addresses[0], PORT);
                        note(name, place, cluster.pod(0, 0).netns.enter(|| exchange(kind, to))??);
                    }
                }
                let [packet, connection] = cluster.nodes[0].netns.enter(|| made.run())??;
                note("program_packet", "same-node", packet);
                note("program_connection", "same-node", connection);
            }
        }
        let [without, with] = turns;
        for ((key, without), (_, with)) in without.into_iter().zip(with) {
            // By turns, so that both sides ran on the same machine load.
            ratios
                .entry(key)
                .or_default()
                .push(median(without.iter().zip(&with).map(|(one, other)| one / other).collect()));
            times[0].entry(key).or_default().push(median(without));
            times[1].entry(key).or_default().push(median(with));
        }
    }
    let prefix = if rules.is_some() { "cluster_" } else { "" };
    for (of, times) in [0, policies].into_iter().zip(times) {
        for ((name, place), samples) in times {
            Row::new("", &format!("{prefix}{name}"), Unit::Microseconds, samples)
                .with("place", place)
                .with("policies", of)
                .print();
        }
    }
    for ((name, place), samples) in ratios.into_iter().filter(|((name, _), _)| !name.starts_with("program")) {
        let metric = format!("{prefix}{name}_over_unenforced");
        Row::new("", &metric, Unit::Ratio, samples).with("place", place).with("policies", policies).print();
    }
    Ok(())
}

fn median(mut all: Vec<f64>) -> f64 {
    all.sort_unstable_by(f64::total_cmp);
    all[all.len() / 2]
}

/// The policies of each node. With policies, the last one allows all traffic between pods.
fn models(cluster: &Cluster, policies: usize, rules: Option<usize>) -> Result<Vec<PolicyModel>> {
    let mut pods: Vec<(usize, String, IpAddr)> = Vec::new();
    for (number, node) in cluster.nodes.iter().enumerate() {
        pods.extend(node.pods.iter().map(|pod| (number, pod.name.clone(), pod.addresses[0])));
    }
    pods.extend(MADE.map(|address| (0, format!("made-{address}"), address.into())));
    let object = |name: &str, spec: Value| json!({"metadata": {"namespace": "x", "name": name}, "spec": spec});
    let policy = |number: usize| {
        let source = Ipv4Addr::from(0xc0a8_0000 + number as u32);
        let others =
            if number == 0 { json!({"podSelector": {}}) } else { json!({"ipBlock": {"cidr": format!("{source}/32")}}) };
        let spec = json!({"podSelector": {}, "policyTypes": ["Ingress", "Egress"],
            "ingress": [{"from": [others]}], "egress": [{"to": [others]}]});
        object(&format!("p{number}"), spec)
    };
    let cluster_policy = |number: usize, rules: usize| {
        let rule = |index: usize| {
            let network = format!("{}/32", Ipv4Addr::from(0x6440_0000 + (number * rules + index) as u32));
            // Only pods can be the peers of ingress.
            match index == 0 || number == 0 && index == 1 {
                true => json!({"action": "Accept", "peers": [{"namespaces": {}}]}),
                false => json!({"action": "Deny", "peers": [{"networks": [network]}]}),
            }
        };
        let spec = json!({"tier": "Admin", "priority": policies - number, "subject": {"namespaces": {}},
            "ingress": [rule(0)], "egress": (1..rules).map(rule).collect::<Vec<_>>()});
        json!({"metadata": {"name": format!("c{number}")}, "spec": spec})
    };
    let model = |node: usize| {
        let mut model = PolicyModel::new([]);
        model.set_complete();
        model.upsert_namespace(&from_value(json!({"metadata": {"name": "x"}}))?);
        for (_, name, address) in pods.iter().filter(|pod| pod.0 == node) {
            model.attach(*address, "x", name);
        }
        for (_, name, address) in &pods {
            let mut pod = object(name, json!({"containers": [{"name": "c"}]}));
            pod["status"] = json!({"phase": "Running", "podIPs": [{"ip": address}]});
            model.upsert_pod(&from_value(pod)?);
        }
        for number in (0..policies).rev() {
            match rules {
                Some(rules) => model.upsert_cluster_policy(&from_value(cluster_policy(number, rules))?),
                None => model.upsert_policy(&from_value(policy(number))?),
            }
        }
        ensure!(model.take_delta().problems.is_empty(), "the policies have problems");
        Ok(model)
    };
    (0..cluster.nodes.len()).map(model).collect()
}

/// Starts threads that accept connections, one at a time, and datagrams, until the process ends.
fn start_server() -> Result<()> {
    let any: SocketAddr = (Ipv4Addr::UNSPECIFIED, PORT).into();
    let (listener, datagrams) = (TcpListener::bind(any)?, UdpSocket::bind(any)?);
    std::thread::spawn(move || -> Result<()> {
        take_cpu()?;
        let mut buffer = vec![0; 256 << 10];
        loop {
            // The client ends its connection with a reset.
            let _ = answer(&listener.accept()?.0, &mut buffer);
        }
    });
    std::thread::spawn(move || -> Result<()> {
        take_cpu()?;
        let mut buffer = [0; 2048];
        loop {
            datagrams.recv(&mut buffer)?;
        }
    });
    Ok(())
}

/// A connection starts with a number: after every so many bytes, the server sends one.
fn answer(mut stream: &TcpStream, buffer: &mut [u8]) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let mut number = [0; 8];
    stream.read_exact(&mut number)?;
    loop {
        let mut left = usize::from_le_bytes(number);
        while left > 0 {
            let most = left.min(buffer.len());
            match stream.read(&mut buffer[..most])? {
                0 => return Ok(()),
                len => left -= len,
            }
        }
        stream.write_all(b"x")?;
    }
}

/// Sends traffic for one turn. Returns the median time of an exchange, in microseconds.
fn exchange(kind: Kind, to: SocketAddr) -> Result<f64> {
    take_cpu()?;
    let open = |len: usize| -> Result<TcpStream> {
        let mut stream = TcpStream::connect(to)?;
        stream.set_nodelay(true)?;
        stream.write_all(&len.to_le_bytes())?;
        Ok(stream)
    };
    let ask = |mut stream: &TcpStream, block: &[u8]| -> Result<()> {
        stream.write_all(block)?;
        Ok(stream.read_exact(&mut [0])?)
    };
    match kind {
        Kind::Requests(len) => {
            let (stream, block) = (open(len)?, vec![0; len]);
            repeat(|| ask(&stream, &block))
        }
        Kind::Connections => repeat(|| {
            let stream = open(1)?;
            ask(&stream, b"x")?;
            // A reset leaves no port in TIME_WAIT.
            Ok(setsockopt(&stream, Linger, &libc::linger { l_onoff: 1, l_linger: 0 })?)
        }),
        Kind::Datagrams => {
            let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
            socket.connect(to)?;
            repeat(|| {
                for _ in 0..BURST {
                    socket.send(&[0; 64])?;
                }
                Ok(sched_yield()?)
            })
        }
    }
}

fn repeat(mut once: impl FnMut() -> Result<()>) -> Result<f64> {
    let (began, mut all) = (Instant::now(), Vec::new());
    while began.elapsed() < TURN {
        let start = Instant::now();
        once()?;
        all.push(start.elapsed().as_secs_f64() * 1e6);
    }
    Ok(median(all))
}

/// Packets for a test run, and the program.
struct Made<'a> {
    cluster: &'a Cluster,
    link: u32,
    /// Client port of the next connection.
    port: u16,
}

impl<'a> Made<'a> {
    fn new(cluster: &'a Cluster) -> Result<Self> {
        let link = cluster.pod(0, 0).attachment.host_ifindex;
        for address in MADE {
            let (addresses, pod) = (vec![address.into()], format!("x/made-{address}"));
            let (netns, translation) = Default::default();
            let spec = EndpointSpec {
                addresses,
                ifindex: link,
                host_mac: MADE_MAC,
                pod_mac: MADE_MAC,
                pod,
                netns,
                translation,
            };
            let node = &cluster.nodes[0];
            node.netns.enter(|| node.datapath().upsert_endpoint(&spec))??;
        }
        Ok(Self { cluster, link, port: 1_024 })
    }

    /// Median time of the program for a packet of an open connection, and for all packets of a
    /// short one, in microseconds.
    fn run(&mut self) -> Result<[f64; 2]> {
        take_cpu()?;
        let (mut packets, mut connections) = (Vec::new(), Vec::new());
        for _ in 0..30 {
            self.port += 1;
            // SYN, SYN-ACK, ACK and the number; the byte, the reply, and the reset.
            let packets_of = [(0, "s"), (1, "sa"), (0, "a"), (0, "a"), (0, "a"), (1, "a"), (0, "ra")];
            let took = packets_of.map(|(from, flags)| self.time(from, flags, 1));
            connections.push(took.into_iter().sum::<Result<f64>>()?);
            self.port += 1;
            self.time(0, "s", 1)?;
            self.time(1, "sa", 1)?;
            // At most as often as the TTL allows.
            packets.push(self.time(0, "a", 200)?);
        }
        Ok([median(packets), median(connections)])
    }

    fn time(&self, from: usize, flags: &str, times: u32) -> Result<f64> {
        let (ports, ends) = ([self.port, 80], [MADE[from], MADE[1 - from]].map(|end| end.octets()));
        let mut tcp = TcpHeader::new(ports[from], ports[1 - from], 1, 65_535);
        (tcp.syn, tcp.ack, tcp.rst) = (flags.contains('s'), flags.contains('a'), flags.contains('r'));
        let mut frame = Vec::new();
        let builder = PacketBuilder::ethernet2(MADE_MAC, MADE_MAC).ipv4(ends[0], ends[1], 255);
        builder.tcp_header(tcp).write(&mut frame, &[])?;
        let datapath = self.cluster.nodes[0].datapath();
        let (verdict, took) =
            datapath.inspect().time_run(&format!("pod_{}", self.link), &mut frame, self.link, times)?;
        // TC_ACT_REDIRECT
        ensure!(verdict == 7, "the program's verdict on {flags} from {from} is {verdict}");
        Ok(took.as_secs_f64() * 1e6)
    }
}
