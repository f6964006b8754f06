//! Load generator: sends requests at a steady rate, on new connections or one, and counts failures.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use http_body_util::{BodyExt, Empty};
use hyper::client::conn::http1::{self, SendRequest};
use hyper::{Request, header};
use hyper_util::rt::TokioIo;
use serde::Serialize;
use tokio::net::{TcpStream, UdpSocket};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Interval, MissedTickBehavior, interval, timeout};

/// Maximum length of a response to `/name`.
const NAME_LEN_MAX: usize = 512;

#[derive(Clone, Copy, clap::Args)]
pub(crate) struct Args {
    /// Target address, e.g. 10.96.0.10:80.
    #[arg(long)]
    target: SocketAddr,
    /// Number of requests [default: until SIGTERM].
    #[arg(long)]
    count: Option<u64>,
    /// Requests per second [default: as fast as responses arrive].
    #[arg(long)]
    rate: Option<u32>,
    /// Send each request on schedule, without waiting for earlier ones, and report latencies from
    /// the scheduled times.
    #[arg(long, requires = "rate", conflicts_with_all = ["keep", "progress"])]
    open_loop: bool,
    /// Send datagrams rather than HTTP requests.
    #[arg(long)]
    udp: bool,
    /// Reuse one connection, or one connected UDP socket, instead of opening one per request.
    #[arg(long)]
    keep: bool,
    /// Request timeout in milliseconds. A timeout counts as a failure.
    #[arg(long, default_value_t = 2000)]
    timeout_ms: u64,
    /// Print the counts every second, not only at the end.
    #[arg(long)]
    progress: bool,
}

/// The counts so far.
#[derive(Default, Serialize)]
struct Counts {
    requests: u64,
    failed: u64,
    by_pod: BTreeMap<String, u64>,
    /// Error messages, with their counts.
    errors: BTreeMap<String, u64>,
    /// Percentiles of the latency in an open loop.
    #[serde(skip_serializing_if = "Option::is_none")]
    p50_ms: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    p99_ms: Option<f64>,
    done: bool,
}

impl Counts {
    fn add(&mut self, answer: Result<String>) {
        self.requests += 1;
        match answer {
            Ok(pod) => *self.by_pod.entry(pod).or_default() += 1,
            Err(error) => {
                self.failed += 1;
                *self.errors.entry(format!("{error:#}")).or_default() += 1;
            }
        }
    }
}

pub(crate) async fn run(args: &Args) -> Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let pace = interval(args.rate.map_or(Duration::from_micros(1), |rate| {
        Duration::from_secs(1) / rate.max(1)
    }));
    let mut counts = Counts::default();
    match args.open_loop {
        true => open_loop(*args, pace, &mut terminate, &mut counts).await,
        false => closed_loop(args, pace, &mut terminate, &mut counts).await?,
    }
    counts.done = true;
    println!("{}", serde_json::to_string(&counts)?);
    Ok(())
}

async fn closed_loop(
    args: &Args,
    mut pace: Interval,
    terminate: &mut Signal,
    counts: &mut Counts,
) -> Result<()> {
    pace.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut way = Way::default();
    let mut printed = Instant::now();
    while args.count.is_none_or(|count| counts.requests < count) {
        tokio::select! {
            _ = terminate.recv() => break,
            _ = pace.tick(), if args.rate.is_some() => {}
            () = std::future::ready(()), if args.rate.is_none() => {}
        }
        counts.add(way.ask(args).await);
        if args.progress && printed.elapsed() >= Duration::from_secs(1) {
            printed = Instant::now();
            println!("{}", serde_json::to_string(&counts)?);
        }
    }
    Ok(())
}

