//! Socket-level load balancing, for the hooks in `cgroup`.

use aya_ebpf::{
    EbpfContext as _,
    bindings::bpf_sock_addr,
    helpers::{
        bpf_get_current_ancestor_cgroup_id, bpf_get_current_comm, bpf_get_netns_cookie,
        bpf_get_socket_cookie, bpf_set_retval,
    },
    programs::SockAddrContext,
};
use aya_log_ebpf::info;
use skep_abi::{
    Be16, ConfigFlags, FlowEvent, FlowVerdict, Ip, Ip4, Metric, Origin, PARKING_PORT, PROTO_TCP,
    PROTO_UDP, REASON_UNKNOWN_PORT, SCOPE_EXTERNAL, SockFlags, SockOrigin, SockTransport, SvcFlags,
    SvcKey, TcpConnect, Tuple, UdpOriginKey, is_daemon_thread,
};
use skep_global::global;
use skep_logic::{
    Previous, Selected, Selection, find, is_hashed, is_service_address, pick, socket_hash,
    target_port,
};

use crate::hook::sock_ops::now_us;
use crate::maps::{POD_NETNS, SOCK_ORIGIN, SealedMap as _, UDP_ORIGIN, config, count, is_on};
use crate::observe::event::report_and_keep;
use crate::observe::stats::{FLOW, REFUSED, add_stat};
use crate::table::address::is_node;
use crate::table::backend::note_use;
use crate::table::inherited::is_inherited;
use crate::table::service::Services;

const TRANSLATED: u32 = Metric::Connect as u32;
const IPPROTO_MPTCP: u32 = 262;
/// `TCP_ESTABLISHED`, which is also the state of a connected UDP socket.
const CONNECTED: u32 = 1;
/// Levels of the cgroup hierarchy in which the pods' cgroup is looked for.
const CGROUP_DEPTH_MAX: i32 = 16;

/// The verdict of a socket hook: the call proceeds, or fails with this `errno`.
#[derive(Clone, Copy, PartialEq, Eq)]
#[must_use]
pub enum SockVerdict {
    Pass = 0,
    AddressInUse = 98,
    ConnectionRefused = 111,
}

impl SockVerdict {
    /// Sets the call's error, if any, and returns the program's return code.
    #[inline(always)]
    pub fn finish(self) -> i32 {
        if self == Self::Pass {
            return 1;
        }
        // SAFETY: the helper takes no pointer.
        unsafe { bpf_set_retval(-(self as i32)) };
        0
    }
}

/// A call on a socket. `V6` is for IPv6 sockets, which reach IPv4 by mapped addresses.
pub struct SockAddrHook<'a, const V6: bool>(pub &'a SockAddrContext);

