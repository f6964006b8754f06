//! A new proxy takes over from the running one, which may be of another version (ADR 325).
//!
//! Each proxy listens on a Unix socket of its own, so one that fails to start hides no other. A new
//! proxy connects to all of them while it is root. When it has its routes, it sends [`TAKE`]. The
//! running one replies with its listening sockets, then [`NAMES`] and a line of JSON with their
//! names. After [`DRAIN`], it closes its Unix socket and accepts no more connections.
//!
//! A confined proxy cannot send signals, so the daemon kills a predecessor that hangs.

use std::fs::{self, DirBuilder};
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::fs::DirBuilderExt as _;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::time::Instant;

use skep_handover::{Peer, TIMEOUT, receive_sockets, send_sockets};
use skep_httproute::Socket;

use crate::server::DRAIN_TIMEOUT;

const TAKE: [u8; 1] = *b"T";
const NAMES: u8 = b'N';
const DRAIN: [u8; 1] = *b"D";
const NAMES_BYTES_MAX: u64 = 16 << 20;

/// Listening sockets, each with the port of a Gateway that it serves.
pub(crate) type Listening = Vec<(Socket, OwnedFd)>;

/// Connections to the proxies that were running before.
#[derive(Default)]
pub(crate) struct Predecessors(Vec<(PathBuf, UnixStream)>);

/// A proxy that was running before, as the daemon sees it.
pub(crate) struct Former {
    pub(crate) path: PathBuf,
    process: Peer,
}

/// Ends the proxies that use `dir`, after their requests in progress. Blocks until they accept no
/// more connections, and kills those that hang.
///
/// # Errors
/// `dir` cannot be read.
pub fn stop(dir: &Path) -> io::Result<()> {
    let running = connect(dir)?;
    let processes = running.processes();
    running.drain();
    for former in processes {
        former.ensure_draining();
        former.supervise();
    }
    Ok(())
}

/// Connects to the running proxies. Also returns the listener for the next one.
///
/// # Errors
/// `dir` is not writable.
pub(crate) fn register(dir: &Path) -> io::Result<(Predecessors, UnixListener)> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;

    // Connect before binding, or the proxy would find itself.
    let predecessors = connect(dir)?;
    let listener = UnixListener::bind(dir.join(format!("{}.sock", std::process::id())))?;
    Ok((predecessors, listener))
}

/// Connects to all proxies that have a socket in `dir`.
pub(crate) fn connect(dir: &Path) -> io::Result<Predecessors> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Predecessors::default()),
        entries => entries?,
    };

    let mut running = Vec::new();
    for entry in entries {
        let path = entry?.path();
        if path
            .extension()
            .is_some_and(|extension| extension == "sock")
        {
            match skep_handover::connect(&path) {
                Ok(Some(stream)) => running.push((path, stream)),
                // The socket's proxy has exited or is draining.
                Ok(None) => drop(fs::remove_file(path)),
                Err(error) => {
                    tracing::warn!(
                        %error,
                        path = %path.display(),
                        "failed to reach a running ingress proxy"
                    );
                }
            }
        }
    }
    Ok(Predecessors(running))
}

impl Predecessors {
    /// Receives the predecessors' listening sockets, on which they keep accepting. Also returns the
    /// paths of the predecessors that failed. Blocks.
    pub(crate) fn take(&self) -> (Listening, Vec<PathBuf>) {
        let mut sockets = Vec::new();
        let mut failed = Vec::new();
        // All at once, so that one that hangs does not use up the time of the others.
        std::thread::scope(|scope| {
            let threads = Vec::from_iter(
                self.0
                    .iter()
                    .map(|(path, stream)| (path, scope.spawn(|| receive(stream)))),
            );
            for (path, thread) in threads {
                let joined = thread.join();
                match joined.unwrap_or_else(|_| Err(io::ErrorKind::InvalidData.into())) {
                    Ok(received) => sockets.extend(received),
                    Err(error) => {
                        tracing::warn!(%error, "the running ingress proxy failed to hand over");
                        failed.push(path.clone());
                    }
                }
            }
        });
        (sockets, failed)
    }

    /// Tells the predecessors to finish their connections, and to exit.
    pub(crate) fn drain(self) {
        for (_, mut stream) in self.0 {
            let _exited = stream.write_all(&DRAIN);
        }
    }

    /// The predecessors' processes, except those in other PID namespaces.
    pub(crate) fn processes(&self) -> Vec<Former> {
        let former = |(path, stream): &(PathBuf, _)| {
            Some(Former {
                path: path.clone(),
                process: Peer::of(stream).ok()?,
            })
        };
        self.0.iter().filter_map(former).collect()
    }
}

impl Former {
    /// Whether the proxy still listens on its Unix socket, which it closes when it begins to drain.
    pub(crate) fn listens(&self) -> bool {
        !matches!(skep_handover::connect(&self.path), Ok(None))
    }

    /// Kills the proxy, and blocks until its ports are free.
    pub(crate) fn kill(&self) {
        let pid = self.process.id();
        tracing::warn!(pid, "a former ingress proxy hangs; killing it");
        if let Err(error) = self.process.kill() {
            tracing::warn!(%error, pid, "failed to kill a former ingress proxy");
        }
    }

    /// Starts a thread that kills the proxy if it does not drain or exit in time after [`DRAIN`].
    pub(crate) fn supervise(self) {
        let _refused = std::thread::Builder::new().spawn(move || {
            self.ensure_draining();
            let started = Instant::now();
            while self.process.is_running() && started.elapsed() < DRAIN_TIMEOUT {
                std::thread::sleep(TIMEOUT);
            }
            if !self.process.wait_while(|| true) {
                self.kill();
            }
        });
    }

    fn ensure_draining(&self) {
        if !self.process.wait_while(|| self.listens()) {
            self.kill();
        }
    }
}

fn receive(mut stream: &UnixStream) -> io::Result<Listening> {
    stream.write_all(&TAKE)?;
    let (fds, rest) = receive_sockets::<1>(stream, NAMES)?;
    let mut line = String::new();
    BufReader::new(rest.take(NAMES_BYTES_MAX)).read_line(&mut line)?;
    let names: Vec<Socket> = serde_json::from_str(&line)?;
    Ok(names.into_iter().zip(fds.into_iter().flatten()).collect())
}

/// Answers a successor or [`stop`]. Returns whether the proxy must drain. Blocks.
///
/// # Errors
/// The successor has exited, or hangs.
pub(crate) fn answer(mut stream: &UnixStream, sockets: impl Fn() -> Listening) -> io::Result<bool> {
    stream.set_nonblocking(false)?;
    loop {
        let mut tag = [0];
        // A successor that exits before `DRAIN` has failed, so this proxy keeps serving.
        if stream.read(&mut tag)? == 0 || tag != TAKE {
            return Ok(tag == DRAIN);
        }
        let (names, fds): (Vec<Socket>, Vec<OwnedFd>) = sockets().into_iter().unzip();
        let line = format!("{}\n", serde_json::to_string(&names)?);
        send_sockets(
            stream,
            fds.iter().map(|fd| [fd.as_fd()]),
            NAMES,
            line.as_bytes(),
        )?;
    }
}
