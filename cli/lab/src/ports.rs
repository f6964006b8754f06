//! Loads that use up a node's source ports towards one backend. Their clients are outside.
//!
//! They count, and time nothing. They also fill the connection tables, so they come last in a run.

use std::fs;
use std::io::{self, Read as _, Write as _};
use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsRawFd as _;
use std::sync::mpsc::sync_channel;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use nix::sys::socket::sockopt::ReceiveTimeout;
use nix::sys::socket::{
    AddressFamily, SockFlag, SockType, SockaddrStorage, bind, connect, setsockopt, socket,
};
use nix::sys::time::{TimeVal, TimeValLike as _};
use skep_guard::{Netns, stopping};
use skep_topology::INTERFACE;

use crate::family::{Family, FamilyExt as _};
use crate::flows::unshare_descriptors;
use crate::load::{REPLY_TIMEOUT, reset_on_close};
use crate::machine::ensure_memory;

/// The connections that [`Route::hold`] tries to open. No subject's default table holds more.
pub(crate) const HELD_MAX: usize = 250_000;
/// How long [`Route::repeated_syns`] runs: until the first connections leave the tables.
pub(crate) const CLOSING_TIME: Duration = Duration::from_secs(120);

/// The clients' addresses.
const CLIENTS: u8 = 100;
/// Connections that one thread holds. Both their ends count against its limit of open files.
const BATCH: usize = 5_000;
/// Kernel memory of a connection's two sockets and its entries, at most.
const CONNECTION_BYTES: u64 = 10_000;
/// A node counts as full after this many attempts have failed.
const FAILURES_MAX: usize = 100;
/// An attempt to fill a node fails after this time, so no SYN is repeated.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(100);
/// The time for the last bytes to arrive, even if they must be retransmitted.
const SETTLE: Duration = Duration::from_secs(1);
/// The interval between the connections that the server closes.
const CLOSING_INTERVAL: Duration = Duration::from_millis(4);
/// The time for a connection whose SYN is ignored more than once.
const RETRIES_TIMEOUT: Duration = Duration::from_secs(30);

/// The way from the clients through a node port to the Service's only backend.
pub(crate) struct Route<'a> {
    pub(crate) client: &'a Netns,
    /// The addresses from which the clients connect in turns.
    pub(crate) sources: Vec<IpAddr>,
    pub(crate) frontend: SocketAddr,
    pub(crate) server: &'a Netns,
    pub(crate) backend: SocketAddr,
}

/// The ends of some connections, in any order.
#[derive(Default)]
struct Batch {
    clients: Vec<TcpStream>,
    servers: Vec<TcpStream>,
    failures: usize,
}

/// Gives the host outside the clients' addresses, and returns them.
pub(crate) fn add_clients(outside: &Netns, family: Family) -> Result<Vec<IpAddr>> {
    let add = |host: u8| {
        let v6 = Ipv6Addr::new(0xfd00, 0x77, 0, 0, 0, 0, 1, host.into());
        let address: IpAddr = family.pick([192, 168, 77, 100 + host].into(), v6.into());
        let text = address.to_string();
        let add = ["address", "replace", &text, "dev", INTERFACE];
        outside.ip(&[&add[..], family.pick(&[][..], &["nodad"])].concat())?;
        Ok(address)
    };
    (0..CLIENTS).map(add).collect()
}

