//! Decides whether a process takes a packet that has reached a network stack.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use skep_abi::{PROTO_TCP, PROTO_UDP};

use super::{Outcome, Step, Verdict, forwarded, step};
use crate::kernel::listener::{Listener, visit_listeners};

/// The listening sockets that `skep net explain` reports for a refused connection. Those with its
/// port come first, and further ones are left out.
#[doc(alias = "limit")]
const REPORTED_LISTENERS_MAX: usize = 8;

/// What a network namespace has at the destination of a packet.
pub(super) enum Port {
    Open,
    /// With the listeners that the client may have meant.
    Closed(Vec<Listener>),
    Unknown,
}

impl Port {
    /// Reads the sockets of the calling thread's network namespace.
    pub(super) fn observe(to: SocketAddr, proto: u8) -> Self {
        let mut is_open = false;
        let mut nearest = BTreeSet::new();
        for listed in [PROTO_TCP, PROTO_UDP] {
            let result = visit_listeners(listed, |listener| {
                is_open |= listener.accepts(to, proto);
                let distance = (listener.address.port() != to.port(), listed != proto);
                nearest.insert((distance, listener));
                if nearest.len() > REPORTED_LISTENERS_MAX {
                    nearest.pop_last();
                }
            });
            // A kernel may lack sock_diag for one protocol.
            if result.is_err() && listed == proto {
                return Self::Unknown;
            }
        }

        if is_open {
            return Self::Open;
        }
        Self::Closed(nearest.into_iter().map(|(_, listener)| listener).collect())
    }

    /// Leaves out the listeners at other ports.
    pub(super) fn only(mut self, port: u16) -> Self {
        if let Self::Closed(listeners) = &mut self {
            listeners.retain(|listener| listener.address.port() == port);
        }
        self
    }
}

/// The packet reaches the network stack of its destination.
pub(super) fn arrive(
    receiver: &str,
    source: SocketAddr,
    target: SocketAddr,
    proto: u8,
    found: Port,
    steps: &mut Vec<Step>,
) -> Outcome {
    let mut outcome = forwarded(source, target, receiver);
    let port = match proto {
        PROTO_TCP => format!("port {}/TCP", target.port()),
        PROTO_UDP => format!("port {}/UDP", target.port()),
        _ => {
            steps.push(step(receiver, "answers the echo request", Vec::new()));
            return outcome;
        }
    };

    let decision = match found {
        Port::Open => format!("a process listens on {port}"),
        Port::Unknown => {
            format!("receives the packet; unknown whether a process listens on {port}")
        }
        Port::Closed(listeners) => {
            let has_port = |it: &Listener| it.address.port() == target.port() && it.proto == proto;
            let fact = if listeners.iter().any(has_port) {
                format!("{port} is open, but not at {}", target.ip())
            } else {
                format!("no process listens on {port}")
            };

            outcome.verdict = Verdict::Refused;
            "not_listening".clone_into(&mut outcome.reason);
            outcome.listeners = listeners;
            format!("{fact}, so the connection is refused")
        }
    };
    steps.push(step(receiver, &decision, Vec::new()));
    outcome
}
