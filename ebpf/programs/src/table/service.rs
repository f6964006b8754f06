//! The Service tables, for backend selection in `skep-logic`.

use aya_ebpf::btf_maps::lpm_trie::Key;
use aya_ebpf::cty::c_void;
use aya_ebpf::helpers::bpf_loop;
use skep_abi::{
    Affinity, AffinityKey, Backend, BackendKey, Be16, Ip, MaglevRow, PortPrefix, RangeTarget,
    RemoteFlags, SCOPE_EXTERNAL, Svc, SvcKey,
};
use skep_global::global;
use skep_logic::{
    Previous, Selected, Selection, Tables, find, find_previous, is_same, less_loaded, place, select,
};

use crate::kernel::{now_ns, random};
use crate::maps::{
    AFFINITY, BACKENDS, CONNECTIONS, MAGLEV, PORT_RANGES, SVC, SealedMap as _, config,
};
use crate::table::address::{is_node, is_of_stack, remote_flags};
use crate::table::backend::next_round_robin;

/// The tables as a client sees them.
#[derive(Clone, Copy)]
pub struct Services {
    /// Whether the client is inside the cluster.
    pub is_inside: bool,
    /// Whether it is a socket in the node's network namespace, whose loopback serves node ports.
    pub is_on_host: bool,
    /// [`Tables::flow_hash`]; negative for `None`.
    pub hash: i64,
}

impl Services {
    /// For a packet from another host.
    pub const OUTSIDE: Self = Self {
        is_inside: false,
        is_on_host: false,
        hash: -1,
    };
}

impl Tables for Services {
    #[inline(always)]
    fn service(&self, key: &SvcKey, into: &mut Svc) -> bool {
        read_frontend(key, into)
    }

    #[inline(always)]
    fn has_service(&self, key: &SvcKey) -> bool {
        SVC.contains(*key)
    }

    #[inline(always)]
    fn port_range(&self, key: &SvcKey) -> Option<RangeTarget> {
        let word = read_port_range(key);
        (word != 0).then_some(RangeTarget {
            service: (word >> 16) as u32,
            port: Be16::from_ne(word as u32),
            pad: [0; 2],
        })
    }

    #[inline(always)]
    fn is_of_any_node(&self, addr: &Ip) -> bool {
        is_of_stack(addr) || remote_flags(addr).contains(RemoteFlags::NODE)
    }

    #[inline(always)]
    fn backend(&self, row: u32) -> Option<Backend> {
        BACKENDS.get(row).copied()
    }

    #[inline(always)]
    fn find(&self, base: u32, count: u32, wanted: &Backend) -> Option<u32> {
        let mut search = Search {
            wanted: *wanted,
            base,
            found: 0,
        };
        // SAFETY: the callback matches the helper's signature, and the context lives on this stack
        // until the call returns.
        unsafe { bpf_loop(count, visit as *mut c_void, (&raw mut search).cast(), 0) };
        search.found.checked_sub(1)
    }

    #[inline(always)]
    fn is_node_address(&self, addr: &Ip) -> bool {
        if addr.is_loopback() {
            return self.is_on_host;
        }
        // A pod's own node translates all node ports, so that policies see both pods (ADR 333).
        is_node(addr)
            || (self.is_inside
                && !self.is_on_host
                && remote_flags(addr).contains(RemoteFlags::NODE))
    }

    #[inline(always)]
    fn node_ports(&self) -> (u16, u16) {
        config().map_or((u16::MAX, 0), |config| {
            (config.node_port_min, config.node_port_max)
        })
    }

    #[inline(always)]
    fn is_inside(&self) -> bool {
        self.is_inside
    }

    #[inline(always)]
    fn now_ns(&self) -> u64 {
        now_ns()
    }

    #[inline(always)]
    fn affinity(&self, key: &AffinityKey) -> Option<Affinity> {
        let mut last = Affinity::default();
        read_affinity(key, &mut last).then_some(last)
    }

    #[inline(always)]
    fn keep_affinity(&self, key: &AffinityKey, last: &Affinity) {
        write_affinity(key, last);
    }

    #[inline(always)]
    fn flow_hash(&self) -> Option<u32> {
        u32::try_from(self.hash).ok()
    }

    #[inline(always)]
    fn maglev(&self, row: u32) -> Option<MaglevRow> {
        MAGLEV.get(row).copied()
    }

