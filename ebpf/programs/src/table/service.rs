//! The Service tables, for the decision in `skep-logic`. Its steps become global functions here,
//! which socket, tc and XDP programs share.

use aya_ebpf::cty::c_void;
use aya_ebpf::helpers::bpf_loop;
use skep_abi::{
    Affinity, AffinityKey, Backend, BackendKey, Be16, Config, Ip, MaglevRow, RemoteFlags,
    SCOPE_EXTERNAL, Svc, SvcKey, Tuple, hold_row,
};
use skep_global::global;
use skep_logic::{
    BackendTables, Client, Decision, FrontendTables, Liveness, Query, Recalled, Tables, Trie,
    choose, copy, find, is_deterministic, is_same, keep, less_loaded, lookup, place,
    recall_affinity, select, store_affinity,
};

use crate::kernel::{coarse_ns, now_ns, random};
use crate::maps::{
    AFFINITY, BACKENDS, CONNECTIONS, HOLDS, LOCAL_SERVERS, MAGLEV, SVC, SealedMap as _, TrieMap,
    config,
};
use crate::table::address::{is_host_local, is_node, remote_flags};
use crate::table::affinity::admit_client;
use crate::table::backend::next_round_robin;
use crate::table::session::read_session;

/// The node's Service tables.
pub struct Services;

impl Tables for Services {
    #[inline(always)]
    fn is_held(&self, service: u32) -> bool {
        is_held(service)
    }

    #[inline(always)]
    fn lookup(&self, flow: &Tuple, query: &mut Query) -> Decision {
        lookup_frontend(flow, query)
    }

    #[inline(always)]
    fn choose(&self, flow: &Tuple, query: &mut Query) -> Decision {
        choose_backend(flow, query)
    }
}

impl<V: Copy + 'static, M: TrieMap<Value = V, Stored = V>> Trie<M> for Services {
    #[inline(always)]
    fn longest_prefix(&self, _: M, key: &M::Key) -> Option<V> {
        M::longest_prefix(key).copied()
    }
}

impl FrontendTables for Services {
    #[inline(always)]
    fn config(&self) -> Option<&Config> {
        config()
    }

    #[inline(always)]
    fn frontend(&self, key: &SvcKey, into: &mut Svc) -> bool {
        read_frontend(key, into)
    }

    #[inline(always)]
    fn has_frontend(&self, key: &SvcKey) -> bool {
        SVC.contains(*key)
    }

    #[inline(always)]
    fn is_node(&self, addr: &Ip) -> bool {
        is_node(addr)
    }

    #[inline(always)]
    fn is_host_local(&self, addr: &Ip) -> bool {
        is_host_local(addr)
    }

    #[inline(always)]
    fn remote_flags(&self, addr: &Ip) -> RemoteFlags {
        remote_flags(addr)
    }
}

impl BackendTables for Services {
    #[inline(always)]
    fn backend(&self, row: u32) -> Option<Backend> {
        BACKENDS.get(row).copied()
    }

