//! What a socket remembers of its translations: the latest one in its own storage, and earlier ones
//! of a UDP socket in `UDP_ORIGIN`.

use aya_ebpf::bindings::bpf_sock_addr;
use aya_ebpf::helpers::{bpf_get_netns_cookie, bpf_get_socket_cookie};
use aya_ebpf::programs::SockAddrContext;
use skep_abi::{
    Be16, Ip, LruMap, Origin, PROTO_UDP, SockFlags, SockOrigin, SockTransport, TcpConnect, Tuple,
    UdpOriginKey,
};
use skep_global::global;
use skep_logic::{Call, History, copy};

use crate::hook::sock_ops::now_us;
use crate::kernel::now;
use crate::maps::{SOCK_ORIGIN, SealedMap as _, UDP_ORIGIN};
use crate::table::lru::{Owned, new_claim, rank, take_slot};

/// `TCP_ESTABLISHED`, which is also the state of a connected UDP socket.
const CONNECTED: u32 = 1;
/// How long an idle translation is kept from other owners, in seconds. Nothing tells when its
/// socket closes.
const ORIGIN_IDLE_S: u32 = 3_600;
/// A unit of [`Origin::used`] has `1 << USED_BITS` ticks.
const USED_BITS: u32 = 8;

struct Origins;

impl Owned for Origins {
    const MAP: LruMap = LruMap::UdpOrigin;
    const IS_TRANSIENT: bool = true;
    type Key = UdpOriginKey;

    #[inline(always)]
    fn last_use(key: &UdpOriginKey, added: u32) -> Option<u32> {
        let element = UDP_ORIGIN.get_ptr(key)?;
        // SAFETY: the field is read at once. That of a reused element only makes the choice worse.
        let used = unsafe { (*element).value.used };
        let now = now() >> USED_BITS;
        let idle = u32::from((now as u16).wrapping_sub(used));
        Some(added.max(now.saturating_sub(idle) << USED_BITS))
    }

    #[inline(always)]
    fn remove(key: &UdpOriginKey) {
        let _ = UDP_ORIGIN.remove(key);
    }

    #[inline(always)]
    fn rank(row: u32) -> u64 {
        rank_origin(row)
    }
}

/// The socket's latest translation, if it has one.
#[inline(always)]
pub(super) fn stored<'a>(ctx: *mut bpf_sock_addr) -> Option<&'a mut SockOrigin> {
    // SAFETY: the context's socket is valid, and the kernel frees its storage only after this
    // program has ended.
    unsafe { SOCK_ORIGIN.get_ptr_mut(&SockAddrContext::new(ctx)).as_mut() }
}

/// Stores the latest translation. If the kernel has no storage for it, the application sees the
/// backend's address.
#[global]
pub(super) fn store_origin(ctx: *mut bpf_sock_addr, call: &Call, flags: SockFlags) {
    let Call { flow, query } = call;
    let transport = if flow.proto == PROTO_UDP {
        SockTransport::of_row(query.backend.row)
    } else {
        SockTransport::of_connect(TcpConnect::new(now_us(), flags))
    };
    let mut next = SockOrigin {
        addr: flow.dst,
        backend: query.backend.addr,
        port: flow.dst_port,
        backend_port: query.backend.port,
        service: query.frontend.service,
        transport,
    };

    // SAFETY: as for `stored`; the helper copies the initial value before it returns.
    let slot = unsafe {
        SOCK_ORIGIN
            .get_or_insert_ptr_mut(&SockAddrContext::new(ctx), Some(&mut next))
            .as_mut()
    };
    // A socket that connects again already has storage.
    if let Some(slot) = slot {
        copy(slot, &next);
    }
}

/// Stores the translation of a UDP socket, and keeps its previous one for late replies. Returns
/// whether anything has changed.
#[inline(always)]
pub(super) fn remember(ctx: *mut bpf_sock_addr, call: &Call) -> bool {
    let Call { flow, query } = call;
    if let Some(origin) = stored(ctx) {
        let is_same = origin.service == query.frontend.service
            && origin.port == flow.dst_port
            && origin.backend_port == query.backend.port
            && origin.addr == flow.dst
            && origin.backend == query.backend.addr;
        if is_same && origin.transport.row() == query.backend.row {
            return false;
        }
        if !is_same {
            set_aside(ctx, origin, false);
            set_aside(ctx, origin, true);
        }
    }
    store_origin(ctx, call, SockFlags::empty());
    true
}

/// Removes stale translations of a socket whose peer is not a service.
#[inline(always)]
pub(super) fn forget(ctx: *mut bpf_sock_addr, flow: &Tuple) {
    // SAFETY: the context's socket is valid.
    let _ = unsafe { SOCK_ORIGIN.delete((*ctx).__bindgen_anon_1.sk) };
    if flow.proto == PROTO_UDP {
        forget_backend(ctx, flow);
    }
}

