//! A new proxy takes over from the running one, which may be of another version (ADR 325).
//!
//! Each proxy listens on a Unix socket of its own, so one that fails to start hides no other. A new
//! proxy connects to all of them while it is root. When it has its routes, it sends [`TAKE`]. The
//! running one replies with [`SOCKET`] for each listening socket, which is attached, then [`NAMES`]
//! and a line of JSON with their names. After [`DRAIN`], it accepts no more connections. The
//! sockets are never closed, so their queues lose nothing.

use std::fs::{self, DirBuilder};
use std::io::{self, IoSlice, IoSliceMut, Read as _, Write as _};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::fs::DirBuilderExt as _;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags, SocketAddrUnix, SocketFlags, SocketType, recvmsg, sendmsg,
};
use skep_httproute::Socket;

const TAKE: [u8; 1] = *b"T";
const SOCKET: [u8; 1] = *b"S";
const NAMES: [u8; 1] = *b"N";
const DRAIN: [u8; 1] = *b"D";
/// The timeout for taking over. Then the new proxy opens other ports.
const TIMEOUT: Duration = Duration::from_secs(10);
const NAMES_BYTES_MAX: usize = 16 << 20;

/// Listening sockets, each with the port of a Gateway that it serves.
pub(crate) type Listening = Vec<(Socket, OwnedFd)>;

/// Connections to the proxies that were running before.
#[derive(Default)]
pub(crate) struct Predecessors(Vec<UnixStream>);

/// Ends the proxies that use `dir`, after their requests in progress.
///
/// # Errors
/// `dir` cannot be read.
pub fn stop(dir: &Path) -> io::Result<()> {
    match connect(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        running => running.map(Predecessors::drain),
    }
}

/// Connects to the running proxies. Also returns the listener for the next one.
///
/// # Errors
/// `dir` is not writable.
pub(crate) fn register(dir: &Path) -> io::Result<(Predecessors, UnixListener)> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    Ok((connect(dir)?, UnixListener::bind(dir.join(format!("{}.sock", std::process::id())))?))
}

fn connect(dir: &Path) -> io::Result<Predecessors> {
    let mut running = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "sock") {
            match connect_at_once(&path) {
                Ok(stream) => running.push(stream),
                Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => drop(fs::remove_file(path)),
                Err(error) => tracing::warn!(%error, path = %path.display(), "failed to reach a running ingress proxy"),
            }
        }
    }
    Ok(Predecessors(running))
}

/// A proxy that accepts no connection must not block the caller.
fn connect_at_once(path: &Path) -> io::Result<UnixStream> {
    let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
    let socket = rustix::net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
    rustix::net::connect(&socket, &SocketAddrUnix::new(path)?)?;
    let stream = UnixStream::from(socket);
    stream.set_nonblocking(false).map(|()| stream)
}

impl Predecessors {
    /// Gets their sockets. They keep accepting. Blocks.
    pub(crate) fn take(&self) -> Listening {
        let warn = |error: &io::Error| tracing::warn!(%error, "the running ingress proxy failed to hand over");
        let started = Instant::now();
        self.0.iter().filter_map(|stream| receive(stream, started).inspect_err(warn).ok()).flatten().collect()
    }

    /// Tells them to finish their connections, and to exit.
    pub(crate) fn drain(self) {
        for mut stream in self.0 {
            let _exited = stream.write_all(&DRAIN);
        }
    }
}

fn receive(mut stream: &UnixStream, started: Instant) -> io::Result<Listening> {
    // A timeout of zero is an error.
    let limit = move || stream.set_read_timeout(Some(TIMEOUT.saturating_sub(started.elapsed())));
    stream.write_all(&TAKE)?;
    let mut fds = Vec::new();
    loop {
        let (mut tag, mut space) = ([0], [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))]);
        let mut attached = RecvAncillaryBuffer::new(&mut space);
        limit()?;
        recvmsg(stream, &mut [IoSliceMut::new(&mut tag)], &mut attached, RecvFlags::CMSG_CLOEXEC)?;
        match (tag, attached.drain().next()) {
            (SOCKET, Some(RecvAncillaryMessage::ScmRights(attached))) => fds.extend(attached),
            (NAMES, _) => break,
            _ => return Err(io::ErrorKind::InvalidData.into()),
        }
    }
    let (mut line, mut buffer) = (Vec::new(), [0; 16 << 10]);
    while !line.ends_with(b"\n") {
        match limit().and_then(|()| stream.read(&mut buffer))? {
            len if len > 0 && line.len() < NAMES_BYTES_MAX => line.extend_from_slice(&buffer[..len]),
            _ => return Err(io::ErrorKind::InvalidData.into()),
        }
    }
    Ok(serde_json::from_slice::<Vec<Socket>>(&line)?.into_iter().zip(fds).collect())
}

/// Answers a successor or [`stop`]. Returns whether the proxy must drain. Blocks.
///
/// # Errors
/// The successor has exited, or hangs.
pub(crate) fn answer(mut stream: &UnixStream, sockets: impl Fn() -> Listening) -> io::Result<bool> {
    stream.set_nonblocking(false)?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    loop {
        let mut tag = [0];
        if stream.read(&mut tag)? == 0 || tag != TAKE {
            return Ok(tag == DRAIN);
        }
        let (names, fds): (Vec<Socket>, Vec<OwnedFd>) = sockets().into_iter().unzip();
        for fd in fds {
            let (fds, mut space) = ([fd.as_fd()], [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))]);
            let mut attached = SendAncillaryBuffer::new(&mut space);
            attached.push(SendAncillaryMessage::ScmRights(&fds));
            sendmsg(stream, &[IoSlice::new(&SOCKET)], &mut attached, SendFlags::NOSIGNAL)?;
        }
        stream.write_all(&[&NAMES[..], &serde_json::to_vec(&names)?, b"\n"].concat())?;
    }
}
