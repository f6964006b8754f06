//! The connection to a router.

use std::io;
use std::net::SocketAddr;
use std::os::fd::AsRawFd as _;

use tokio::net::{TcpSocket, TcpStream};

/// `struct tcp_md5sig` of `linux/tcp.h`.
#[repr(C, align(8))]
struct Signature {
    /// A `sockaddr_storage`.
    peer: [u8; 128],
    flags_and_prefix: [u8; 2],
    key_len: u16,
    ifindex: i32,
    key: [u8; libc::TCP_MD5SIG_MAXKEYLEN],
}

/// With a password, all segments are signed, and the kernel drops those that are not.
pub(crate) async fn connect(peer: SocketAddr, password: &[u8]) -> io::Result<TcpStream> {
    let socket = if peer.is_ipv4() {
        TcpSocket::new_v4()?
    } else {
        TcpSocket::new_v6()?
    };
    socket.set_nodelay(true)?;
    if !password.is_empty() {
        sign(&socket, peer, password)
            .map_err(|error| io::Error::other(format!("cannot sign with TCP MD5: {error}")))?;
    }
    socket.connect(peer).await
}

/// Sets the TCP MD5 key (RFC 2385) for one peer.
fn sign(socket: &TcpSocket, peer: SocketAddr, password: &[u8]) -> io::Result<()> {
    let key = [0; libc::TCP_MD5SIG_MAXKEYLEN];
    let mut signature = Signature {
        peer: [0; 128],
        flags_and_prefix: [0; 2],
        key_len: 0,
        ifindex: 0,
        key,
    };
    let key_bytes = signature.key.get_mut(..password.len());
    key_bytes
        .ok_or_else(|| io::Error::other("the password is longer than 80 bytes"))?
        .copy_from_slice(password);
    signature.key_len = password.len() as u16;

    // The offsets are those of `sockaddr_in` and `sockaddr_in6`.
    let (family, offset, octets) = match peer {
        SocketAddr::V4(peer) => (libc::AF_INET, 4, peer.ip().octets().to_vec()),
        SocketAddr::V6(peer) => (libc::AF_INET6, 8, peer.ip().octets().to_vec()),
    };
    signature.peer[..2].copy_from_slice(&(family as u16).to_ne_bytes());
    signature
        .peer
        .iter_mut()
        .skip(offset)
        .zip(octets)
        .for_each(|(to, octet)| *to = octet);

    let value = (&raw const signature).cast();
    let len = size_of::<Signature>() as libc::socklen_t;
    // SAFETY: the socket is open, and the value has the length that the kernel reads.
    let set = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::IPPROTO_TCP,
            libc::TCP_MD5SIG,
            value,
            len,
        )
    };
    if set == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}
