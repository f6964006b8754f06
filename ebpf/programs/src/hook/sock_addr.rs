//! Socket-level load balancing, for the hooks in `cgroup`. [`decide_call`] decides, and this module
//! applies its result to the call.
//!
//! These programs can be preempted, so they cannot use a per-CPU context.

mod debug;
mod origin;

use aya_ebpf::bindings::bpf_sock_addr;
use aya_ebpf::helpers::{
    bpf_get_current_ancestor_cgroup_id, bpf_get_current_comm, bpf_get_netns_cookie, bpf_set_retval,
};
use aya_ebpf::programs::SockAddrContext;
use skep_abi::{
    Be16, ConfigFlags, FlowEvent, FlowVerdict, Ip, Ip4, Metric, PROTO_TCP, PROTO_UDP, PodNetns,
    REASON_UNKNOWN_PORT, SockFlags, SvcFlags, Tuple, is_daemon_thread, is_kubelet_thread,
};
use skep_global::global;
use skep_logic::{
    Action, Call, Client, Decision, Deferral, FrontendTables, Socket, copy, decide_call, deferral,
    joins_session,
};

use self::debug::{log_redirect4, log_redirect6, log_refusal4, log_refusal6};
use self::origin::{
    find_last_backend, forget, note_direct, remember, store_origin, stored, udp_key,
};
use crate::maps::{POD_NETNS, SealedMap as _, UDP_ORIGIN, count, is_on};
use crate::observe::event::report_and_keep;
use crate::observe::stats::{FLOW, REFUSED, add_stat};
use crate::table::activity::find_activity;
use crate::table::backend::admit_backend;
use crate::table::claim::drain_if_expired;
use crate::table::inherited::renew_inherited;
use crate::table::service::{Services, has_local_server, has_local_server_at};

