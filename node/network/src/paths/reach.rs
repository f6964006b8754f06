//! The probes of `skep cluster link`, from a pod's network namespace or from the node's.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::thread::sleep;
use std::time::Duration;

use skep_observe::v1;

use super::echo::{Echo, known_mtu};

const SMALL_SIZE: u32 = 64;
/// The first round may wait for neighbors or a handshake, and the second for an ICMP error.
const ROUNDS: usize = 4;
const ROUND: Duration = Duration::from_millis(500);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Sends ICMP echo requests to the targets with the port 0, and connects to the others. Blocks.
pub(crate) fn probe(targets: &[SocketAddr]) -> io::Result<Vec<v1::Reach>> {
    let mut echo = Echo::default();
    let mut rows = Vec::from_iter(targets.iter().map(|target| (*target, connect(*target))));
    for _ in 0..ROUNDS {
        let is_open = |(to, row): &&mut (SocketAddr, v1::Reach)| to.port() == 0 && !row.fits;
        let mut open = Vec::from_iter(rows.iter_mut().filter(is_open));
        if open.is_empty() {
            break;
        }

        echo.begin_round();
        for (to, row) in &mut open {
            row.mtu = mtu(to.ip());
            echo.send(to.ip(), SMALL_SIZE)?;
            echo.send(to.ip(), row.mtu)?;
        }
        sleep(ROUND);

        let answers = echo.answers();
        for (to, row) in open {
            row.answers |= answers.contains_key(&(to.ip(), SMALL_SIZE));
            row.fits = answers.contains_key(&(to.ip(), row.mtu));
        }
    }
    Ok(rows.into_iter().map(|(_, row)| row).collect())
}

fn connect(to: SocketAddr) -> v1::Reach {
    let connects = || match TcpStream::connect_timeout(&to, CONNECT_TIMEOUT) {
        Ok(_) => true,
        // A Service without backends refuses.
        Err(error) => error.kind() == ErrorKind::ConnectionRefused,
    };
    v1::Reach {
        address: to.ip().to_string(),
        answers: to.port() != 0 && connects(),
        ..v1::Reach::default()
    }
}

/// Without a route, nothing is sent anyway.
fn mtu(to: IpAddr) -> u32 {
    known_mtu(to).unwrap_or(SMALL_SIZE)
}