async fn open_loop(args: Args, mut pace: Interval, terminate: &mut Signal, counts: &mut Counts) {
    let mut requests = JoinSet::new();
    let mut latencies = Vec::new();
    let mut left = args.count.unwrap_or(u64::MAX);
    while left > 0 || !requests.is_empty() {
        tokio::select! {
            _ = terminate.recv() => break,
            due = pace.tick(), if left > 0 => {
                left -= 1;
                requests.spawn(async move { (Way::default().ask(&args).await, due.elapsed()) });
            }
            Some(Ok((answer, latency))) = requests.join_next() => {
                counts.add(answer);
                latencies.push(latency);
            }
        }
    }
    latencies.sort_unstable();
    let at = |percent: usize| {
        Some(
            latencies
                .get(latencies.len() * percent / 100)?
                .as_secs_f64()
                * 1e3,
        )
    };
    (counts.p50_ms, counts.p99_ms) = (at(50), at(99));
}

/// The connection to the target, if it is reused between requests.
#[derive(Default)]
struct Way {
    http: Option<Http>,
    udp: Option<UdpSocket>,
}

struct Http {
    sender: SendRequest<Empty<Bytes>>,
    connection: JoinHandle<hyper::Result<()>>,
}

impl Way {
    /// Returns the name of the responder. A failure discards the connection.
    async fn ask(&mut self, args: &Args) -> Result<String> {
        let kept = std::mem::take(self);
        let answer = async {
            if args.udp {
                self.ask_udp(kept.udp, args).await
            } else {
                self.ask_http(kept.http, args).await
            }
        };
        timeout(Duration::from_millis(args.timeout_ms), answer)
            .await
            .unwrap_or_else(|_| bail!("no answer in time"))
    }

    async fn ask_http(&mut self, kept: Option<Http>, args: &Args) -> Result<String> {
        let mut http = match kept {
            Some(http) => http,
            None => Http::connect(args.target).await?,
        };
        let request = Request::get("/name").header(header::HOST, args.target.to_string());
        let request = if args.keep {
            request
        } else {
            request.header(header::CONNECTION, "close")
        };
        http.sender.ready().await.context("connection")?;
        let response = http
            .sender
            .send_request(request.body(Empty::<Bytes>::new())?)
            .await
            .context("request")?;
        let status = response.status();
        let body = response
            .into_body()
            .collect()
            .await
            .context("answer")?
            .to_bytes();
        if args.keep {
            self.http = Some(http);
        } else {
            http.connection
                .await
                .context("connection")?
                .context("close")?;
        }
        if !status.is_success() || body.len() > NAME_LEN_MAX {
            bail!("answered {status}");
        }
        Ok(String::from_utf8_lossy(&body).trim().to_owned())
    }

    async fn ask_udp(&mut self, kept: Option<UdpSocket>, args: &Args) -> Result<String> {
        let socket = match kept {
            Some(socket) => socket,
            None => UdpSocket::bind("0.0.0.0:0").await.context("bind")?,
        };
        // A reused socket is connected, as in applications that talk to one server.
        if args.keep && socket.peer_addr().is_err() {
            socket.connect(args.target).await.context("connect")?;
        }
        let sent = if args.keep {
            socket.send(b"who").await
        } else {
            socket.send_to(b"who", args.target).await
        };
        sent.context("send")?;
        let mut buffer = [0; 2048];
        let (length, from) = socket.recv_from(&mut buffer).await.context("receive")?;
        if from != args.target {
            bail!("the answer came from {from}, not from {}", args.target);
        }
        if args.keep {
            self.udp = Some(socket);
        }
        let answer: serde_json::Value =
            serde_json::from_slice(&buffer[..length]).context("parse the answer")?;
        Ok(answer["pod"]
            .as_str()
            .context("the response has no pod name")?
            .to_owned())
    }
}

impl Http {
    async fn connect(target: SocketAddr) -> Result<Self> {
        let stream = TcpStream::connect(target).await.context("connect")?;
        let (sender, connection) = http1::handshake(TokioIo::new(stream))
            .await
            .context("handshake")?;
        Ok(Self {
            sender,
            connection: tokio::spawn(connection),
        })
    }
}
