//! Cost of the Service stats, and of watching flows: short connections through a ClusterIP between
//! pods of one node, in turns.
//!
//! * Stats: on three identical nodes, of which one has no `sock_ops` program and one a program that
//!   does nothing. Both ends run on one CPU with real-time priority, so that other load affects all
//!   alike.
//! * Watching: on one node, without and with a watcher of all flows, which reads them as
//!   `skep net flows -o json` does.
//!
//! `flows_cost [ROUNDS]` prints its results as JSON lines.

use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, TcpListener, TcpStream};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use futures::StreamExt as _;
use nix::sys::socket::{Backlog, listen, setsockopt, sockopt::Linger};
use skep_benchmark::{Row, Turns, Unit, World};
use skep_netmodel::Protocol;
use skep_netns::{Cluster, Setup, cluster_ip, ignore_sock_ops, service, take_cpu};
use skep_observe::InspectService;
use tower::ServiceExt as _;

const PORT: u16 = 5001;
const VIP: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(10, 96, 0, 10), 80);
const LATENCY_TURN: Duration = Duration::from_millis(20);
const RATE_TURN: Duration = Duration::from_millis(300);

fn main() -> Result<()> {
    let rounds: usize = std::env::args().nth(1).map_or(Ok(200), |text| text.parse())?;
    let setup = Setup { nodes: 1, pods: 2, ..Setup::default() };
    let clusters = [Cluster::beside_others(&setup)?, Cluster::beside_others(&setup)?, Cluster::beside_others(&setup)?];
    for cluster in &clusters {
        let backend = skep_netns::backend(cluster.pod(0, 1).addresses[0], PORT);
        let change = service("web", Protocol::Tcp, &[cluster_ip(*VIP.ip(), VIP.port())], &[backend]);
        cluster.nodes[0].datapath().apply_services(&[change])?;
    }
    for cluster in &clusters[1..] {
        // Without its pin, the program is detached.
        std::fs::remove_file(cluster.nodes[0].pin_dir().join("links/cgroup_sock_ops"))?;
    }
    let _idle = ignore_sock_ops(clusters[2].nodes[0].cgroup())?;

    let servers = clusters.each_ref().map(|cluster| cluster.pod(0, 1).netns.enter(|| start_server(true)));
    servers.into_iter().try_for_each(|server| server?)?;
    let mut world = World::default();
    for turn in Turns::new(clusters.len(), rounds, Turns::seed()) {
        let cluster = &clusters[turn.subject];
        let took = cluster.nodes[0].inside(|| latency(cluster))?;
        if turn.round.is_some() {
            world.add(["stats", "plain", "idle-hook"][turn.subject], "connect_p50", Unit::Microseconds, took);
        }
    }

    let node = &clusters[0].nodes[0];
    let datapath = node.datapath();
    let inspect = InspectService::new("node", &datapath, Some(&node.network), [Arc::default(), Arc::default()], &[]);
    let routes = skep_observe::routes(inspect);
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    for turn in Turns::new(2, rounds.div_ceil(5), Turns::seed()) {
        let watcher = (turn.subject == 1).then(|| runtime.spawn(watch(routes.clone())));
        // The last watcher is gone after a moment.
        std::thread::sleep(Duration::from_millis(200));
        let rate = node.inside(|| rate(&clusters[0]))?;
        if let Some(watcher) = watcher {
            std::thread::sleep(Duration::from_millis(100));
            watcher.abort();
            anyhow::ensure!(SEEN.swap(0, std::sync::atomic::Ordering::Relaxed) > 0, "the watcher saw nothing");
        }
        if turn.round.is_some() {
            world.add(["plain", "watched"][turn.subject], "new_connections", Unit::PerSecond, rate);
        }
    }
    world.rows.iter().for_each(Row::print);
    Ok(())
}

static SEEN: std::sync::atomic::AtomicUsize = std::sync::atomic::AtomicUsize::new(0);

/// Reads all flows as JSON.
async fn watch(routes: axum::Router) -> Result<()> {
    let request = axum::http::Request::get("/skep/net/flows").body(axum::body::Body::empty())?;
    let answer = routes.oneshot(request).await?;
    anyhow::ensure!(answer.status().is_success(), "the node answers {}", answer.status());
    let mut body = answer.into_body().into_data_stream();
    while let Some(bytes) = body.next().await {
        SEEN.fetch_add(bytes?.len(), std::sync::atomic::Ordering::Relaxed);
    }
    Ok(())
}

/// Accepts connections and closes them, until the process ends.
fn start_server(urgent: bool) -> Result<()> {
    let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT))?;
    // The client has the CPU for a whole turn. With a full queue, it would wait a second.
    listen(&listener, Backlog::MAXCONN)?;
    std::thread::spawn(move || -> Result<()> {
        if urgent {
            take_cpu()?;
        }
        loop {
            drop(listener.accept()?);
        }
    });
    Ok(())
}

fn connect() -> Result<Duration> {
    let start = Instant::now();
    let stream = TcpStream::connect(SocketAddr::V4(VIP))?;
    let took = start.elapsed();
    // A reset leaves no port in TIME_WAIT.
    setsockopt(&stream, Linger, &libc::linger { l_onoff: 1, l_linger: 0 })?;
    Ok(took)
}

/// Median time of `connect()` in a turn, in microseconds.
fn latency(cluster: &Cluster) -> Result<f64> {
    cluster.pod(0, 0).netns.enter(|| {
        take_cpu()?;
        let (began, mut all) = (Instant::now(), Vec::new());
        while began.elapsed() < LATENCY_TURN {
            all.push(connect()?.as_secs_f64() * 1e6);
        }
        Ok(median(&mut all))
    })?
}

/// Connections per second in a turn.
fn rate(cluster: &Cluster) -> Result<f64> {
    cluster.pod(0, 0).netns.enter(|| {
        let (began, mut count) = (Instant::now(), 0.0);
        while began.elapsed() < RATE_TURN {
            connect()?;
            count += 1.0;
        }
        Ok(count / began.elapsed().as_secs_f64())
    })?
}

fn median(values: &mut [f64]) -> f64 {
    values.sort_unstable_by(f64::total_cmp);
    values[values.len() / 2]
}
