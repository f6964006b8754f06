//! Checks the addresses that flags name, and binds those of the API server.

use std::net::{IpAddr, SocketAddr};

use anyhow::{Context as _, Result, bail};
use ipnet::IpNet;
use tokio::net::TcpSocket;

/// Validates an address that is published in API objects. Rejects addresses whose meaning differs
/// between hosts, such as loopback.
pub(crate) fn is_reached_from_pods(flag: &str, ip: IpAddr) -> Result<()> {
    let link_local = match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    let what = if ip.is_loopback() {
        "a loopback address"
    } else if ip.is_unspecified() {
        "not a single address"
    } else if link_local {
        "a link-local address"
    } else if ip.is_multicast() {
        "a multicast address"
    } else {
        return Ok(());
    };
    bail!("{flag} {ip} is {what}, which pods cannot reach")
}

/// Checks that there is at most one range of each address family.
pub(super) fn one_of_each<'a>(flag: &str, ranges: &'a [IpNet]) -> Result<&'a [IpNet]> {
    let families = |v4| {
        ranges
            .iter()
            .filter(|range| range.network().is_ipv4() == v4)
            .count()
    };
    if families(true) > 1 || families(false) > 1 {
        bail!("{flag}: at most one range of each address family is allowed");
    }
    Ok(ranges)
}

/// Binds a socket of the API server, which listens on it once it is ready.
pub(crate) fn bind(address: SocketAddr) -> Result<TcpSocket> {
    let socket = if address.is_ipv4() {
        TcpSocket::new_v4()
    } else {
        TcpSocket::new_v6()
    };
    let bind = |socket: TcpSocket| {
        socket
            .set_reuseaddr(true)
            .and_then(|()| socket.bind(address))
            .map(|()| socket)
    };
    socket
        .and_then(bind)
        .with_context(|| cannot_listen(address))
}

/// Two sockets that do not listen yet can be bound to one address. The server would only fail once
/// it has joined its cluster.
pub(crate) fn ensure_distinct(listen: SocketAddr, advertise: SocketAddr) -> Result<()> {
    if listen == advertise || (listen.ip().is_unspecified() && listen.port() == advertise.port()) {
        bail!(
            "--listen {listen} includes {advertise}, where the server listens for nodes and remote users: remove --listen"
        );
    }
    Ok(())
}

pub(super) fn cannot_listen(address: SocketAddr) -> String {
    format!(
        "listen on {address}: choose another address with --listen, or stop the process that uses it (ss -ltnp)"
    )
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn the_two_addresses_of_the_api_must_not_overlap() {
        let is_ok = |listen: &str| {
            listen
                .parse()
                .is_ok_and(|it| ensure_distinct(it, ([192, 0, 2, 1], 6443).into()).is_ok())
        };
        let all = [
            "127.0.0.1:6443",
            "0.0.0.0:6444",
            "192.0.2.1:6443",
            "0.0.0.0:6443",
            "[::]:6443",
        ];
        assert_eq!(all.map(is_ok), [true, true, false, false, false]);
    }
}
