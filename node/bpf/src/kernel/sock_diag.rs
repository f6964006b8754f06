//! Lists and destroys sockets with sock_diag(7).

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsRawFd as _, BorrowedFd};

use aya::Pod;
use netlink_packet_core::{
    DefaultNla, Emitable, NetlinkSerializable, Nla as _, NlaBuffer, NlasIterator,
};
use netlink_packet_sock_diag::inet::nlas::Nla;
use netlink_packet_sock_diag::inet::{
    ExtensionFlags, InetRequest, InetResponse, SocketId, StateFlags,
};
use netlink_packet_sock_diag::{
    AF_INET, AF_INET6, SOCK_DIAG_BY_FAMILY, SockDiagDestroy, SockDiagMessage,
};

use super::netlink::Netlink;

// netlink-packet-sock-diag does not know the attributes of eBPF socket storage.
const INET_DIAG_REQ_SK_BPF_STORAGES: u16 = 2;
const SK_DIAG_BPF_STORAGE_REQ_MAP_FD: u16 = 1;
const INET_DIAG_SK_BPF_STORAGES: u16 = 20;
const SK_DIAG_BPF_STORAGE: u16 = 1;
const SK_DIAG_BPF_STORAGE_MAP_VALUE: u16 = 3;

/// Which sockets to list, of both families, and what to ask about each.
pub(crate) struct Query<'a> {
    /// IANA protocol number.
    pub(crate) proto: u8,
    pub(crate) states: StateFlags,
    /// `INFO` adds `struct tcp_info`.
    pub(crate) extensions: ExtensionFlags,
    /// The map for [`Socket::storage`].
    pub(crate) storage: Option<BorrowedFd<'a>>,
}

/// A socket, as the kernel describes it.
pub(crate) struct Socket(pub(crate) Box<InetResponse>);

struct Request<'a>(InetRequest, &'a [DefaultNla]);

impl Query<'_> {
    pub(crate) fn new(proto: u8, states: StateFlags) -> Self {
        Self {
            proto,
            states,
            extensions: ExtensionFlags::empty(),
            storage: None,
        }
    }

    /// Calls `visit` with each such socket of the calling thread's network namespace.
    pub(crate) fn visit(&self, mut visit: impl FnMut(Socket)) -> io::Result<()> {
        let storage = self.storage.map(|map| {
            let map = DefaultNla::new(
                SK_DIAG_BPF_STORAGE_REQ_MAP_FD,
                map.as_raw_fd().to_ne_bytes().to_vec(),
            );
            DefaultNla::new(INET_DIAG_REQ_SK_BPF_STORAGES, encode(&map))
        });

        let mut netlink = Netlink::sock_diag()?;
        for family in [AF_INET, AF_INET6] {
            netlink.dump(
                Request(self.request(family, SocketId::new_v4()), storage.as_slice()),
                |reply| {
                    if let SockDiagMessage::InetResponse(socket) = reply {
                        visit(Socket(socket));
                    }
                },
            )?;
        }
        Ok(())
    }

    fn request(&self, family: u8, socket_id: SocketId) -> InetRequest {
        let extensions = self.extensions.clone();
        let states = self.states.clone();
        InetRequest {
            family,
            protocol: self.proto,
            extensions,
            states,
            socket_id,
        }
    }
}

impl Socket {
    pub(crate) fn local(&self) -> SocketAddr {
        let id = &self.0.header.socket_id;
        SocketAddr::new(id.source_address.to_canonical(), id.source_port)
    }

    /// The actual peer, after any translation.
    pub(crate) fn peer(&self) -> SocketAddr {
        let id = &self.0.header.socket_id;
        SocketAddr::new(id.destination_address.to_canonical(), id.destination_port)
    }

    /// Whether a listening or unconnected socket has `IPV6_V6ONLY`.
    pub(crate) fn is_v6_only(&self) -> bool {
        self.0
            .nlas
            .iter()
            .any(|nla| matches!(nla, Nla::SkV6Only(true)))
    }

    pub(crate) fn cookie(&self) -> u64 {
        // Two words, the low one first. Skep runs only on little-endian CPUs.
        u64::from_le_bytes(self.0.header.socket_id.cookie)
    }

    /// The bytes at an offset of its `struct tcp_info`, if the query has asked for that.
    pub(crate) fn tcp_info<const N: usize>(&self, offset: usize) -> Option<[u8; N]> {
        self.0.nlas.iter().find_map(|nla| match nla {
            Nla::TcpInfo(info) => info.get(offset..)?.first_chunk().copied(),
            _ => None,
        })
    }

    /// The socket's value in [`Query::storage`], if it has one of this size.
    pub(crate) fn storage<T: Pod>(&self) -> Option<T> {
        let all = encode(self.0.nlas.iter().find(|nla| is_storage(nla))?);
        let all = find(&all, INET_DIAG_SK_BPF_STORAGES)?;
        let storage = find(all.value(), SK_DIAG_BPF_STORAGE)?;
        let value = find(storage.value(), SK_DIAG_BPF_STORAGE_MAP_VALUE)?;
        let bytes = Some(value.value()).filter(|bytes| bytes.len() == size_of::<T>())?;
        // SAFETY: the length is that of the type, and any bytes are a valid value.
        Some(unsafe { bytes.as_ptr().cast::<T>().read_unaligned() })
    }

    /// Destroys the socket; `false` if it no longer exists.
    pub(crate) fn destroy(&self, proto: u8) -> io::Result<bool> {
        let header = &self.0.header;
        let request =
            Query::new(proto, StateFlags::all()).request(header.family, header.socket_id.clone());
        match Netlink::sock_diag()?.call(
            SockDiagDestroy::new(SockDiagMessage::InetRequest(request)),
            0,
        ) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            destroyed => destroyed.map(|_| true),
        }
    }
}

impl NetlinkSerializable for Request<'_> {
    fn message_type(&self) -> u16 {
        SOCK_DIAG_BY_FAMILY
    }

    fn buffer_len(&self) -> usize {
        self.0.buffer_len() + self.1.buffer_len()
    }

    fn serialize(&self, buffer: &mut [u8]) {
        let (request, attributes) = buffer.split_at_mut(self.0.buffer_len());
        self.0.emit(request);
        self.1.emit(attributes);
    }
}

fn is_storage(nla: &Nla) -> bool {
    nla.kind() & netlink_packet_core::NLA_TYPE_MASK == INET_DIAG_SK_BPF_STORAGES
}

fn encode(attribute: &impl Emitable) -> Vec<u8> {
    let mut bytes = vec![0; attribute.buffer_len()];
    attribute.emit(&mut bytes);
    bytes
}

fn find(attributes: &[u8], kind: u16) -> Option<NlaBuffer<&[u8]>> {
    NlasIterator::new(attributes)
        .map_while(Result::ok)
        .find(|attribute| attribute.kind() == kind)
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn a_socket_is_listed_with_its_ends() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = listener.local_addr().unwrap();
        let client = TcpStream::connect(server).unwrap();
        let mut found = Vec::new();
        let query = Query::new(skep_abi::PROTO_TCP, StateFlags::ESTABLISHED);
        query
            .visit(|socket| found.extend((socket.peer() == server).then(|| socket.local())))
            .unwrap();
        assert_eq!(found, [client.local_addr().unwrap()]);
    }
}
