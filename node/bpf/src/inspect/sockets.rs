//! Lists connected sockets with `sock_diag`, and destroys the TCP sockets of removed backends for
//! services that ask for it.
//!
//! A TCP socket is translated once, in `connect`. Its storage has the original destination, so only
//! sockets that a service sent to this backend are destroyed.

use std::collections::HashSet;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsRawFd as _, OwnedFd};

use skep_abi::{Be16, Ip, Ip4, PROTO_TCP, PROTO_UDP, SOCK_ORIGIN, SockOrigin};

use crate::error::Context as _;
use crate::kernel::netlink::{
    ACK, DUMP, Messages, NLMSG_DONE, NLMSG_ERROR, attribute, error_of, find_attribute, message, open, receive, send,
};
use crate::{Error, Inspector};

const NETLINK_SOCK_DIAG: i32 = 4;
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const SOCK_DESTROY: u16 = 21;
/// `TCP_ESTABLISHED`, which connected UDP sockets have too, and `TCP_SYN_SENT`.
const CONNECTED: u32 = 1 << 1 | 1 << 2;
const ESTABLISHED: u32 = 1 << 1;
const LISTENING: u32 = 1 << 10;

/// Attributes of a request: the socket storage of a map.
const REQUEST_STORAGES: u16 = 2;
const REQUEST_MAP: u16 = 1;
/// Attributes of a reply: the socket's storages, one of them, and its value.
const STORAGES: u16 = 20;
const STORAGE: u16 = 1;
const STORAGE_VALUE: u16 = 3;

const ID_LEN: usize = 48;
/// Offset of the socket's id in messages and requests.
const MESSAGE_ID: usize = 4;
/// Offset of the socket's inode number in a message.
const MESSAGE_INODE: usize = 68;
/// Offset of the attributes in a message.
const MESSAGE_LEN: usize = 72;

/// A backend that was removed from a service, and whose connections must end or move.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct RemovedBackend {
    /// Id of the service.
    pub service: u32,
    /// The backend's address.
    pub addr: Ip,
    /// The backend's port.
    pub port: Be16,
    /// IANA protocol number.
    pub proto: u8,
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
        if gone.iter().all(|one| one.proto != PROTO_TCP) {
            return Ok(0);
        }
        let (netlink, sockets) = self.tcp_sockets()?;
        let mut destroyed = 0;
        for (kind, socket) in sockets.iter().filter(|(kind, socket)| is_stale(*kind, socket, gone)) {
            destroyed += usize::from(destroy(&netlink, *kind, &socket.id).context(|| "destroy a socket".to_owned())?);
        }
        Ok(destroyed)
    }

    /// The translations of the connected TCP sockets in the calling thread's network namespace.
    pub(crate) fn translated_sockets(&self) -> Result<Vec<SockOrigin>, Error> {
        let origins = self.tcp_sockets()?.1.into_iter().filter_map(|(_, socket)| socket.origin);
        Ok(origins.filter(|origin| origin.service != 0).collect())
    }

    /// The connected TCP sockets with their storage, and the netlink socket that listed them.
    fn tcp_sockets(&self) -> Result<(OwnedFd, Vec<(Kind, Socket)>), Error> {
        let netlink = open(NETLINK_SOCK_DIAG).context(|| "open a sock_diag socket".to_owned())?;
        let storage = self.pins.require_map(&SOCK_ORIGIN)?;
        let with_storage = attribute(REQUEST_STORAGES, &attribute(REQUEST_MAP, &storage.as_raw_fd().to_ne_bytes()));
        let mut found = Vec::new();
        for kind in [Kind::v4(PROTO_TCP), Kind::v6(PROTO_TCP)] {
            let sockets = dump(&netlink, kind, CONNECTED, &with_storage).context(|| "list sockets".to_owned())?;
            found.extend(sockets.into_iter().map(|socket| (kind, socket)));
        }
        Ok((netlink, found))
    }
}

