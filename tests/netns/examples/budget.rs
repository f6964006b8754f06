//! Checks the run time of every program against `budget.txt`. `./x lint` runs it.
//!
//! The kernel times the programs while the same mix of connections and datagrams is sent again and
//! again, by one thread that is client and server. Other work can only make a program slower, so
//! the best of many samples counts. Machines differ, so times are scaled by that of a datagram over
//! the loopback.

#![allow(clippy::arithmetic_side_effects)]

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::process::ExitCode;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use nix::sched::{CpuSet, sched_getcpu, sched_setaffinity};
use nix::unistd::Pid;
use skep_bpf::Xdp;
use skep_netmodel::{Protocol, RoutingMode};
use skep_netns::{
    Cluster, OUTSIDE, Setup, backend, budgets, cluster_ip, datagrams_at, node_port, service,
};
use skep_testkit::Netns;

/// The time of a datagram over the loopback, on the machine for which the budget is written.
const REFERENCE_NS: f64 = 4_000.0;
const SAMPLES: usize = 40;
const SAMPLE: Duration = Duration::from_millis(100);
/// A program that ran less often in a sample has no time in it.
const RUNS_MIN: u64 = 10;
const PORT: u16 = 5_001;
const NODE_PORT: u16 = 30_080;

/// Traffic that passes every program of the first node.
struct Traffic {
    /// The Service in both families, and its backend on the other node.
    services: [SocketAddr; 2],
    listener: TcpListener,
    backend: UdpSocket,
    /// Clients and their servers: from outside to the node port, from a pod to the outside, and
    /// from the node to its pod.
    flows: [(UdpSocket, UdpSocket); 3],
}

fn main() -> Result<ExitCode> {
    // On one CPU, no time depends on which cache has a packet.
    let mut cpus = CpuSet::new();
    cpus.set(sched_getcpu()?)?;
    sched_setaffinity(Pid::from_raw(0), &cpus)?;
    let cluster = Cluster::new(&Setup {
        routing: RoutingMode::Vxlan,
        xdp: Xdp::Native,
        ..Setup::default()
    });
    let traffic = Traffic::new(&cluster)?;
    let kernel = cluster.nodes[0].datapath().inspect();
    let mut best = BTreeMap::<String, f64>::new();
    let mut reference_ns = f64::INFINITY;
    for _ in 0..SAMPLES {
        reference_ns = reference_ns.min(cluster.outside.enter(loopback_ns)??);
        let rows = cluster.nodes[0].inside(|| {
            thread::scope(|scope| {
                let sample = scope.spawn(|| kernel.sample_programs(SAMPLE));
                let send = || {
                    (0..)
                        .take_while(|_| !sample.is_finished())
                        .try_for_each(|_| traffic.send())
                };
                cluster.pod(0, 0).netns.enter(send)??;
                anyhow::Ok(sample.join().expect("sampling does not panic")?)
            })
        })?;
        for row in rows.into_iter().filter(|row| row.run_count >= RUNS_MIN) {
            let least = best.entry(row.name).or_insert(f64::INFINITY);
            *least = least.min(row.run_time_ns as f64 / row.run_count as f64);
        }
    }
    let mut code = ExitCode::SUCCESS;
    println!(
        "A datagram over the loopback takes {reference_ns:.0} ns here. Scaled to {REFERENCE_NS} ns:"
    );
    for (name, budget) in budgets()
        .into_iter()
        .filter(|(_, budget)| budget.time_ns > 0)
    {
        let time_ns = best
            .get(name)
            .with_context(|| format!("{name} did not run"))?
            * REFERENCE_NS
            / reference_ns;
        let is_over = time_ns > f64::from(budget.time_ns);
        println!(
            "{name:16} {time_ns:5.0} ns of {:5}{}",
            budget.time_ns,
            if is_over { "  TOO SLOW" } else { "" }
        );
        if is_over {
            code = ExitCode::FAILURE;
        }
    }
    Ok(code)
}

impl Traffic {
    /// Call it outside the node's cgroup, so that its own sockets are not translated.
    fn new(cluster: &Cluster) -> Result<Self> {
        let node = &cluster.nodes[0];
        let near = cluster.pod(0, 0);
        let far = cluster.pod(1, 0);
        let addresses: [IpAddr; 2] = ["10.96.0.10".parse()?, "fd00:96::10".parse()?];
        for (address, pod) in addresses.into_iter().zip(far.addresses) {
            let frontends = [cluster_ip(address, 80), node_port(NODE_PORT)];
            let backends = [backend(pod, PORT)];
            let both = [("tcp", Protocol::Tcp), ("udp", Protocol::Udp)];
            node.datapath()
                .apply_services(&both.map(|(name, of)| service(name, of, &frontends, &backends)))?;
        }
        let server = |netns: &Netns| netns.enter(|| bind(Ipv6Addr::UNSPECIFIED.into(), PORT))?;
        let backend = server(&far.netns)?;
        let flows = [
            (
                datagrams_at(
                    &cluster.outside,
                    0,
                    (node.spec.addresses[0], NODE_PORT).into(),
                ),
                backend.try_clone()?,
            ),
            (
                datagrams_at(&near.netns, 0, (OUTSIDE, PORT).into()),
                server(&cluster.outside)?,
            ),
            (
                datagrams_at(&node.netns, 0, (near.addresses[0], PORT).into()),
                server(&near.netns)?,
            ),
        ];
        let listener = far
            .netns
            .enter(|| TcpListener::bind((Ipv6Addr::UNSPECIFIED, PORT)))??;
        Ok(Self {
            services: addresses.map(|address| (address, 80).into()),
            listener,
            backend,
            flows,
        })
    }

    /// Call it in the first node's pod.
    fn send(&self) -> Result<()> {
        let any: [IpAddr; 2] = [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()];
        for (service, any) in self.services.into_iter().zip(any) {
            let stream = TcpStream::connect(service)?;
            stream.peer_addr()?;
            // The server closes first, so that no port of the client waits.
            drop(self.listener.accept()?);
            exchange(&bind(any, 0)?, service, &self.backend)?;
        }
        self.flows
            .iter()
            .try_for_each(|(client, server)| exchange(client, client.peer_addr()?, server))
    }
}

fn bind(address: IpAddr, port: u16) -> Result<UdpSocket> {
    let socket = UdpSocket::bind((address, port))?;
    socket.set_read_timeout(Some(Duration::from_secs(10)))?;
    Ok(socket)
}

/// A datagram there and back.
fn exchange(client: &UdpSocket, to: SocketAddr, server: &UdpSocket) -> Result<()> {
    client.send_to(b"x", to)?;
    server.send_to(b"x", server.recv_from(&mut [0])?.1)?;
    client.recv_from(&mut [0])?;
    Ok(())
}

/// The time to send a datagram to its own socket and to receive it.
fn loopback_ns() -> Result<f64> {
    const DATAGRAMS: u32 = 500;
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
    socket.connect(socket.local_addr()?)?;
    let began = Instant::now();
    for _ in 0..DATAGRAMS {
        socket.send(b"x")?;
        socket.recv(&mut [0])?;
    }
    Ok((began.elapsed() / DATAGRAMS).as_nanos() as f64)
}
