//! What stages need from a packet, at tc and at XDP alike.

use aya_ebpf::cty::c_void;
use skep_abi::Be16;
use skep_logic::{Malformed, PacketMut, Waited};

/// The packet of a running tc or XDP program. Stages that take one work at both hooks.
pub trait AnyPacket: PacketMut + Copy {
    /// The kernel's type for the program's context.
    type Context;

    /// Whether the packet is an XDP frame, for `#[global]`.
    fn is_xdp(self) -> bool;
    /// The context, for helpers that both kinds of programs may call.
    fn as_ptr(self) -> *mut c_void;
    /// Bytes of the frame.
    fn len(self) -> u32;
    /// Gives the frame a length, for a new IP packet. Only the Ethernet header keeps its content.
    fn make_room(self, len: u32) -> Result<(), Malformed>;
    /// The interface of the hook.
    fn ifindex(self) -> u32;
    /// Whether the frame belongs to a VLAN interface above this one. Both interfaces' hooks see it.
    fn is_vlan_tagged(self) -> bool;
    /// Whether the packet has already waited for its Service.
    fn waited(self) -> Waited;
    /// Whether the packet has the mark of the daemon's RSTs.
    fn is_marked_as_reset(self) -> bool;
    /// The kernel's unique number for the sending socket, if that is bound to `src_port`; otherwise
    /// 0. A forwarded packet has no socket, and a tunnel's packet has that of its payload.
    fn socket_cookie(self, src_port: Be16) -> u64;
}
