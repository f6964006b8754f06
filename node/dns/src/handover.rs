//! A new server takes over from the running one, which may be of another version (ADR 73).
//!
//! The new server connects to a Unix socket. The running one sends the UDP and the TCP socket of
//! each interface and address, then [`ZONE`] and a snapshot, and closes the connection. The new
//! server loads the snapshot, and then sends it SIGTERM.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Read as _};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::fs::DirBuilderExt as _;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::Arc;

use skep_handover::{Peer, receive_sockets, send_sockets};

use crate::Change;
use crate::interface::Sockets;

const SOCKET_FILE: &str = "server.sock";
const ZONE: u8 = b'Z';

/// A UDP and a TCP socket for each interface and address.
type Inherited = Vec<[OwnedFd; 2]>;

/// What the running server sends.
struct Transfer {
    sockets: Inherited,
    /// The encoded snapshot.
    zone: Vec<u8>,
}

/// Ends the server that uses `dir`, if one runs.
///
/// # Errors
/// The server cannot be signaled.
pub fn stop(dir: &Path) -> io::Result<()> {
    connect(dir)?.map_or(Ok(()), |(_, server)| server.terminate())
}

/// Takes over from the running server, if there is one. Returns the listener for the next.
///
/// `load` gets the encoded snapshot, which is empty without a predecessor. The running server
/// answers until it returns, because a large zone takes seconds to load.
///
/// # Errors
/// `dir` is not writable. The running server then continues.
pub(crate) fn take_over(
    dir: &Path,
    load: impl FnOnce(&[u8]),
) -> io::Result<(UnixListener, Inherited)> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    // Otherwise two new servers could both take over from the same one.
    let lock = File::open(dir)?;
    lock.lock()?;

    let running = connect(dir)?.map(|(stream, server)| (receive(&stream), server));
    let snapshot: &[u8] = match &running {
        Some((Ok(transfer), _)) => &transfer.zone,
        _ => &[],
    };
    load(snapshot);

    let path = dir.join(SOCKET_FILE);
    let _missing = fs::remove_file(&path);
    let listener = UnixListener::bind(path)?;

    let sockets = match running {
        None => Vec::new(),
        Some((Ok(transfer), server)) => {
            server.terminate()?;
            transfer.sockets
        }
        // A server that hangs would ignore SIGTERM, and keep the port.
        Some((Err(error), server)) => {
            tracing::warn!(
                %error,
                pid = server.id(),
                "the running DNS server failed to hand over; killing it"
            );
            server.kill()?;
            Vec::new()
        }
    };
    Ok((listener, sockets))
}

/// Sends the sockets and the zone to a new server. Blocks.
///
/// # Errors
/// The new server has exited, or hangs.
pub(crate) fn send(
    stream: &UnixStream,
    sockets: &[Arc<Sockets>],
    zone: &[Change],
) -> io::Result<()> {
    send_sockets(
        stream,
        sockets.iter().map(|it| [it.udp.as_fd(), it.tcp.as_fd()]),
        ZONE,
        &serde_json::to_vec(zone)?,
    )
}

fn receive(stream: &UnixStream) -> io::Result<Transfer> {
    let (sockets, mut rest) = receive_sockets(stream, ZONE)?;
    let mut zone = Vec::new();
    rest.read_to_end(&mut zone)?;
    Ok(Transfer { sockets, zone })
}

/// A connection to the running server, and its process.
fn connect(dir: &Path) -> io::Result<Option<(UnixStream, Peer)>> {
    let Some(stream) = skep_handover::connect(&dir.join(SOCKET_FILE))? else {
        return Ok(None);
    };
    let server = Peer::of(&stream)?;
    Ok(Some((stream, server)))
}

#[cfg(test)]
mod tests {
    use std::panic::{catch_unwind, resume_unwind};

    use super::*;

    /// This process is the running server, so an early SIGTERM would end it.
    #[test]
    fn the_running_server_stays_until_the_zone_is_loaded() {
        let dir = tempfile::tempdir().unwrap();
        let listener = UnixListener::bind(dir.path().join(SOCKET_FILE)).unwrap();
        std::thread::spawn(move || send(&listener.accept().unwrap().0, &[], &[]));
        let zone =
            catch_unwind(|| take_over(dir.path(), |zone| resume_unwind(Box::new(zone.to_vec()))))
                .unwrap_err();
        assert_eq!(zone.downcast_ref::<Vec<u8>>().unwrap(), b"[]");
    }
}
