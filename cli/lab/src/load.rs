//! The servers, and the clients that measure them.

use std::io::{self, Read as _, Write as _};
use std::net::{
    IpAddr, Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket,
};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use nix::libc::linger;
use nix::sched::{CpuSet, sched_setaffinity};
use nix::sys::socket::{Backlog, listen, setsockopt, sockopt::Linger};
use nix::unistd::Pid;
use skep_benchmark::Unit;
use skep_guard::Netns;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::oneshot;

use crate::catalog::FIRST_PORT;

/// The server's HTTP response. Everything else is echoed.
const HTTP_RESPONSE: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok";
/// The header that closes an HTTP connection after the response.
const CLOSE: &[u8] = b"Connection: close";
/// The first byte of a datagram that gets no reply.
const DISCARD: u8 = b'd';
/// The first byte of a connection whose data gets no reply.
const SINK: u8 = b's';
/// The request for the port at which the server was reached.
const WHICH_PORT: u8 = b'p';
/// Bytes that a stream writes and reads at once.
const BLOCK: usize = 128 << 10;
/// Clients that connect at once.
const CLIENTS: usize = 8;
/// Timeout after which a packet counts as lost. Tests share the CPUs, and must not depend on speed.
pub(crate) const REPLY_TIMEOUT: Duration = Duration::from_secs(if cfg!(test) { 30 } else { 2 });

/// A metric, and a sample of it.
pub(crate) type Measurement = (&'static str, Unit, f64);

/// Where clients and servers run.
pub(crate) trait Host: Sync {
    /// Whether they may choose their CPU, and the network loses no packets.
    const IS_DEDICATED: bool;

    /// Runs code with the host's network.
    fn enter<T: Send>(&self, f: impl FnOnce() -> T + Send) -> Result<T>;

    /// A command that runs there.
    fn command(&self, program: &str) -> Result<Command>;
}

impl Host for Netns {
    const IS_DEDICATED: bool = true;

    fn enter<T: Send>(&self, f: impl FnOnce() -> T + Send) -> Result<T> {
        Netns::enter(self, f)
    }

    fn command(&self, program: &str) -> Result<Command> {
        Netns::command(self, program)
    }
}

/// The pod of this process. It shares the node's CPUs with unknown workloads.
pub(crate) struct OwnHost;

impl Host for OwnHost {
    const IS_DEDICATED: bool = false;

    fn enter<T: Send>(&self, f: impl FnOnce() -> T + Send) -> Result<T> {
        Ok(f())
    }

    fn command(&self, program: &str) -> Result<Command> {
        Ok(Command::new(program))
    }
}

/// TCP and UDP servers on the ports of a target's endpoints. They end on drop. In the lab, they run
/// on the last CPU, and clients on the first.
pub(crate) struct Server {
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl Server {
    /// Starts them in a pod.
    pub(crate) fn start<H: Host>(pod: &H, addresses: &[IpAddr], ports: u16) -> Result<Self> {
        let bind = || -> io::Result<Vec<_>> {
            let bind = |address: (IpAddr, u16)| {
                let streams = TcpListener::bind(address)?;
                let datagrams = UdpSocket::bind(address)?;
                // With a full queue, a connection takes a second.
                listen(&streams, Backlog::MAXCONN)?;
                streams.set_nonblocking(true)?;
                datagrams.set_nonblocking(true)?;
                Ok((streams, datagrams))
            };
            (FIRST_PORT..FIRST_PORT + ports)
                .flat_map(|port| addresses.iter().map(move |ip| (*ip, port)))
                .map(bind)
                .collect()
        };
        let sockets = pod.enter(bind)?.context("start a server")?;
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let (stop, stopped) = oneshot::channel::<()>();
        let serve = async move {
            for (streams, datagrams) in sockets {
                tokio::spawn(serve_tcp(tokio::net::TcpListener::from_std(streams)?));
                tokio::spawn(serve_udp(tokio::net::UdpSocket::from_std(datagrams)?));
            }
            // An error means that the guard is gone.
            let _ended = stopped.await;
            io::Result::Ok(())
        };
        let thread = thread::spawn(move || {
            pin::<H>(thread::available_parallelism().map_or(1, usize::from) - 1);
            if let Err(error) = runtime.block_on(serve) {
                eprintln!("a server ended: {error}");
            }
        });
        Ok(Self {
            stop: Some(stop),
            thread: Some(thread),
        })
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        drop(self.stop.take());
        if let Some(thread) = self.thread.take() {
            // A panic has already been printed.
            let _ended = thread.join();
        }
    }
}

async fn serve_tcp(listener: tokio::net::TcpListener) {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => drop(tokio::spawn(answer(stream))),
            // There may be too many open files until others have been answered.
            Err(_) => tokio::time::sleep(Duration::from_millis(1)).await,
        }
    }
}

