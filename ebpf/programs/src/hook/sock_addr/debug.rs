//! The lines of `skep net debug` for socket calls.

use aya_ebpf::programs::SockAddrContext;
use aya_log_ebpf::info;
use skep_abi::Tuple;
use skep_global::global;
use skep_logic::Call;

/// The logger takes a context and does not use it.
const NO_CONTEXT: SockAddrContext = SockAddrContext::new(core::ptr::null_mut());

/// An IPv4 socket is sent to a backend.
#[global]
pub(super) fn log_redirect4(call: &Call) {
    let Call { flow, query } = call;
    let from = u32::from_be(flow.dst.v4().to_ne());
    let to = u32::from_be(query.backend.addr.v4().to_ne());
    let port = flow.dst_port.get();
    let to_port = query.backend.port.get();
    let service = query.frontend.service;
    info!(
        &NO_CONTEXT,
        "service {} at {:i}:{} goes to {:i}:{}", service, from, port, to, to_port
    );
}

/// An IPv6 socket is sent to a backend.
#[global]
pub(super) fn log_redirect6(call: &Call) {
    let Call { flow, query } = call;
    let port = flow.dst_port.get();
    let service = query.frontend.service;
    info!(
        &NO_CONTEXT,
        "service {} at {:i} port {} goes to {:i}", service, flow.dst.0, port, query.backend.addr.0
    );
}

/// A call on an IPv4 socket is refused.
#[global]
pub(super) fn log_refusal4(flow: &Tuple, why: u32) {
    let addr = u32::from_be(flow.dst.v4().to_ne());
    info!(
        &NO_CONTEXT,
        "refused {:i}:{}, reason {}",
        addr,
        flow.dst_port.get(),
        why
    );
}

/// A call on an IPv6 socket is refused.
#[global]
pub(super) fn log_refusal6(flow: &Tuple, why: u32) {
    let port = flow.dst_port.get();
    info!(
        &NO_CONTEXT,
        "refused {:i} port {}, reason {}", flow.dst.0, port, why
    );
}