/// The connected UDP sockets in the calling thread's network namespace, with their actual peers.
pub(crate) fn connected_udp() -> io::Result<Vec<(UdpSocketId, (Ip, Be16))>> {
    let netlink = open(NETLINK_SOCK_DIAG)?;
    let mut found = Vec::new();
    for kind in [Kind::v4(PROTO_UDP), Kind::v6(PROTO_UDP)] {
        for Socket { id, inode, .. } in dump(&netlink, kind, CONNECTED, &[])? {
            found.push((UdpSocketId { inode, cookie: cookie(&id) }, destination(kind, &id)));
        }
    }
    Ok(found)
}

/// The client and the server of each established TCP connection in the calling thread's network
/// namespace. The local end is the server if a socket listens at its port.
pub(crate) fn tcp_connections() -> io::Result<Vec<[SocketAddr; 2]>> {
    let (netlink, mut listening, mut found) = (open(NETLINK_SOCK_DIAG)?, HashSet::new(), Vec::new());
    let address = |(ip, port): (Ip, Be16)| SocketAddr::new(ip.into(), port.get());
    for kind in [Kind::v4(PROTO_TCP), Kind::v6(PROTO_TCP)] {
        listening.extend(dump(&netlink, kind, LISTENING, &[])?.iter().map(|it| source(kind, &it.id).1.get()));
        for Socket { id, .. } in dump(&netlink, kind, ESTABLISHED, &[])? {
            let (own, peer) = (address(source(kind, &id)), address(destination(kind, &id)));
            found.push(if listening.contains(&own.port()) { [peer, own] } else { [own, peer] });
        }
    }
    Ok(found)
}

/// Whether a socket was translated to a removed backend.
fn is_stale(kind: Kind, socket: &Socket, gone: &HashSet<RemovedBackend>) -> bool {
    let (addr, port) = destination(kind, &socket.id);
    socket.origin.is_some_and(|SockOrigin { backend, backend_port, service, .. }| {
        (backend, backend_port) == (addr, port)
            && gone.contains(&RemovedBackend { service, addr, port, proto: kind.proto })
    })
}

type SocketId = [u8; ID_LEN];

/// A connected socket.
struct Socket {
    id: SocketId,
    inode: u32,
    /// The translation, if the kernel shows it.
    origin: Option<SockOrigin>,
}

/// A family and protocol of sockets.
#[derive(Clone, Copy, Debug)]
struct Kind {
    family: u8,
    proto: u8,
}

impl Kind {
    const fn v4(proto: u8) -> Self {
        Self { family: libc::AF_INET as u8, proto }
    }

    const fn v6(proto: u8) -> Self {
        Self { family: libc::AF_INET6 as u8, proto }
    }
}

/// `inet_diag_req_v2`
fn request(kind: Kind, states: u32, id: &SocketId) -> Vec<u8> {
    let mut bytes = vec![kind.family, kind.proto, 0, 0];
    bytes.extend(states.to_ne_bytes());
    bytes.extend(id);
    bytes
}

/// A socket from a message.
fn socket(payload: &[u8]) -> Option<Socket> {
    let id = *payload.get(MESSAGE_ID..)?.first_chunk()?;
    let inode = u32::from_ne_bytes(*payload.get(MESSAGE_INODE..)?.first_chunk()?);
    let storage = [STORAGES, STORAGE, STORAGE_VALUE].into_iter().try_fold(payload.get(MESSAGE_LEN..)?, find_attribute);
    let origin = storage.filter(|value| value.len() == size_of::<SockOrigin>());
    // SAFETY: the length is that of the type, and any bytes are a valid value.
    let origin = origin.map(|value| unsafe { value.as_ptr().cast::<SockOrigin>().read_unaligned() });
    Some(Socket { id, inode, origin })
}

fn source(kind: Kind, id: &SocketId) -> (Ip, Be16) {
    end(kind, id, 0)
}

fn destination(kind: Kind, id: &SocketId) -> (Ip, Be16) {
    end(kind, id, 1)
}

