//! Session affinity: a client keeps its backend until a timeout, or until the backend is removed.

use skep_abi::{Affinity, AffinityKey, Ip, PROTO_UDP, Svc, SvcKey};

use crate::backend::{Previous, Selected, Selection, Tables, listed, pick_near, usable};

const NS_PER_S: u64 = 1_000_000_000;

/// Whether selection is deterministic for this client, so that a connection without an entry gets
/// the same backend again: there is only one backend, or Maglev or session affinity decides.
#[inline(always)]
pub fn is_certain<T: Tables>(tables: &T, frontend: &Svc, client: &Ip) -> bool {
    let key = AffinityKey {
        client: *client,
        service: frontend.service,
    };
    usable(frontend) <= 1
        || (frontend.slots != 0 && tables.flow_hash().is_some())
        || (frontend.affinity_timeout_s != 0 && tables.affinity(&key).is_some())
}

/// Chooses a backend of the service in `picked`: the flow's previous one, or else by the client's
/// affinity, or else by the service's algorithm.
#[inline(always)]
pub fn pick<T: Tables>(
    tables: &T,
    key: &SvcKey,
    picked: &mut Selected,
    client: &Ip,
    mut last: Previous,
) -> Selection {
    if last.known && last.is_of_other_socket {
        let row = tables.find_previous(&picked.frontend, &last);
        last.known = row.is_some_and(|row| is_usable(&picked.frontend, row));
    }
    // A UDP flow may be a connection, as with QUIC, and stays with a terminating backend. With
    // other protocols, only the first packet of a connection gets here.
    let count = if last.known && key.proto == PROTO_UDP {
        listed(&picked.frontend)
    } else {
        usable(&picked.frontend)
    };
    let timeout_s = picked.frontend.affinity_timeout_s;
    if timeout_s == 0 {
        return pick_near(tables, key, picked, &last, count);
    }
    let current = AffinityKey {
        client: *client,
        service: picked.frontend.service,
    };
    let now_ns = tables.now_ns();
    if !last.known
        && let Some(had) = tables.affinity(&current)
    {
        let known = now_ns.saturating_sub(had.used_ns) <= u64::from(timeout_s) * NS_PER_S;
        last = Previous {
            known,
            addr: had.addr,
            port: had.port,
            row: had.row,
            ..last
        };
    }
    let drawn = pick_near(tables, key, picked, &last, count);
    // A draining flow must not replace the backend of the client's new flows.
    if drawn == Selection::Backend && is_usable(&picked.frontend, picked.row) {
        let Selected { backend, row, .. } = picked;
        let last = Affinity {
            used_ns: now_ns,
            addr: backend.addr,
            port: backend.port,
            pad: [0; 2],
            row: *row,
        };
        tables.keep_affinity(&current, &last);
    }
    drawn
}

/// Whether the backend in a row takes new flows.
#[inline(always)]
fn is_usable(frontend: &Svc, row: u32) -> bool {
    row.wrapping_sub(frontend.base) < usable(frontend)
}
