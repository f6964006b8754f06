//! The connection table (ADR 327).
//!
//! A connection has one row of `CONNTRACK`. The hash table `CT_BUCKETS` has a slot for each of its
//! directions, which points to that row (ADR 390).

use crate::flags::{flags, word_union};
use crate::map::maps;
use crate::plain::layout;
use crate::{Be16, F_MMAPABLE, InExplain, Ip, Sealed, TrafficBytes};

maps! {
    mod conntrack;

    /// Tracked connections.
    CONNTRACK: Array<u32, CtRow> by Programs {
        // One pod may use 82 %, which is over 200,000 connections.
        entries: 245_760,
        flags: F_MMAPABLE,
        in_explain: InExplain::Copied,
    }

    /// Their rows, by the hash of each direction's tuple.
    CT_BUCKETS: Array<u32, CtBucket> by Programs {
        entries: CtBucket::count_for(CONNTRACK::SPEC.entries),
        flags: F_MMAPABLE,
        in_explain: InExplain::Copied,
    }

    /// Their numbers.
    CT_COUNTS: Array<u32, CtCounts> by Programs {
        entries: 1,
        flags: F_MMAPABLE,
        in_explain: InExplain::Copied,
    }

    /// Ports of fragmented datagrams, for their later fragments.
    FRAGMENTS: LruHash<FragmentKey, Sealed<FragmentPorts>> by Programs {
        entries: 8_192,
    }

    /// The flows that kube-proxy translated before Skep took over. For a local UDP socket, there is
    /// also a key whose source is [`Ip::of_cookie`].
    INHERITED: Hash<Tuple, Inherited> by Daemon {
        entries: 32_768,
        // A question is about a new flow.
        in_explain: InExplain::Empty,
        is_counted: false,
        kept_or_else: Some("flows from before the takeover may break"),
    }
}

/// [`Tuple::zone`] of connections that NodeNetworkPolicies decide.
pub const ZONE_NODE: u8 = 1;
/// [`Tuple::zone`] of connections that are tracked at the veth of another CNI's pod.
pub const ZONE_FOREIGN: u8 = 2;
/// The first [`Tuple::zone`] of UDP connections whose flow has moved on, and that only translate
/// late replies (ADR 377). All higher zones are the same, because a flow may move many times.
pub const ZONE_RETIRED: u8 = 0x80;

/// The addresses and ports of a packet, by which its connection is found. The identifier of an ICMP
/// echo is the port of the end that sent the request; other missing ports are 0.
#[repr(C, align(8))]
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
    /// 0, [`ZONE_NODE`], [`ZONE_FOREIGN`] or at least [`ZONE_RETIRED`].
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

    /// The two addresses alone. No packet has such a tuple, since its protocol is 0.
    #[inline(always)]
    #[must_use]
    pub const fn address_pair(&self) -> Self {
        Self {
            src: self.src,
            dst: self.dst,
            src_port: Be16::new(0),
            dst_port: Be16::new(0),
            proto: 0,
            zone: 0,
            pad: 0,
        }
    }

    /// Copies a tuple. For an assignment, the compiler spills all words to the stack first.
    #[inline(always)]
    pub const fn set(&mut self, to: &Self) {
        // SAFETY: the references are valid, and do not overlap.
        unsafe { core::ptr::copy_nonoverlapping(to, self, 1) };
    }

    /// All fields, as words in the host's byte order.
    #[inline(always)]
    pub const fn words(&self) -> &[u32; 10] {
        // SAFETY: the tuple has this size, a larger alignment, and no padding.
        unsafe { &*core::ptr::from_ref(self).cast() }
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
        /// UDP whose client has sent again after a reply, and that is no stream yet.
        ASSURED = 18 "assured",
    }
}

/// The idle timeout of each [`CtState`], in ticks.
pub type CtTimeouts = [u32; 32];

