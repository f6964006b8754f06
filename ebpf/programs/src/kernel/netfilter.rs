//! Reads the connection that netfilter has attached to an `sk_buff`. The constants are those of
//! `linux/netfilter/nf_conntrack_common.h`.

use aya_ebpf::helpers::bpf_probe_read_kernel;
use skep_abi::{Be16, Ip, Ip4, KernelLayout, NETFILTER_TUPLE_LEN, Tuple};
use skep_global::global;

use crate::kernel::memory::field;

/// The bits of `sk_buff._nfct` that have an `enum ip_conntrack_info`.
const INFO_MASK: u64 = 7;
const IP_CT_NEW: u64 = 2;
const IP_CT_ESTABLISHED_REPLY: u64 = 3;
const IPS_ASSURED: u64 = 1 << 2;
const IPS_DST_NAT: u64 = 1 << 5;
const NFPROTO_IPV4: u16 = 2;

/// The offset of `sk_buff._nfct`, which the loader sets; 0 if netfilter's structs are unknown. The
/// verifier allows a direct read only at a constant offset.
#[unsafe(no_mangle)]
static SKB_NFCT: u32 = 0;

/// `struct nf_conntrack_tuple`.
#[repr(C)]
struct RawTuple {
    src: [u32; 4],
    src_port: u16,
    family: u16,
    dst: [u32; 4],
    dst_port: u16,
    proto: u8,
    direction: u8,
}

const _: () = assert!(size_of::<RawTuple>() == NETFILTER_TUPLE_LEN as usize);

/// The value of `sk_buff._nfct`: the address of a `struct nf_conn`, and the packet's part in it.
#[derive(Clone, Copy)]
pub struct Conntrack(pub u64);

impl Conntrack {
    /// Reads it from the `sk_buff` at an address.
    #[inline(always)]
    pub fn of(skb: u64) -> Self {
        Self(nfct_offset().map_or(0, |offset| field::<u64>(skb, offset)))
    }

    /// The same without a helper, which would cost a third of the whole tracepoint.
    ///
    /// # Safety
    /// The verifier knows that `skb` points to an `sk_buff`.
    #[inline(always)]
    pub unsafe fn of_pointer(skb: *const u8) -> Self {
        // SAFETY: by the caller. The member is aligned.
        let read = |offset| unsafe { skb.add(offset as usize).cast::<u64>().read_volatile() };
        Self(nfct_offset().map_or(0, read))
    }

    /// A first part of [`Conntrack::is_opening`], which reads nothing.
    #[inline(always)]
    pub const fn may_be_opening(self) -> bool {
        matches!(self.0 & INFO_MASK, IP_CT_NEW | IP_CT_ESTABLISHED_REPLY)
    }

    /// Whether the packet is a reply.
    #[inline(always)]
    pub const fn is_reply(self) -> bool {
        self.0 & INFO_MASK == IP_CT_ESTABLISHED_REPLY
    }

    /// Whether the packet is an unanswered request with DNAT, or one of the first replies. A TCP
    /// connection is assured after its handshake, and a UDP flow after two seconds.
    #[inline(always)]
    pub fn is_opening(self, layout: &KernelLayout) -> bool {
        let status = || field::<u64>(self.0 & !INFO_MASK, layout.conn_status);
        match self.0 & INFO_MASK {
            IP_CT_NEW => status() & IPS_DST_NAT != 0,
            IP_CT_ESTABLISHED_REPLY => status() & IPS_ASSURED == 0,
            _ => false,
        }
    }

    /// Reads the tuples of the client's packets before NAT, and of the replies before NAT.
    #[inline(always)]
    pub fn read(self, layout: &KernelLayout, [original, reply]: &mut [Tuple; 2]) -> bool {
        let address = self.0 & !INFO_MASK;
        read_tuple(address.wrapping_add(layout.conn_tuples[0].into()), original)
            && read_tuple(address.wrapping_add(layout.conn_tuples[1].into()), reply)
    }
}

#[inline(always)]
fn nfct_offset() -> Option<u32> {
    // SAFETY: the constant is initialized.
    Some(unsafe { (&raw const SKB_NFCT).read_volatile() }).filter(|offset| *offset != 0)
}

#[global]
fn read_tuple(address: u64, into: &mut Tuple) -> bool {
    // SAFETY: the helper checks the address, and any bytes are a valid `RawTuple`.
    let Ok(raw) = (unsafe { bpf_probe_read_kernel(address as *const RawTuple) }) else {
        return false;
    };
    if raw.family == NFPROTO_IPV4 {
        into.src = Ip::from_v4(Ip4::from_ne(raw.src[0]));
        into.dst = Ip::from_v4(Ip4::from_ne(raw.dst[0]));
    } else {
        into.src = Ip::from_words(raw.src);
        into.dst = Ip::from_words(raw.dst);
    }
    into.src_port = Be16::from_ne(raw.src_port.into());
    into.dst_port = Be16::from_ne(raw.dst_port.into());
    into.proto = raw.proto;
    true
}
