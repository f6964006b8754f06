//! Clients of the pods' servers.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, UdpSocket};
use std::os::fd::AsRawFd as _;
use std::time::Duration;

use nix::sys::socket::sockopt::{Linger, ReuseAddr};
use nix::sys::socket::{
    AddressFamily, SockFlag, SockType, SockaddrStorage, bind, connect, setsockopt, socket,
};
use skep_abi::Metric;
use skep_testkit::{Netns, wait_until};
use skep_topology::{Member, POD_PORT};

/// Timeout for replies.
pub const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// Connects to a server. Returns its name, the client's address as the server saw it, and the
/// connection.
///
/// # Errors
/// There is no connection, or no reply in time.
///
/// # Panics
/// The namespace is gone.
pub fn call(from: &Netns, to: IpAddr) -> std::io::Result<(String, SocketAddr, TcpStream)> {
    call_at(from, SocketAddr::new(to, POD_PORT))
}

/// As [`call`], at any port.
///
/// # Errors
/// As for [`call`].
///
/// # Panics
/// As for [`call`].
pub fn call_at(from: &Netns, to: SocketAddr) -> std::io::Result<(String, SocketAddr, TcpStream)> {
    let connect = || TcpStream::connect_timeout(&to, REPLY_TIMEOUT);
    greeted(from.enter(connect).expect("enter the caller's namespace")?)
}

/// Makes connections one after the other. Every second one ends with a RST, the others with FINs.
///
/// # Errors
/// As for [`call`].
///
/// # Panics
/// As for [`call`].
pub fn call_often(from: &Netns, to: SocketAddr, times: usize) -> std::io::Result<()> {
    for number in 0..times {
        let (_, _, stream) = call_at(from, to)?;
        if number % 2 == 0 {
            setsockopt(
                &stream,
                Linger,
                &libc::linger {
                    l_onoff: 1,
                    l_linger: 0,
                },
            )?;
        }
    }
    Ok(())
}

/// As [`call_at`], from a port that other connections of the client may have too.
///
/// # Errors
/// As for [`call`].
///
/// # Panics
/// As for [`call`].
pub fn call_from(
    from: &Netns,
    own_port: u16,
    to: SocketAddr,
) -> std::io::Result<(String, SocketAddr, TcpStream)> {
    let connect = || -> std::io::Result<TcpStream> {
        let family = if to.is_ipv4() {
            AddressFamily::Inet
        } else {
            AddressFamily::Inet6
        };
        let socket = socket(family, SockType::Stream, SockFlag::SOCK_CLOEXEC, None)?;
        setsockopt(&socket, ReuseAddr, &true)?;
        bind(
            socket.as_raw_fd(),
            &SockaddrStorage::from(SocketAddr::new(any(to), own_port)),
        )?;
        let stream = TcpStream::from(socket);
        // This is also the timeout of `connect`.
        stream.set_write_timeout(Some(REPLY_TIMEOUT))?;
        connect(stream.as_raw_fd(), &SockaddrStorage::from(to))?;
        Ok(stream)
    };
    greeted(from.enter(connect).expect("enter the caller's namespace")?)
}

/// The unspecified address of the same family.
fn any(of: SocketAddr) -> IpAddr {
    if of.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    }
}

fn greeted(stream: TcpStream) -> std::io::Result<(String, SocketAddr, TcpStream)> {
    stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
    let mut line = String::new();
    BufReader::with_capacity(64, &stream).read_line(&mut line)?;
    let (name, peer) = split(&line)?;
    Ok((name, peer, stream))
}

/// A UDP socket that is connected to a server. `own_port` is 0 for any port.
///
/// # Panics
/// The kernel returns an error.
pub fn datagrams(from: &Netns, own_port: u16, to: IpAddr) -> UdpSocket {
    datagrams_at(from, own_port, SocketAddr::new(to, POD_PORT))
}

/// As [`datagrams`], to any port.
///
/// # Panics
/// As for [`datagrams`].
pub fn datagrams_at(from: &Netns, own_port: u16, to: SocketAddr) -> UdpSocket {
    let socket = from
        .enter(|| UdpSocket::bind((any(to), own_port)).expect("bind"))
        .expect("enter the namespace");
    socket
        .set_read_timeout(Some(REPLY_TIMEOUT))
        .expect("set a timeout");
    from.enter(|| socket.connect(to))
        .expect("enter the namespace")
        .expect("connect");
    socket
}

/// Sends a datagram, and waits until the node has dropped it. It may arrive after `send` has
/// returned: it can wait for neighbor discovery, or for ksoftirqd.
///
/// # Panics
/// The node does not count exactly one drop for this `reason`.
pub fn assert_dropped(node: &Member, reason: Metric, socket: &UdpSocket) {
    let before = node.counter(reason);
    let what = format!("{reason:?} to {:?}", socket.peer_addr());
    socket.send(b"who").expect("send");
    wait_until(&what, REPLY_TIMEOUT, || Ok(node.counter(reason) > before)).expect("a drop");
    assert_eq!(node.counter(reason) - before, 1, "{what}");
}

/// Sends a datagram to a server. Returns its name, and the client's address as the server saw it.
///
/// # Errors
/// The datagram is rejected, or there is no reply in time.
pub fn ask(socket: &UdpSocket) -> std::io::Result<(String, SocketAddr)> {
    socket.send(b"who")?;
    let mut buffer = [0; 256];
    let len = socket.recv(&mut buffer)?;
    split(&String::from_utf8_lossy(&buffer[..len]))
}

pub(crate) fn split(line: &str) -> std::io::Result<(String, SocketAddr)> {
    let bad = || std::io::Error::other(format!("unexpected answer {line:?}"));
    let (name, peer) = line.trim().split_once(' ').ok_or_else(bad)?;
    Ok((name.to_owned(), peer.parse().map_err(|_| bad())?))
}

/// Sends bytes to a [`crate::Server`] and compares what comes back.
///
/// # Panics
/// The connection ends, there is no reply in time, or the data differs.
pub fn there_and_back(stream: &mut TcpStream, len: usize) {
    let block: Vec<u8> = (0..len as u32)
        .map(|i| (i.wrapping_mul(2_654_435_761) >> 24) as u8)
        .collect();
    let mut writer = stream.try_clone().expect("a second handle");
    writer
        .set_write_timeout(Some(std::time::Duration::from_mins(1)))
        .expect("a timeout");
    std::thread::scope(|scope| {
        scope.spawn(|| writer.write_all(&block).expect("the server reads"));
        let mut echo = vec![0; len];
        stream.read_exact(&mut echo).expect("the server answers");
        assert!(echo == block, "the data differs");
    });
}
