//! A pod's rate of new flows to one address and port outside the cluster, in turns: through Skep,
//! through Skep with its connection table 90 % full, and through netfilter's masquerading.
//!
//! One thread holds both ends, so packets cross the namespaces inside its system calls. The rounds
//! use every source port several times. `conntrack [ROUNDS]` prints its results as JSON lines.

use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use skep_benchmark::{Row, Turns, Unit, World};
use skep_netns::{Cluster, Crafted, Member, OUTSIDE, Plain, Setup, take_cpu};

const SERVER: SocketAddr = SocketAddr::new(OUTSIDE, 5_001);
const TURN: Duration = Duration::from_millis(30);
const TIMEOUT: Option<Duration> = Some(Duration::from_secs(5));
const RULES: &str = "table ip nat { chain post { type nat hook postrouting priority srcnat; masquerade; }; }";

fn main() -> Result<()> {
    let rounds: usize = std::env::args().nth(1).map_or(Ok(200), |text| text.parse())?;
    let setup = Setup { nodes: 1, pods: 2, ..Setup::default() };
    let (empty, full, plain) = (Cluster::beside_others(&setup)?, Cluster::beside_others(&setup)?, Plain::new(1)?);
    let node = &full.nodes[0];
    node.netns.enter(|| fill(node))??;
    ensure!(plain.nodes[0].command("nft")?.arg(RULES).status()?.success(), "nft has refused the rules");
    let subjects = [
        ("skep", &empty.outside, &empty.pod(0, 0).netns, Some(&empty.nodes[0])),
        ("netfilter", &plain.outside, &plain.pods[0][0], None),
        ("skep-90%-full", &full.outside, &full.pod(0, 0).netns, Some(node)),
    ];
    let bind = || anyhow::Ok((TcpListener::bind(SERVER)?, UdpSocket::bind(SERVER)?));
    let servers = subjects.iter().map(|(_, outside, ..)| outside.enter(bind)?).collect::<Result<Vec<_>>>()?;
    let mut world = World::default();
    for (metric, is_tcp) in [("tcp_connections", true), ("udp_queries", false)] {
        // UDP flows do not close, so they would fill the last tenth of the table.
        for turn in Turns::new(subjects.len() - usize::from(!is_tcp), rounds, Turns::seed()) {
            let ((name, _, pod, node), (tcp, udp)) = (subjects[turn.subject], &servers[turn.subject]);
            udp.set_read_timeout(TIMEOUT)?;
            let measure = || pod.enter(|| rate(|| if is_tcp { connect(tcp) } else { query(udp) }))?;
            let rate = node.map_or_else(measure, |node| node.inside(measure)).context(name)?;
            if turn.round.is_some() {
                world.add(name, metric, Unit::PerSecond, rate);
            }
        }
    }
    world.rows.iter().for_each(Row::print);
    Ok(())
}

/// Opens a connection from outside for each row, and resets one in ten at random. The free rows are
/// then scattered, as on a node that has run for long.
fn fill(node: &Member) -> Result<()> {
    let (kernel, pod) = (node.datapath().inspect(), &node.pods[1]);
    let rows = kernel.config()?.ct_rows;
    for number in 0..rows {
        let (client, port) = ((Ipv4Addr::from_bits(0x6440_0000 + number), 40_000), 1 + number as u16 % 16);
        let send = |flags| Crafted::at_uplink("host_ingress", client, (pod.addresses[0], port), flags).run(&kernel);
        send("S");
        Crafted::from_pod(pod, port, client, "SA").run(&kernel);
        send(if rand::random_ratio(1, 10) { "R" } else { "A" });
    }
    let established = kernel.connections()?.iter().filter(|row| row.state == "established").count();
    ensure!(established * 200 >= rows as usize * 179, "only {established} of {rows} connections are established");
    Ok(())
}

fn rate(flow: impl Fn() -> Result<()>) -> Result<f64> {
    take_cpu()?;
    let (began, mut count) = (Instant::now(), 0.0);
    while began.elapsed() < TURN {
        flow()?;
        count += 1.0;
    }
    Ok(count / began.elapsed().as_secs_f64())
}

/// The server closes first, so that the client's own ports do not run out.
fn connect(server: &TcpListener) -> Result<()> {
    let _client = TcpStream::connect(SERVER)?;
    server.accept()?;
    Ok(())
}

fn query(server: &UdpSocket) -> Result<()> {
    let client = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    client.set_read_timeout(TIMEOUT)?;
    client.send_to(b"?", SERVER)?;
    server.send_to(b"!", server.recv_from(&mut [0])?.1)?;
    client.recv(&mut [0])?;
    Ok(())
}
