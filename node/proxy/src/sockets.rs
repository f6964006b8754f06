//! The listening sockets: one for each port of a Gateway and address of the node.

use std::collections::{BTreeMap, HashSet};
use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use http::HeaderValue;
use rustix::net::sockopt;
use skep_httproute::{PROXY_PORTS, Report, Socket};
use tokio::net::TcpSocket;
use tokio_util::task::AbortOnDropHandle;

use crate::accept;
use crate::handover::Listening;
use crate::state::Proxy;
use crate::worker::Worker;

const BACKLOG: u32 = 4_096;
/// How long a client of an ingress proxy may leave a response unread or unacknowledged. Then the
/// connection is closed; with HTTP/2, up to a minute later.
#[doc(alias = "limit")]
pub(crate) const SEND_TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) struct Sockets {
    proxy: &'static Proxy,
    /// Empty after [`Sockets::close`].
    addresses: Vec<IpAddr>,
    open: BTreeMap<(Socket, IpAddr), Open>,
    /// Counts the ports that were tried. They are used in turn, because Services lead to the port
    /// of a deleted Gateway for a moment longer.
    turn: usize,
}

/// The state that the connections of a listening socket share in one worker.
pub(crate) struct Port {
    pub(crate) proxy: &'static Proxy,
    pub(crate) worker: &'static Worker,
    pub(crate) socket: Socket,
    /// The value of `X-Forwarded-Port`.
    pub(crate) number: HeaderValue,
    is_closed: AtomicBool,
}

/// Dropping it closes the socket. Its connections end after their requests in progress.
struct Open {
    address: SocketAddr,
    tcp: TcpListener,
    /// For each worker, with the task that accepts.
    ports: Vec<(Arc<Port>, AbortOnDropHandle<()>)>,
}

impl Port {
    /// Whether clients should move to a new connection.
    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Relaxed)
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        for (port, _) in &self.ports {
            port.is_closed.store(true, Ordering::Relaxed);
        }
    }
}

impl Sockets {
    pub(crate) fn new(proxy: &'static Proxy, addresses: Vec<IpAddr>) -> Self {
        Self {
            proxy,
            addresses,
            open: BTreeMap::new(),
            // The process ID makes successive proxies start at different ports.
            turn: std::process::id() as usize,
        }
    }

    /// Opens and closes sockets as the table says. Returns whether all are open.
    pub(crate) fn ensure(&mut self, inherited: Listening, former: &Report) -> bool {
        let adopted = inherited.into_iter().filter_map(|(socket, fd)| {
            let tcp = TcpListener::from(fd);
            Some(((socket, tcp.local_addr().ok()?.ip()), tcp))
        });
        let mut adopted = adopted.collect::<BTreeMap<_, _>>();
        let wanted = self.proxy.tables.read().sockets();
        self.open.retain(|(socket, _), _| wanted.contains(socket));

        // Services still lead to the former ports, so no other Gateway may get them.
        let mut taken: HashSet<SocketAddr> = former.values().flatten().copied().collect();
        for (socket, &ip) in wanted
            .iter()
            .flat_map(|socket| self.addresses.iter().map(move |ip| (socket, ip)))
        {
            let key = (socket.clone(), ip);
            if self.open.contains_key(&key) {
                continue;
            }
            let previous = former
                .get(&socket.to_string())
                .into_iter()
                .flatten()
                .find(|it| it.ip() == ip);
            let previous = previous.filter(|it| PROXY_PORTS.contains(&it.port()));
            // Prefer the predecessor's socket, then the former port, then any free port.
            let tcp = adopted.remove(&key).or_else(|| listen(*previous?).ok());
            let tcp = tcp.map_or_else(|| listen_anew(ip, &mut self.turn, &mut taken), Ok);
            match tcp.and_then(|tcp| Open::new(self.proxy, socket, tcp)) {
                Ok(open) => drop(self.open.insert(key, open)),
                Err(error) => {
                    tracing::warn!(%socket, %ip, %error, "failed to listen for a Gateway; retrying");
                }
            }
        }
        self.open.len() == wanted.len() * self.addresses.len()
    }

