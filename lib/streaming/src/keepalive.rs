//! Socket options for connections that carry streams.

use std::os::fd::AsFd;

use nix::sys::socket::{setsockopt, sockopt};

/// The idle time before the first keepalive probe, and the interval between probes.
const IDLE_S: u32 = 15;
const QUESTIONS_MAX: u32 = 9;

/// Sends small writes immediately, such as key strokes, and turns on TCP keepalive. A stream may be
/// silent for days, so a lost peer would otherwise go unnoticed.
pub fn prepare(socket: &impl AsFd) {
    let _nodelay = setsockopt(socket, sockopt::TcpNoDelay, &true);
    // If this fails, the connection ends at the next write.
    let _asked = setsockopt(socket, sockopt::KeepAlive, &true)
        .and_then(|()| setsockopt(socket, sockopt::TcpKeepIdle, &IDLE_S))
        .and_then(|()| setsockopt(socket, sockopt::TcpKeepInterval, &IDLE_S))
        .and_then(|()| setsockopt(socket, sockopt::TcpKeepCount, &QUESTIONS_MAX));
}
