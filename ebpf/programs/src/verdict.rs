//! Verdicts and drop reasons, and their conversion to return codes at a program's entry.

use aya_ebpf::{helpers::bpf_set_retval, programs::TcContext};
use skep_abi::{Metric, TcProgram};
use skep_logic::Malformed;

use crate::Skb;
use crate::capture::{begin_capture, end_capture, is_captured};
use crate::event::drop_packet;
use crate::flow_cache::Exit;
use crate::maps::TRACE;

/// The verdict of a tc program, with the values of the kernel's `tcx_action_base`.
#[repr(i32)]
#[derive(Clone, Copy, PartialEq, Eq)]
#[must_use]
pub enum TcVerdict {
    /// Pass to the next program on the interface, or to the stack after the last one.
    Next = -1,
    /// Drop without counting. A [`DropReason`] is counted and reported.
    Drop = 2,
    /// Send to the target of the last redirect helper.
    Redirect = 7,
}

impl TcVerdict {
    /// Converts the result of a redirect helper, which is `TC_ACT_REDIRECT` or `TC_ACT_SHOT`.
    #[inline(always)]
    pub(crate) const fn of_redirect(result: i64) -> Self {
        if result == Self::Redirect as i64 { Self::Redirect } else { Self::Drop }
    }
}

/// The reason why a tc program drops a packet. The [`Metric`] of the same number describes it.
#[repr(u32)]
#[derive(Clone, Copy)]
pub enum DropReason {
    BackendRace = Metric::DropBackendRace as u32,
    Fragment = Metric::DropFragment as u32,
    Malformed = Metric::DropMalformed as u32,
    NatPorts = Metric::DropNatPorts as u32,
    NatProtocol = Metric::DropNatProtocol as u32,
    NoGateway = Metric::DropNoGateway as u32,
    NoLocalBackend = Metric::DropNoLocalBackend as u32,
    NoRoute = Metric::DropNoRoute as u32,
    NotUnicast = Metric::DropNotUnicast as u32,
    PodSource = Metric::DropPodSource as u32,
    Source = Metric::DropSource as u32,
    Spoofed = Metric::DropSpoofed as u32,
    TableFull = Metric::DropTableFull as u32,
    TunnelId = Metric::DropTunnelId as u32,
    TunnelPort = Metric::DropTunnelPort as u32,
    TunnelSource = Metric::DropTunnelSource as u32,
    Unencrypted = Metric::DropUnencrypted as u32,
}

impl From<Malformed> for DropReason {
    #[inline(always)]
    fn from(Malformed: Malformed) -> Self {
        Self::Malformed
    }
}

/// The verdict of a socket hook: the call proceeds, or fails with this `errno`.
#[derive(Clone, Copy, PartialEq, Eq)]
#[must_use]
pub enum SockVerdict {
    Pass = 0,
    AddressInUse = 98,
    ConnectionRefused = 111,
}

impl SockVerdict {
    /// Sets the call's error, if any, and returns the program's return code.
    #[inline(always)]
    pub fn finish(self) -> i32 {
        if self == Self::Pass {
            return 1;
        }
        // SAFETY: the helper takes no pointer.
        unsafe { bpf_set_retval(-(self as i32)) };
        0
    }
}

/// Runs a tc program and returns its return code. An error drops the packet, and is counted and
/// reported.
#[inline(always)]
pub fn run_tc(ctx: &TcContext, name: TcProgram, program: impl FnOnce(&Skb) -> Result<TcVerdict, DropReason>) -> i32 {
    let skb = Skb::of(ctx.skb.skb);
    if let Some(trace) = TRACE.get_ptr_mut(0) {
        // SAFETY: the row belongs to this CPU.
        unsafe { ((*trace).counted, (*trace).exit, (*trace).has_backlog) = (0, Exit::Next, false) };
    }
    if is_captured() {
        begin_capture(skb.raw(), name as u32);
    }
    let verdict = program(&skb).unwrap_or_else(|reason| drop_packet(&skb, reason)) as i32;
    if is_captured() {
        end_capture(skb.raw(), verdict);
    }
    verdict
}
