//! TCP connections that stay open while a path is measured.
//!
//! One thread holds both ends, so a round trip includes no wakeup. The thread has its own file
//! descriptor table: `RLIMIT_NOFILE` then applies to each subject separately, and the tools that
//! the lab forks do not inherit the sockets.

use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::{self, Scope};
use std::time::Instant;

use anyhow::{Context as _, Result};
use nix::errno::Errno;
use nix::libc::{CLOSE_RANGE_UNSHARE, SYS_close_range, syscall};
use nix::sys::socket::{setsockopt, sockopt::ReceiveTimeout};
use nix::sys::time::{TimeVal, TimeValLike as _};
use skep_guard::Netns;

use crate::load::{Load, REPLY_TIMEOUT, Seen, pin, reset_on_close, timed};

/// A namespace, and the address that a socket in it connects or binds to.
type End<'a> = (&'a Netns, SocketAddr);

/// Open connections. Their thread closes them after this is dropped.
pub(crate) struct Flows {
    requests: SyncSender<()>,
    turns: Receiver<io::Result<Seen>>,
}

impl Flows {
    /// Opens `count` connections, and waits until each has made a round trip.
    pub(crate) fn open<'a>(
        scope: &'a Scope<'a, '_>,
        client: End<'_>,
        server: End<'_>,
        count: u32,
    ) -> Result<Self> {
        let [client, server] =
            [client, server].map(|(netns, address)| (Netns::existing(netns.name()), address));
        let (requests, requested) = sync_channel(1);
        let (report, turns) = sync_channel(1);
        let (opened, has_opened) = sync_channel(1);
        thread::Builder::new().spawn_scoped(scope, move || {
            pin::<Netns>(0);
            let connect = |()| connect((&client.0, client.1), (&server.0, server.1), count);
            let flows = match unshare_descriptors().and_then(connect) {
                Ok(flows) => flows,
                Err(error) => return opened.send(Err(error)).ok(),
            };
            opened.send(Ok(())).ok()?;
            let mut next = flows.iter().cycle();
            let mut operation = || {
                let flow = next.next().ok_or(io::ErrorKind::NotConnected)?;
                let began = Instant::now();
                round_trip(flow).map(|()| ((), began.elapsed()))
            };
            requested.iter().try_for_each(|()| {
                report
                    .send(timed(Load::RoundTrips.turn(), &mut operation))
                    .ok()
            })
        })?;
        has_opened
            .recv()?
            .with_context(|| format!("open {count} flows (--flows)"))?;
        Ok(Self { requests, turns })
    }

    /// A turn of [`Load::RoundTrips`]. It continues with the flow after the previous turn's last.
    pub(crate) fn take_turn(&self) -> Result<Seen> {
        self.requests.send(())?;
        let mut seen = self.turns.recv()?.context("round trip on an open flow")?;
        seen.times_us.sort_by(f64::total_cmp);
        Ok(seen)
    }
}

/// Gives the thread an empty table of file descriptors. Call it first in a new thread, which must
/// exchange no descriptor with others.
pub(crate) fn unshare_descriptors() -> Result<()> {
    // SAFETY: this closes descriptors only in the thread's new table, of which it owns none yet.
    let result = unsafe { syscall(SYS_close_range, 3, u32::MAX, CLOSE_RANGE_UNSHARE) };
    Errno::result(result)
        .map(drop)
        .context("unshare file descriptors")
}

/// Returns the client's and the server's end of each connection.
fn connect(
    (client, target): End<'_>,
    (server, address): End<'_>,
    count: u32,
) -> Result<Vec<[TcpStream; 2]>> {
    let listener = server
        .enter(|| TcpListener::bind(address))?
        .with_context(|| format!("listen on {address}"))?;
    // This bounds `accept`.
    setsockopt(
        &listener,
        ReceiveTimeout,
        &TimeVal::seconds(REPLY_TIMEOUT.as_secs().try_into()?),
    )?;
    let connect = || {
        let flow = [
            TcpStream::connect_timeout(&target, REPLY_TIMEOUT)?,
            listener.accept()?.0,
        ];
        for end in &flow {
            end.set_nodelay(true)?;
            end.set_read_timeout(Some(REPLY_TIMEOUT))?;
            reset_on_close(end)?;
        }
        io::Result::Ok(flow)
    };
    let numbered = |number| connect().with_context(|| format!("connection {number} to {target}"));
    let flows = client.enter(|| (1..=count).map(numbered).collect::<Result<Vec<_>>>())??;
    flows
        .iter()
        .try_for_each(round_trip)
        .context("first round trip")?;
    Ok(flows)
}

fn round_trip([client, server]: &[TcpStream; 2]) -> io::Result<()> {
    for (mut from, mut to) in [(client, server), (server, client)] {
        from.write_all(b"x")?;
        to.read_exact(&mut [0])?;
    }
    Ok(())
}