/// A socket that sends to a backend's own address must see that address in the replies.
#[inline(always)]
pub(super) fn note_direct(ctx: *mut bpf_sock_addr, flow: &Tuple) {
    let Some(origin) = stored(ctx) else { return };
    // The kernel also calls the hook for `send` on an IPv6 socket that is connected by IPv4.
    // SAFETY: the context and its socket are valid for the whole program.
    if unsafe { (*(*ctx).__bindgen_anon_1.sk).state } == CONNECTED {
        return;
    }

    if origin.backend == flow.dst && origin.backend_port == flow.dst_port {
        // The socket keeps this backend for later calls to the Service.
        set_aside(ctx, origin, true);
        origin.port = Be16::new(0);
        origin.backend_port = Be16::new(0);
    }
    forget_backend(ctx, flow);
}

/// Tells the query the backend that a UDP socket has last used for its destination.
#[global]
pub(super) fn find_last_backend(ctx: *mut bpf_sock_addr, call: &mut Call) {
    let Some(origin) = stored(ctx) else { return };
    let Call { flow, query } = call;
    let previous = &mut query.previous;
    if origin.addr == flow.dst && origin.port == flow.dst_port {
        copy(&mut previous.addr, &origin.backend);
        previous.port = origin.backend_port;
        previous.row = origin.transport.row();
    } else {
        let mut earlier = Origin::default();
        if !UDP_ORIGIN.read(udp_key(ctx, &flow.dst, flow.dst_port, true), &mut earlier) {
            return;
        }
        copy(&mut previous.addr, &earlier.addr);
        previous.port = earlier.port;
        previous.row = earlier.row;
    }

    if previous.port.get() != 0 {
        query.history = History::Known;
    }
}

#[inline(always)]
pub(super) fn udp_key(
    ctx: *mut bpf_sock_addr,
    addr: &Ip,
    port: Be16,
    is_frontend: bool,
) -> UdpOriginKey {
    // SAFETY: the helper reads the context that it is given.
    let cookie = unsafe { bpf_get_socket_cookie(ctx.cast()) };
    UdpOriginKey {
        cookie,
        addr: *addr,
        port,
        is_frontend: is_frontend.into(),
        pad: 0,
    }
}

#[global]
fn forget_backend(ctx: *mut bpf_sock_addr, flow: &Tuple) {
    let _ = UDP_ORIGIN.remove(udp_key(ctx, &flow.dst, flow.dst_port, false));
}

/// Stores one direction of an earlier translation.
#[global]
fn set_aside(ctx: *mut bpf_sock_addr, origin: &SockOrigin, is_frontend: bool) {
    if origin.backend_port.get() == 0 {
        return;
    }
    let frontend = (&origin.addr, origin.port);
    let backend = (&origin.backend, origin.backend_port);
    let (from, to) = if is_frontend {
        (frontend, backend)
    } else {
        (backend, frontend)
    };

    let key = udp_key(ctx, from.0, from.1, is_frontend);
    let other = Origin {
        addr: *to.0,
        port: to.1,
        used: (now() >> USED_BITS) as u16,
        row: origin.transport.row(),
    };
    // Only changes are written, because a socket may alternate between Services with each call.
    if !has_origin(&key, &other) {
        if !has_key(&key) {
            admit_origin(ctx, &key);
        }
        write_origin(&key, &other);
    }
}

#[global]
fn has_key(key: &UdpOriginKey) -> bool {
    UDP_ORIGIN.get_ptr(*key).is_some()
}

/// Charges a new entry to the socket's network namespace, which is that of a pod or of the host.
#[global]
fn admit_origin(ctx: *mut bpf_sock_addr, key: &UdpOriginKey) {
    // SAFETY: the helper reads the context that it is given.
    let netns = unsafe { bpf_get_netns_cookie(ctx.cast()) };
    let claim = new_claim(LruMap::UdpOrigin, netns as u32, ORIGIN_IDLE_S);
    take_slot::<Origins>(claim, |own| copy(own, key));
}

#[global]
fn rank_origin(row: u32) -> u64 {
    rank::<Origins>(row)
}

#[global]
fn has_origin(key: &UdpOriginKey, origin: &Origin) -> bool {
    let mut current = Origin::default();
    UDP_ORIGIN.read(*key, &mut current) && current == *origin
}

#[global]
fn write_origin(key: &UdpOriginKey, origin: &Origin) {
    let _ = UDP_ORIGIN.write(*key, *origin, 0);
}
