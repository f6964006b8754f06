//! The connections that are being opened through kube-proxy (ADR 417).
//!
//! A socket knows how its connection fares, and netfilter knows its backend. They meet here, under
//! the tuple that the client sends. An entry is only a hint for reports, so it has no seal.

use aya_ebpf::btf_maps::LruHashMap;
use aya_ebpf::macros::btf_map;
use skep_abi::{Be16, Ip, Tuple};
use skep_global::global;
use skep_logic::copy;

/// The loader sets the size on a node that can observe.
#[btf_map]
static OBSERVED: LruHashMap<Tuple, Observation, 1> = LruHashMap::new();

/// What is known about a connection.
#[repr(C)]
#[derive(Clone, Copy, Default)]
pub struct Observation {
    /// The destination after NAT, as far as it is known.
    pub backend: Ip,
    pub backend_port: Be16,
    /// 1 if the client is a TCP socket of this node, whose own hook reports the connection.
    pub has_socket: u16,
    /// Recognizes a packet that is seen again, as at a bridge and then at its port. For TCP, it is
    /// the acknowledgment number of the answer, and otherwise the second of the last packet.
    pub stamp: u32,
}

/// The entry of a connection. Call it with a tuple on the stack or in a map.
#[inline(always)]
pub fn observation(tuple: &Tuple) -> Option<&'static mut Observation> {
    // SAFETY: the pointer is valid for the element. A concurrent write only falsifies a report.
    OBSERVED.get_ptr_mut(tuple).map(|it| unsafe { &mut *it })
}

/// Adds or replaces an entry, as yet without a backend.
#[global]
pub fn add_observation(tuple: &Tuple, has_socket: bool, stamp: u32) {
    let observation = Observation {
        backend: tuple.dst,
        backend_port: tuple.dst_port,
        has_socket: has_socket.into(),
        stamp,
    };
    let _ = OBSERVED.insert(&{ *tuple }, &observation, 0);
}

/// If a local socket is opening the connection, tells it the backend and returns `true`.
#[global]
pub fn tell_socket(tuple: &Tuple, reply: &Tuple) -> bool {
    let Some(entry) = observation(&{ *tuple }).filter(|it| it.has_socket != 0) else {
        return false;
    };
    copy(&mut entry.backend, &reply.src);
    entry.backend_port = reply.src_port;
    true
}

/// Whether a local socket is opening the connection.
#[global]
pub fn has_socket(tuple: &Tuple) -> bool {
    observation(&{ *tuple }).is_some_and(|it| it.has_socket != 0)
}
