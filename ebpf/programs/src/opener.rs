//! Which end opened a TCP connection, by the socket of a pod.

use aya_ebpf::{
    bindings::__sk_buff,
    helpers::{bpf_sk_release, bpf_skc_lookup_tcp},
};
use skep_logic::{End, Flow};

use crate::checked::arguments;

/// The end of a packet that opened its connection.
#[repr(u32)]
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Opener {
    /// No local pod has the connection.
    Unknown,
    Source,
    Destination,
}

impl Opener {
    /// Whether the packet's source opened the connection, if that is known.
    #[inline(always)]
    pub(crate) fn is_source(self) -> Option<bool> {
        (self != Self::Unknown).then_some(self == Self::Source)
    }
}

pub(crate) const TCP_LISTEN: u32 = 10;
/// [`End::netns`] of the node. The kernel takes any negative id for the packet's own namespace.
pub(crate) const OWN_NETNS: u32 = u32::MAX;
/// Flag of [`End::flags`]: the end is a Service's frontend, which opens no connection.
pub(crate) const EP_FRONTEND: u32 = 1 << 16;

/// Finds the end that opened the connection of a packet, whose socket belongs to a pod at one of
/// the ends.
#[unsafe(no_mangle)]
#[inline(never)]
pub(crate) extern "C" fn find_opener(
    skb: *mut __sk_buff,
    flow: *const Flow,
    src: *const End,
    dst: *const End,
) -> Opener {
    arguments!(flow, src, dst or Opener::Unknown);
    if dst.flags & EP_FRONTEND != 0 {
        return Opener::Source;
    }
    let (local, remote) = ((&flow.src, flow.src_port.to_ne()), (&flow.dst, flow.dst_port.to_ne()));
    let (netns, [by_pod, by_peer], (own, own_port), (peer, peer_port)) = if src.netns != 0 {
        (src.netns, [Opener::Source, Opener::Destination], local, remote)
    } else {
        (dst.netns, [Opener::Destination, Opener::Source], remote, local)
    };
    if netns == 0 {
        return Opener::Unknown;
    }
    let ports = own_port << 16 | peer_port;
    let accepted = if own.is_v4() {
        is_accepted(skb, netns, [peer.v4().to_ne(), own.v4().to_ne(), ports])
    } else {
        let ([a, b, c, d], [e, f, g, h]) = (peer.words(), own.words());
        is_accepted(skb, netns, [a, b, c, d, e, f, g, h, ports])
    };
    match accepted {
        None => Opener::Unknown,
        Some(true) => by_peer,
        Some(false) => by_pod,
    }
}

/// Whether the pod has accepted the connection: a socket still listens at its port. `None` if the
/// pod does not have the connection. The tuple is a `bpf_sock_tuple`.
#[inline(always)]
fn is_accepted<const WORDS: usize>(skb: *mut __sk_buff, netns: u32, mut tuple: [u32; WORDS]) -> Option<bool> {
    let state = socket_state(skb, netns, &mut tuple);
    if state == 0 || state == TCP_LISTEN {
        return None;
    }
    // Only a listening socket matches port 0 of the peer.
    tuple[WORDS - 1] &= !0xffff;
    Some(socket_state(skb, netns, &mut tuple) == TCP_LISTEN)
}

/// State of the TCP socket that gets packets with this tuple; 0 if there is none. `netns` is
/// [`skep_abi::Endpoint::netns`], or 0 for the node's namespace.
#[inline(always)]
pub(crate) fn socket_state<const WORDS: usize>(skb: *mut __sk_buff, netns: u32, tuple: &mut [u32; WORDS]) -> u32 {
    // SAFETY: the context is valid for the whole program, and the tuple has the length of its
    // family. The socket is released after its state was read.
    unsafe {
        let (tuple, len) = (tuple.as_mut_ptr().cast(), size_of::<[u32; WORDS]>() as u32);
        let socket = bpf_skc_lookup_tcp(skb.cast(), tuple, len, netns.wrapping_sub(1).into(), 0);
        if socket.is_null() {
            return 0;
        }
        let state = (&raw const (*socket).state).read_volatile();
        bpf_sk_release(socket.cast());
        state
    }
}
