//! The client's traffic, and the counters that it moves.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use skep_bpf::Metric;
use skep_netns::{call_at, datagrams_at, there_and_back};
use skep_testkit::wait_until;

use crate::daemon::{Daemon, PATIENCE, PORT};
use crate::network::{Network, Subnet, read_number};

/// Datagrams in each measurement.
const DATAGRAMS: u64 = 20;

/// The hook that is expected to forward.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Hook {
    Xdp,
    Tc,
}

/// Checks that UDP and TCP of both families are balanced at a hook, in packets of `len` bytes.
pub(crate) fn check_balanced(
    network: &Network,
    daemon: &Daemon,
    (subnet, len): (Subnet, u16),
    hook: Hook,
) -> Result<()> {
    for address in subnet.frontend() {
        let what = || format!("{len} bytes to {address} at {hook:?}");
        await_reachable(network, address, len).with_context(what)?;
        let counters = || -> Result<_> {
            let balanced = daemon.counter(Metric::NodePortForward)?;
            Ok([balanced, daemon.counter(Metric::XdpForward)?])
        };

        let before = counters()?;
        echo(network, address, len, DATAGRAMS).with_context(what)?;
        let after = counters()?;
        let [balanced, by_xdp] = [0, 1].map(|at| after[at] - before[at]);
        ensure!(balanced >= DATAGRAMS, "{}: {balanced} balanced", what());

        let frontend = SocketAddr::new(address, PORT);
        let (_, _, mut stream) = call_at(&network.peer, frontend).with_context(what)?;
        there_and_back(&mut stream, usize::from(len) * DATAGRAMS as usize);
        let segments = counters()?[1] - after[1];

        println!(
            "  {}: XDP sent {by_xdp} datagrams, {segments} segments",
            what()
        );
        // More than the packets of one direction.
        let is_expected = |count| match hook {
            Hook::Xdp => count > DATAGRAMS,
            Hook::Tc => count == 0,
        };
        ensure!(is_expected(by_xdp) && is_expected(segments), what());
    }
    Ok(())
}

/// Sends datagrams, and waits until one of the node's devices has counted them.
pub(crate) fn send_through(network: &Network, socket: &UdpSocket, device: &str) -> Result<()> {
    let received = || read_number(device, "statistics/rx_packets");
    let before = received()?;

    for _ in 0..DATAGRAMS {
        network.peer.enter(|| socket.send(b"ping"))??;
    }
    wait_until("the datagrams", PATIENCE, || {
        Ok(received()? >= before + DATAGRAMS)
    })
}

/// Sends datagrams in IP packets of `len` bytes, each after the echo of the last.
pub(crate) fn echo(network: &Network, address: IpAddr, len: u16, times: u64) -> Result<()> {
    let socket = connect(network, address);
    (0..times).try_for_each(|_| echo_once(&socket, len))
}

/// Whether a packet of `len` bytes comes back within a second.
pub(crate) fn is_echoed(network: &Network, address: IpAddr, len: u16) -> Result<bool> {
    let socket = connect(network, address);
    socket.set_read_timeout(Some(Duration::from_secs(1)))?;
    Ok(echo_once(&socket, len).is_ok())
}

pub(crate) fn connect(network: &Network, address: IpAddr) -> UdpSocket {
    datagrams_at(&network.peer, 0, SocketAddr::new(address, PORT))
}

pub(crate) fn echo_once(socket: &UdpSocket, len: u16) -> Result<()> {
    let headers_len = if socket.peer_addr()?.is_ipv4() {
        28
    } else {
        48
    };
    let sent: Vec<u8> = (headers_len..len).map(|at| (at % 251) as u8).collect();
    socket.send(&sent)?;

    let mut received = vec![0; len.into()];
    let received_len = socket.recv(&mut received)?;
    ensure!(received[..received_len] == sent, "the echo differs");
    Ok(())
}

/// Waits until the daemon has the interface's addresses, and all neighbors are resolved.
fn await_reachable(network: &Network, address: IpAddr, len: u16) -> Result<()> {
    wait_until("an echo", PATIENCE, || is_echoed(network, address, len))
}
