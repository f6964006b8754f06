//! What all tc programs with a pipeline share.

use skep_abi::{CtKind, FlowVerdict, Metric, TcProgram};
use skep_global::global;
use skep_logic::Cause;

use crate::context::{Context, PACKET_ROW};
use crate::hook::capture::{begin_capture, end_capture, is_captured};
use crate::kernel::packet::AnyPacket as _;
use crate::kernel::skb::{Skb, TC_DROP, TC_NEXT, TC_REDIRECT};
use crate::observe::event::report_packet;
use crate::pipeline::translate::restore;
use crate::slow_path::answer::{ReplyPath, echo, reject, send_back};
use crate::slow_path::wait::{hand_over, return_to_host};
use crate::step::{Step, Stop};

/// What the ends of the pipeline need to know about a hook.
#[derive(Clone, Copy)]
pub struct Hook {
    /// The name in captures and in waiting packets.
    pub program: TcProgram,
    pub reply_path: ReplyPath,
}

/// Runs stages, and converts their result to a return code. Drops are counted and reported here.
#[inline(always)]
pub fn run(skb: Skb, program: TcProgram, stages: impl FnOnce(Skb, &mut Context) -> Step) -> i32 {
    let with_context = |cx: &mut Context| {
        let is_captured = is_captured() && begin_capture(skb, cx, program);
        let step = match stages(skb, cx) {
            Err(Stop::FOR_WAIT_DEVICE) => return_to_host(skb, cx.conn.entry.ifindex),
            step => step,
        };
        let code = match step {
            Ok(()) | Err(Stop::PASS | Stop::EXPIRED) => TC_NEXT,
            Err(Stop::REDIRECT) => TC_REDIRECT,
            Err(Stop::CONSUMED) => TC_DROP,
            Err(stop) => drop_packet(cx, stop.reason(), skb.len()),
        };
        if is_captured {
            end_capture(skb, code, cx.counted);
        }
        code
    };
    // SAFETY: no stage sends a clone out of an interface.
    unsafe { Context::with(PACKET_ROW, with_context) }.unwrap_or(TC_DROP)
}

/// Ends the forwarding of a packet, and sends the answer that a stage has asked for.
///
/// `Ok` leaves the packet to the host stack. That also sends a router's errors, except for
/// translated packets: their senders must recognize them in the error.
#[inline(always)]
pub fn conclude(skb: Skb, cx: &mut Context, hook: Hook, forwarded: Step) -> Step {
    match forwarded {
        Ok(()) | Err(Stop::PASS) => Ok(()),
        Err(stop) if stop.needs_answer() => {
            answer(skb, cx, stop.reason(), hook.program, hook.reply_path)
        }
        _ => forwarded,
    }
}

#[global]
fn answer(skb: Skb, cx: &mut Context, stop: u32, program: TcProgram, path: ReplyPath) -> Step {
    let cause = match crate::step::decode(stop) {
        Err(Stop::WAIT) => return hand_over(skb, cx, program),
        Err(Stop::ECHO) => return echo(skb, cx).and_then(|()| send_back(skb, cx, path)),
        Err(Stop::REFUSE) => Cause::PORT,
        Err(Stop::UNROUTED) => cx.route.failure().ok_or(Metric::DropNoRoute)?,
        Err(Stop::EXPIRED) if cx.is_rewritten || cx.conn.is(CtKind::DSR) => Cause::EXPIRED,
        _ => return Ok(()),
    };
    if matches!(
        cause,
        Cause::NO_ROUTE | Cause::UNREACHABLE | Cause::PROHIBITED
    ) {
        drop_packet(cx, Metric::DropNoRoute as u32, skb.len());
    }

    // A refusal comes before any translation, or answers the host's own packet.
    if cause != Cause::PORT {
        restore(skb, cx)?;
    }
    reject(skb, cx, cause)?;
    send_back(skb, cx, path)
}

/// Counts and reports a drop, and returns its verdict.
#[global]
pub fn drop_packet(cx: &mut Context, reason: u32, len: u32) -> i32 {
    cx.count_by_number(reason, len);
    report_packet(cx, FlowVerdict::DROPPED, reason);
    TC_DROP
}
