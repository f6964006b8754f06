//! The connection table (ADR 327).
//!
//! A connection has one row of `CONNTRACK`, with all that changes. `CT_INDEX` has an immutable
//! entry for each of its directions, with the translation.

use crate::{Be16, Ip};

/// [`Tuple::zone`] of connections that NodeNetworkPolicies decide.
pub const ZONE_NODE: u8 = 1;
/// [`Tuple::zone`] of connections that are translated at the veth of another CNI's pod.
pub const ZONE_FOREIGN: u8 = 2;

/// Key of `CT_INDEX`: the addresses and ports of a packet. The identifier of an ICMP echo is the
/// port of the end that sent the request; other missing ports are 0.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Tuple {
    /// Source address.
    pub src: Ip,
    /// Destination address.
    pub dst: Ip,
    /// Source port.
    pub src_port: Be16,
    /// Destination port.
    pub dst_port: Be16,
    /// IANA protocol number.
    pub proto: u8,
    /// 0, [`ZONE_NODE`] or [`ZONE_FOREIGN`].
    pub zone: u8,
    /// Zero.
    pub pad: u16,
}

impl Tuple {
    /// The tuple of a reply.
    #[inline(always)]
    #[must_use]
    pub const fn reversed(&self) -> Self {
        Self {
            src: self.dst,
            dst: self.src,
            src_port: self.dst_port,
            dst_port: self.src_port,
            ..*self
        }
    }

    /// Copies a tuple. For an assignment, the compiler spills all words to the stack first.
    #[inline(always)]
    pub const fn set(&mut self, to: &Self) {
        // SAFETY: the references are valid, and do not overlap.
        unsafe { core::ptr::copy_nonoverlapping(to, self, 1) };
    }

    /// Both ports, as the first word of a transport header.
    #[inline(always)]
    pub const fn ports(&self) -> u32 {
        self.dst_port.to_ne() << 16 | self.src_port.to_ne()
    }
}

