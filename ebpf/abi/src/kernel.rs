//! The kernel's own drops (ADR 345).

use crate::Counter;
use crate::map::maps;
use crate::plain::layout;

maps! {
    mod kernel;

    /// Offsets and drop reasons of the running kernel.
    KERNEL_LAYOUT: Array<u32, KernelLayout> by Daemon {
        entries: 1,
    }

    /// The kernel's own drops, by reason.
    KERNEL_DROPS: PerCpuArray<u32, Counter> by Programs {
        entries: KERNEL_REASONS as u32,
    }
}

/// [`crate::FlowEvent::reason`] of a drop by the kernel is this plus its row in `KERNEL_DROPS`.
pub const REASON_KERNEL: u32 = 2_000;
/// Rows of `KERNEL_DROPS`. A row's index is the running kernel's `skb_drop_reason`.
pub const KERNEL_REASONS: usize = 256;
/// The row for a full accept queue, for which older kernels have no reason.
pub const KERNEL_LISTEN_OVERFLOW: u8 = u8::MAX;

/// Drops by the kernel that flow watchers get in a second, for each pod and CPU. Further ones are
/// still counted and kept in the flow history, and add to `kernel_drop_not_reported`.
#[doc(alias = "limit")]
pub const KERNEL_EVENTS_PER_SECOND_MAX: u32 = 100;

/// The one row of `KERNEL_LAYOUT`: offsets in bytes and drop reasons, from the kernel's BTF. It is
/// all zeros without BTF, and has no reasons if the kernel's drops are not traced.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KernelLayout {
    /// `sk_buff.head`
    pub skb_head: u32,
    /// `sk_buff.data`
    pub skb_data: u32,
    /// `sk_buff.csum_start`
    pub skb_csum_start: u32,
    /// `sk_buff.csum_offset`
    pub skb_csum_offset: u32,
    /// `sk_buff.tail`
    pub skb_tail: u32,
    /// `sk_buff.network_header`
    pub skb_network_header: u32,
    /// `sk_buff.protocol`
    pub skb_protocol: u32,
    /// `sk_buff.dev`
    pub skb_dev: u32,
    /// `sk_buff._skb_refdst`
    pub skb_dst: u32,
    /// `dst_entry.dev`
    pub dst_dev: u32,
    /// `net_device.nd_net`
    pub dev_net: u32,
    /// `net.net_cookie`
    pub net_cookie: u32,
    /// `sock.sk_ack_backlog`
    pub sock_backlog: u32,
    /// `sock.sk_max_ack_backlog`
    pub sock_backlog_max: u32,
    /// `SKB_DROP_REASON_NO_SOCKET`
    pub no_socket: u32,
    /// The row of `KERNEL_DROPS` for each reason; 0 if the reason is ignored.
    pub rows: [u8; KERNEL_REASONS],
    /// `nf_conn.status`
    pub conn_status: u32,
    /// `nf_conn.tuplehash[].tuple`: the original direction, and that of replies.
    pub conn_tuples: [u32; 2],
}

/// The size of `struct nf_conntrack_tuple`, whose members programs read at fixed offsets.
pub const NETFILTER_TUPLE_LEN: u32 = 40;

impl Default for KernelLayout {
    fn default() -> Self {
        // SAFETY: all fields are integers.
        unsafe { core::mem::zeroed() }
    }
}

layout! {
    KernelLayout = 328,
}