    #[inline(always)]
    fn search(&self, base: u32, count: u32, query: &Query) -> Option<u32> {
        let mut search = RowSearch {
            query,
            base,
            found: 0,
        };
        // SAFETY: the callback matches the helper's signature, and the context lives on this stack
        // until the call returns.
        unsafe { bpf_loop(count, visit as *mut c_void, (&raw mut search).cast(), 0) };
        search.found.checked_sub(1)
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
    fn affinity(&self, key: AffinityKey, into: &mut Affinity) -> bool {
        AFFINITY.read(key, into)
    }

    #[inline(always)]
    fn set_affinity(&self, key: AffinityKey, last: Affinity) {
        let _ = AFFINITY.write(key, last, 0);
    }

    #[inline(always)]
    fn session(&self, client: &Ip, backend: &Ip) -> Liveness {
        read_session(client, backend)
    }

    #[inline(always)]
    fn now_ns(&self) -> u64 {
        now_ns()
    }

    #[inline(always)]
    fn random(&self) -> u32 {
        random()
    }

    #[inline(always)]
    fn is_deterministic(&self, flow: &Tuple, query: &Query) -> bool {
        is_backend_deterministic(flow, query)
    }

    #[inline(always)]
    fn recall_affinity(&self, flow: &Tuple, query: &mut Query, now_ns: u64) -> Recalled {
        read_affinity(flow, query, now_ns)
    }

    #[inline(always)]
    fn store_affinity(&self, flow: &Tuple, query: &Query, now_ns: u64) {
        admit_client(flow, query);
        write_affinity(flow, query, now_ns);
    }

    #[inline(always)]
    fn keep(&self, query: &mut Query, count: u32) -> bool {
        keep_backend(query, count)
    }

    #[inline(always)]
    fn select(&self, flow: &Tuple, query: &mut Query) -> Decision {
        select_backend(flow, query)
    }

    #[inline(always)]
    fn place(&self, flow: &Tuple, query: &Query) -> u32 {
        place_backend(flow, query)
    }

    #[inline(always)]
    fn less_loaded(&self, frontend: &Svc, first: u32) -> u32 {
        less_loaded_backend(frontend, first)
    }
}

/// Whether a tuple's destination is a frontend for other hosts. `scratch` saves stack.
#[global]
pub fn is_frontend(tuple: &Tuple, scratch: &mut Query) -> bool {
    let Query { key, frontend, .. } = scratch;
    copy(&mut key.addr, &tuple.dst);
    key.port = tuple.dst_port;
    key.proto = tuple.proto;
    key.scope = SCOPE_EXTERNAL;
    find(&Services, Client::External, key, frontend)
}

/// The Service that has a frontend at a destination, whether or not the client may use it. For
/// programs without a context.
#[inline(always)]
pub fn service_at(addr: &Ip, port: Be16, proto: u8, client: Client) -> Option<FoundService> {
    let found = u64::try_from(find_service(addr, port.to_ne(), proto.into(), client)).ok()?;
    Some(FoundService {
        id: found as u32,
        has_backend: found >> u32::BITS != 0,
    })
}

/// The result of [`service_at`].
#[derive(Clone, Copy)]
pub struct FoundService {
    pub id: u32,
    /// Whether it has a backend for the client.
    pub has_backend: bool,
}

/// Returns a packed [`FoundService`], or -1.
#[global]
fn find_service(addr: &Ip, port: u32, proto: u32, client: Client) -> i64 {
    let key = SvcKey {
        addr: *addr,
        port: Be16::from_ne(port),
        proto: proto as u8,
        scope: SCOPE_EXTERNAL,
    };
    // As one variable, the two need no padding on the stack.
    let (key, frontend) = &mut (key, Svc::default());
    if !find(&Services, client, key, frontend) {
        return -1;
    }
    let has_backend = frontend.active | frontend.terminating != 0;
    i64::from(has_backend) << u32::BITS | i64::from(frontend.service)
}

#[global]
fn read_frontend(key: &SvcKey, into: &mut Svc) -> bool {
    SVC.read(*key, into)
}

#[global]
fn lookup_frontend(flow: &Tuple, query: &mut Query) -> Decision {
    lookup(&Services, flow, query)
}

#[global]
fn choose_backend(flow: &Tuple, query: &mut Query) -> Decision {
    choose(&Services, flow, query)
}

#[global]
fn is_backend_deterministic(flow: &Tuple, query: &Query) -> bool {
    is_deterministic(&Services, flow, query)
}

#[global]
fn read_affinity(flow: &Tuple, query: &mut Query, now_ns: u64) -> Recalled {
    recall_affinity(&Services, flow, query, now_ns)
}

#[global]
fn write_affinity(flow: &Tuple, query: &Query, now_ns: u64) {
    store_affinity(&Services, flow, query, now_ns);
}

#[global]
fn keep_backend(query: &mut Query, count: u32) -> bool {
    keep(&Services, query, count)
}

#[global]
fn select_backend(flow: &Tuple, query: &mut Query) -> Decision {
    select(&Services, flow, query)
}

#[global]
fn place_backend(flow: &Tuple, query: &Query) -> u32 {
    place(&Services, flow, query)
}

#[global]
fn less_loaded_backend(frontend: &Svc, first: u32) -> u32 {
    less_loaded(&Services, frontend, first)
}

/// A search for a query's candidate in a list.
#[repr(C)]
struct RowSearch {
    query: *const Query,
    base: u32,
    /// The row, plus 1; 0 if it is not found.
    found: u32,
}

/// Compares one row; 1 ends the search.
unsafe extern "C" fn visit(offset: u64, search: *mut RowSearch) -> i64 {
    // SAFETY: the helper passes the context that `search` gave it, whose query is valid.
    let (search, query) = unsafe { (&mut *search, &*(*search).query) };
    let row = search.base.wrapping_add(offset as u32);
    match BACKENDS.get(row) {
        Some(backend) if is_same(backend, query) => {
            search.found = row.wrapping_add(1);
            1
        }
        _ => 0,
    }
}

/// Whether a server on the node is bound to a flow's cluster IP and port (ADR 395).
#[global]
pub fn has_local_server(flow: &Tuple) -> bool {
    LOCAL_SERVERS.get_ptr(&SvcKey::destination(flow)).is_some()
}

/// Whether a server on the node is bound to any port of a cluster IP.
#[global]
pub fn has_local_server_at(addr: &Ip) -> bool {
    LOCAL_SERVERS.get_ptr(&SvcKey::address(*addr)).is_some()
}

#[global]
fn is_held(service: u32) -> bool {
    let until_ns = HOLDS.get(hold_row(service));
    until_ns.is_some_and(|until_ns| *until_ns != 0 && coarse_ns() < *until_ns)
}
