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
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinHandle;
use tokio::time::{MissedTickBehavior, interval, timeout};

/// Maximum length of a response to `/name`.
const NAME_LEN_MAX: usize = 512;

#[derive(clap::Args)]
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
    done: bool,
}

pub(crate) async fn run(args: &Args) -> Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut pace = interval(args.rate.map_or(Duration::from_micros(1), |rate| Duration::from_secs(1) / rate.max(1)));
    pace.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut counts, mut way) = (Counts::default(), Way::default());
    let mut printed = Instant::now();
    while args.count.is_none_or(|count| counts.requests < count) {
        tokio::select! {
            _ = terminate.recv() => break,
            _ = pace.tick(), if args.rate.is_some() => {}
            () = std::future::ready(()), if args.rate.is_none() => {}
        }
        counts.requests += 1;
        match way.ask(args).await {
            Ok(pod) => *counts.by_pod.entry(pod).or_default() += 1,
            Err(error) => {
                counts.failed += 1;
                *counts.errors.entry(format!("{error:#}")).or_default() += 1;
            }
        }
        if args.progress && printed.elapsed() >= Duration::from_secs(1) {
            printed = Instant::now();
            println!("{}", serde_json::to_string(&counts)?);
        }
    }
    counts.done = true;
    println!("{}", serde_json::to_string(&counts)?);
    Ok(())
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
        let answer =
            async { if args.udp { self.ask_udp(kept.udp, args).await } else { self.ask_http(kept.http, args).await } };
        timeout(Duration::from_millis(args.timeout_ms), answer).await.unwrap_or_else(|_| bail!("no answer in time"))
    }

    async fn ask_http(&mut self, kept: Option<Http>, args: &Args) -> Result<String> {
        let mut http = match kept {
            Some(http) => http,
            None => Http::connect(args.target).await?,
        };
        let request = Request::get("/name").header(header::HOST, args.target.to_string());
        let request = if args.keep { request } else { request.header(header::CONNECTION, "close") };
        http.sender.ready().await.context("connection")?;
        let response = http.sender.send_request(request.body(Empty::<Bytes>::new())?).await.context("request")?;
        let status = response.status();
        let body = response.into_body().collect().await.context("answer")?.to_bytes();
        if args.keep {
            self.http = Some(http);
        } else {
            http.connection.await.context("connection")?.context("close")?;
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
        let sent = if args.keep { socket.send(b"who").await } else { socket.send_to(b"who", args.target).await };
        sent.context("send")?;
        let mut buffer = [0; 2048];
        let (length, from) = socket.recv_from(&mut buffer).await.context("receive")?;
        if from != args.target {
            bail!("the answer came from {from}, not from {}", args.target);
        }
        if args.keep {
            self.udp = Some(socket);
        }
        let answer: serde_json::Value = serde_json::from_slice(&buffer[..length]).context("parse the answer")?;
        Ok(answer["pod"].as_str().context("the response has no pod name")?.to_owned())
    }
}

impl Http {
    async fn connect(target: SocketAddr) -> Result<Self> {
        let stream = TcpStream::connect(target).await.context("connect")?;
        let (sender, connection) = http1::handshake(TokioIo::new(stream)).await.context("handshake")?;
        Ok(Self { sender, connection: tokio::spawn(connection) })
    }
}
