//! Ingress on external interfaces: packets to pods and services, and replies to masqueraded flows.
//! Also answers ARP and neighbour discovery for announced addresses.

#![no_std]
#![no_main]

use aya_ebpf::{macros::classifier, programs::TcContext};
use skep_abi::{Metric, PROTO_ICMPV6};
use skep_logic::Malformed;
use skep_programs::{NEXT, Skb, answer_neighbour, drop_packet, has_hidden_packet, is_misplaced, receive};

#[classifier]
pub fn host_ingress(ctx: TcContext) -> i32 {
    let skb = Skb::of(ctx.skb.skb);
    read(&skb).unwrap_or_else(|Malformed| drop_packet(&skb, Metric::DropMalformed))
}

#[inline(always)]
fn read(skb: &Skb) -> Result<i32, Malformed> {
    match skb.frame()? {
        Some(frame) if is_misplaced(skb, frame) => Ok(drop_packet(skb, Metric::DropPodSource)),
        Some(frame) => match receive(skb, frame)? {
            NEXT if frame.ip.proto == PROTO_ICMPV6 => Ok(answer_neighbour(skb)),
            verdict => Ok(verdict),
        },
        None if has_hidden_packet(skb) => Err(Malformed),
        None => Ok(answer_neighbour(skb)),
    }
}