/// Defines a byte with named values. Unlike an enum, it is valid with any content.
macro_rules! named_byte {
    ($(#[$doc:meta])* $type:ident { $($(#[$about:meta])* $name:ident = $value:literal $text:literal,)+ }) => {
        $(#[$doc])*
        #[repr(transparent)]
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
        pub struct $type(pub u8);

        impl $type {
            $($(#[$about])* pub const $name: Self = Self($value);)+

            /// The name in `skep net ct`.
            pub const fn name(self) -> &'static str {
                match self.0 {
                    $($value => $text,)+
                    _ => "unknown",
                }
            }
        }
    };
}

named_byte! {
    /// Why a connection is tracked. From [`CtKind::SERVICE`] on, its packets are translated.
    CtKind {
        /// The packet has no connection.
        NONE = 0 "none",
        /// It is not translated. A policy selects one of its ends, or masquerading must spare it.
        PLAIN = 1 "plain",
        /// Direct server return: its packets go unchanged to the backend's node.
        DSR = 2 "dsr",
        /// Its destination is a Service.
        SERVICE = 3 "service",
        /// It leaves the cluster with an address of the node.
        MASQUERADE = 4 "masquerade",
        /// It has another source port, because a translated connection would get its replies.
        REMAPPED = 5 "remapped",
    }
}

named_byte! {
    /// The state of a row. TCP's states are those of netfilter, and also serve SCTP.
    CtState {
        /// The row is unused.
        FREE = 0 "free",
        /// A CPU is adding or removing the connection.
        BUSY = 1 "busy",
        /// User space has deleted the connection. Programs treat it as expired.
        DELETED = 2 "deleted",
        /// Both FINs were acknowledged.
        TIME_WAIT = 3 "time-wait",
        /// The connection was reset.
        CLOSE = 4 "close",
        /// The client has sent a SYN.
        SYN_SENT = 5 "syn-sent",
        /// The server has accepted it.
        SYN_RECV = 6 "syn-recv",
        /// Picked up without a handshake, and only one end has sent since.
        UNACKNOWLEDGED = 7 "unacknowledged",
        /// The client has completed a handshake whose replies this node does not see.
        ONE_WAY = 8 "one-way",
        /// UDP without a reply.
        UNREPLIED = 9 "unreplied",
        /// UDP with a reply.
        REPLIED = 10 "replied",
        /// ICMP.
        ICMP = 11 "icmp",
        /// The handshake is complete. From here on, no state is ever evicted.
        ESTABLISHED = 12 "established",
        /// One end has sent a FIN.
        FIN_WAIT = 13 "fin-wait",
        /// The other end has acknowledged it, and may go on sending.
        CLOSE_WAIT = 14 "close-wait",
        /// Both ends have sent a FIN.
        LAST_ACK = 15 "last-ack",
        /// UDP that went on for two seconds after a reply.
        STREAM = 16 "stream",
        /// A protocol without ports.
        GENERIC = 17 "generic",
    }
}

/// The idle timeout of each [`CtState`], in ticks.
pub type CtTimeouts = [u32; 32];

/// A tick is 2²⁸ ns of the monotonic clock, about a quarter of a second. 32 bits last 36 years.
pub const CT_TICK_BITS: u32 = 28;

/// Flag of [`CtEntry::flags`]: the entry is for replies.
pub const CT_REPLY: u8 = 1 << 0;
/// Flag of [`CtEntry::flags`]: the server sees another address than the client's.
pub const CT_SNAT: u8 = 1 << 1;
/// Flag of [`CtEntry::flags`]: another connection has translated the packets before this one.
pub const CT_CHAINED: u8 = 1 << 2;
/// Flag of [`CtEntry::flags`]: replies are not tracked.
pub const CT_ONE_WAY: u8 = 1 << 3;
/// Flag of [`CtEntry::flags`]: the handshake was not seen, so the opener is a guess.
pub const CT_PICKED_UP: u8 = 1 << 4;
/// Flag of [`CtEntry::flags`]: its payload is counted in `CT_BYTES`.
pub const CT_METERED: u8 = 1 << 5;

/// Value of `CT_INDEX`: one direction of a connection.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CtEntry {
    /// The tuple after translation. Reversed, it is the key of the other direction.
    pub to: Tuple,
    /// The connection's row in `CONNTRACK`.
    pub row: u32,
    /// The entry is valid while this equals the row's [`CtStatus::serial`].
    pub serial: u16,
    /// Why the connection is tracked.
    pub kind: CtKind,
    /// [`CT_REPLY`], [`CT_SNAT`], [`CT_CHAINED`], [`CT_ONE_WAY`], [`CT_PICKED_UP`],
    /// [`CT_METERED`].
    pub flags: u8,
    /// Id of the service; 0 is none.
    pub service: u32,
    /// The interface through which replies leave; 0 if the routes decide, as for pods.
    pub ifindex: u32,
}

/// Flag of [`CtStatus::flags`]: the connection counts against its owners' shares.
pub const CT_CHARGED: u8 = 1 << 4;
/// Flag of [`CtStatus::flags`]: the connection counts in `CONNECTIONS`.
pub const CT_COUNTED: u8 = 1 << 5;
/// Flag of [`CtStatus::flags`]: the backend was removed, and the client's next packet is rejected.
pub const CT_ENDED: u8 = 1 << 6;
/// Flag of [`CtStatus::flags`]: the server sent the first FIN, or the packet that was picked up.
pub const CT_BY_SERVER: u8 = 1 << 7;

/// The part of a row that changes atomically, by compare-and-swap.
#[repr(C, align(8))]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CtStatus {
    /// The tick of the last packet.
    pub seen: u32,
    /// Incremented when a connection is removed from the row.
    pub serial: u16,
    /// The state.
    pub state: CtState,
    /// [`CT_CHARGED`], [`CT_COUNTED`], [`CT_ENDED`], [`CT_BY_SERVER`]. Of the low four bits, the
    /// client and the server have two each, to count the ticks in which they sent data in vain.
    pub flags: u8,
}

impl CtStatus {
    /// As a word, for atomic access.
    #[inline(always)]
    pub const fn to_bits(self) -> u64 {
        self.seen as u64
            | (self.serial as u64) << 32
            | (self.state.0 as u64) << 48
            | (self.flags as u64) << 56
    }

    /// The inverse of [`CtStatus::to_bits`].
    #[inline(always)]
    pub const fn from_bits(bits: u64) -> Self {
        let state = CtState((bits >> 48) as u8);
        let flags = (bits >> 56) as u8;
        Self {
            seen: bits as u32,
            serial: (bits >> 32) as u16,
            state,
            flags,
        }
    }
}

/// Bit of [`CtRow::verdict`]: the policies allowed the connection when it was last evaluated.
pub const CT_ALLOWED: u32 = 1 << 0;
/// Bit of [`CtRow::verdict`]: they denied it.
pub const CT_DENIED: u32 = 1 << 1;

/// A row of `CONNTRACK`, one cache line.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CtRow {
    /// State and age.
    pub status: CtStatus,
    /// The tuple of the client's packets, before translation.
    pub original: Tuple,
    /// [`CT_ALLOWED`] or [`CT_DENIED`], below a stamp of the policy's generation; 0 is none.
    pub verdict: u32,
    /// The last known row of the backend in `BACKENDS`. For masquerading, the outgoing interface.
    pub backend: u32,
    /// The high half of the client's and the server's last acknowledgement number, with the lowest
    /// bit set; 0 if it is unknown. For UDP from a pod to a Service, the two low 16-bit words of
    /// the cookie of the socket that sent last, lowest first.
    pub acks: [u16; 2],
    /// Indexes into [`CtCounts::owners`]: a group, such as a namespace, and its member.
    pub owners: [u16; 2],
}