async fn answer(mut stream: tokio::net::TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let mut buffer = [0; 2_048];
    loop {
        match stream.read(&mut buffer).await? {
            0 => return Ok(()),
            len if buffer.starts_with(b"GET ") => {
                stream.write_all(HTTP_RESPONSE).await?;
                if buffer[..len].windows(CLOSE.len()).any(|word| word == CLOSE) {
                    return Ok(());
                }
            }
            _ if buffer[0] == SINK => {
                let mut block = vec![0; BLOCK];
                while stream.read(&mut block).await? > 0 {}
                return Ok(());
            }
            _ if buffer[0] == WHICH_PORT => stream.write_u16(stream.local_addr()?.port()).await?,
            len => stream.write_all(&buffer[..len]).await?,
        }
    }
}

async fn serve_udp(socket: tokio::net::UdpSocket) {
    let mut buffer = [0; 2_048];
    loop {
        // Errors are those of earlier replies.
        let Ok((len, client)) = socket.recv_from(&mut buffer).await else {
            continue;
        };
        if buffer[0] != DISCARD {
            let _sent = socket.send_to(&buffer[..len], client).await;
        }
    }
}

/// A kind of client load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Load {
    /// `connect()`, timed.
    Connect,
    /// One byte there and back on each open flow in turn, timed.
    RoundTrips,
    /// Connect, one byte there and back, close.
    NewConnections,
    /// The same at a fixed rate per second, each timed from when it was due. A stall thus counts
    /// for all requests that it delays, and is not hidden by coordinated omission.
    OpenLoop(u32),
    /// Bulk data on a connection.
    Stream,
    /// New connections by several clients at once.
    ManyClients,
    /// One byte there and back on a connection.
    Requests,
    /// HTTP requests on a connection, sent by wrk, as a check of [`Load::Requests`].
    WrkRequests,
    /// HTTP requests on a connection each, sent by wrk, as a check of [`Load::NewConnections`].
    WrkConnections,
    /// A datagram there and back, timed.
    Datagrams,
    /// Datagrams without replies, as many as the machine can send.
    Packets,
    /// Skep's program alone, on a synthetic packet.
    Program,
}

/// The clients' results for a turn.
pub(crate) struct Seen {
    /// Microseconds of each operation, sorted. Empty if operations were only counted.
    pub(crate) times_us: Vec<f64>,
    /// Operations, or the bytes of a stream.
    pub(crate) count: u64,
    pub(crate) took: Duration,
}

impl Seen {
    /// Operations per second.
    pub(crate) fn rate(&self) -> f64 {
        self.count as f64 / self.took.as_secs_f64()
    }

    /// A latency quantile in microseconds.
    pub(crate) fn quantile(&self, share: f64) -> f64 {
        self.times_us[((self.times_us.len() as f64 * share) as usize).min(self.times_us.len() - 1)]
    }
}

/// Whether a target answers.
pub(crate) fn answers(client: &impl Host, target: SocketAddr, udp: bool) -> Result<()> {
    let ask = || -> io::Result<()> {
        if udp {
            return ask(&socket(target)?);
        }
        let mut stream = TcpStream::connect_timeout(&target, REPLY_TIMEOUT)?;
        stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
        exchange(&mut stream)
    };
    client
        .enter(ask)?
        .with_context(|| format!("{target} does not answer"))
}

/// The port of the endpoint that answers a new connection.
pub(crate) fn answering_port(target: SocketAddr, timeout: Duration) -> io::Result<u16> {
    let mut stream = TcpStream::connect_timeout(&target, timeout)?;
    let mut port = [0; 2];
    reset_on_close(&stream)?;
    stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
    stream.write_all(&[WHICH_PORT])?;
    stream
        .read_exact(&mut port)
        .map(|()| u16::from_be_bytes(port))
}

