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

const POLL_INTERVAL: Duration = Duration::from_millis(10);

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
        !(status.contains("\nState:\tZ") && status.contains("\nThreads:\t1\n"))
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

    /// Blocks while the process runs and `holds`. Returns `false` if that outlasts [`TIMEOUT`].
    pub fn wait_while(&self, holds: impl Fn() -> bool) -> bool {
        let started = Instant::now();
        while self.is_running() && holds() {
            if started.elapsed() > TIMEOUT {
                return false;
            }
            std::thread::sleep(
                started
                    .elapsed()
                    .clamp(POLL_INTERVAL, Duration::from_secs(1)),
            );
        }
        true
    }

    fn signal(&self, signal: Signal) -> io::Result<()> {
        match self.is_running().then(|| kill(self.id, signal)) {
            None | Some(Err(nix::errno::Errno::ESRCH)) => Ok(()),
            Some(sent) => Ok(sent?),
        }
    }
}
