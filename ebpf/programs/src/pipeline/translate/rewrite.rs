//! Applies a connection's translation to its packet.

use skep_abi::CtEntryFlags;
use skep_global::global;
use skep_logic::{crc32c_multiply, is_common, rewrite, rewrite_rare};

use crate::context::Context;
use crate::kernel::skb::Skb;
use crate::observe::traffic::meter_packet;
use crate::step::Step;

/// Gives the packet the translated tuple of its connection.
#[global]
pub fn rewrite_packet(mut skb: Skb, cx: &mut Context) -> Step {
    if !cx.is_rewritten {
        cx.is_rewritten = true;
        cx.arrived.set(&cx.flow.tuple);
    }
    if cx.conn.entry.flags.contains(CtEntryFlags::METERED) {
        meter_skb(skb, cx);
    }
    if !is_common(&cx.ip) {
        return rewrite_rare_packet(skb, cx);
    }
    Ok(rewrite(
        &mut skb,
        &mut cx.ip,
        &mut cx.flow,
        &cx.conn.entry.to,
    )?)
}

/// Gives the packet the tuple that it arrived with.
#[inline(always)]
pub fn restore(skb: Skb, cx: &mut Context) -> Step {
    if !cx.is_rewritten {
        return Ok(());
    }
    cx.conn.entry.to.set(&cx.arrived);
    cx.conn.entry.flags.remove(CtEntryFlags::METERED);
    rewrite_packet(skb, cx)
}

#[global]
fn meter_skb(skb: Skb, cx: &Context) {
    meter_packet(&skb, skb.len(), cx);
}

#[global]
fn rewrite_rare_packet(mut skb: Skb, cx: &mut Context) -> Step {
    Ok(rewrite_rare(
        &mut skb,
        &mut cx.ip,
        &mut cx.flow,
        &cx.conn.entry.to,
        multiply_in_crc,
    )?)
}

#[global]
fn multiply_in_crc(a: u32, b: u32) -> u32 {
    crc32c_multiply(a, b)
}