impl<const V6: bool> SockAddrHook<'_, V6> {
    /// `connect`. A UDP socket keeps its backend while the service lists it, so the daemon may
    /// repeat the call (ADR 298).
    #[inline(always)]
    pub fn connect(&self) -> SockVerdict {
        let dst = self.destination();
        let mut chosen = ChosenBackend::default();
        match choose_backend(self.0, &dst, &mut chosen, true) {
            Lookup::Backend => {
                if dst.proto == PROTO_UDP {
                    self.remember(&dst, &chosen);
                } else {
                    self.store(&dst, &chosen);
                    if is_on(ConfigFlags::FOLLOWED) {
                        report_call(self.0.sock_addr, &dst, &chosen, TRANSLATED);
                    }
                }
                count(Metric::Connect);
                self.redirect(&dst, &chosen)
            }
            Lookup::NotService => {
                self.forget(&dst);
                SockVerdict::Pass
            }
            Lookup::OtherPort if !has_ports(dst.proto) => SockVerdict::Pass,
            // Applications connect UDP sockets to learn their source address. Datagrams are refused
            // later.
            Lookup::OtherPort if dst.proto == PROTO_UDP => {
                self.forget(&dst);
                SockVerdict::Pass
            }
            Lookup::OtherPort => self.refuse(&dst, &chosen, Metric::Rejected),
            Lookup::NoBackend => {
                let refusal = self.refuse(&dst, &chosen, Metric::DropNoBackend);
                if dst.proto == PROTO_UDP {
                    self.park(&dst, &mut chosen)
                } else {
                    refusal
                }
            }
            Lookup::Raced => self.refuse(&dst, &chosen, Metric::DropBackendRace),
        }
    }

    /// Connects a UDP socket to the node's [`PARKING_PORT`], which refuses its datagrams. Unlike
    /// the service's address, that has a route, and gives the socket a source address that backends
    /// can answer.
    #[inline(always)]
    fn park(&self, dst: &Destination, chosen: &mut ChosenBackend) -> SockVerdict {
        let node = config().map(|config| {
            if dst.addr.is_v4() {
                &config.node_v4
            } else {
                &config.node_v6
            }
        });
        let Some(node) = node.filter(|node| !node.is_none()) else {
            return SockVerdict::ConnectionRefused;
        };
        (chosen.addr, chosen.port) = (*node, PARKING_PORT);
        self.store(dst, chosen);
        self.write(&chosen.addr, chosen.port);
        SockVerdict::Pass
    }

    /// `sendto` and the like, on an unconnected UDP socket. It keeps its backend while the service
    /// lists it.
    #[inline(always)]
    pub fn send(&self) -> SockVerdict {
        let dst = Destination {
            proto: PROTO_UDP,
            ..self.destination()
        };
        let mut chosen = ChosenBackend::default();
        match choose_backend(self.0, &dst, &mut chosen, false) {
            Lookup::Backend => {
                self.remember(&dst, &chosen);
                count(Metric::SendMsg);
                self.redirect(&dst, &chosen)
            }
            Lookup::NotService => {
                note_direct(self.0.sock_addr, &dst);
                SockVerdict::Pass
            }
            Lookup::OtherPort => self.refuse(&dst, &chosen, Metric::Rejected),
            Lookup::NoBackend => self.refuse(&dst, &chosen, Metric::DropNoBackend),
            Lookup::Raced => self.refuse(&dst, &chosen, Metric::DropBackendRace),
        }
    }

    /// `recvfrom` and `getpeername`: show the service's address instead of the backend's.
    #[inline(always)]
    pub fn show_origin(&self) -> SockVerdict {
        let Destination { addr, port, proto } = self.destination();
        let last = self.stored();
        if last.service != 0 && last.backend == addr && last.backend_port == port {
            self.write(&last.addr, last.port);
        } else if proto == PROTO_UDP && last.service != 0 {
            let earlier = UDP_ORIGIN.read_or_default(udp_key(self.0, addr, port, false));
            if earlier.port.get() != 0 {
                self.write(&earlier.addr, earlier.port);
            }
        }
        SockVerdict::Pass
    }

    /// Destination of the call. Multipath TCP counts as TCP, because each of its subflows is a TCP
    /// connection.
    #[inline(always)]
    fn destination(&self) -> Destination {
        let sock = self.0.sock_addr;
        // SAFETY: the context is valid for the whole program.
        let (addr, port, protocol) = unsafe {
            let addr = if V6 {
                let [a, b, c, d] =
                    [0, 1, 2, 3].map(|word| (&raw const (*sock).user_ip6[word]).read_volatile());
                Ip::from_words([a, b, c, d])
            } else {
                Ip::from_v4(Ip4::from_ne((*sock).user_ip4))
            };
            (addr, (*sock).user_port, (*sock).protocol)
        };
        let proto = if protocol == IPPROTO_MPTCP {
            PROTO_TCP
        } else {
            protocol as u8
        };
        Destination {
            addr,
            port: Be16::from_ne(port),
            proto,
        }
    }

    #[inline(always)]
    fn write(&self, addr: &Ip, port: Be16) {
        let sock = self.0.sock_addr;
        // SAFETY: the context is valid for the whole program, and these fields are writable at
        // these hooks. A mapped address stays one, because backends have the family of their
        // service.
        unsafe {
            if V6 {
                let words = addr.words();
                (&raw mut (*sock).user_ip6[0]).write_volatile(words[0]);
                (&raw mut (*sock).user_ip6[1]).write_volatile(words[1]);
                (&raw mut (*sock).user_ip6[2]).write_volatile(words[2]);
                (&raw mut (*sock).user_ip6[3]).write_volatile(words[3]);
            } else {
                (*sock).user_ip4 = addr.v4().to_ne();
            }
            (*sock).user_port = port.to_ne();
        }
    }

    #[inline(always)]
    fn redirect(&self, dst: &Destination, chosen: &ChosenBackend) -> SockVerdict {
        if is_on(ConfigFlags::DEBUG) {
            if V6 {
                log_redirect6(dst, chosen)
            } else {
                log_redirect4(dst, chosen)
            };
        }
        self.write(&chosen.addr, chosen.port);
        SockVerdict::Pass
    }

    #[inline(always)]
    fn refuse(&self, dst: &Destination, chosen: &ChosenBackend, why: Metric) -> SockVerdict {
        count(why);
        if why as u32 == Metric::DropNoBackend as u32 {
            add_stat(chosen.service, REFUSED, 0);
        }
        let reason = if why as u32 == Metric::Rejected as u32 {
            REASON_UNKNOWN_PORT
        } else {
            why as u32
        };
        report_call(self.0.sock_addr, dst, chosen, reason);
        if is_on(ConfigFlags::DEBUG) {
            if V6 {
                log_refusal6(dst, why as u32)
            } else {
                log_refusal4(dst, why as u32)
            };
        }
        SockVerdict::ConnectionRefused
    }

    /// The socket's latest translation; zeros if there is none. Not an `Option`, because the
    /// verifier refuses to copy the undefined value of `None`.
    #[inline(always)]
    fn stored(&self) -> SockOrigin {
        // SAFETY: the context's socket is valid, and the kernel frees its storage only after this
        // program has ended.
        match unsafe { SOCK_ORIGIN.get_ptr_mut(self.0).as_ref() } {
            Some(origin) => *origin,
            None => SockOrigin::default(),
        }
    }

    /// Stores the latest translation. If the kernel has no storage for it, the application sees the
    /// backend's address. Not inlined, to save stack.
    #[inline(never)]
    fn store(&self, dst: &Destination, chosen: &ChosenBackend) {
        let mut next = origin(dst, chosen);
        // SAFETY: as for `stored`; the helper copies the initial value before it returns.
        unsafe {
            let slot = SOCK_ORIGIN.get_or_insert_ptr_mut(self.0, Some(&mut next));
            if !slot.is_null() {
                *slot = next;
            }
        }
    }

    /// Removes stale translations of a socket whose peer is not a service.
    #[inline(always)]
    fn forget(&self, dst: &Destination) {
        // SAFETY: the context's socket is valid.
        let _ = unsafe { SOCK_ORIGIN.delete((*self.0.sock_addr).__bindgen_anon_1.sk) };
        if dst.proto == PROTO_UDP {
            let _ = UDP_ORIGIN.remove(udp_key(self.0, dst.addr, dst.port, false));
        }
    }

    /// Stores a translation for the addresses of replies: the latest one in the socket, earlier
    /// ones in the shared table.
    #[inline(never)]
    fn remember(&self, dst: &Destination, chosen: &ChosenBackend) {
        let origin = &self.stored();
        let same_backend = origin.backend == chosen.addr && origin.backend_port == chosen.port;
        let same =
            origin.service == chosen.service && origin.addr == dst.addr && origin.port == dst.port;
        if same && same_backend && origin.transport.row() == chosen.row {
            return;
        }
        if !chosen.is_previous {
            self.note_translation(dst, chosen);
        }
        if !same || !same_backend {
            set_aside(self.0.sock_addr, origin, false);
            set_aside(self.0.sock_addr, origin, true);
        }
        self.store(dst, chosen);
    }

    /// Counts that a UDP socket begins to send to a backend, and reports it.
    #[inline(always)]
    fn note_translation(&self, dst: &Destination, chosen: &ChosenBackend) {
        add_stat(chosen.service, FLOW, 0);
        if is_on(ConfigFlags::WATCHED) {
            report_call(self.0.sock_addr, dst, chosen, 0);
        }
    }
}