    #[inline(always)]
    fn next_round_robin(&self, service: u32) -> u32 {
        next_round_robin(service)
    }

    #[inline(always)]
    fn connections(&self, backend: &BackendKey) -> u32 {
        // SAFETY: the word is read at once. That of a reused element only makes the choice worse.
        unsafe { CONNECTIONS.get(backend) }.map_or(0, |open| u32::try_from(*open).unwrap_or(0))
    }

    #[inline(always)]
    fn place(&self, frontend: &Svc) -> u32 {
        place_backend(frontend, self.hash)
    }

    #[inline(always)]
    fn less_loaded(&self, frontend: &Svc, first: u32) -> u32 {
        less_loaded_backend(frontend, first)
    }

    #[inline(always)]
    fn find_previous(&self, frontend: &Svc, last: &Previous) -> Option<u32> {
        u32::try_from(previous_row(frontend, last)).ok()
    }

    #[inline(always)]
    fn select(&self, key: &SvcKey, picked: &mut Selected) -> Selection {
        select_backend(key, picked, self.hash)
    }

    #[inline(always)]
    fn random(&self) -> u32 {
        random()
    }
}

/// Whether an address and a port, as from [`Be16::to_ne`], are a frontend for other hosts.
#[global]
pub fn is_frontend(addr: &Ip, port: u32, proto: u32) -> bool {
    let mut key = SvcKey {
        addr: *addr,
        port: Be16::from_ne(port),
        proto: proto as u8,
        scope: SCOPE_EXTERNAL,
    };
    find(&Services::OUTSIDE, &mut key, &mut Svc::default())
}

/// Whether `pod_egress` translates TCP to an address and a port, as from [`Be16::to_ne`].
#[global]
pub fn is_frontend_for_pods(addr: &Ip, port: u32) -> bool {
    let mut key = SvcKey {
        addr: *addr,
        port: Be16::from_ne(port),
        proto: skep_abi::PROTO_TCP,
        scope: SCOPE_EXTERNAL,
    };
    find(
        &Services {
            is_inside: true,
            ..Services::OUTSIDE
        },
        &mut key,
        &mut Svc::default(),
    )
}

#[global]
fn read_frontend(key: &SvcKey, into: &mut Svc) -> bool {
    SVC.read(*key, into)
}

/// The service above the port, in one word, which takes none of the caller's stack; 0 is none.
#[global]
fn read_port_range(key: &SvcKey) -> i64 {
    let target = PORT_RANGES.get(&Key::new(PortPrefix::BITS, PortPrefix::of(key).key));
    target.map_or(0, |target| {
        i64::from(target.service) << 16 | i64::from(target.port.to_ne())
    })
}

#[global]
fn read_affinity(key: &AffinityKey, into: &mut Affinity) -> bool {
    AFFINITY.read(*key, into)
}

#[global]
fn write_affinity(key: &AffinityKey, last: &Affinity) {
    let _ = AFFINITY.write(*key, *last, 0);
}

#[global]
fn previous_row(frontend: &Svc, last: &Previous) -> i64 {
    find_previous(&Services::OUTSIDE, frontend, last).map_or(-1, i64::from)
}

#[global]
fn select_backend(key: &SvcKey, picked: &mut Selected, hash: i64) -> Selection {
    select(
        &Services {
            hash,
            ..Services::OUTSIDE
        },
        key,
        picked,
    )
}

#[global]
fn place_backend(frontend: &Svc, hash: i64) -> u32 {
    place(
        &Services {
            hash,
            ..Services::OUTSIDE
        },
        frontend,
    )
}

#[global]
fn less_loaded_backend(frontend: &Svc, first: u32) -> u32 {
    less_loaded(&Services::OUTSIDE, frontend, first)
}

/// A search for a backend in a list.
#[repr(C)]
struct Search {
    wanted: Backend,
    base: u32,
    /// The row, plus 1; 0 if it is not found.
    found: u32,
}

/// Compares one row; 1 ends the search.
unsafe extern "C" fn visit(offset: u64, search: *mut Search) -> i64 {
    // SAFETY: the helper passes the context that `find` gave it.
    let search = unsafe { &mut *search };
    let row = search.base.wrapping_add(offset as u32);
    match BACKENDS.get(row) {
        Some(backend) if is_same(backend, &search.wanted) => {
            search.found = row.wrapping_add(1);
            1
        }
        _ => 0,
    }
}
