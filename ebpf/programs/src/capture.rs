//! Packet capture. Each packet is copied before the program runs, because the filter may only match
//! after the translation. Without a capture, the only cost is reading one word.

use aya_ebpf::{
    bindings::{__sk_buff, BPF_RB_NO_WAKEUP},
    helpers::{bpf_ktime_get_ns, bpf_skb_load_bytes},
};
use skep_abi::{Be16, Ip, NatKey, PacketHeader, SNAP_LEN_MAX, Stage, SvcKey};
use skep_logic::ends;

use crate::Skb;
use crate::checked::arguments;
use crate::maps::{CAPTURE, CAPTURE_FILTER, PACKETS, SNAPSHOT, TRACE};

/// A packet, and its addresses and ports before and after the program.
#[repr(C)]
pub struct Snapshot {
    tuples: [NatKey; 2],
    snap_len: u32,
    /// Whether this is the current packet. A capture may begin while a program runs.
    is_current: bool,
    header: PacketHeader,
    frame: [u8; SNAP_LEN_MAX],
}

/// Whether a capture may be active.
#[inline(always)]
pub(crate) fn is_captured() -> bool {
    CAPTURE.get(0).is_some_and(|capture| capture.until_ns != 0)
}

/// Copies a packet before the program runs.
#[unsafe(no_mangle)]
#[inline(never)]
pub(crate) extern "C" fn begin_capture(skb: *mut __sk_buff, program: u32) -> i32 {
    let (Some(capture), Some(snapshot)) = (CAPTURE.get_ptr_mut(0), SNAPSHOT.get_ptr_mut(0)) else { return 0 };
    // SAFETY: the pointers are valid for the rows, and the snapshot belongs to this CPU. The helper
    // takes nothing.
    let (capture, snapshot, now_ns) = unsafe { (&mut *capture, &mut *snapshot, bpf_ktime_get_ns()) };
    if now_ns > capture.until_ns {
        (capture.until_ns, snapshot.is_current) = (0, false);
        return 0;
    }
    let header = &mut snapshot.header;
    (header.time_ns, header.ifindex, header.program) = (now_ns, Skb::of(skb).ifindex(), program as u8);
    snapshot.snap_len = capture.snap_len;
    read_tuple(skb, &mut snapshot.tuples[0]);
    snapshot.is_current = copy_frame(skb, snapshot);
    0
}

/// Reports the copy if the packet matches before or after the program, and also the packet as it is
/// now if the program has translated it.
#[unsafe(no_mangle)]
#[inline(never)]
pub(crate) extern "C" fn end_capture(skb: *mut __sk_buff, verdict: i32) -> i32 {
    let (Some(trace), Some(snapshot)) = (TRACE.get(0), SNAPSHOT.get_ptr_mut(0)) else { return 0 };
    // SAFETY: the row belongs to this CPU.
    let snapshot = unsafe { &mut *snapshot };
    if !core::mem::take(&mut snapshot.is_current) {
        return 0;
    }
    read_tuple(skb, &mut snapshot.tuples[1]);
    let [before, after] = &snapshot.tuples;
    let is_translated = before != after;
    if !(matches_filter(before) || (is_translated && matches_filter(after))) {
        return 0;
    }
    (snapshot.header.verdict, snapshot.header.counted) = (verdict, trace.counted);
    report_snapshot(snapshot, if is_translated { Stage::Before } else { Stage::Only } as u32);
    if is_translated && copy_frame(skb, snapshot) {
        report_snapshot(snapshot, Stage::After as u32);
    }
    0
}

/// Reads a packet's addresses, ports and protocol. Those that it lacks are zero.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn read_tuple(skb: *mut __sk_buff, tuple: *mut NatKey) -> i32 {
    arguments!(mut tuple or 0);
    *tuple = NatKey::default();
    let skb = Skb::of(skb);
    let Ok(Some(frame)) = skb.frame() else { return 0 };
    (tuple.src, tuple.dst, tuple.proto) = (frame.ip.src, frame.ip.dst, frame.ip.proto);
    if let Ok(Some(ends)) = ends(&skb, &frame.ip) {
        (tuple.src_port, tuple.dst_port) = (ends.src, ends.dst);
    }
    0
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn matches_filter(tuple: *const NatKey) -> bool {
    arguments!(tuple or false);
    let (any, port) = (Be16::new(0), CAPTURE.get(0).map_or(Be16::new(0), |capture| capture.port));
    // SAFETY: only the presence of the element is used.
    let has = |addr: Ip, port| unsafe { CAPTURE_FILTER.get(SvcKey { port, ..SvcKey::address(addr) }) }.is_some();
    (port == any || port == tuple.src_port || port == tuple.dst_port)
        && (has(tuple.src, any)
            || has(tuple.dst, any)
            || has(tuple.src, tuple.src_port)
            || has(tuple.dst, tuple.dst_port))
}

impl Snapshot {
    /// The bytes of `frame` that are in use, in a form whose bounds the verifier sees.
    #[inline(always)]
    fn used(&self) -> usize {
        let last = self.header.len.min(self.snap_len).wrapping_sub(1) as usize;
        (last & (SNAP_LEN_MAX - 1)) + 1
    }
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn copy_frame(skb: *mut __sk_buff, snapshot: *mut Snapshot) -> bool {
    arguments!(mut snapshot or false);
    snapshot.header.len = Skb::of(skb).len();
    // SAFETY: the context is valid for the whole program, and the length is within `frame`.
    unsafe { bpf_skb_load_bytes(skb.cast(), 0, snapshot.frame.as_mut_ptr().cast(), snapshot.used() as u32) == 0 }
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn report_snapshot(snapshot: *mut Snapshot, stage: u32) -> i32 {
    arguments!(mut snapshot or 0);
    snapshot.header.stage = stage as u8;
    let len = size_of::<PacketHeader>() + snapshot.used();
    // SAFETY: `frame` directly follows `header`, and the length is within both.
    let record = unsafe { core::slice::from_raw_parts((&raw const snapshot.header).cast::<u8>(), len) };
    if PACKETS.output_untyped::<[u8]>(record, BPF_RB_NO_WAKEUP.into()).is_err()
        && let Some(capture) = CAPTURE.get_ptr_mut(0)
    {
        // SAFETY: the pointer is valid for the row. If two CPUs lose packets at once, one may not
        // be counted.
        unsafe { (*capture).lost += 1 };
    }
    0
}
