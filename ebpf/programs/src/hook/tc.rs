//! What all tc programs with a pipeline share.

use skep_abi::{CtKind, FlowVerdict, Metric, TcProgram};
use skep_global::global;
use skep_logic::Cause;

use crate::context::Context;
use crate::hook::capture::{begin_capture, end_capture, is_captured};
use crate::kernel::skb::{Skb, TC_DROP, TC_NEXT, TC_REDIRECT};
use crate::observe::event::report_packet;
use crate::pipeline::translate::restore;
use crate::rare::answer::reject;
use crate::step::{Step, Stop};

/// Runs stages, and converts their result to a return code. Drops are counted and reported here.
#[inline(always)]
pub fn run(skb: Skb, hook: TcProgram, stages: impl FnOnce(Skb, &mut Context) -> Step) -> i32 {
    let program = |cx: &mut Context| {
        let is_captured = is_captured() && begin_capture(skb, hook);
        let code = match stages(skb, cx) {
            Ok(()) | Err(Stop::PASS | Stop::EXPIRED) => TC_NEXT,
            Err(Stop::REDIRECT) => TC_REDIRECT,
            Err(Stop::CONSUMED) => TC_DROP,
            Err(stop) => drop_packet(skb, cx, stop.reason()),
        };
        if is_captured {
            end_capture(skb, code, cx.counted);
        }
        code
    };
    // SAFETY: no stage sends a clone out of an interface.
    unsafe { Context::with(0, hook, program) }.unwrap_or(TC_DROP)
}

/// Ends the forwarding of a packet. `Ok` leaves it to the host stack, which also sends a router's
/// errors, except for translated packets: their senders must recognize them in the error.
#[inline(always)]
pub fn conclude(skb: Skb, cx: &mut Context, forwarded: Step) -> Step {
    let cause = match forwarded {
        Err(Stop::EXPIRED) if cx.is_rewritten || cx.conn.is(CtKind::DSR) => Cause::EXPIRED,
        Err(Stop::UNROUTED) => cx.route.failure().ok_or(Metric::DropNoRoute)?,
        Err(Stop::PASS | Stop::EXPIRED) => return Ok(()),
        _ => return forwarded,
    };
    if matches!(
        cause,
        Cause::NO_ROUTE | Cause::UNREACHABLE | Cause::PROHIBITED
    ) {
        drop_packet(skb, cx, Metric::DropNoRoute as u32);
    }
    restore(skb, cx)?;
    reject(skb, cx, cause)
}

#[global]
fn drop_packet(skb: Skb, cx: &mut Context, reason: u32) -> i32 {
    cx.count_by_number(skb, reason);
    report_packet(cx, FlowVerdict::DROPPED, reason);
    TC_DROP
}
