//! Scratch space in per-CPU maps, because a program and its callees share 512 bytes of stack.

use skep_abi::{NatFlow, NatKey, PROTO_SCTP, PROTO_TCP, SvcKey};
use skep_logic::{Embedded, End, Flow, Selected, SnatPorts};

/// A packet that is checked against the policies.
#[repr(C)]
pub struct PolicyCheck {
    pub flow: Flow,
    /// The flow that an ICMP error is about.
    pub reported: Flow,
    pub src: End,
    pub dst: End,
    pub from_stack: bool,
    /// The drop reason, if the packet is denied.
    pub reason: u32,
}

/// Translation of a packet. For an ICMP error, that of the embedded packet, reversed.
#[repr(C)]
pub struct Translation {
    /// The current tuple.
    pub key: NatKey,
    /// The new tuple.
    pub flow: NatFlow,
    /// The service, and the chosen backend.
    pub service: SvcKey,
    pub picked: Selected,
    /// Source address and ports for a new flow.
    pub snat: SnatPorts,
    /// Whether the packet may open a flow.
    pub opens: bool,
    /// TCP's flags, or their equivalent for SCTP; 0 for others.
    pub tcp_flags: u8,
    /// Whether the packet has a flow, which is in `flow`.
    pub known: bool,
    pub is_error: bool,
    /// Whether the packet is a later fragment, which has no ports.
    pub is_later: bool,
    /// The packet in an ICMP error.
    pub inner: Embedded,
}

impl Translation {
    /// Whether this is a TCP or SCTP packet that does not open a connection.
    #[inline(always)]
    pub fn is_midstream(&self) -> bool {
        matches!(self.key.proto, PROTO_TCP | PROTO_SCTP) && !self.opens && !self.is_error && !self.is_later
    }
}
