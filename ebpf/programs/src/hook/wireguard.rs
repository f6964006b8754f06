//! Ingress on Skep's WireGuard devices, where packets start at the IP header. Only the tunnel's may
//! pass, because no other program or host firewall sees the rest (ADR 324).

use aya_ebpf::{macros::classifier, programs::TcContext};
use skep_abi::{Be16, PROTO_UDP};

use crate::kernel::skb::{TC_DROP, TC_NEXT, mark::DECRYPTED};
use crate::kernel::tunnel::tunnel_port;

#[classifier]
fn wg_ingress(ctx: TcContext) -> i32 {
    if is_tunnel_packet(&ctx) != Some(true) {
        return TC_DROP;
    }
    // SAFETY: the context is valid for the whole program.
    unsafe { (*ctx.skb.skb).mark = DECRYPTED };
    TC_NEXT
}

/// A later fragment has no port. Without the first, the kernel does not deliver it.
#[inline(always)]
fn is_tunnel_packet(ctx: &TcContext) -> Option<bool> {
    let [first, _, _, _, _, _, high, low, _, proto] = ctx.load::<[u8; 10]>(0).ok()?;
    let (proto, transport, is_later) = match first {
        0x45 => (proto, 20, u16::from_be_bytes([high, low]) & 0x1fff != 0),
        0x60..=0x6f => (high, 40, false),
        _ => return None,
    };
    Some(proto == PROTO_UDP && (is_later || ctx.load::<Be16>(transport + 2).ok()? == tunnel_port()))
}