/// The id has both ports and then both addresses, in network order.
fn end(kind: Kind, id: &SocketId, index: usize) -> (Ip, Be16) {
    let mut addr = [0; 16];
    addr.copy_from_slice(&id[4 + 16 * index..][..16]);
    let four = Ip4([addr[0], addr[1], addr[2], addr[3]]);
    let addr = if kind.family == libc::AF_INET as u8 { Ip::from_v4(four) } else { Ip(addr) };
    (addr, Be16::from_bytes([id[2 * index], id[2 * index + 1]]))
}

/// The socket's cookie: two words, the low one first.
fn cookie(id: &SocketId) -> u64 {
    const COOKIE: usize = 40;
    let word = |at: usize| u32::from_ne_bytes([id[at], id[at + 1], id[at + 2], id[at + 3]]);
    u64::from(word(COOKIE)) | u64::from(word(COOKIE + 4)) << 32
}

/// The sockets of a kind in some states. `attributes` ask for more about each.
fn dump(netlink: &OwnedFd, kind: Kind, states: u32, attributes: &[u8]) -> io::Result<Vec<Socket>> {
    let request = [&request(kind, states, &[0; ID_LEN]), attributes].concat();
    send(netlink, &message(SOCK_DIAG_BY_FAMILY, DUMP, &request))?;
    let mut found = Vec::new();
    let mut buffer = vec![0; 65_536];
    loop {
        let len = receive(netlink, &mut buffer)?;
        for (kind, payload) in Messages(&buffer[..len]) {
            match kind {
                NLMSG_DONE => return Ok(found),
                NLMSG_ERROR => return Err(error_of(payload)),
                SOCK_DIAG_BY_FAMILY => found.extend(socket(payload)),
                _ => {}
            }
        }
    }
}

/// Destroys a socket; `false` if it no longer exists.
fn destroy(netlink: &OwnedFd, kind: Kind, id: &SocketId) -> io::Result<bool> {
    send(netlink, &message(SOCK_DESTROY, ACK, &request(kind, u32::MAX, id)))?;
    let mut buffer = vec![0; 4_096];
    let len = receive(netlink, &mut buffer)?;
    for (kind, payload) in Messages(&buffer[..len]) {
        if kind == NLMSG_ERROR {
            let error = error_of(payload);
            return match error.raw_os_error() {
                Some(0) => Ok(true),
                Some(libc::ENOENT) => Ok(false),
                _ => Err(error),
            };
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_socket_is_known_by_its_destination_and_cookie() {
        let mut id = [0; ID_LEN];
        id[2..4].copy_from_slice(&53u16.to_be_bytes());
        id[20..24].copy_from_slice(&[10, 42, 0, 5]);
        id[40..44].copy_from_slice(&7u32.to_ne_bytes());
        id[44..48].copy_from_slice(&1u32.to_ne_bytes());
        let four = (Ip::from_v4(Ip4([10, 42, 0, 5])), Be16::new(53));
        assert_eq!((destination(Kind::v4(PROTO_UDP), &id), cookie(&id)), (four, 7 | 1 << 32));
        assert_ne!(destination(Kind::v6(PROTO_UDP), &id), four);
    }

    #[test]
    fn a_sockets_storage_is_found_among_its_attributes() {
        let origin = |service: u32| [[0; 36].as_slice(), &service.to_ne_bytes(), &[0; 4]].concat();
        let value = [attribute(2, &[0; 4]), attribute(STORAGE_VALUE, &origin(9))].concat();
        let storages = attribute(STORAGES | 0x8000, &attribute(STORAGE | 0x8000, &value));
        let with = |attributes: &[u8]| socket(&[[0; MESSAGE_LEN].as_slice(), attributes].concat()).unwrap().origin;
        let found = with(&[attribute(8, &[1, 0, 0, 0]), storages].concat()).unwrap();
        assert_eq!(found.service, 9);
        assert_eq!(with(&attribute(8, &[1, 0, 0, 0])), None);
        assert!(socket(&[0; MESSAGE_LEN - 1]).is_none());
    }
}
