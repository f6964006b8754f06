//! Bulk data over a connection, and a switch that loses or reorders it.
//!
//! Retransmissions need timers, so these steps wait for their result, unlike all others.

use std::io::{ErrorKind, Read as _};
use std::time::{Duration, Instant};

use skep_testkit::{Netns, wait_until};
use socket2::Socket;

use super::probe::{SILENCE, errno};

/// Several times the largest window without scaling.
const LEN: usize = 1 << 20;
/// A transfer that takes longer has stalled.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Packets that the switch sends into `slow` wait there, and then enter the bridge again.
const DETOUR: [&str; 5] = [
    "ip link add slow mtu 9000 type veth peer name detour mtu 9000",
    "ip link set slow up",
    "ip link set detour master br0 up",
    "ip link set detour type bridge_slave learning off flood off mcast_flood off",
    "tc qdisc add dev slow root tbf rate 200mbit burst 10k limit 8m",
];

/// A fault of the switch, which ends on drop. It spares small packets.
pub(super) struct Fault<'a>(&'a Netns);

impl<'a> Fault<'a> {
    /// Starts the fault of a step's option, if it has one.
    pub(super) fn start(switch: &'a Netns, option: &str) -> Option<Self> {
        let rule = match option {
            "lossy" => "numgen inc mod 11 == 3 drop",
            "reordered" => "numgen inc mod 2 == 0 fwd to slow",
            _ => return None,
        };
        let table = format!(
            "nft table netdev fault {{ chain ports {{ \
             type filter hook ingress devices = {{ out, node1, node2 }} priority 0; \
             meta length > 1000 {rule}; }}; }}"
        );
        run(switch, &table);
        Some(Self(switch))
    }
}

impl Drop for Fault<'_> {
    fn drop(&mut self) {
        run(self.0, "nft delete table netdev fault");
        let is_empty = || Ok(run(self.0, "tc -s qdisc show dev slow").contains("backlog 0b"));
        wait_until("the delayed packets", TIMEOUT, is_empty).unwrap();
    }
}

/// Prepares a switch for [`Fault`].
pub(super) fn add_detour(switch: &Netns) {
    for command in DETOUR {
        run(switch, command);
    }
}

/// Sends data, and checks what arrives. A slow reader lets its window close again and again.
pub(super) fn transfer(writer: &Socket, mut reader: &Socket, is_slow: bool) -> Result<(), String> {
    let data = pattern(if is_slow { 8 * LEN } else { LEN });
    let mut received = vec![0; data.len()];
    let mut sent = 0;
    let mut read = 0;
    let began = Instant::now();
    while read < data.len() {
        if began.elapsed() > TIMEOUT {
            return Err(SILENCE.to_owned());
        }

        let written = progress(writer.send(&data[sent..]))?;
        sent += written.unwrap_or(0);
        let is_writing = written.is_some() && sent < data.len();
        if is_slow && is_writing {
            continue;
        }
        match progress(reader.read(&mut received[read..]))? {
            Some(0) => return Err("EOF".to_owned()),
            Some(len) => read += len,
            None => std::thread::sleep(Duration::from_millis(1)),
        }
    }
    if received == data {
        Ok(())
    } else {
        Err("wrong data".to_owned())
    }
}

/// Sends as much as a socket takes, which nobody reads.
pub(super) fn fill(writer: &Socket) -> Result<(), String> {
    progress(writer.send(&pattern(4 * LEN))).map(drop)
}

/// Waits until the other end's RST has closed a socket.
pub(super) fn await_reset(socket: &Socket) -> String {
    let mut error = None;
    let has_failed = || {
        error = socket.take_error()?;
        Ok(error.is_some() || socket.peer_addr().is_err())
    };
    match (wait_until("a RST", TIMEOUT, has_failed), error) {
        (Err(_), _) => SILENCE.to_owned(),
        (Ok(_), None) => "closed".to_owned(),
        (Ok(_), Some(error)) => errno(&error),
    }
}

fn pattern(len: usize) -> Vec<u8> {
    // The period is no divisor of any segment's length.
    let period: Vec<u8> = (0..251).collect();
    period.repeat(len / period.len())
}

/// The bytes of a call on a nonblocking socket; `None` if it would block.
fn progress(result: std::io::Result<usize>) -> Result<Option<usize>, String> {
    match result {
        Ok(len) => Ok(Some(len)),
        Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(None),
        Err(error) => Err(errno(&error)),
    }
}

fn run(netns: &Netns, command: &str) -> String {
    let mut words = command.split(' ');
    let mut process = netns.command(words.next().unwrap()).unwrap();
    let output = process.args(words).output().unwrap();
    assert!(output.status.success(), "{command}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}
