//! Services that scale to zero (ADR 353).

use skep_abi::{PROTO_TCP, SvcFlags};

use super::{Caller, Decision, Query, Tables, is_sticky};
use crate::maglev::is_hashed;

/// Whether the daemon has kept a packet, and why it has sent it again.
#[repr(u32)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Waited {
    /// The packet comes from its client.
    No,
    /// It is the packet's turn.
    Released,
    /// The packet must not wait again. It is refused unless there is a backend.
    Expired,
}

/// Whether a new flow to the query's frontend, which scales to zero, cannot have a backend yet.
#[inline(always)]
pub fn waits<T: Tables>(tables: &T, query: &Query, waited: Waited) -> bool {
    // A client would get ahead of its turn by repeating its SYN.
    let may_be_held = waited == Waited::No && query.key.proto == PROTO_TCP;
    query.frontend.makes_wait() || (may_be_held && tables.is_held(query.frontend.service))
}

/// Decides whether a new flow goes on to a backend.
#[inline(always)]
pub(super) fn admit<T: Tables>(tables: &T, caller: &mut impl Caller) -> Decision {
    if !caller.query().1.frontend.flags.contains(SvcFlags::SLEEPS) {
        return Decision::Serve;
    }
    let waited = caller.waited();
    let (_, query) = caller.query();
    if waits(tables, query, waited) {
        return if waited == Waited::Expired {
            Decision::NoBackend
        } else {
            Decision::Wait
        };
    }

    // Connections that wait are translated per packet, and packets identify a client differently
    // than sockets do. If the client selects the backend, all its connections must take that path.
    let is_by_client = is_sticky(&query.frontend) || is_hashed(&query.frontend, true);
    if query.client.is_socket() && query.key.proto == PROTO_TCP && is_by_client {
        return Decision::PerPacket;
    }
    Decision::Serve
}