/// Stores one direction of an earlier translation. Replacing an entry in a full table would evict
/// others, so only changes are written.
#[global]
fn set_aside(ctx: *mut bpf_sock_addr, origin: &SockOrigin, is_frontend: bool) {
    let frontend = (&origin.addr, origin.port);
    let backend = (&origin.backend, origin.backend_port);
    let (from, to) = if is_frontend {
        (frontend, backend)
    } else {
        (backend, frontend)
    };
    let key = udp_key(&SockAddrContext::new(ctx), *from.0, from.1, is_frontend);
    let other = Origin {
        addr: *to.0,
        port: to.1,
        pad: 0,
        row: origin.transport.row(),
    };
    if origin.backend_port.get() != 0 && UDP_ORIGIN.read_or_default(key) != other {
        let _ = UDP_ORIGIN.write(key, other, 0);
    }
}

/// A socket that sends to a backend's own address must see that address in the replies.
#[global]
fn note_direct(ctx: *mut bpf_sock_addr, dst: &Destination) {
    let socket = SockAddrContext::new(ctx);
    // SAFETY: as for `stored`.
    let Some(origin) = (unsafe { SOCK_ORIGIN.get_ptr_mut(&socket).as_mut() }) else {
        return;
    };
    // The kernel also calls the hook for `send` on an IPv6 socket that is connected by IPv4.
    // SAFETY: the context and its socket are valid for the whole program.
    if unsafe { (*(*ctx).__bindgen_anon_1.sk).state } == CONNECTED {
        return;
    }
    if origin.backend == dst.addr && origin.backend_port == dst.port {
        set_aside(ctx, origin, true);
        (origin.port, origin.backend_port) = (Be16::new(0), Be16::new(0));
    }
    let _ = UDP_ORIGIN.remove(udp_key(&socket, dst.addr, dst.port, false));
}

