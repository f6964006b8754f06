//! The open connections of each client to each backend (ADR 376).

use aya_ebpf::bindings::BPF_NOEXIST;
use skep_abi::{CtEntry, CtRef, Ip, LruMap, Session, SessionKey, Tuple};
use skep_global::global;
use skep_logic::{Liveness, copy, join_session, liveness, session_liveness};

use crate::kernel::{atomic_add, now};
use crate::maps::{CONNTRACK, SESSIONS, config};
use crate::table::lru::{Owned, new_claim, rank, take_slot};

struct Sessions;

impl Owned for Sessions {
    const MAP: LruMap = LruMap::Sessions;
    type Key = SessionKey;

    #[inline(always)]
    fn last_use(key: &SessionKey, added: u32) -> Option<u32> {
        match read_session(&key.client, &key.backend) {
            Liveness::Ended => None,
            // A session that no backend has accepted is evicted before the others.
            Liveness::Opening => Some(added),
            Liveness::Recent | Liveness::Open => Some(now()),
        }
    }

    #[inline(always)]
    fn remove(key: &SessionKey) {
        let _ = SESSIONS.remove(key);
    }

    #[inline(always)]
    fn rank(row: u32) -> u64 {
        rank_session(row)
    }
}

/// How long a session waits for its first connection to be accepted, in seconds.
const OPENING_S: u32 = 10;

/// The liveness of a client's session with a backend.
#[global]
pub fn read_session(client: &Ip, backend: &Ip) -> Liveness {
    find(client, backend).map_or(Liveness::Ended, |session| {
        session_liveness(session, |it| liveness_of(it, client))
    })
}

/// The interface that leads to an external client of a backend, or else 0.
#[global]
pub fn find_client_interface(client: &Ip, backend: &Ip) -> u32 {
    find(client, backend).map_or(0, |session| session.ifindex)
}

/// Copies the tuple of the client's packets in one of a session's connections. Returns `false` if
/// that connection has ended, or was never accepted.
#[global]
pub fn find_call(client: &Ip, backend: &Ip, index: u32, call: &mut Tuple) -> bool {
    let session = find(client, backend);
    let Some(&connection) = session.and_then(|it| it.connections.get(index as usize)) else {
        return false;
    };
    if liveness_of(connection, client) < Liveness::Recent {
        return false;
    }
    let row = CONNTRACK.get(connection.row);
    row.map(|row| call.set(&row.original)).is_some()
}

/// Adds a tracked connection to its session. `original` is the tuple of the client's packets, and
/// `namespace` that of the Service.
#[inline(always)]
pub fn add_to_session(original: &Tuple, entry: &CtEntry, namespace: u32) {
    ensure_session(&original.src, &entry.to.dst, namespace);
    join(original, entry);
}

/// Counts a socket in its session, or no longer.
#[inline(always)]
pub fn count_socket(client: &Ip, backend: &Ip, change: i32) {
    if change > 0 {
        // The words are the cookie of the socket's network namespace.
        ensure_session(client, backend, client.words()[2] ^ client.words()[3]);
    }
    // The session that counted the socket may have been evicted.
    if let Some(session) = find(client, backend).filter(|it| change > 0 || it.sockets > 0) {
        // SAFETY: the pointer is valid for the element.
        unsafe { atomic_add(&raw mut session.sockets, change) };
    }
}

/// Adds a session unless it exists, and charges it to an owner.
#[inline(always)]
fn ensure_session(client: &Ip, backend: &Ip, owner: u32) {
    if !has_session(client, backend) {
        admit_session(client, backend, owner);
        insert_session(client, backend);
    }
}

#[global]
fn has_session(client: &Ip, backend: &Ip) -> bool {
    find(client, backend).is_some()
}

#[global]
fn admit_session(client: &Ip, backend: &Ip, owner: u32) {
    let claim = new_claim(LruMap::Sessions, owner, OPENING_S);
    take_slot::<Sessions>(claim, |key| {
        copy(&mut key.client, client);
        copy(&mut key.backend, backend);
    });
}

#[global]
fn rank_session(row: u32) -> u64 {
    rank::<Sessions>(row)
}

#[global]
fn insert_session(client: &Ip, backend: &Ip) {
    let _ = SESSIONS.insert(key(client, backend), Session::default(), BPF_NOEXIST.into());
}

#[global]
fn join(original: &Tuple, entry: &CtEntry) {
    let Some(session) = find(&original.src, &entry.to.dst) else {
        return;
    };
    session.ifindex = entry.ifindex;

    let new = CtRef {
        row: entry.row,
        serial: entry.serial,
        is_set: 1,
    };
    join_session(session, new, |it| liveness_of(it, &original.src));
}

/// If two CPUs change a session at once, it may miss one of their connections.
#[inline(always)]
fn find<'a>(client: &Ip, backend: &Ip) -> Option<&'a mut Session> {
    let session = SESSIONS.get_ptr_mut(key(client, backend))?;
    // SAFETY: an element's memory stays valid, and any bytes are a session.
    Some(unsafe { &mut *session })
}

#[inline(always)]
const fn key(client: &Ip, backend: &Ip) -> SessionKey {
    SessionKey {
        client: *client,
        backend: *backend,
    }
}

#[inline(always)]
fn liveness_of(connection: CtRef, client: &Ip) -> Liveness {
    if connection.is_set == 0 {
        return Liveness::Ended;
    }
    read_liveness(connection.row, connection.serial.into(), client)
}

#[global]
fn read_liveness(row: u32, serial: u32, client: &Ip) -> Liveness {
    let connection = CtRef {
        row,
        serial: serial as u16,
        is_set: 1,
    };
    match (CONNTRACK.get(row), config()) {
        (Some(row), Some(config)) => liveness(connection, row, client, &config.ct_timeouts, now()),
        _ => Liveness::Ended,
    }
}
