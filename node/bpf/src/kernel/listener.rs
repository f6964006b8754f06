//! The sockets that accept new connections or datagrams.

use std::io;
use std::net::{IpAddr, SocketAddr};

use netlink_packet_sock_diag::inet::StateFlags;
use skep_abi::PROTO_TCP;

use super::sock_diag::Query;

/// A listening TCP socket, or an unconnected UDP socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Listener {
    /// The address that it is bound to.
    pub address: SocketAddr,
    /// IANA protocol number.
    pub proto: u8,
    /// Whether it has `IPV6_V6ONLY`.
    is_v6_only: bool,
}

impl Listener {
    /// Whether the socket gets the packets to an address of its network namespace.
    pub(crate) fn accepts(&self, to: SocketAddr, proto: u8) -> bool {
        let has_address = match self.address.ip() {
            IpAddr::V4(own) if own.is_unspecified() => to.is_ipv4(),
            IpAddr::V6(own) if own.is_unspecified() => to.is_ipv6() || !self.is_v6_only,
            own => own == to.ip(),
        };
        has_address && self.address.port() == to.port() && self.proto == proto
    }
}

/// Calls `visit` with each listener for TCP or UDP in the calling thread's network namespace.
pub(crate) fn visit_listeners(proto: u8, mut visit: impl FnMut(Listener)) -> io::Result<()> {
    // An unconnected UDP socket is in the state `CLOSE`.
    let state = if proto == PROTO_TCP {
        StateFlags::LISTEN
    } else {
        StateFlags::CLOSE
    };

    Query::new(proto, state).visit(|socket| {
        visit(Listener {
            address: socket.local(),
            proto,
            is_v6_only: socket.is_v6_only(),
        });
    })
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use nix::sched::{CloneFlags, unshare};

    use super::*;

    /// The kernel is the oracle.
    #[test]
    fn a_listener_accepts_what_the_kernel_delivers_to_it() {
        let compare = || {
            unshare(CloneFlags::CLONE_NEWNET).unwrap();
            let mut ip = std::process::Command::new("ip");
            assert!(
                ip.args(["link", "set", "lo", "up"])
                    .status()
                    .unwrap()
                    .success()
            );

            for (bound, v6_only) in [
                ("127.0.0.1:0", "0"),
                ("0.0.0.0:0", "0"),
                ("[::1]:0", "0"),
                ("[::ffff:127.0.0.2]:0", "0"),
                ("[::]:0", "0"),
                ("[::]:0", "1"),
            ] {
                std::fs::write("/proc/sys/net/ipv6/bindv6only", v6_only).unwrap();
                let socket = TcpListener::bind(bound).unwrap();
                let port = socket.local_addr().unwrap().port();
                let mut listeners = Vec::new();
                visit_listeners(PROTO_TCP, |listener| listeners.push(listener)).unwrap();

                for address in ["127.0.0.1", "127.0.0.2", "::1"] {
                    let to = SocketAddr::new(address.parse().unwrap(), port);
                    assert_eq!(
                        listeners.iter().any(|it| it.accepts(to, PROTO_TCP)),
                        TcpStream::connect(to).is_ok(),
                        "{to} at {listeners:?}"
                    );
                }
            }
        };
        std::thread::spawn(compare).join().unwrap();
    }
}
