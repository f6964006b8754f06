//! A new server takes over from the running one, which may be of another version (ADR 73).
//!
//! The new server connects to a Unix socket. The running one sends [`SOCKETS`] for each interface
//! and address, with the UDP and the TCP socket attached, then [`ZONE`] and a snapshot, and closes
//! the connection. The new server then sends it SIGTERM. The sockets are never closed, so their
//! queues lose nothing.

use std::fs::{self, DirBuilder, File};
use std::io::{self, IoSlice, IoSliceMut, Read as _, Write as _};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::fs::DirBuilderExt as _;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::sys::socket::{getsockopt, sockopt};
use nix::unistd::Pid;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags,
    recvmsg, sendmsg,
};

use crate::Change;
use crate::link::Sockets;

const SOCKET_FILE: &str = "server.sock";
const SOCKETS: [u8; 1] = *b"S";
const ZONE: [u8; 1] = *b"Z";
/// The timeout for each read and write. A running server that exceeds it is killed.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The state that a server gets from its predecessor.
#[derive(Default)]
pub(crate) struct Inheritance {
    /// A UDP and a TCP socket for each interface and address.
    pub(crate) sockets: Vec<[OwnedFd; 2]>,
    /// An encoded snapshot. Empty without a predecessor.
    pub(crate) zone: Vec<u8>,
}

/// Ends the server that uses `dir`, if one runs.
///
/// # Errors
/// The server cannot be signalled.
pub fn stop(dir: &Path) -> io::Result<()> {
    connect(dir)?.map_or(Ok(()), |(_, pid)| signal(pid, Signal::SIGTERM))
}

/// Takes over from the running server, if there is one. Returns the listener for the next.
///
/// # Errors
/// `dir` is not writable. The running server then continues.
pub(crate) fn take_over(dir: &Path) -> io::Result<(UnixListener, Inheritance)> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    // Otherwise two new servers could both take over from the same one.
    let lock = File::open(dir)?;
    lock.lock()?;
    let running = connect(dir)?.map(|(stream, pid)| (receive(&stream), stream, pid));
    let path = dir.join(SOCKET_FILE);
    let _missing = fs::remove_file(&path);
    let listener = UnixListener::bind(path)?;
    let inheritance = match running {
        None => Inheritance::default(),
        Some((Ok(inheritance), _, pid)) => signal(pid, Signal::SIGTERM).map(|()| inheritance)?,
        Some((Err(error), mut stream, pid)) => {
            tracing::warn!(%error, %pid, "the running DNS server failed to hand over; killing it");
            signal(pid, Signal::SIGKILL)?;
            // The connection ends with the process, which frees its ports.
            let _reset = io::copy(&mut stream, &mut io::sink());
            Inheritance::default()
        }
    };
    Ok((listener, inheritance))
}

/// Sends the sockets and the zone to a new server. Blocks.
///
/// # Errors
/// The new server has exited, or hangs.
pub(crate) fn send(mut stream: &UnixStream, sockets: &[Arc<Sockets>], zone: &[Change]) -> io::Result<()> {
    stream.set_nonblocking(false)?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    for sockets in sockets {
        let (fds, mut space) =
            ([sockets.udp.as_fd(), sockets.tcp.as_fd()], [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))]);
        let mut attached = SendAncillaryBuffer::new(&mut space);
        attached.push(SendAncillaryMessage::ScmRights(&fds));
        sendmsg(stream, &[IoSlice::new(&SOCKETS)], &mut attached, SendFlags::NOSIGNAL)?;
    }
    stream.write_all(&ZONE)?;
    stream.write_all(&serde_json::to_vec(zone)?)
}

fn receive(mut stream: &UnixStream) -> io::Result<Inheritance> {
    stream.set_read_timeout(Some(TIMEOUT))?;
    let mut inheritance = Inheritance::default();
    loop {
        let (mut tag, mut space) = ([0], [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))]);
        let mut attached = RecvAncillaryBuffer::new(&mut space);
        recvmsg(stream, &mut [IoSliceMut::new(&mut tag)], &mut attached, RecvFlags::CMSG_CLOEXEC)?;
        match (tag, attached.drain().next()) {
            (SOCKETS, Some(RecvAncillaryMessage::ScmRights(fds))) => {
                inheritance.sockets.extend(<[OwnedFd; 2]>::try_from(fds.collect::<Vec<_>>()));
            }
            (ZONE, _) => return stream.read_to_end(&mut inheritance.zone).map(|_| inheritance),
            _ => return Err(io::ErrorKind::InvalidData.into()),
        }
    }
}

/// A connection to the running server, and its process.
fn connect(dir: &Path) -> io::Result<Option<(UnixStream, Pid)>> {
    let stream = match UnixStream::connect(dir.join(SOCKET_FILE)) {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused) => {
            return Ok(None);
        }
        connected => connected?,
    };
    match getsockopt(&stream, sockopt::PeerCredentials)?.pid() {
        0 => Err(io::Error::other("a DNS server runs in another PID namespace")),
        pid => Ok(Some((stream, Pid::from_raw(pid)))),
    }
}

fn signal(pid: Pid, signal: Signal) -> io::Result<()> {
    match kill(pid, signal) {
        Err(nix::errno::Errno::ESRCH) => Ok(()),
        sent => Ok(sent?),
    }
}
