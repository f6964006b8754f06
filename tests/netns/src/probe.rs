//! Tries connections between all pairs of hosts at once.

use std::collections::BTreeMap;
use std::io::{ErrorKind, Read as _};
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, TcpStream, UdpSocket};
use std::os::fd::{AsRawFd as _, FromRawFd as _};
use std::time::{Duration, Instant};

use skep_testkit::Netns;

/// Timeout for allowed connections, and for drops to be counted.
const WITHIN: Duration = Duration::from_secs(30);

/// A connection to try.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Try<T = SocketAddrV4> {
    /// The client.
    pub from: Ipv4Addr,
    /// The server.
    pub to: T,
    /// Whether to use UDP instead of TCP.
    pub udp: bool,
}

enum Socket {
    Tcp(TcpStream),
    Udp(UdpSocket),
}

/// Tries all connections at once. Waits for those that `expected` allows, and for as many drops as
/// there are others. Returns which succeeded.
///
/// # Panics
/// The kernel rejects a socket.
pub fn try_all<T: Copy + Ord + Send + Sync + Into<SocketAddr>>(
    parties: &BTreeMap<Ipv4Addr, &Netns>,
    tries: &[Try<T>],
    expected: impl Fn(&Try<T>) -> bool,
    drops: impl Fn() -> u64,
) -> BTreeMap<Try<T>, bool> {
    let before = drops();
    let mut open: Vec<(Try<T>, Socket)> = Vec::new();
    for (address, netns) in parties {
        let own = tries.iter().filter(|one| one.from == *address);
        let sockets = netns
            .enter(|| own.map(|one| (*one, start(one))).collect::<Vec<_>>())
            .expect("enter a party");
        open.extend(sockets);
    }
    let denied = tries.iter().filter(|one| !expected(one)).count() as u64;
    let mut reached: BTreeMap<Try<T>, bool> = tries.iter().map(|one| (*one, false)).collect();
    let began = Instant::now();
    loop {
        open.retain_mut(|(one, socket)| {
            let answered = is_answered(socket);
            if answered {
                reached.insert(*one, true);
            }
            !answered
        });
        let waiting = open.iter().any(|(one, _)| expected(one));
        let late = began.elapsed() > WITHIN;
        if late || (!waiting && drops() - before >= denied) {
            return reached;
        }
        std::thread::sleep(Duration::from_millis(1));
    }
}

fn start<T: Copy + Into<SocketAddr>>(one: &Try<T>) -> Socket {
    let to = one.to.into();
    if one.udp {
        let socket =
            UdpSocket::bind(if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).expect("bind");
        socket.set_nonblocking(true).expect("not block");
        let _ = socket.send_to(b"who", to);
        return Socket::Udp(socket);
    }
    // SAFETY: the call takes no pointer; the descriptor is owned from here on.
    let socket = unsafe {
        TcpStream::from_raw_fd(libc::socket(
            if to.is_ipv4() {
                libc::AF_INET
            } else {
                libc::AF_INET6
            },
            libc::SOCK_STREAM | libc::SOCK_NONBLOCK | libc::SOCK_CLOEXEC,
            0,
        ))
    };
    let to = nix::sys::socket::SockaddrStorage::from(to);
    let _ = nix::sys::socket::connect(socket.as_raw_fd(), &to);
    Socket::Tcp(socket)
}

/// Whether the server has replied.
fn is_answered(socket: &mut Socket) -> bool {
    let mut buffer = [0; 128];
    let outcome = match socket {
        Socket::Tcp(stream) => stream.read(&mut buffer),
        Socket::Udp(socket) => socket.recv(&mut buffer),
    };
    match outcome {
        Ok(len) => len > 0,
        Err(error) => {
            assert!(
                matches!(
                    error.kind(),
                    ErrorKind::WouldBlock | ErrorKind::NotConnected | ErrorKind::HostUnreachable
                ),
                "{error}"
            );
            false
        }
    }
}
