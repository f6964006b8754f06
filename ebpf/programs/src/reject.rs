//! Packets that programs answer themselves.

use aya_ebpf::{
    bindings::{__sk_buff, BPF_F_INGRESS, bpf_adj_room_mode::BPF_ADJ_ROOM_NET},
    helpers::{bpf_redirect, bpf_redirect_peer, bpf_skb_change_tail, bpf_skb_store_bytes},
};
use skep_abi::Metric;
use skep_logic::{Cause, ETH_LEN, Frame, IpHeader, Malformed, Packet as _, REPLY_MAX, REPLY_MIN, refusal};

use crate::checked::{TcCode, arguments};
use crate::maps::REPLY;
use crate::route::reverse_tunnel;
use crate::{Skb, TcVerdict, count};

const V4_LEN: usize = 20;
const V6_LEN: usize = 40;
const TCP_LEN: usize = 20;
const V4_ADDRESSES: usize = ETH_LEN + 12;
const V6_ADDRESSES: usize = ETH_LEN + 8;

// Recipient of the reply, if it is not a host behind the interface.
/// The pod behind the interface.
const POD: u32 = true as u32;
/// The host stack.
const STACK: u32 = 2;

/// Turns a packet into its rejection.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn reject(skb: *mut __sk_buff, frame: *const Frame, mtu: u16, sender: u32) -> TcCode {
    arguments!(frame or TcCode::Malformed);
    TcCode::encode(Skb::of(skb).send_refusal(frame, mtu, sender))
}

/// Turns an echo request into its reply.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn echo(skb: *mut __sk_buff, frame: *const Frame, sender: u32) -> TcCode {
    arguments!(frame or TcCode::Malformed);
    TcCode::encode(Skb::of(skb).send_echo_reply(frame, sender))
}

impl Skb {
    /// Turns the packet into its rejection and sends it back. `mtu` is the exceeded MTU, or 0 for a
    /// closed port. A packet that gets no reply is dropped.
    #[inline(always)]
    pub fn reject(&self, frame: &Frame, mtu: u16, inside: bool) -> Result<TcVerdict, Malformed> {
        reject(self.raw(), frame, mtu, inside.into()).decode()
    }

    /// The same for a datagram that the host stack sends by the interface.
    #[inline(always)]
    pub fn reject_own(&self, frame: &Frame) -> Result<TcVerdict, Malformed> {
        reject(self.raw(), frame, 0, STACK).decode()
    }

    /// Answers an echo request to a service's address.
    #[inline(always)]
    pub fn echo(&self, frame: &Frame, inside: bool) -> Result<TcVerdict, Malformed> {
        echo(self.raw(), frame, inside.into()).decode()
    }

    #[inline(always)]
    fn send_refusal(&self, frame: &Frame, mtu: u16, sender: u32) -> Result<TcVerdict, Malformed> {
        let Some(reply) = REPLY.get_ptr_mut(0) else { return Ok(TcVerdict::Drop) };
        // SAFETY: the row belongs to this CPU, and no other tc program runs on it until this one
        // has ended.
        let reply = unsafe { &mut *reply };
        refusal(self, frame, if mtu == 0 { Cause::Port } else { Cause::TooBig(mtu) }, reply)?;
        let len = reply.len;
        if (len as usize) < REPLY_MIN {
            return Ok(TcVerdict::Drop);
        }
        self.become_reply(&frame.ip, &reply.bytes, len)?;
        count(Metric::Rejected, self.len());
        reverse_tunnel(self.raw());
        Ok(self.send_back(sender))
    }

    #[inline(always)]
    fn send_echo_reply(&self, frame: &Frame, sender: u32) -> Result<TcVerdict, Malformed> {
        let (dst, src) = frame.macs();
        let ip = &frame.ip;
        self.0.store(0, &src, 0).map_err(|_| Malformed)?;
        self.0.store(6, &dst, 0).map_err(|_| Malformed)?;
        // The checksum does not depend on the order of the addresses.
        if ip.v4 {
            self.0.store(V4_ADDRESSES, &ip.dst.v4().0, 0).map_err(|_| Malformed)?;
            self.0.store(V4_ADDRESSES + 4, &ip.src.v4().0, 0).map_err(|_| Malformed)?;
        } else {
            self.0.store(V6_ADDRESSES, &ip.dst.0, 0).map_err(|_| Malformed)?;
            self.0.store(V6_ADDRESSES + 16, &ip.src.0, 0).map_err(|_| Malformed)?;
        }
        let [kind, code] = self.load::<2>(ip.l4).ok_or(Malformed)?;
        let reply = if ip.v4 { 0 } else { kind.wrapping_add(1) };
        let (from, to) = (u16::from_ne_bytes([kind, code]), u16::from_ne_bytes([reply, code]));
        self.0.l4_csum_replace(ip.l4 + 2, u64::from(from), u64::from(to), 2).map_err(|_| Malformed)?;
        self.0.store(ip.l4, &reply, 0).map_err(|_| Malformed)?;
        count(Metric::Echo, self.len());
        Ok(self.send_back(sender))
    }

    /// Replaces the packet by a reply.
    #[inline(always)]
    fn become_reply(&self, ip: &IpHeader, bytes: &[u8; REPLY_MAX], len: u32) -> Result<(), Malformed> {
        // The kernel cannot cut a packet before the checksum field that a device fills in, so IP
        // options are removed first.
        let options = ip.l4 - ETH_LEN - if ip.v4 { V4_LEN } else { V6_LEN };
        if options > 0 && (len as usize) < ip.l4 + TCP_LEN {
            self.0.adjust_room(-(options as i32), BPF_ADJ_ROOM_NET, 0).map_err(|_| Malformed)?;
        }
        self.replace_frame(bytes, len)
    }

    /// Replaces the whole frame by the first `len` bytes.
    #[inline(always)]
    pub(crate) fn replace_frame(&self, bytes: &[u8; REPLY_MAX], len: u32) -> Result<(), Malformed> {
        if len as usize > REPLY_MAX || (len as usize) < ETH_LEN {
            return Err(Malformed);
        }
        let skb = self.raw();
        // SAFETY: the program owns the buffer and holds no pointer into it, and the reply has `len`
        // bytes.
        let failed = unsafe {
            bpf_skb_change_tail(skb, len, 0) != 0
                || bpf_skb_store_bytes(skb.cast(), 0, bytes.as_ptr().cast(), len, 0) != 0
        };
        if failed { Err(Malformed) } else { Ok(()) }
    }

    /// Sends the packet back to its sender. Delivery into a pod bypasses the veth's programs.
    #[inline(always)]
    pub(crate) fn send_back(&self, sender: u32) -> TcVerdict {
        // SAFETY: the helpers take no pointer.
        TcVerdict::of_redirect(unsafe {
            match sender {
                POD => bpf_redirect_peer(self.ifindex(), 0),
                STACK => bpf_redirect(self.ifindex(), BPF_F_INGRESS.into()),
                _ => bpf_redirect(self.ifindex(), 0),
            }
        })
    }
}