/// A tick is 2²⁸ ns of the monotonic clock, about a quarter of a second. 32 bits last 36 years.
pub const CT_TICK_BITS: u32 = 28;

flags! {
    /// Flags of [`CtEntry::flags`].
    pub struct CtEntryFlags: u8 {
        /// The entry is for replies.
        const REPLY = 1 << 0;
        /// The server sees another address than the client's.
        const SNAT = 1 << 1;
        /// Another connection has translated the packets before this one.
        const CHAINED = 1 << 2;
        /// Replies are not tracked.
        const ONE_WAY = 1 << 3;
        /// The handshake was not seen, so the opener is a guess.
        const PICKED_UP = 1 << 4;
        /// Its payload is counted in [`CtRow::bytes`].
        const METERED = 1 << 5;
        /// The client has answered a SYN cookie, so sequence numbers are translated (ADR 385).
        const PROXIED = 1 << 6;
        /// The client is a socket of the host that is connected to the wait address (ADR 353).
        const DIVERTED = 1 << 7;
    }
}

/// The mark of the RSTs that the daemon sends for an end of a connection (ADR 373). It has neither
/// of kube-proxy's bits, 0x4000 and 0x8000.
pub const MARK_RESET: u32 = 0x736b_3072;

/// One direction of a connection. It does not change while a slot points to its row.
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
    /// The direction, and how the connection is translated.
    pub flags: CtEntryFlags,
    /// Id of the service; 0 is none.
    pub service: u32,
    /// The interface through which replies leave; 0 if the routes decide, as for pods.
    pub ifindex: u32,
}

flags! {
    /// Flags of [`CtStatus::flags`]. Below them, the client and the server each have a counter of
    /// two bits, for the ticks in which they sent data and got no answer.
    pub struct CtStatusFlags: u8 {
        /// The connection counts against its owners' shares.
        const CHARGED = 1 << 4;
        /// The connection counts in `CONNECTIONS`.
        const COUNTED = 1 << 5;
        /// The backend was removed, and the client's next packet is rejected.
        const ENDED = 1 << 6;
        /// The server sent the first FIN, or the packet that was picked up.
        const BY_SERVER = 1 << 7;
    }
}

impl CtStatusFlags {
    /// The mask of a counter of unanswered ticks, and its maximum.
    const UNANSWERED_MAX: u8 = 0b11;

    /// The position of an end's counter.
    #[inline(always)]
    const fn unanswered_shift(is_server: bool) -> u8 {
        2 * is_server as u8
    }

    /// Resets an end's counter of unanswered ticks.
    #[inline(always)]
    pub const fn clear_unanswered(&mut self, is_server: bool) {
        self.0 &= !(Self::UNANSWERED_MAX << Self::unanswered_shift(is_server));
    }

    /// An end's counter of unanswered ticks.
    #[inline(always)]
    pub const fn unanswered(self, is_server: bool) -> u8 {
        self.0 >> Self::unanswered_shift(is_server) & Self::UNANSWERED_MAX
    }

    /// Whether an end's counter of unanswered ticks is below its maximum.
    #[inline(always)]
    pub const fn can_count_unanswered(self, is_server: bool) -> bool {
        self.unanswered(is_server) != Self::UNANSWERED_MAX
    }

    /// Increments an end's counter of unanswered ticks, which must be below its maximum.
    #[inline(always)]
    pub const fn count_unanswered(&mut self, is_server: bool) {
        self.0 += 1 << Self::unanswered_shift(is_server);
    }

    /// Whether the counter of either end has reached its maximum.
    #[inline(always)]
    pub const fn is_unanswered(self) -> bool {
        // A counter is at its maximum if both of its bits are set.
        self.0 & self.0 >> 1 & 0b0101 != 0
    }
}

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
    /// Where the connection is counted, and how it ends.
    pub flags: CtStatusFlags,
}

