//! Lists connected sockets with `sock_diag`, and destroys the TCP sockets of removed backends for
//! services that ask for it.
//!
//! A TCP socket is translated once, in `connect`. Its storage has the original destination, so only
//! sockets that a service sent to this backend are destroyed.

use std::collections::HashSet;
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd as _;

use netlink_packet_sock_diag::inet::StateFlags;
use skep_abi::{Backend, Be16, Ip, PROTO_TCP, PROTO_UDP, SOCK_ORIGIN, SockOrigin};

use crate::error::{Context as _, Error};
use crate::inspect::Inspector;
use crate::kernel::sock_diag::{Query, Socket};

/// Connected UDP sockets are established too.
const CONNECTED: StateFlags = StateFlags::ESTABLISHED.union(StateFlags::SYN_SENT);

/// A backend that was removed from a service, and whose connections must end or move.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct RemovedBackend {
    /// Id of the service.
    pub service: u32,
    /// The backend's address.
    pub addr: Ip,
    /// The backend's port; 0 for all, if its connections may have any.
    pub port: Be16,
    /// IANA protocol number.
    pub proto: u8,
}

impl RemovedBackend {
    pub(crate) fn of_row(row: &Backend) -> Self {
        Self {
            service: row.service,
            addr: row.addr,
            port: row.port,
            proto: row.proto,
        }
    }

    /// Whether `gone` has this backend, or its address with all ports.
    pub(crate) fn is_in(self, gone: &HashSet<Self>) -> bool {
        gone.contains(&self)
            || gone.contains(&Self {
                port: Be16::new(0),
                ..self
            })
    }
}

/// A connected UDP socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UdpSocketId {
    pub(crate) inode: u32,
    pub(crate) cookie: u64,
}

impl Inspector {
    /// Destroys the TCP sockets in the calling thread's network namespace that are connected to
    /// removed backends. Returns how many.
    ///
    /// # Errors
    /// The kernel does not list its sockets, or cannot destroy them (`CONFIG_INET_DIAG_DESTROY`).
    pub fn destroy_stale_sockets(&self, gone: &HashSet<RemovedBackend>) -> Result<usize, Error> {
        // Listing sockets is expensive, and UDP sockets are reconnected instead.
        if gone.iter().all(|one| one.proto != PROTO_TCP) {
            return Ok(0);
        }

        let mut stale = Vec::new();
        self.visit_translated(|socket, origin| {
            let backend = RemovedBackend {
                service: origin.service,
                addr: origin.backend,
                port: origin.backend_port,
                proto: PROTO_TCP,
            };

            // The storage outlives a disconnect, after which the socket may have another peer.
            if peer(&socket) == (backend.addr, backend.port) && backend.is_in(gone) {
                stale.push(socket);
            }
        })?;

        let destroy = |socket: &Socket| socket.destroy(PROTO_TCP).map(usize::from);
        stale
            .iter()
            .map(destroy)
            .sum::<io::Result<_>>()
            .context(|| "destroy a socket".to_owned())
    }

    /// The translations of the connected TCP sockets in the calling thread's network namespace.
    pub(crate) fn translated_sockets(&self) -> Result<Vec<SockOrigin>, Error> {
        let mut origins = Vec::new();
        self.visit_translated(|_, origin| origins.push(origin))?;
        Ok(origins)
    }

    fn visit_translated(&self, mut visit: impl FnMut(Socket, SockOrigin)) -> Result<(), Error> {
        let storage = self.pins.require_map(&SOCK_ORIGIN)?;
        let query = Query {
            storage: Some(storage.as_fd()),
            ..Query::new(PROTO_TCP, CONNECTED)
        };
        let listed = query.visit(|socket| {
            if let Some(origin) = socket
                .storage::<SockOrigin>()
                .filter(|origin| origin.service != 0)
            {
                visit(socket, origin);
            }
        });
        listed.context(|| "list sockets".to_owned())
    }
}

/// The connected UDP sockets in the calling thread's network namespace, with their actual peers.
pub(crate) fn connected_udp() -> io::Result<Vec<(UdpSocketId, (Ip, Be16))>> {
    let mut found = Vec::new();
    Query::new(PROTO_UDP, CONNECTED).visit(|socket| {
        found.push((
            UdpSocketId {
                inode: socket.0.header.inode,
                cookie: socket.cookie(),
            },
            peer(&socket),
        ));
    })?;
    Ok(found)
}

/// The client and the server of each established TCP connection in the calling thread's network
/// namespace. The local end is the server if a socket listens at its port.
pub(crate) fn tcp_connections() -> io::Result<Vec<[SocketAddr; 2]>> {
    let mut listening = HashSet::new();
    let mut found = Vec::new();
    Query::new(PROTO_TCP, StateFlags::LISTEN)
        .visit(|socket| listening.extend([socket.local().port()]))?;
    Query::new(PROTO_TCP, StateFlags::ESTABLISHED).visit(|socket| {
        let own = socket.local();
        let peer = socket.peer();
        found.push(if listening.contains(&own.port()) {
            [peer, own]
        } else {
            [own, peer]
        });
    })?;
    Ok(found)
}

fn peer(socket: &Socket) -> (Ip, Be16) {
    (socket.peer().ip().into(), Be16::new(socket.peer().port()))
}