#[inline(always)]
fn udp_key(ctx: &SockAddrContext, addr: Ip, port: Be16, is_frontend: bool) -> UdpOriginKey {
    // SAFETY: the helper reads the context that it is given.
    let cookie = unsafe { bpf_get_socket_cookie(ctx.as_ptr()) };
    UdpOriginKey {
        cookie,
        addr,
        port,
        is_frontend: is_frontend.into(),
        pad: 0,
    }
}

/// Reports the outcome of a call: a refusal reason, 0 for a translation, or [`Metric::Connect`] for
/// a translated TCP socket, whose connection is reported later.
#[global]
fn report_call(ctx: *mut bpf_sock_addr, dst: &Destination, chosen: &ChosenBackend, reason: u32) {
    // SAFETY: the helper reads the context that it is given.
    let netns = unsafe { bpf_get_netns_cookie(ctx.cast()) };
    let verdict = match reason {
        0 => FlowVerdict::FORWARDED,
        TRANSLATED => FlowVerdict::DECIDED,
        _ => FlowVerdict::REFUSED,
    };
    let (addr, dst_port, service_port) = if verdict == FlowVerdict::REFUSED {
        (dst.addr, dst.port, Be16::new(0))
    } else {
        (chosen.addr, chosen.port, dst.port)
    };
    let proto = dst.proto;
    let service = chosen.service;
    report_and_keep(&mut FlowEvent {
        netns,
        dst: addr,
        service,
        reason,
        dst_port,
        service_port,
        proto,
        verdict,
        ..FlowEvent::default()
    });
}

/// The logger takes a context and does not use it.
const NO_CONTEXT: SockAddrContext = SockAddrContext::new(core::ptr::null_mut());

