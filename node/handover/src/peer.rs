//! The process that listens on a Unix socket.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::sys::socket::{getsockopt, sockopt};
use nix::unistd::Pid;
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType};

use crate::TIMEOUT;

const POLL_INTERVAL_MIN: Duration = Duration::from_millis(10);
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(1);

/// A process that need not be the caller's child.
pub struct Peer {
    id: Pid,
    /// Its `status` in `/proc`, which never refers to a later process with the same ID.
    status: Option<File>,
}

/// Connects without waiting. `None` if no process listens at `path`.
///
/// # Errors
/// The socket is not accessible, or its queue is full.
pub fn connect(path: &Path) -> io::Result<Option<UnixStream>> {
    // A blocking `connect` would wait forever on the full queue of a process that hangs.
    let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
    let socket = rustix::net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
    match rustix::net::connect(&socket, &SocketAddrUnix::new(path)?) {
        Err(Errno::NOENT | Errno::CONNREFUSED) => return Ok(None),
        connected => connected?,
    }
    let stream = UnixStream::from(socket);
    stream.set_nonblocking(false).map(|()| Some(stream))
}

impl Peer {
    /// The process at the other end of a new connection.
    ///
    /// # Errors
    /// The process runs in another PID namespace.
    pub fn of(stream: &UnixStream) -> io::Result<Self> {
        match getsockopt(stream, sockopt::PeerCredentials)?.pid() {
            // The kernel reports 0 for a process that has no ID in the caller's namespace.
            0 => Err(io::Error::other(
                "the running server is in another PID namespace",
            )),
            id => Ok(Self {
                id: Pid::from_raw(id),
                status: File::open(format!("/proc/{id}/status")).ok(),
            }),
        }
    }

    /// The process ID.
    #[must_use]
    pub fn id(&self) -> i32 {
        self.id.as_raw()
    }

    /// Whether a thread of the process still runs, and so may hold its sockets.
    #[must_use]
    pub fn is_running(&self) -> bool {
        let mut bytes = [0; 4_096];
        let Some(Ok(len)) = self.status.as_ref().map(|file| file.read_at(&mut bytes, 0)) else {
            return false;
        };
        let status = String::from_utf8_lossy(&bytes[..len]);
        // The main thread is a zombie as soon as it exits, while other threads may still run.
        let is_zombie = status.contains("\nState:\tZ");
        let has_other_threads = !status.contains("\nThreads:\t1\n");
        !is_zombie || has_other_threads
    }

    /// Sends SIGTERM.
    ///
    /// # Errors
    /// The caller may not signal the process.
    pub fn terminate(&self) -> io::Result<()> {
        self.signal(Signal::SIGTERM)
    }

    /// Kills the process, and blocks until its ports are free, for at most [`TIMEOUT`].
    ///
    /// # Errors
    /// The caller may not signal the process.
    pub fn kill(&self) -> io::Result<()> {
        self.signal(Signal::SIGKILL)?;
        self.wait_while(|| true);
        Ok(())
    }

    /// Blocks while the process runs and `condition` is true. Returns `false` after [`TIMEOUT`].
    pub fn wait_while(&self, condition: impl Fn() -> bool) -> bool {
        let started = Instant::now();
        while self.is_running() && condition() {
            if started.elapsed() > TIMEOUT {
                return false;
            }
            // Sleeping for the time elapsed so far doubles the interval each round.
            let interval = started
                .elapsed()
                .clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX);
            std::thread::sleep(interval);
        }
        true
    }

    fn signal(&self, signal: Signal) -> io::Result<()> {
        // The ID of a process that has exited may belong to another one by now.
        if !self.is_running() {
            return Ok(());
        }
        match kill(self.id, signal) {
            Err(nix::errno::Errno::ESRCH) => Ok(()),
            sent => Ok(sent?),
        }
    }
}
