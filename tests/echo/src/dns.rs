//! Queries several DNS servers in turn, with a fixed number of queries in flight.

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use serde::Serialize;

/// Timeout after which a query counts as lost.
const LOST_AFTER: Duration = Duration::from_millis(500);
/// Queries for IPv4 and IPv6 addresses.
const TYPES: [u8; 2] = [1, 28];

#[derive(clap::Args)]
pub(crate) struct Args {
    /// DNS server address. Repeat to compare several.
    #[arg(long, required = true)]
    server: Vec<SocketAddr>,
    /// Name pattern; {} is replaced by a number below --names.
    #[arg(long)]
    pattern: String,
    /// Number of distinct names.
    #[arg(long, default_value_t = 1)]
    names: u32,
    /// Duration of a round per server, in milliseconds.
    #[arg(long, default_value_t = 2_000)]
    round_ms: u64,
    /// Number of rounds, after a short warm-up round.
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// Number of queries in flight.
    #[arg(long, default_value_t = 32)]
    outstanding: u16,
}

/// One server's result for one round.
#[derive(Serialize)]
struct Row {
    server: SocketAddr,
    per_second: f64,
    p50_us: f64,
    p99_us: f64,
    lost: usize,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    let queries: Vec<Vec<u8>> = (0..args.names)
        .flat_map(|number| {
            TYPES.map(|kind| query(&args.pattern.replace("{}", &number.to_string()), kind))
        })
        .collect();
    for server in &args.server {
        measure(
            *server,
            &queries,
            args.outstanding,
            Duration::from_millis(args.round_ms / 10),
        )?;
    }
    let mut rows = Vec::new();
    for _ in 0..args.rounds {
        for server in &args.server {
            rows.push(measure(
                *server,
                &queries,
                args.outstanding,
                Duration::from_millis(args.round_ms),
            )?);
        }
    }
    println!("{}", serde_json::to_string(&rows)?);
    Ok(())
}

/// A query without its first two bytes, the id.
fn query(name: &str, kind: u8) -> Vec<u8> {
    let mut query = vec![1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.') {
        query.push(label.len() as u8);
        query.extend(label.bytes());
    }
    query.extend([0, 0, kind, 0, 1]);
    query
}

/// Sends a query for each answer. A query's id is its index among those in flight.
fn measure(
    server: SocketAddr,
    queries: &[Vec<u8>],
    outstanding: u16,
    time: Duration,
) -> Result<Row> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    socket.connect(server)?;
    socket.set_read_timeout(Some(LOST_AFTER))?;
    let mut queries = queries.iter().cycle();
    let mut message = Vec::with_capacity(512);
    let mut send = |id: u16| -> Result<Instant> {
        message.clear();
        message.extend(id.to_be_bytes());
        message.extend(queries.next().context("there are no names")?);
        let now = Instant::now();
        socket.send(&message)?;
        Ok(now)
    };
    let began = Instant::now();
    let mut sent = (0..outstanding)
        .map(&mut send)
        .collect::<Result<Vec<Instant>>>()?;
    let mut samples_us = Vec::new();
    let mut lost = 0;
    let mut answer = [0; 1_500];
    while began.elapsed() < time {
        let Ok(len) = socket.recv(&mut answer) else {
            lost += sent.len();
            sent = (0..outstanding).map(&mut send).collect::<Result<_>>()?;
            continue;
        };
        let id = u16::from_be_bytes([answer[0], answer[1]]);
        ensure!(
            len > 12 && answer[3] & 15 == 0,
            "{server} answered with code {}",
            answer[3] & 15
        );
        let at = sent
            .get_mut(usize::from(id))
            .with_context(|| format!("{server} answered with another id"))?;
        samples_us.push(at.elapsed().as_secs_f64() * 1e6);
        *at = send(id)?;
    }
    let per_second = samples_us.len() as f64 / began.elapsed().as_secs_f64();
    samples_us.sort_by(f64::total_cmp);
    let at = |percent: usize| {
        samples_us
            .get(samples_us.len() * percent / 100)
            .copied()
            .unwrap_or_default()
    };
    Ok(Row {
        server,
        per_second,
        p50_us: at(50),
        p99_us: at(99),
        lost,
    })
}