/// Debug line: an IPv4 socket is sent to a backend.
#[global]
fn log_redirect4(dst: &Destination, chosen: &ChosenBackend) {
    let from = u32::from_be(dst.addr.v4().to_ne());
    let to = u32::from_be(chosen.addr.v4().to_ne());
    let port = dst.port.get();
    let to_port = chosen.port.get();
    info!(
        &NO_CONTEXT,
        "service {} at {:i}:{} goes to {:i}:{}", chosen.service, from, port, to, to_port
    );
}

/// Debug line: an IPv6 socket is sent to a backend.
#[global]
fn log_redirect6(dst: &Destination, chosen: &ChosenBackend) {
    let port = dst.port.get();
    info!(
        &NO_CONTEXT,
        "service {} at {:i} port {} goes to {:i}", chosen.service, dst.addr.0, port, chosen.addr.0
    );
}

/// Debug line: a call on an IPv4 socket is refused.
#[global]
fn log_refusal4(dst: &Destination, why: u32) {
    info!(
        &NO_CONTEXT,
        "refused {:i}:{}, reason {}",
        u32::from_be(dst.addr.v4().to_ne()),
        dst.port.get(),
        why
    );
}

/// Debug line: a call on an IPv6 socket is refused.
#[global]
fn log_refusal6(dst: &Destination, why: u32) {
    info!(
        &NO_CONTEXT,
        "refused {:i} port {}, reason {}",
        dst.addr.0,
        dst.port.get(),
        why
    );
}

#[inline(always)]
fn origin(dst: &Destination, chosen: &ChosenBackend) -> SockOrigin {
    SockOrigin {
        addr: dst.addr,
        backend: chosen.addr,
        port: dst.port,
        backend_port: chosen.port,
        service: chosen.service,
        transport: if dst.proto == PROTO_UDP {
            SockTransport::of_row(chosen.row)
        } else {
            SockTransport::of_connect(TcpConnect::new(now_us(), chosen.flags))
        },
    }
}

/// Finds the backend that a UDP socket has last used for a destination.
#[global]
fn find_last_backend(ctx: *mut bpf_sock_addr, dst: &Destination, last: &mut ChosenBackend) {
    let socket = SockAddrContext::new(ctx);
    // SAFETY: as for `stored`.
    let Some(origin) = (unsafe { SOCK_ORIGIN.get_ptr_mut(&socket).as_ref() }) else {
        return;
    };
    if origin.addr == dst.addr && origin.port == dst.port {
        last.addr = origin.backend;
        last.port = origin.backend_port;
        last.row = origin.transport.row();
    } else {
        let earlier = UDP_ORIGIN.read_or_default(udp_key(&socket, dst.addr, dst.port, true));
        (last.addr, last.port, last.row) = (earlier.addr, earlier.port, earlier.row);
    }
}

#[inline(always)]
const fn has_ports(proto: u8) -> bool {
    proto == PROTO_TCP || proto == PROTO_UDP
}

/// Destination of a call.
#[repr(C)]
struct Destination {
    addr: Ip,
    port: Be16,
    proto: u8,
}

/// The chosen backend.
#[repr(C)]
#[derive(Default)]
struct ChosenBackend {
    addr: Ip,
    port: Be16,
    flags: SockFlags,
    /// Whether the socket has used it for this destination before.
    is_previous: bool,
    service: u32,
    row: u32,
    /// The port of the call. As an argument, it would take more stack.
    called_port: Be16,
}

/// Result of a lookup.
#[repr(u32)]
enum Lookup {
    /// The service has a backend.
    Backend,
    /// The address is not a service IP, or `pod_egress` translates the packets.
    NotService,
    /// The service IP does not expose this port.
    OtherPort,
    /// The service has no backend.
    NoBackend,
    /// Every attempt raced with an update.
    Raced,
}

/// The service of a call.
#[repr(C)]
#[derive(Default)]
struct FoundService {
    key: SvcKey,
    picked: Selected,
}

