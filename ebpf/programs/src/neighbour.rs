//! Answers ARP and neighbour discovery for the addresses that this node announces.

use aya_ebpf::{bindings::__sk_buff, helpers::bpf_ktime_get_coarse_ns};
use skep_abi::{AnnouncedKey, Metric};
use skep_logic::Solicitation;

use crate::event::drop_packet;
use crate::maps::{ANNOUNCED, REPLY};
use crate::{DropReason, Skb, TcVerdict, count};

/// Answers a solicitation. All other frames are for the host stack.
#[inline(always)]
pub fn answer_neighbour(skb: &Skb) -> TcVerdict {
    advertise(skb.raw())
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn advertise(raw: *mut __sk_buff) -> TcVerdict {
    let (skb, mut asked) = (Skb::of(raw), Solicitation::default());
    // A VLAN-tagged frame belongs to another interface.
    // SAFETY: the context is valid for the whole program.
    if unsafe { (*raw).vlan_present } != 0 || !asked.read(&skb) {
        return TcVerdict::Next;
    }
    let key = AnnouncedKey { addr: asked.target, ifindex: skb.ifindex() };
    // SAFETY: the daemon replaces an element as a whole, and the helper touches no memory of ours.
    let held = unsafe { ANNOUNCED.get(&key).filter(|held| bpf_ktime_get_coarse_ns() < held.until_ns) };
    let (Some(held), Some(reply)) = (held, REPLY.get_ptr_mut(0)) else { return TcVerdict::Next };
    // SAFETY: the row belongs to this CPU, and no other tc program runs on it until this one has
    // ended.
    let reply = unsafe { &mut *reply };
    asked.answer(&held.mac, reply);
    if skb.replace_frame(&reply.bytes, reply.len).is_err() {
        return drop_packet(&skb, DropReason::Malformed);
    }
    count(Metric::NeighbourReply, skb.len());
    skb.send_back(0)
}