impl CtStatus {
    /// As a word, for atomic access.
    #[inline(always)]
    pub const fn to_bits(self) -> u64 {
        self.seen as u64
            | (self.serial as u64) << 32
            | (self.state.0 as u64) << 48
            | (self.flags.0 as u64) << 56
    }

    /// The inverse of [`CtStatus::to_bits`].
    #[inline(always)]
    pub const fn from_bits(bits: u64) -> Self {
        let state = CtState((bits >> 48) as u8);
        let flags = CtStatusFlags((bits >> 56) as u8);
        Self {
            seen: bits as u32,
            serial: (bits >> 32) as u16,
            state,
            flags,
        }
    }
}

flags! {
    /// Flags of [`CtRow::verdict`]. The bits above them are a stamp of the policy generation that
    /// gave the verdict.
    pub struct CtVerdict: u32 {
        /// The policies allowed the connection when it was last evaluated.
        const ALLOWED = 1 << 0;
        /// The policies denied it.
        const DENIED = 1 << 1;
    }
}

impl CtVerdict {
    /// Adds a stamp, whose two low bits are 0, or removes it again. After a stamp other than its
    /// own, a verdict equals neither [`CtVerdict::ALLOWED`] nor [`CtVerdict::DENIED`].
    #[inline(always)]
    #[must_use]
    pub const fn toggle_stamp(self, stamp: u32) -> Self {
        Self(self.0 ^ stamp)
    }
}

word_union! {
    /// What a connection caches about its destination. Its entry selects the member.
    pub union CtCache {
        /// For a Service: the last known row of the backend in `BACKENDS`.
        backend: u32 => of_backend, backend_mut;
        /// For masquerading: the outgoing interface; 0 with an egress address.
        out_ifindex: u32 => of_out_ifindex, out_ifindex_mut;
        /// With [`CtEntryFlags::PROXIED`], whose backend is never chosen again: its handshake.
        proxy: CtProxy => of_proxy, proxy_mut;
    }
}

word_union! {
    /// A word that only some connections need. Their protocol selects the member.
    pub union CtExtra {
        /// For UDP from a pod to a Service: the low half of the cookie of the socket that sent
        /// last; 0 if it is unknown (ADR 363).
        socket: u32 => of_socket, socket_mut;
        /// For TCP with [`CtEntryFlags::PROXIED`]: the SYN cookie, less the backend's first
        /// sequence number.
        seq_offset: u32 => of_seq_offset, seq_offset_mut;
    }
}

named_byte! {
    /// How far a connection with [`CtEntryFlags::PROXIED`] has come.
    ProxyPhase {
        /// The client has completed its handshake, and the backend has not answered yet.
        CONNECTING = 0 "connecting",
        /// The backend has answered.
        OPEN = 1 "open",
        /// The ends have begun another connection with the same ports, and without a cookie.
        SUPERSEDED = 2 "superseded",
    }
}

/// The two handshakes of a connection with [`CtEntryFlags::PROXIED`].
#[repr(C, align(4))]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CtProxy {
    /// The phase.
    pub phase: ProxyPhase,
    /// The client's options, as its cookie had them.
    pub offer: u8,
    /// 1 if the backend has offered a window scale.
    pub backend_scales: u8,
    /// That scale; otherwise 0.
    pub backend_scale: u8,
}

flags! {
    /// Flags of [`CtPeer::flags`].
    pub struct CtPeerFlags: u8 {
        /// The end has sent a segment. Until then, its numbers follow from those of the other end.
        const KNOWN = 1 << 0;
        /// All of its segments were seen, from its SYN on.
        const EXACT = 1 << 1;
        /// [`CtPeer::end`] follows a FIN.
        const FIN = 1 << 2;
        /// Its last segment was outside the window.
        const STRAY = 1 << 3;
    }
}