/// Whether a UDP target answers in the given time. It is asked every millisecond, each time from
/// another port, because rules for a flow may outlive those for its Service.
pub(crate) fn answers_within(client: &Netns, target: SocketAddr, time: Duration) -> Result<bool> {
    let end = Instant::now() + time;
    client.enter(|| {
        while Instant::now() < end {
            // Skep refuses the socket while the Service has no endpoints yet.
            let asked = socket(target).and_then(|socket| {
                socket.set_read_timeout(Some(Duration::from_millis(1)))?;
                ask(&socket)
            });
            if asked.is_ok() {
                return true;
            }
            thread::sleep(Duration::from_micros(100));
        }
        false
    })
}

impl Load {
    /// All loads, with the rate of the open loop.
    pub(crate) fn all(rate: u32) -> Vec<Load> {
        use Load::*;
        let tcp = [
            Connect,
            RoundTrips,
            NewConnections,
            OpenLoop(rate),
            ManyClients,
            Requests,
            Stream,
        ];
        let udp = [Datagrams, Packets];
        [&tcp[..], &[WrkConnections, WrkRequests], &udp, &[Program]].concat()
    }

    /// The results of a turn that the client knows by itself.
    pub(crate) fn measurements(self, seen: &Seen) -> Vec<Measurement> {
        let rate = |metric| vec![(metric, Unit::PerSecond, seen.rate())];
        let quantiles = |shares: &[(&'static str, f64)]| {
            shares
                .iter()
                .map(|(metric, share)| (*metric, Unit::Microseconds, seen.quantile(*share)))
                .collect()
        };
        match self {
            Load::Connect => quantiles(&[
                ("connect_p50", 0.5),
                ("connect_p90", 0.9),
                ("connect_p99", 0.99),
                ("connect_p99.9", 0.999),
            ]),
            Load::RoundTrips => quantiles(&[("round_trip_p50", 0.5), ("round_trip_p99", 0.99)]),
            Load::OpenLoop(_) => quantiles(&[("open_loop_p50", 0.5), ("open_loop_p99", 0.99)]),
            Load::Stream => vec![("throughput", Unit::Gigabits, seen.rate() * 8.0 / 1e9)],
            Load::NewConnections => rate("new_connections"),
            Load::ManyClients => rate("new_connections_many_clients"),
            Load::Requests => rate("requests"),
            Load::WrkConnections => rate("wrk_new_connections"),
            Load::WrkRequests => rate("wrk_requests"),
            Load::Datagrams => quantiles(&[("datagram_p50", 0.5), ("datagram_p99", 0.99)]),
            Load::Packets | Load::Program => Vec::new(),
        }
    }

    /// Whether the load needs a UDP target.
    pub(crate) fn is_udp(self) -> bool {
        matches!(self, Load::Datagrams | Load::Packets | Load::Program)
    }

    /// How long a turn takes. CPU time is only known in steps of 10 ms, and wrk runs for whole
    /// seconds.
    pub(crate) fn turn(self) -> Duration {
        Duration::from_millis(match self {
            Load::Program => 10,
            Load::Connect | Load::RoundTrips | Load::Datagrams => 60,
            Load::ManyClients | Load::Requests => 100,
            Load::NewConnections | Load::Stream => 200,
            Load::Packets | Load::OpenLoop(_) => 400,
            Load::WrkRequests | Load::WrkConnections => 1_000,
        })
    }

    /// Takes a turn on a host.
    pub(crate) fn run<H: Host>(self, client: &H, target: SocketAddr) -> Result<Seen> {
        let time = self.turn();
        match self {
            Load::WrkRequests => return wrk(client, target, "keep-alive"),
            Load::WrkConnections => return wrk(client, target, "close"),
            _ => {}
        }
        let run = || {
            if self != Load::ManyClients {
                pin::<H>(0);
            }
            match self {
                Load::Connect => timed(time, || connect(target)),
                Load::NewConnections => counted(time, || exchange(&mut connect(target)?.0)),
                Load::OpenLoop(rate) => open_loop(time, rate, || exchange(&mut connect(target)?.0)),
                Load::Stream => stream(time, target),
                Load::ManyClients => many(time, target),
                Load::Requests => {
                    let mut stream = connect(target)?.0;
                    counted(time, || exchange(&mut stream))
                }
                Load::Datagrams => {
                    let socket = socket(target)?;
                    timed(time, || {
                        let began = Instant::now();
                        match ask(&socket) {
                            // A lost datagram counts with the timeout.
                            Err(error)
                                if !H::IS_DEDICATED
                                    && error.kind() == io::ErrorKind::WouldBlock => {}
                            asked => asked?,
                        }
                        Ok(((), began.elapsed()))
                    })
                }
                Load::WrkRequests | Load::WrkConnections | Load::RoundTrips | Load::Program => {
                    Err(io::ErrorKind::Unsupported.into())
                }
                Load::Packets => {
                    let socket = socket(target)?;
                    counted(time, || {
                        // The queue may be full.
                        let _sent = socket.send(&[DISCARD; 64]);
                        Ok(())
                    })
                }
            }
        };
        let mut seen = client
            .enter(run)?
            .with_context(|| format!("{self:?} to {target}"))?;
        seen.times_us.sort_by(f64::total_cmp);
        Ok(seen)
    }
}

/// Connects to a target while `f` runs. Also returns how many connections failed.
pub(crate) fn failures_during<T>(
    client: &impl Host,
    target: SocketAddr,
    f: impl FnOnce() -> T,
) -> Result<(T, u64)> {
    let done = AtomicBool::new(false);
    let (started, has_started) = mpsc::channel::<()>();
    let connect = || {
        let mut failed = 0;
        drop(started);
        loop {
            match TcpStream::connect_timeout(&target, REPLY_TIMEOUT) {
                Ok(stream) => failed += u64::from(reset_on_close(&stream).is_err()),
                Err(_) => failed += 1,
            }
            if done.load(Ordering::Relaxed) {
                return failed;
            }
            thread::sleep(Duration::from_millis(1));
        }
    };
    thread::scope(|scope| {
        let client = scope.spawn(|| client.enter(connect));
        // The thread ends when the sender is dropped.
        let _closed = has_started.recv();
        let result = f();
        done.store(true, Ordering::Relaxed);
        let failed = client
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        Ok((result, failed))
    })
}

/// Whether wrk is installed.
pub(crate) fn has_wrk() -> bool {
    Command::new("wrk")
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status()
        .is_ok()
}

fn wrk(client: &impl Host, target: SocketAddr, connection: &str) -> Result<Seen> {
    let mut command = client.command("taskset")?;
    command.args([
        "--cpu-list",
        "0",
        "wrk",
        "--threads",
        "1",
        "--connections",
        "1",
        "--duration",
        "1s",
    ]);
    command.args([
        "--header",
        &format!("Connection: {connection}"),
        &format!("http://{target}/"),
    ]);
    let output = command
        .stderr(Stdio::null())
        .output()
        .context("start wrk")?;
    let text = String::from_utf8_lossy(&output.stdout);
    // E.g. `  21034 requests in 1.00s, 1.02MB read`
    let counted = text
        .lines()
        .find_map(|line| line.split_once(" requests in "));
    let count = counted.and_then(|(count, _)| count.trim().parse().ok());
    let rate = text
        .lines()
        .find_map(|line| line.strip_prefix("Requests/sec:"));
    let rate = rate
        .and_then(|rate| rate.trim().parse::<f64>().ok())
        .filter(|rate| *rate > 0.0);
    let (count, rate) = count
        .zip(rate)
        .with_context(|| format!("wrk to {target} counted nothing: {text}"))?;
    Ok(Seen {
        times_us: Vec::new(),
        count,
        took: Duration::from_secs_f64(count as f64 / rate),
    })
}

pub(crate) fn timed<T>(
    time: Duration,
    mut operation: impl FnMut() -> io::Result<(T, Duration)>,
) -> io::Result<Seen> {
    let mut times_us = Vec::new();
    let seen = counted(time, || {
        times_us.push(operation()?.1.as_secs_f64() * 1e6);
        Ok(())
    })?;
    Ok(Seen { times_us, ..seen })
}

/// At least one operation.
fn counted(time: Duration, mut operation: impl FnMut() -> io::Result<()>) -> io::Result<Seen> {
    let began = Instant::now();
    let mut count = 0;
    loop {
        operation()?;
        count += 1;
        let took = began.elapsed();
        if took >= time {
            return Ok(Seen {
                times_us: Vec::new(),
                count,
                took,
            });
        }
    }
}

/// Runs `rate` operations per second, however long that takes if they fall behind.
fn open_loop(
    time: Duration,
    rate: u32,
    mut operation: impl FnMut() -> io::Result<()>,
) -> io::Result<Seen> {
    let began = Instant::now();
    let interval = Duration::from_secs(1) / rate;
    let mut times_us = Vec::new();
    for due in (0..)
        .map(|number| interval * number)
        .take_while(|due| *due < time)
    {
        // A sleep would add the time to wake up.
        while began.elapsed() < due {
            thread::yield_now();
        }
        operation()?;
        times_us.push(began.elapsed().saturating_sub(due).as_secs_f64() * 1e6);
    }
    Ok(Seen {
        count: times_us.len() as u64,
        times_us,
        took: began.elapsed(),
    })
}

/// Sends data, and waits until the server has read all of it.
fn stream(time: Duration, target: SocketAddr) -> io::Result<Seen> {
    let mut stream = connect(target)?.0;
    let block = vec![SINK; BLOCK];
    let began = Instant::now();
    let blocks = counted(time, || stream.write_all(&block))?.count;
    stream.shutdown(Shutdown::Write)?;
    stream.read_to_end(&mut Vec::new())?;
    Ok(Seen {
        times_us: Vec::new(),
        count: blocks * BLOCK as u64,
        took: began.elapsed(),
    })
}

fn many(time: Duration, target: SocketAddr) -> io::Result<Seen> {
    let began = Instant::now();
    thread::scope(|scope| {
        let client = || counted(time, || exchange(&mut connect(target)?.0));
        let clients: Vec<_> = (0..CLIENTS).map(|_| scope.spawn(client)).collect();
        let mut count = 0;
        for client in clients {
            count += client
                .join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic))?
                .count;
        }
        Ok(Seen {
            times_us: Vec::new(),
            count,
            took: began.elapsed(),
        })
    })
}