/// Length of the arrays in [`CtCounts`].
pub const CT_COUNTERS: usize = 8_192;

/// The only row of `CT_COUNTS`.
#[repr(C)]
#[derive(Clone, Copy, Debug)]
pub struct CtCounts {
    /// Rows in use.
    pub used: i32,
    /// Connections with [`CT_CHARGED`]: all that are not closed.
    pub charged: i32,
    /// The same by owner.
    pub owners: [i32; CT_COUNTERS],
    /// Connections by the hash of the two addresses of their replies. Packets between two pods or
    /// hosts need no lookup while their counter is 0.
    pub pairs: [i32; CT_COUNTERS],
}

/// Rows that one run of `ct_sweep` checks, with interrupts' bottom halves disabled.
pub const CT_SWEEP_ROWS: u32 = 1_024;

/// Input of the program `ct_sweep`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default)]
pub struct CtSweep {
    /// The first row.
    pub first: u32,
    /// Connections with this address at any end are removed too; [`Ip::NONE`] is none.
    pub addr: Ip,
}

/// Input of the program `ct_import`: a connection from an earlier table.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default)]
pub struct CtImport {
    /// The row. Its serial number and owners are ignored.
    pub row: CtRow,
    /// The entry for the client's packets. Its row and serial number are ignored.
    pub entry: CtEntry,
}

/// Key of `FRAGMENTS`: fields that all fragments of a datagram have.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct FragmentKey {
    /// Source address.
    pub src: Ip,
    /// Destination address.
    pub dst: Ip,
    /// Identification. For IPv4, the high half has the protocol (RFC 791; RFC 8200, 4.5).
    pub id: u32,
}

/// Value of `FRAGMENTS`: what only the first fragment has.
#[repr(C, align(4))]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FragmentPorts {
    /// Source port.
    pub src: Be16,
    /// Destination port.
    pub dst: Be16,
    /// IANA protocol number.
    pub proto: u16,
    /// 1 if the protocol has ports.
    pub has_ports: u16,
}