/// Finds the service of a call.
#[global]
fn find_called_service(
    ctx: *mut bpf_sock_addr,
    dst: &Destination,
    found: &mut FoundService,
) -> Lookup {
    let is_host = |config: &skep_abi::Config| {
        // SAFETY: the helper reads the context that it is given.
        let netns_cookie = unsafe { bpf_get_netns_cookie(ctx.cast()) };
        netns_cookie == config.netns_cookie
    };
    let is_on_host = config().is_some_and(is_host);
    let services = Services {
        is_inside: true,
        is_on_host,
        ..Services::OUTSIDE
    };
    found.key = SvcKey {
        addr: dst.addr,
        port: dst.port,
        proto: dst.proto,
        scope: SCOPE_EXTERNAL,
    };
    if find(&services, &mut found.key, &mut found.picked.frontend) {
        // The addresses of nodes need a permission of their own, and Ingresses use them.
        let is_exempt = found.picked.frontend.flags.contains(SvcFlags::EXTERNAL_IP)
            && is_daemon()
            && !is_node(&dst.addr);
        return if is_exempt {
            Lookup::NotService
        } else {
            Lookup::Backend
        };
    }
    if is_service_address(&services, dst.addr) {
        Lookup::OtherPort
    } else {
        Lookup::NotService
    }
}

/// Whether a daemon makes the call. Another process gains nothing by taking a daemon's name.
#[global]
fn is_daemon() -> bool {
    bpf_get_current_comm().is_ok_and(|name| {
        name.first_chunk()
            .is_some_and(|start| is_daemon_thread(*start))
    })
}

/// Chooses a backend of the service: the one in `picked` while it is listed, or by the affinity of
/// the caller's network namespace.
#[global]
fn choose_from_service(
    ctx: *mut bpf_sock_addr,
    found: &mut FoundService,
    picked: &mut ChosenBackend,
) -> Lookup {
    // SAFETY: the helper reads the context that it is given.
    let client = Ip::of_cookie(unsafe { bpf_get_netns_cookie(ctx.cast()) });
    let mut services = Services::OUTSIDE;
    if is_hashed(&found.picked.frontend, true) {
        services.hash =
            config().map_or(-1, |config| socket_hash(&found.key, &client, config).into());
    }
    let port = if found.key.port == picked.called_port {
        picked.port
    } else {
        Be16::new(0)
    };
    let last = Previous {
        known: picked.port.get() != 0,
        addr: picked.addr,
        port,
        row: picked.row,
        ..Previous::default()
    };
    match pick(&services, &found.key, &mut found.picked, &client, last) {
        Selection::Backend => {
            found.picked.backend.port =
                target_port(&found.key, picked.called_port, &found.picked.backend);
            let Selected {
                row,
                backend,
                frontend,
            } = &found.picked;
            picked.is_previous = picked.port == backend.port && picked.addr == backend.addr;
            (picked.addr, picked.port, picked.service, picked.row) =
                (backend.addr, backend.port, backend.service, *row);
            picked.flags |=
                SockFlags::COUNTED.when(frontend.flags.contains(SvcFlags::LEAST_CONNECTIONS));
            Lookup::Backend
        }
        Selection::NotService => Lookup::NotService,
        Selection::NoBackend => {
            picked.service = found.picked.frontend.service;
            Lookup::NoBackend
        }
        Selection::Raced => Lookup::Raced,
    }
}

