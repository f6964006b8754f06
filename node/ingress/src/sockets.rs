//! The listening sockets: one for each port of a Gateway and address of the node.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use skep_httproute::{Report, Socket};
use tokio::net::{TcpListener, TcpSocket};
use tokio_util::sync::DropGuard;

use crate::forward::Proxy;
use crate::listener;

const BACKLOG: u32 = 4_096;

/// Dropping it closes the sockets. Their connections end after the requests in progress.
pub(crate) struct Sockets {
    proxy: Arc<Proxy>,
    addresses: Vec<IpAddr>,
    open: BTreeMap<(Socket, IpAddr), (SocketAddr, DropGuard)>,
}

impl Sockets {
    pub(crate) fn new(proxy: Arc<Proxy>, addresses: Vec<IpAddr>) -> Self {
        Self { proxy, addresses, open: BTreeMap::new() }
    }

    /// Opens and closes sockets as the table says. Returns whether all are open. They get the ports
    /// of the `former` report if these are free, because the Services still lead there.
    pub(crate) fn ensure(&mut self, former: &Report) -> bool {
        let wanted = self.proxy.table().sockets();
        self.open.retain(|(socket, _), _| wanted.contains(socket));
        for socket in &wanted {
            for &ip in &self.addresses {
                let key = (socket.clone(), ip);
                if self.open.contains_key(&key) {
                    continue;
                }
                let held = former.get(&socket.to_string()).into_iter().flatten().find(|held| held.ip() == ip);
                match held.and_then(|held| listen(*held).ok()).map_or_else(|| listen((ip, 0).into()), Ok) {
                    Ok((tcp, address)) => {
                        let close = self.proxy.stop.child_token();
                        tokio::spawn(listener::accept(tcp, socket.clone(), Arc::clone(&self.proxy), close.clone()));
                        self.open.insert(key, (address, close.drop_guard()));
                    }
                    Err(error) => tracing::warn!(%socket, %ip, %error, "failed to listen for a Gateway; retrying"),
                }
            }
        }
        self.open.len() == wanted.len() * self.addresses.len()
    }

    pub(crate) fn report(&self) -> Report {
        let mut report = Report::new();
        for ((socket, _), (address, _)) in &self.open {
            report.entry(socket.to_string()).or_default().push(*address);
        }
        report
    }
}

fn listen(address: SocketAddr) -> io::Result<(TcpListener, SocketAddr)> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    let address = socket.local_addr()?;
    Ok((socket.listen(BACKLOG)?, address))
}
