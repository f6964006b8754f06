//! Cleanup when a socket closes.

use aya_ebpf::{
    EbpfContext as _,
    helpers::{bpf_get_socket_cookie, bpf_sk_storage_get},
    programs::SockContext,
};
use skep_abi::{PROTO_UDP, SockOrigin, UdpOriginKey};

use crate::{SOCK_ORIGIN, SockVerdict, UDP_ORIGIN};

/// Removes the entry of a UDP socket's latest translation. Its key has the socket's cookie, which
/// is never used again. The kernel frees the socket's storage.
#[inline(always)]
pub fn forget_socket(ctx: &SockContext) -> SockVerdict {
    // SAFETY: the context is valid for the whole program.
    if unsafe { (*ctx.sock).protocol } != u32::from(PROTO_UDP) {
        return SockVerdict::Pass;
    }
    let storage = (&raw const SOCK_ORIGIN).cast_mut().cast();
    // SAFETY: at this hook, the context stands for the socket. Its storage is freed later.
    let held =
        unsafe { bpf_sk_storage_get(storage, ctx.as_ptr(), core::ptr::null_mut(), 0).cast::<SockOrigin>().as_ref() };
    if let Some(held) = held {
        // SAFETY: the helper reads the context that it is given.
        let cookie = unsafe { bpf_get_socket_cookie(ctx.as_ptr()) };
        let key = UdpOriginKey { cookie, backend: held.backend, port: held.backend_port, pad: [0; 6] };
        // Sockets that were never connected have no entry.
        let _ = UDP_ORIGIN.remove(&key);
    }
    SockVerdict::Pass
}