    pub(crate) fn report(&self) -> Report {
        let mut report = Report::new();
        for ((socket, _), open) in &self.open {
            report
                .entry(socket.to_string())
                .or_default()
                .push(open.address);
        }
        report
    }

    /// The sockets, for a successor.
    pub(crate) fn duplicate(&self) -> Listening {
        let fd = |open: &Open| open.tcp.as_fd().try_clone_to_owned().ok();
        self.open
            .iter()
            .filter_map(|((socket, _), open)| Some((socket.clone(), fd(open)?)))
            .collect()
    }

    /// Closes all sockets permanently.
    pub(crate) fn close(&mut self) {
        self.addresses.clear();
        self.open.clear();
    }
}

impl Open {
    fn new(proxy: &'static Proxy, socket: &Socket, tcp: TcpListener) -> io::Result<Self> {
        // Accepted connections inherit the timeout.
        sockopt::set_tcp_user_timeout(
            &tcp,
            SEND_TIMEOUT.as_millis().try_into().unwrap_or(u32::MAX),
        )?;
        tcp.set_nonblocking(true)?;
        let start = |worker: &'static Worker| {
            let _runtime = worker.runtime.enter();
            let is_closed = AtomicBool::new(false);
            let own = tokio::net::TcpListener::from_std(tcp.try_clone()?)?;
            let port = Arc::new(Port {
                proxy,
                worker,
                socket: socket.clone(),
                number: socket.port.into(),
                is_closed,
            });
            // A proxy that drains waits for this task, and so for a connection that is just
            // accepted.
            let accepting = proxy.open.spawn(accept::accept(own, Arc::clone(&port)));
            Ok((port, AbortOnDropHandle::new(accepting)))
        };

        Ok(Self {
            address: tcp.local_addr()?,
            ports: proxy.workers.iter().map(start).collect::<io::Result<_>>()?,
            tcp,
        })
    }
}

/// Listens on the next free port that is not in `taken`. Adds each port that it tries, so that many
/// sockets beyond the range do not each try all of it.
fn listen_anew(
    ip: IpAddr,
    turn: &mut usize,
    taken: &mut HashSet<SocketAddr>,
) -> io::Result<TcpListener> {
    let ports = PROXY_PORTS
        .cycle()
        .skip(*turn % PROXY_PORTS.len())
        .take(PROXY_PORTS.len());
    let addresses = ports
        .inspect(|_| *turn += 1)
        .map(|port| SocketAddr::new(ip, port));

    for address in addresses.filter(|address| taken.insert(*address)) {
        match listen(address) {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
            result => return result,
        }
    }

    tracing::warn!(
        %ip,
        ports = ?PROXY_PORTS,
        "all proxy ports are in use; a host firewall may block the next Gateway"
    );
    listen((ip, 0).into())
}

fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() {
        TcpSocket::new_v4()
    } else {
        TcpSocket::new_v6()
    }?;
    // Connections of a former proxy may still use the port, or be in TIME_WAIT.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)?.into_std()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn ports_are_used_in_turn_and_then_ephemeral_ones() {
        let ip = IpAddr::from([127, 0, 105, 1]);
        let mut turn = 997;
        let mut taken = (62_002..62_997)
            .chain([62_998])
            .map(|port| (ip, port).into())
            .collect();
        let _of_another_process = listen((ip, 62_000).into()).unwrap();
        let mut next = || {
            listen_anew(ip, &mut turn, &mut taken)
                .unwrap()
                .local_addr()
                .unwrap()
                .port()
        };
        assert_eq!([next(), next(), next()], [62_997, 62_999, 62_001]);
        assert!(!PROXY_PORTS.contains(&next()), "no port is tried twice");
    }
}
