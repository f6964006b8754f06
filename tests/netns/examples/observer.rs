//! Measures what the mode `observe` costs a client of a Service that nftables translates.
//!
//! The observer's tracepoint sees the packets of the whole machine, so it cannot be one of several
//! subjects in the lab. Here the datapath is opened and closed in turns, and each round yields one
//! ratio. The client and the server share a node, and run on one CPU or on two.
//!
//! ```sh
//! ./x cargo run --workspace --example observer
//! ```

#![allow(clippy::arithmetic_side_effects)]

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::time::Instant;

use anyhow::{Result, ensure};
use nix::sched::{CpuSet, sched_setaffinity};
use nix::unistd::Pid;
use skep_bpf::{Datapath, Options};
use skep_netmodel::Protocol;
use skep_netns::{World, backend, cluster_ip, service};

const ROUNDS: usize = 31;
const ROUND_TRIPS: usize = 10_000;
const CONNECTIONS: usize = 500;
const ROWS: [&str; 4] = [
    "round trip, one CPU",
    "connection, one CPU",
    "round trip, two CPUs",
    "connection, two CPUs",
];
const VIP: Ipv4Addr = Ipv4Addr::new(10, 96, 0, 10);
const PORT: u16 = 5_001;

fn main() -> Result<()> {
    let mut world = World::new(2);
    world.datapath = None;
    let pins = world.pin_dir();
    world.node.enter(|| skep_bpf::detach_all(pins))??;

    let server = world.pods[1].address;
    let rules = format!(
        "table ip proxy {{ chain services {{ type nat hook prerouting priority dstnat;
            ip daddr {VIP} dnat to {server}; }}; }}"
    );
    ensure!(world.node.command("nft")?.arg(rules).status()?.success());
    let bind = || TcpListener::bind((server, PORT));
    let listener = world.pods[1].netns.enter(bind)??;
    std::thread::spawn(move || pin(0).map(|()| echo(&listener)));

    let client = &world.pods[0].netns;
    let measure = || client.enter(|| anyhow::Ok([measure(0)?, measure(1)?].concat()))?;
    let mut rounds = Vec::new();
    for _ in 0..ROUNDS {
        let datapath = observe(&world)?;
        let observed = measure()?;
        drop(datapath);
        rounds.push([observed, measure()?]);
    }

    for (row, name) in ROWS.into_iter().enumerate() {
        let alone = quartiles(rounds.iter().map(|[_, alone]| alone[row]).collect());
        let [low, ratio, high] = quartiles(rounds.iter().map(|[a, b]| a[row] / b[row]).collect());
        println!(
            "{name}: {:.1} µs alone, and {ratio:.3} times that if observed (quartiles {low:.3} to {high:.3})",
            alone[1]
        );
    }
    Ok(())
}

fn observe(world: &World) -> Result<Datapath> {
    let options = Options {
        foreign_pods: true,
        starts_detached: true,
        ..world.options()
    };
    let datapath = world.node.enter(|| Datapath::open(&options))??;
    ensure!(datapath.observer_limitation().is_none());

    let frontends = [cluster_ip(VIP, PORT)];
    let backends = [backend(world.pods[1].address, PORT)];
    datapath.apply_services(&[service("echo", Protocol::Tcp, &frontends, &backends)])?;
    Ok(datapath)
}

/// Keeps the calling thread on a CPU.
fn pin(cpu: usize) -> nix::Result<()> {
    let mut cpus = CpuSet::new();
    cpus.set(cpu)?;
    sched_setaffinity(Pid::from_raw(0), &cpus)
}

fn echo(listener: &TcpListener) {
    let mut byte = [0];
    for mut stream in listener.incoming().flatten() {
        while stream.read_exact(&mut byte).is_ok() && stream.write_all(&byte).is_ok() {}
    }
}

/// The median microseconds of a round trip, and of a new connection with one.
fn measure(cpu: usize) -> Result<[f64; 2]> {
    pin(cpu)?;
    let connect = || TcpStream::connect(SocketAddr::from((VIP, PORT)));
    let exchange = |stream: &mut TcpStream| {
        stream.write_all(&[0])?;
        stream.read_exact(&mut [0])
    };

    let mut stream = connect()?;
    let round_trip = median_us(ROUND_TRIPS, || exchange(&mut stream))?;
    drop(stream);
    let connection = median_us(CONNECTIONS, || exchange(&mut connect()?))?;
    Ok([round_trip, connection])
}

fn median_us(count: usize, mut work: impl FnMut() -> std::io::Result<()>) -> Result<f64> {
    let time = |_| {
        let start = Instant::now();
        work().map(|()| start.elapsed().as_secs_f64() * 1e6)
    };
    Ok(quartiles((0..count).map(time).collect::<Result<_, _>>()?)[1])
}

fn quartiles(mut values: Vec<f64>) -> [f64; 3] {
    values.sort_by(f64::total_cmp);
    [1, 2, 3].map(|quarter| values[values.len() * quarter / 4])
}