impl Route<'_> {
    /// Opens connections until the node is full, or has `most`. Returns how many then carry a byte.
    pub(crate) fn hold(&self, most: usize) -> Result<usize> {
        ensure_memory(most, "connections", CONNECTION_BYTES)?;

        thread::scope(|scope| {
            // All batches keep their connections idle until these senders are dropped.
            let mut gates = Vec::new();
            let mut batches = Vec::new();
            let mut tried = 0;
            let mut failures = 0;
            while tried < most && failures < FAILURES_MAX && !stopping() {
                let count = BATCH.min(most - tried);
                let (report, reported) = sync_channel(1);
                let (gate, opened) = sync_channel::<()>(0);
                gates.push(gate);
                batches.push(scope.spawn(move || -> Result<usize> {
                    unshare_descriptors()?;
                    let batch = self.open_batch(count, FAILURES_MAX - failures)?;
                    report.send(batch.failures)?;
                    let _closed = opened.recv();
                    Ok(batch.count_working()?)
                }));

                // A thread that reports nothing has an error, which is returned below.
                let Ok(failed) = reported.recv() else { break };
                tried += count;
                failures += failed;
            }
            drop(gates);

            batches.into_iter().map(join).sum()
        })
    }

    /// Opens connections at a fixed rate, each of which the server closes. Returns the SYNs that
    /// the clients have repeated for every thousand.
    pub(crate) fn repeated_syns(&self, time: Duration) -> Result<f64> {
        let listener = self.listen()?;
        self.client.enter(|| {
            let before = syn_retransmissions()?;
            let began = Instant::now();
            let mut count = 0_u32;
            for source in self.sources.iter().cycle() {
                thread::sleep((CLOSING_INTERVAL * count).saturating_sub(began.elapsed()));
                let mut client = self
                    .connect(*source, RETRIES_TIMEOUT)
                    .with_context(|| format!("connection {count} to {}", self.frontend))?;
                // The end that closes first stays in `TIME_WAIT`.
                drop(listener.accept()?);
                client.set_read_timeout(Some(REPLY_TIMEOUT))?;
                ensure!(client.read(&mut [0])? == 0, "the server has sent data");

                count += 1;
                if began.elapsed() >= time || stopping() {
                    break;
                }
            }
            Ok((syn_retransmissions()? - before) as f64 * 1e3 / f64::from(count))
        })?
    }

    fn open_batch(&self, count: usize, failures_max: usize) -> Result<Batch> {
        let listener = self.listen()?;
        self.client.enter(|| {
            let mut batch = Batch::default();
            for source in self.sources.iter().cycle().take(count) {
                match self.connect(*source, ATTEMPT_TIMEOUT) {
                    Ok(client) => {
                        reset_on_close(&client)?;
                        batch.clients.push(client);
                        let (server, _) = listener.accept().context("accept a connection")?;
                        reset_on_close(&server)?;
                        batch.servers.push(server);
                    }
                    Err(error) if is_timeout(&error) => batch.failures += 1,
                    Err(error) => {
                        return Err(error).context(format!("connect to {}", self.frontend));
                    }
                }
                if batch.failures == failures_max {
                    break;
                }
            }
            Ok(batch)
        })?
    }

    fn listen(&self) -> Result<TcpListener> {
        let listener = self
            .server
            .enter(|| TcpListener::bind(self.backend))?
            .with_context(|| format!("listen on {}", self.backend))?;
        // This bounds `accept`.
        let timeout = TimeVal::seconds(REPLY_TIMEOUT.as_secs().try_into()?);
        setsockopt(&listener, ReceiveTimeout, &timeout)?;
        Ok(listener)
    }

    /// Call it in the clients' namespace.
    fn connect(&self, source: IpAddr, timeout: Duration) -> io::Result<TcpStream> {
        let family = if source.is_ipv4() {
            AddressFamily::Inet
        } else {
            AddressFamily::Inet6
        };
        let stream = TcpStream::from(socket(
            family,
            SockType::Stream,
            SockFlag::SOCK_CLOEXEC,
            None,
        )?);
        // This is also the timeout of `connect`.
        stream.set_write_timeout(Some(timeout))?;
        bind(
            stream.as_raw_fd(),
            &SockaddrStorage::from(SocketAddr::new(source, 0)),
        )?;
        connect(stream.as_raw_fd(), &SockaddrStorage::from(self.frontend))?;
        Ok(stream)
    }
}

impl Batch {
    /// Sends a byte on each connection, and counts those that arrive.
    fn count_working(&self) -> io::Result<usize> {
        for mut client in &self.clients {
            // A connection that was reset is not counted below.
            let _sent = client.write(b"x");
        }
        thread::sleep(SETTLE);

        let mut working = 0;
        for mut server in &self.servers {
            server.set_nonblocking(true)?;
            working += usize::from(matches!(server.read(&mut [0]), Ok(1)));
        }
        Ok(working)
    }
}

/// The result of a thread. Its panic goes on in the caller.
pub(crate) fn join<T>(thread: thread::ScopedJoinHandle<'_, T>) -> T {
    thread
        .join()
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// A blocking `connect` reports its timeout as if it were still in progress.
fn is_timeout(error: &io::Error) -> bool {
    error.raw_os_error() == Some(nix::libc::EINPROGRESS)
}

/// The SYNs that this thread's network namespace has repeated.
fn syn_retransmissions() -> Result<u64> {
    let text = fs::read_to_string("/proc/thread-self/net/netstat")?;
    let mut lines = text
        .lines()
        .filter_map(|line| line.strip_prefix("TcpExt: "));
    let (names, values) = lines.next().zip(lines.next()).context("no TCP counters")?;
    let (_, value) = names
        .split(' ')
        .zip(values.split(' '))
        .find(|(name, _)| *name == "TCPSynRetrans")
        .context("no counter TCPSynRetrans")?;
    Ok(value.parse()?)
}
