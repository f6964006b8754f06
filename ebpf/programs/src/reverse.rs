//! Reverse NAT: replies get the address that the client sent to as their source.

use aya_ebpf::bindings::__sk_buff;
use skep_abi::{Metric, NAT_REVERSE};
use skep_logic::{Frame, Malformed};

use crate::checked::arguments;
use crate::nat::{is_known, read_translation, translate};
use crate::{Skb, count};

/// Result of [`reverse_of`]: the packet is not a reply.
const NO_ANSWER: i64 = -1;
/// Result of [`reverse_of`]: the packet is malformed.
const MALFORMED: i64 = -2;

/// Translates a reply. Returns the client's ingress interface, or 0 for a local pod. Returns `None`
/// and leaves the packet unchanged if it is not a reply.
#[inline(always)]
pub fn reverse(skb: &Skb, frame: &Frame) -> Result<Option<u32>, Malformed> {
    match reverse_of(skb.raw(), frame) {
        NO_ANSWER => Ok(None),
        ifindex if ifindex < 0 => Err(Malformed),
        ifindex => Ok(Some(ifindex as u32)),
    }
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn reverse_of(skb: *mut __sk_buff, frame: *const Frame) -> i64 {
    arguments!(frame or MALFORMED);
    answer(&Skb::of(skb), frame).map_or(MALFORMED, |ifindex| ifindex.map_or(NO_ANSWER, i64::from))
}

#[inline(always)]
fn answer(skb: &Skb, frame: &Frame) -> Result<Option<u32>, Malformed> {
    let Some(translation) = read_translation(skb, frame, NAT_REVERSE)? else { return Ok(None) };
    if !is_known(translation) {
        return Ok(None);
    }
    translate(skb, frame, translation)?;
    let pods_own = translation.flow.service == 0;
    count(if pods_own { Metric::MasqueradeReverse } else { Metric::NodePortReverse }, skb.len());
    Ok(Some(translation.flow.ifindex))
}