/// Whether the call's packets are translated instead: when they leave their pod (ADR 298), or by
/// netfilter (ADR 349).
#[global]
fn is_per_packet(ctx: *mut bpf_sock_addr, dst: &Destination, connects: bool) -> bool {
    let Some(config) = config() else { return false };
    // SAFETY: the helper reads the context that it is given.
    let netns = unsafe { bpf_get_netns_cookie(ctx.cast()) };
    // SAFETY: the pointer is not used.
    let is_new = || unsafe { SOCK_ORIGIN.get_ptr_mut(&SockAddrContext::new(ctx)) }.is_null();
    if (config.flags.contains(ConfigFlags::DRAINING) && (connects || is_new()))
        || (config.flags.contains(ConfigFlags::INHERITS)
            && dst.proto == PROTO_UDP
            && has_inherited_flow(ctx, dst, netns))
    {
        return true;
    }
    if config.netns_cookie == netns {
        return false;
    }
    let pod = POD_NETNS.read_or_default(netns);
    if pod.endpoint == 0 {
        // A network namespace inside a pod has its own addresses and routes.
        // SAFETY: the helper takes no pointer.
        return config.pods_cgroup != 0
            && (0..CGROUP_DEPTH_MAX).any(
                |level| unsafe { bpf_get_current_ancestor_cgroup_id(level) } == config.pods_cgroup,
            );
    }
    // A socket that an earlier version has translated keeps its backends.
    pod.is_per_packet != 0 || (dst.proto == PROTO_UDP && config.pods_cgroup != 0 && is_new())
}

#[global]
fn has_inherited_flow(ctx: *mut bpf_sock_addr, dst: &Destination, netns: u64) -> bool {
    // SAFETY: the context and its socket are valid for the whole program.
    let src_port = Be16::new(unsafe { (*(*ctx).__bindgen_anon_1.sk).src_port } as u16);
    let src = Ip::of_cookie(netns);
    let proto = dst.proto;
    is_inherited(&Tuple {
        src,
        dst: dst.addr,
        src_port,
        dst_port: dst.port,
        proto,
        zone: 0,
        pad: 0,
    })
}

/// Whether a call to a service that scales to zero is translated per packet (ADR 353). Sockets and
/// packets identify their client differently, so TCP always is if the client decides the backend.
#[global]
fn is_diverted(found: &FoundService, chosen: &mut ChosenBackend) -> bool {
    let frontend = &found.picked.frontend;
    let is_sticky = frontend.affinity_timeout_s != 0 || is_hashed(frontend, true);
    chosen.service = frontend.service;
    if frontend.makes_wait() || (is_sticky && found.key.proto == PROTO_TCP) {
        return true;
    }
    if found.key.proto != PROTO_TCP {
        note_use(frontend.service);
    }
    chosen.flags = SockFlags::SLEEPS;
    false
}

/// Leaves a pod's call to `pod_egress`, and sends that of the host to `host_wait`.
#[global]
fn divert_call(ctx: *mut bpf_sock_addr, dst: &Destination, chosen: &mut ChosenBackend) -> Lookup {
    // SAFETY: the helper reads the context that it is given.
    if config()
        .is_none_or(|config| unsafe { bpf_get_netns_cookie(ctx.cast()) } != config.netns_cookie)
    {
        return Lookup::NotService;
    }
    // The port tells the services of one UDP socket apart.
    let number = chosen
        .service
        .wrapping_mul(40_507)
        .wrapping_add(dst.port.get().into());
    (chosen.addr, chosen.port) = (
        dst.addr.wait_address(),
        Be16::new((1 + number % 65_535) as u16),
    );
    Lookup::Backend
}

/// Chooses a backend for a call.
#[inline(always)]
fn choose_backend(
    ctx: &SockAddrContext,
    dst: &Destination,
    chosen: &mut ChosenBackend,
    connects: bool,
) -> Lookup {
    let mut found = FoundService::default();
    match find_called_service(ctx.sock_addr, dst, &mut found) {
        Lookup::NotService => Lookup::NotService,
        _ if is_per_packet(ctx.sock_addr, dst, connects) => Lookup::NotService,
        Lookup::Backend
            if found.picked.frontend.flags.contains(SvcFlags::SLEEPS)
                && is_diverted(&found, chosen) =>
        {
            divert_call(ctx.sock_addr, dst, chosen)
        }
        Lookup::Backend => {
            if dst.proto == PROTO_UDP {
                find_last_backend(ctx.sock_addr, dst, chosen);
            }
            chosen.called_port = dst.port;
            choose_from_service(ctx.sock_addr, &mut found, chosen)
        }
        other => other,
    }
}