/// What one end of a TCP connection has sent.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CtPeer {
    /// The sequence number after its highest byte. For SCTP, the verification tag of its packets.
    pub end: u32,
    /// Its highest acknowledgment number.
    pub ack: u32,
    /// Its largest window, before scaling.
    pub window: u16,
    /// Its window scale (RFC 7323).
    pub scale: u8,
    /// How much of this is known.
    pub flags: CtPeerFlags,
}

/// The sequence numbers of a connection, for the client and the server (ADR 372). All zeros mean
/// that nothing is known.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CtWindows {
    /// The numbers of accepted segments.
    pub peers: [CtPeer; 2],
    /// With [`CtPeerFlags::STRAY`], the sequence number after that segment.
    pub strays: [u32; 2],
}

flags! {
    /// The effect of a packet on its connection. TCP's flags have their usual bits.
    pub struct SegmentFlags: u8 {
        /// It closes its direction.
        const FIN = 1 << 0;
        /// It is part of a handshake.
        const SYN = 1 << 1;
        /// It resets the connection.
        const RST = 1 << 2;
        /// It has data, which needs an answer.
        const DATA = 1 << 3;
        /// It has an acknowledgment.
        const ACK = 1 << 4;
        /// That covers all that the other end has sent.
        const ACKS_ALL = 1 << 5;
        /// That includes a FIN.
        const ACKS_FIN = 1 << 6;
    }
}

/// A row of `CONNTRACK`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CtRow {
    /// State and age.
    pub status: CtStatus,
    /// For TCP and SCTP: what tells their packets from guessed ones.
    pub windows: CtWindows,
    /// The cached verdict of the policies; empty if there is none.
    pub verdict: CtVerdict,
    /// The backend's row, the outgoing interface, or the handshake of a proxied connection.
    pub cache: CtCache,
    /// The last sender, or the offset of sequence numbers.
    pub extra: CtExtra,
    /// Indexes into [`CtCounts::owners`]: a group, such as a namespace, and its member.
    pub owners: [u16; 2],
    /// The tuple of the client's packets, before translation.
    pub original: Tuple,
    /// The translation of those packets. That of replies is its inverse.
    pub entry: CtEntry,
    /// With [`CtEntryFlags::METERED`]: the payload so far. It is zero in a free row.
    pub bytes: TrafficBytes,
}

/// The most rows of `CONNTRACK` that a [`CtSlot`] can point to.
pub const CT_ROWS_MAX: u32 = 1 << CtSlot::ROW_BITS;

/// A direction of a connection in `CT_BUCKETS`. From the lowest bit on, it has the row, a bit for
/// replies, and a tag of seven bits from the tuple's hash. The tag is 0 only in a free slot.
#[repr(transparent)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CtSlot(pub u32);

impl CtSlot {
    /// An unused slot.
    pub const FREE: Self = Self(0);
    /// The highest tag.
    pub const TAG_MAX: u32 = u32::MAX >> Self::TAG_SHIFT;
    const ROW_BITS: u32 = 24;
    const TAG_SHIFT: u32 = Self::ROW_BITS + 1;

    /// The slot of a row below [`CT_ROWS_MAX`].
    #[inline(always)]
    pub const fn new(tag: u32, row: u32, is_reply: bool) -> Self {
        Self(tag << Self::TAG_SHIFT | (is_reply as u32) << Self::ROW_BITS | row)
    }

    /// The tag.
    #[inline(always)]
    pub const fn tag(self) -> u32 {
        self.0 >> Self::TAG_SHIFT
    }

    /// The row in `CONNTRACK`.
    #[inline(always)]
    pub const fn row(self) -> u32 {
        self.0 % CT_ROWS_MAX
    }

    /// Whether the slot is for the tuple of replies.
    #[inline(always)]
    pub const fn is_reply(self) -> bool {
        self.0 & CT_ROWS_MAX != 0
    }
}

/// A row of `CT_BUCKETS`, which is one cache line.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CtBucket {
    /// The slots. Free ones may lie between others.
    pub slots: [CtSlot; Self::SLOTS],
}