const TRANSLATED: u32 = Metric::Connect as u32;
const IPPROTO_MPTCP: u32 = 262;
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
        let ctx = self.0.sock_addr;
        let call = &mut Call::default();
        self.read(&mut call.flow);
        drain_if_expired();

        match decide_call(&Services, &CallingSocket(ctx), call, true) {
            action @ (Action::Translate | Action::Divert(_)) => {
                if call.flow.proto == PROTO_UDP {
                    remember_flow(ctx, call);
                } else {
                    // `host_wait` counts a diverted connection.
                    let flags = flags_of(call).when(action == Action::Translate);
                    store_origin(ctx, call, flags);
                    if flags.contains(SockFlags::COUNTED) {
                        admit_backend(&call.query);
                    }
                    if is_on(ConfigFlags::FOLLOWED) {
                        report_call(ctx, call, TRANSLATED);
                    }
                }
                count(Metric::Connect);
                self.redirect(call)
            }
            Action::Pass(_) => {
                forget(ctx, &call.flow);
                if call.query.client == Client::HostSocket && call.flow.proto == PROTO_TCP {
                    mark_probe(ctx, call);
                }
                SockVerdict::Pass
            }
            Action::Park => {
                self.note_refusal(call, Decision::NoBackend);
                store_origin(ctx, call, SockFlags::empty());
                self.write(&call.query.backend.addr, call.query.backend.port);
                SockVerdict::Pass
            }
            Action::Refuse(why) => {
                self.note_refusal(call, why);
                SockVerdict::ConnectionRefused
            }
        }
    }

    /// `sendto` and the like, on an unconnected UDP socket. It keeps its backend while the service
    /// lists it.
    #[inline(always)]
    pub fn send(&self) -> SockVerdict {
        let ctx = self.0.sock_addr;
        let call = &mut Call::default();
        self.read(&mut call.flow);
        call.flow.proto = PROTO_UDP;

        match decide_call(&Services, &CallingSocket(ctx), call, false) {
            // Only `connect` parks a socket.
            Action::Translate | Action::Divert(_) | Action::Park => {
                remember_flow(ctx, call);
                count(Metric::SendMsg);
                self.redirect(call)
            }
            Action::Pass(_) => {
                note_direct(ctx, &call.flow);
                SockVerdict::Pass
            }
            Action::Refuse(why) => {
                self.note_refusal(call, why);
                SockVerdict::ConnectionRefused
            }
        }
    }

    /// `recvfrom` and `getpeername`: show the service's address instead of the backend's.
    #[inline(always)]
    pub fn show_origin(&self) -> SockVerdict {
        let ctx = self.0.sock_addr;
        // `sock_ops` also gives storage to sockets that were never translated.
        let Some(last) = stored(ctx).filter(|last| last.service != 0) else {
            return SockVerdict::Pass;
        };

        let mut peer = Tuple::default();
        self.read(&mut peer);
        if last.backend == peer.dst && last.backend_port == peer.dst_port {
            self.write(&last.addr, last.port);
        } else if peer.proto == PROTO_UDP {
            let earlier = UDP_ORIGIN.read_or_default(udp_key(ctx, &peer.dst, peer.dst_port, false));
            if earlier.port.get() != 0 {
                self.write(&earlier.addr, earlier.port);
            }
        }
        SockVerdict::Pass
    }

    /// Reads the destination of the call.
    #[inline(always)]
    fn read(&self, flow: &mut Tuple) {
        let sock = self.0.sock_addr;
        // SAFETY: the context is valid for the whole program.
        unsafe {
            flow.dst = if V6 {
                let read = |word: usize| (&raw const (*sock).user_ip6[word]).read_volatile();
                Ip::from_words([read(0), read(1), read(2), read(3)])
            } else {
                Ip::from_v4(Ip4::from_ne((*sock).user_ip4))
            };
            flow.dst_port = Be16::from_ne((*sock).user_port);
            // Each subflow of Multipath TCP is a TCP connection.
            flow.proto = match (*sock).protocol {
                IPPROTO_MPTCP => PROTO_TCP,
                protocol => protocol as u8,
            };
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
    fn redirect(&self, call: &Call) -> SockVerdict {
        if is_on(ConfigFlags::DEBUG) {
            if V6 {
                log_redirect6(call);
            } else {
                log_redirect4(call);
            }
        }
        self.write(&call.query.backend.addr, call.query.backend.port);
        SockVerdict::Pass
    }

    /// Counts and reports that a call, or the datagrams of a parked socket, are refused.
    #[inline(always)]
    fn note_refusal(&self, call: &mut Call, why: Decision) {
        let (metric, reason) = match why {
            Decision::ClosedPort => (Metric::Rejected, REASON_UNKNOWN_PORT),
            Decision::NoBackend => (Metric::DropNoBackend, Metric::DropNoBackend as u32),
            _ => (Metric::DropBackendRace, Metric::DropBackendRace as u32),
        };
        count(metric);
        if why == Decision::NoBackend {
            add_stat(call.query.frontend.service, REFUSED, 0);
        } else {
            // The query has no valid frontend.
            call.query.frontend.service = 0;
        }

        report_call(self.0.sock_addr, call, reason);
        if is_on(ConfigFlags::DEBUG) {
            if V6 {
                log_refusal6(&call.flow, metric as u32);
            } else {
                log_refusal4(&call.flow, metric as u32);
            }
        }
    }
}

/// The socket of the running program.
struct CallingSocket(*mut bpf_sock_addr);

impl Socket for CallingSocket {
    #[inline(always)]
    fn netns(&self) -> u64 {
        // SAFETY: the helper reads the context that it is given.
        unsafe { bpf_get_netns_cookie(self.0.cast()) }
    }

    #[inline(always)]
    fn pod(&self, netns: u64) -> PodNetns {
        POD_NETNS.read_or_default(netns)
    }

    #[inline(always)]
    fn is_in_cgroup(&self, id: u64) -> bool {
        // SAFETY: the helper takes no pointer.
        (0..CGROUP_DEPTH_MAX)
            .any(|level| unsafe { bpf_get_current_ancestor_cgroup_id(level) } == id)
    }

    #[inline(always)]
    fn is_daemon(&self) -> bool {
        is_daemon()
    }

    #[inline(always)]
    fn was_translated(&self) -> bool {
        stored(self.0).is_some()
    }

    #[inline(always)]
    fn is_inherited(&self, flow: &Tuple) -> bool {
        has_inherited_flow(self.0, flow)
    }

    #[inline(always)]
    fn has_local_server(&self, flow: &Tuple) -> bool {
        has_local_server(flow)
    }

    #[inline(always)]
    fn has_local_server_at(&self, addr: &Ip) -> bool {
        has_local_server_at(addr)
    }

    #[inline(always)]
    fn recall(&self, call: &mut Call) {
        find_last_backend(self.0, call);
    }

    #[inline(always)]
    fn deferral<T: FrontendTables>(&self, _: &T, call: &Call, connects: bool) -> Deferral {
        find_deferral(self.0, call, connects)
    }
}

#[global]
fn find_deferral(ctx: *mut bpf_sock_addr, call: &Call, connects: bool) -> Deferral {
    deferral(&Services, &CallingSocket(ctx), call, connects)
}

/// Whether a daemon makes the call. Another process gains nothing by taking a daemon's name.
#[global]
pub fn is_daemon() -> bool {
    bpf_get_current_comm().is_ok_and(|name| {
        name.first_chunk()
            .is_some_and(|start| is_daemon_thread(*start))
    })
}

/// Tells `sock_ops`, which knows the source port but not the process, that the kubelet connects to
/// a pod whose use is measured.
#[global]
fn mark_probe(ctx: *mut bpf_sock_addr, call: &mut Call) {
    let is_kubelet = |name: [u8; 16]| name.first_chunk().is_some_and(|it| is_kubelet_thread(*it));
    if find_activity(call.flow.dst).is_some() && bpf_get_current_comm().is_ok_and(is_kubelet) {
        call.query.frontend.service = 0;
        store_origin(ctx, call, SockFlags::PROBE);
    }
}

#[global]
fn has_inherited_flow(ctx: *mut bpf_sock_addr, flow: &Tuple) -> bool {
    let mut bound = *flow;
    // SAFETY: the context and its socket are valid for the whole program.
    bound.src_port = Be16::new(unsafe { (*(*ctx).__bindgen_anon_1.sk).src_port } as u16);
    renew_inherited(&bound)
}

/// What `sock_ops` must follow for a TCP connection to the query's Service.
#[inline(always)]
fn flags_of(call: &Call) -> SockFlags {
    let flags = call.query.frontend.flags;
    SockFlags::COUNTED.when(flags.contains(SvcFlags::LEAST_CONNECTIONS))
        | SockFlags::SESSION
            .when(flags.contains(SvcFlags::SERVICE_AFFINITY) && joins_session(&call.query))
}

/// Stores the translation of a UDP socket. If it begins to send to this backend, counts and reports
/// that.
#[inline(always)]
fn remember_flow(ctx: *mut bpf_sock_addr, call: &Call) {
    if remember(ctx, call) && !call.query.is_unchanged() {
        add_stat(call.query.frontend.service, FLOW, 0);
        if is_on(ConfigFlags::WATCHED) {
            report_call(ctx, call, 0);
        }
    }
}

/// Reports the outcome of a call: a refusal reason, 0 for a translation, or [`Metric::Connect`] for
/// a translated TCP socket, whose connection is reported later.
#[global]
fn report_call(ctx: *mut bpf_sock_addr, call: &Call, reason: u32) {
    let Call { flow, query } = call;
    let mut event = FlowEvent {
        netns: CallingSocket(ctx).netns(),
        service: query.frontend.service,
        reason,
        proto: flow.proto,
        verdict: match reason {
            0 => FlowVerdict::FORWARDED,
            TRANSLATED => FlowVerdict::DECIDED,
            _ => FlowVerdict::REFUSED,
        },
        ..FlowEvent::default()
    };

    if event.verdict == FlowVerdict::REFUSED {
        copy(&mut event.dst, &flow.dst);
        event.dst_port = flow.dst_port;
    } else {
        copy(&mut event.dst, &query.backend.addr);
        event.dst_port = query.backend.port;
        event.service_port = flow.dst_port;
    }
    report_and_keep(&mut event);
}
