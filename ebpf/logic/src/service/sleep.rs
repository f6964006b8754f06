//! Services that scale to zero (ADR 353).

use skep_abi::{PROTO_TCP, PROTO_UDP, SvcFlags};

use super::{Decision, Query, Tables, is_sticky};
use crate::maglev::is_hashed;

/// Decides whether a new flow goes on to a backend, and records the use of its Service.
#[inline(always)]
pub(super) fn admit<T: Tables>(tables: &T, query: &Query) -> Decision {
    let frontend = &query.frontend;
    if !frontend.flags.contains(SvcFlags::SLEEPS) {
        return Decision::Serve;
    }
    if frontend.makes_wait() {
        return Decision::Wait;
    }

    // Connections that wait are translated per packet, and packets identify a client differently
    // than sockets do. If the client selects the backend, all its connections must take that path.
    let is_by_client = is_sticky(frontend) || is_hashed(frontend, true);
    if query.client.is_socket() && query.key.proto == PROTO_TCP && is_by_client {
        return Decision::PerPacket;
    }

    // A SYN counts when it is answered, since a policy may drop it. Datagrams need no answer.
    if query.key.proto == PROTO_UDP {
        tables.note_use(frontend.service);
    }
    Decision::Serve
}