impl CtBucket {
    /// Slots in a bucket.
    pub const SLOTS: usize = 16;

    /// The buckets for a table with this many rows. If all rows are in use, a bucket has four slots
    /// in use on average, and one in 200,000 is full.
    #[inline(always)]
    pub const fn count_for(rows: u32) -> u32 {
        rows.div_ceil(2)
    }
}

/// The secret of a table's hash function: a random number for each word of a [`Tuple`].
pub type CtSeed = [u64; size_of::<Tuple>() / 4];

/// Length of the arrays in [`CtCounts`].
pub const CT_COUNTERS: usize = 8_192;

/// The group in [`CtRow::owners`] of TCP clients outside the cluster.
pub const OWNER_OUTSIDE_TCP: u16 = 0;
/// The group of the host's own connections.
pub const OWNER_HOST: u16 = 1;
/// The group of the connections of other nodes.
pub const OWNER_OTHER_NODES: u16 = 2;
/// The group of other protocols than TCP from outside. Forged addresses can establish UDP flows,
/// which must not take the room of TCP.
pub const OWNER_OUTSIDE_OTHER: u16 = 3;
/// The group of the cluster's connections in the table's reserve (ADR 407).
pub const OWNER_RESERVE: u16 = 4;
/// [`OWNER_OUTSIDE_TCP`] in the reserve.
pub const OWNER_RESERVE_TCP: u16 = 5;
/// [`OWNER_OUTSIDE_OTHER`] in the reserve.
pub const OWNER_RESERVE_OTHER: u16 = 6;

/// Whether a group in [`CtRow::owners`] is one of clients outside the cluster.
#[inline(always)]
pub const fn is_outside(group: u16) -> bool {
    matches!(
        group,
        OWNER_OUTSIDE_TCP | OWNER_OUTSIDE_OTHER | OWNER_RESERVE_TCP | OWNER_RESERVE_OTHER
    )
}

/// Whether a group in [`CtRow::owners`] is one of the reserve.
#[inline(always)]
pub const fn is_reserve(group: u16) -> bool {
    matches!(group, OWNER_RESERVE..=OWNER_RESERVE_OTHER)
}

/// The only row of `CT_COUNTS`.
#[repr(C)]
#[derive(Clone, Copy, Debug)]
pub struct CtCounts {
    /// Rows in use.
    pub used: i32,
    /// Connections with [`CtStatusFlags::CHARGED`]: all that are not closed.
    pub charged: i32,
    /// The same by owner.
    pub owners: [i32; CT_COUNTERS],
    /// Connections by the hash of the two addresses of their replies. Packets between two pods or
    /// hosts need no lookup while their counter is 0.
    pub pairs: [i32; CT_COUNTERS],
    /// The daemon that creates the table writes this once.
    pub seed: CtSeed,
}

impl CtCounts {
    /// The part of [`CtCounts::charged`] that is in the reserve.
    #[inline(always)]
    pub const fn reserved(&self) -> i32 {
        self.owners[OWNER_RESERVE as usize]
            .wrapping_add(self.owners[OWNER_RESERVE_TCP as usize])
            .wrapping_add(self.owners[OWNER_RESERVE_OTHER as usize])
    }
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

/// Value of `INHERITED`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Inherited {
    /// The flow's source address, also if the key has a cookie.
    pub src: Ip,
    /// For a UDP flow, a time of the monotonic clock until which netfilter keeps it. The daemon and
    /// the programs both renew it. 0 means that the entry does not expire.
    pub expires_ns: u64,
}

layout! {
    Tuple = 40,
    CtEntry = 56,
    CtPeer = 12,
    CtWindows = 32,
    CtRow = 168,
    CtBucket = 64,
    CtCounts = 65_624,
    CtSweep = 20,
    FragmentKey = 36,
    FragmentPorts = 8,
    Inherited = 24,
}