/// Also returns how long `connect()` took. The connection is closed by a reset, so that no port
/// waits for late packets.
fn connect(target: SocketAddr) -> io::Result<(TcpStream, Duration)> {
    let began = Instant::now();
    let stream = TcpStream::connect(target)?;
    let took = began.elapsed();
    reset_on_close(&stream)?;
    Ok((stream, took))
}

pub(crate) fn reset_on_close(stream: &TcpStream) -> io::Result<()> {
    Ok(setsockopt(
        stream,
        Linger,
        &linger {
            l_onoff: 1,
            l_linger: 0,
        },
    )?)
}

fn exchange(stream: &mut TcpStream) -> io::Result<()> {
    stream.write_all(b"x")?;
    stream.read_exact(&mut [0])
}

fn socket(target: SocketAddr) -> io::Result<UdpSocket> {
    let any: IpAddr = if target.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };
    let socket = UdpSocket::bind((any, 0))?;
    socket.set_read_timeout(Some(REPLY_TIMEOUT))?;
    socket.connect(target)?;
    Ok(socket)
}

fn ask(socket: &UdpSocket) -> io::Result<()> {
    socket.send(b"x")?;
    socket.recv(&mut [0; 8]).map(drop)
}

pub(crate) fn pin<H: Host>(cpu: usize) {
    if H::IS_DEDICATED {
        let mut cpus = CpuSet::new();
        // Where a cpuset forbids it, the scheduler chooses.
        let _pinned = cpus
            .set(cpu)
            .and_then(|()| sched_setaffinity(Pid::from_raw(0), &cpus));
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn in_an_open_loop_a_stall_counts_for_all_requests_that_it_delays() {
        let mut stall = Some(Duration::from_millis(100));
        let operation = || {
            thread::sleep(stall.take().unwrap_or_default());
            Ok(())
        };
        let seen = open_loop(Duration::from_millis(50), 1_000, operation).unwrap();
        assert_eq!(seen.count, 50);
        assert!(
            seen.times_us.iter().all(|time| *time > 50_000.0),
            "{:?}",
            seen.times_us
        );
    }
}
