//! NAT: flow translation and source port allocation.

use skep_abi::{Be16, Ip, NAT_FORWARD, NAT_REVERSE, NatFlow, NatKey, PROTO_SCTP, PROTO_TCP, SCOPE_EXTERNAL, SvcKey};

use crate::conntrack::{DATAGRAM_TIMEOUT_S, ESTABLISHED_TIMEOUT_S, SYN_TIMEOUT_S};
use crate::flow::{TCP_FIN, TCP_RST};
use crate::maglev::flow_hash;
use crate::packet::{TCP_ACK, TCP_SYN};

/// Ports tried for a new flow. At 90% port usage towards a destination, one flow in twelve needs
/// the reserve.
const TRIES: u32 = 32;
/// After this many tries, ports are reclaimed from finished flows.
const TRIES_FREE: u32 = 8;
/// After this number of tries, ports come from the source's share of the reserve.
const TRIES_COMMON: u32 = 24;
/// A source can use one port in each group of this size in the reserve.
const GROUP_BITS: u32 = 4;
/// Smaller ranges have no reserve.
const RESERVE_SPAN_MIN: u32 = 1_024;
const SECOND_NS: u64 = 1_000_000_000;
/// How long a connection keeps its port after both ends have closed it, for the last packets.
const CLOSED_NS: u64 = SECOND_NS / 4;
/// How long a flow's other entry counts as present after it was seen. The LRU table may evict one
/// entry alone.
const CHECK_AFTER_NS: u64 = 2 * SECOND_NS;
/// Lower ports are privileged. Some servers, such as NFS, accept no others.
const UNPRIVILEGED: u16 = 1_024;

/// The table of translations.
pub trait NatTable {
    /// Copies an entry; `false` if there is none.
    fn read(&self, key: &NatKey, into: &mut NatFlow) -> bool;
    /// Whether there is an entry, and whether it has the same translation as `flow`.
    fn has(&self, key: &NatKey, flow: &NatFlow) -> Existing;
    /// Adds an entry if its key is free.
    fn add(&self, key: &NatKey, flow: &NatFlow) -> Added;
    /// Changes an entry in place, if there is one.
    fn update(&self, key: &NatKey, change: impl FnOnce(&mut NatFlow));
    /// Removes an entry.
    fn remove(&self, key: &NatKey);
    /// [`reserve`]; a table may override it with a function that the verifier checks separately.
    #[inline(always)]
    fn reserve(&self, key: &NatKey, flow: &NatFlow) -> Added
    where
        Self: Sized,
    {
        reserve(self, key, flow)
    }
    /// [`expel`]; as for `reserve`.
    #[inline(always)]
    fn expel(&self, key: &NatKey, flow: &NatFlow)
    where
        Self: Sized,
    {
        expel(self, key, flow);
    }
    /// Nanoseconds since boot.
    fn now_ns(&self) -> u64;
    /// A random number.
    fn random(&self) -> u32;
}

/// The entry found under a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Existing {
    /// No entry.
    None,
    /// The same translation.
    Same,
    /// Another translation.
    Other,
}

/// Result of adding an entry.
#[repr(u32)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Added {
    /// The entry was added.
    Yes,
    /// The key is in use.
    Taken,
    /// The table is full.
    Full,
}

/// SNAT address and port range for new flows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SnatPorts {
    /// The node's address, or the client's own; none if the node has none of the family.
    pub addr: Ip,
    /// First port.
    pub port_min: u16,
    /// Last port.
    pub port_max: u16,
    /// Whether the client's own port is tried first, if `addr` is the client's.
    pub keeps_port: bool,
}

impl SnatPorts {
    /// Number of ports.
    #[inline(always)]
    const fn span(&self) -> u32 {
        self.port_max.saturating_sub(self.port_min) as u32 + 1
    }

    /// Number of groups in the reserve, which is the last eighth of the ports. It keeps one source
    /// from taking all ports towards a destination.
    #[inline(always)]
    const fn groups(&self) -> u32 {
        if self.span() < RESERVE_SPAN_MIN { 0 } else { self.span() >> (3 + GROUP_BITS) }
    }

    /// Number of ports before the reserve.
    #[inline(always)]
    const fn common(&self) -> u32 {
        self.span() - (self.groups() << GROUP_BITS)
    }
}

/// Result of creating a flow.
#[repr(u32)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Opened {
    /// The flow exists.
    Yes,
    /// No source port was free.
    NoPort,
    /// The table is full.
    Full,
}

/// Translation of a packet that leaves the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outbound {
    /// The packet gets this source address and port.
    As(Ip, Be16),
    /// The packet has no flow and opens none: it is a reply to a client that used the pod's own
    /// address.
    Unknown,
    /// No source port was free.
    NoPort,
    /// The table is full.
    Full,
}

/// The key of a flow's other entry.
#[inline(always)]
fn mirror_key(key: &NatKey, flow: &NatFlow) -> NatKey {
    let dir = if key.dir == NAT_FORWARD { NAT_REVERSE } else { NAT_FORWARD };
    NatKey {
        src: flow.dst,
        dst: flow.src,
        src_port: flow.dst_port,
        dst_port: flow.src_port,
        proto: key.proto,
        dir,
        pad: [0; 2],
    }
}

/// The other entry of a flow.
#[inline(always)]
fn mirror(key: &NatKey, flow: &NatFlow) -> (NatKey, NatFlow) {
    let back = NatFlow { src: key.dst, dst: key.src, src_port: key.dst_port, dst_port: key.src_port, ..*flow };
    (mirror_key(key, flow), back)
}

/// Whether the flow's other entry was seen a short while ago.
#[inline(always)]
pub const fn is_fresh(flow: &NatFlow, now_ns: u64) -> bool {
    now_ns.wrapping_sub(flow.checked_ns) < CHECK_AFTER_NS
}

/// Whether two entries of one key have the same translation.
#[inline(always)]
pub fn is_alike(a: &NatFlow, b: &NatFlow) -> bool {
    a.src == b.src && a.dst == b.dst && a.src_port == b.src_port && a.dst_port == b.dst_port
}

/// Whether a TCP packet with these flags opens, accepts or closes a connection.
#[inline(always)]
pub const fn changes_connection(tcp_flags: u8) -> bool {
    tcp_flags & (TCP_SYN | TCP_FIN | TCP_RST) != 0
}

/// Tracks the TCP state, which determines how long the flow keeps its port. Returns the change of
/// its backend's number in `CONNECTIONS`.
#[inline(always)]
pub fn note_tcp<T: NatTable>(table: &T, key: &NatKey, flow: &NatFlow, tcp_flags: u8) -> i32 {
    let is_clients = key.dir == NAT_FORWARD;
    let reply = if is_clients { mirror_key(key, flow) } else { *key };
    let (now, mut change) = (table.now_ns(), 0);
    table.update(&reply, |held| {
        held.checked_ns = now;
        let mut is_counted = 0;
        if tcp_flags & TCP_RST != 0 {
            held.is_reset = 1;
        } else if tcp_flags & TCP_SYN != 0 {
            // The client may use the port of a closed connection again.
            held.is_opening = u8::from(tcp_flags & TCP_ACK == 0);
            (held.client_closed, held.server_closed, held.is_reset) = (0, 0, 0);
            is_counted = held.has_count;
        } else if is_clients {
            held.client_closed = 1;
        } else {
            held.server_closed = 1;
        }
        change = i32::from(is_counted) - i32::from(held.is_counted);
        held.is_counted = is_counted;
    });
    change
}

/// Whether both ends have closed the TCP connection of a client's entry. A RST does not count,
/// because its sequence number is not checked.
#[inline(always)]
pub fn is_over<T: NatTable>(table: &T, key: &NatKey, flow: &NatFlow) -> bool {
    let mut is_closed = 0;
    table.update(&mirror_key(key, flow), |held| is_closed = held.client_closed & held.server_closed);
    is_closed != 0
}

/// Whether the TCP connection of an entry for replies has neither begun to close nor timed out.
pub const fn is_open(reply: &NatFlow, now_ns: u64) -> bool {
    reply.client_closed | reply.server_closed | reply.is_reset == 0
        && now_ns.saturating_sub(reply.checked_ns) < keeps_port_ns(PROTO_TCP, reply)
}

/// Idle time after which another flow may reclaim this flow's port.
#[inline(always)]
const fn keeps_port_ns(proto: u8, flow: &NatFlow) -> u64 {
    if proto != PROTO_TCP && proto != PROTO_SCTP {
        DATAGRAM_TIMEOUT_S as u64 * SECOND_NS
    } else if flow.is_reset != 0 {
        0
    } else if flow.client_closed != 0 && flow.server_closed != 0 {
        CLOSED_NS
    } else if flow.is_opening != 0 {
        SYN_TIMEOUT_S as u64 * SECOND_NS
    } else {
        ESTABLISHED_TIMEOUT_S as u64 * SECOND_NS
    }
}

/// Finds the flow of a packet; `false` if there is none.
#[inline(always)]
pub fn current<T: NatTable>(table: &T, key: &NatKey, flow: &mut NatFlow) -> bool {
    if !table.read(key, flow) {
        return false;
    }
    let now = table.now_ns();
    if is_fresh(flow, now) || reclaim(table, key, flow, now) {
        return true;
    }
    table.remove(key);
    false
}

/// Removes both entries of a flow.
#[inline(never)]
pub fn forget<T: NatTable>(table: &T, key: &NatKey, flow: &NatFlow) {
    // The other entry is compared in place, to save stack.
    let (other, mut is_ours) = (mirror_key(key, flow), false);
    table.update(&other, |back| {
        is_ours = back.src == key.dst
            && back.dst == key.src
            && back.src_port == key.dst_port
            && back.dst_port == key.src_port;
    });
    if is_ours {
        table.remove(&other);
    }
    table.remove(key);
}

/// Creates a flow. `flow` has the new destination and gets the new source: the address of `snat`,
/// with a port that no other flow to this destination has, and that `is_used` does not report as
/// having an owner outside the table. A client that keeps its address also keeps its port if no
/// other is found.
#[inline(always)]
pub fn open<T: NatTable>(
    table: &T,
    key: &NatKey,
    snat: &SnatPorts,
    flow: &mut NatFlow,
    is_used: impl Fn(&NatFlow) -> bool,
) -> Opened {
    if snat.addr.is_none() || snat.port_min > snat.port_max {
        return Opened::NoPort;
    }
    (flow.src, flow.checked_ns) = (snat.addr, table.now_ns());
    (flow.is_opening, flow.client_closed, flow.server_closed, flow.is_reset, flow.is_counted) = (0, 0, 0, 0, 0);
    let mut reserved = Added::Taken;
    // A client must not choose a port on the node's address: a host listener might use it later.
    if snat.addr == key.src && (snat.keeps_port || key.src_port.get() < UNPRIVILEGED) {
        flow.src_port = key.src_port;
        table.expel(key, flow);
        if !is_used(flow) {
            reserved = table.reserve(key, flow);
        }
    }
    if reserved == Added::Taken {
        flow.src_port = first_port(table, key, flow.service != 0, snat);
        if !is_used(flow) {
            reserved = table.reserve(key, flow);
        }
    }
    for attempt in 1..TRIES {
        if reserved != Added::Taken {
            break;
        }
        let is_common = attempt < TRIES_COMMON || snat.groups() == 0;
        flow.src_port = if is_common { random_port(table, snat) } else { reserved_port(table, &key.src, snat) };
        if attempt >= TRIES_FREE {
            table.expel(key, flow);
        }
        if !is_used(flow) {
            reserved = table.reserve(key, flow);
        }
    }
    if reserved == Added::Taken && snat.addr == key.src {
        flow.src_port = key.src_port;
        reserved = table.reserve(key, flow);
    }
    match reserved {
        Added::Yes => add_forward(table, key, flow),
        Added::Taken => Opened::NoPort,
        Added::Full => Opened::Full,
    }
}

/// Adds the entry for replies, which reserves the port. The same entry may exist already: another
/// CPU has just added it, or only the other entry was evicted.
#[inline(always)]
pub fn reserve<T: NatTable>(table: &T, key: &NatKey, flow: &NatFlow) -> Added {
    let (other, back) = mirror(key, flow);
    match table.add(&other, &back) {
        Added::Taken if table.has(&other, &back) == Existing::Same => Added::Yes,
        added => added,
    }
}

/// Removes the flow that holds the port of `flow` if it has ended or has been idle too long.
#[inline(always)]
pub fn expel<T: NatTable>(table: &T, key: &NatKey, flow: &NatFlow) {
    is_held(table, &mirror_key(key, flow), flow.checked_ns);
}

/// Whether a flow has this entry for replies. A flow that has ended or has been idle too long is
/// removed instead.
#[inline(always)]
pub fn is_held<T: NatTable>(table: &T, reply: &NatKey, now_ns: u64) -> bool {
    let mut held = NatFlow::default();
    if !table.read(reply, &mut held) {
        return false;
    }
    // Another CPU may have written a later time.
    if now_ns.saturating_sub(held.checked_ns) < keeps_port_ns(reply.proto, &held) {
        return true;
    }
    forget(table, reply, &held);
    false
}

/// Removes the entry for replies.
#[inline(never)]
fn release<T: NatTable>(table: &T, key: &NatKey, flow: &NatFlow) {
    table.remove(&mirror_key(key, flow));
}

/// The port of the range that is tried first. For a client of a service it is always the same, so
/// that a connection gets it again if both entries were evicted.
#[inline(always)]
fn first_port<T: NatTable>(table: &T, key: &NatKey, is_clients: bool, snat: &SnatPorts) -> Be16 {
    let own = key.src_port.get();
    if !is_clients {
        return random_port(table, snat);
    }
    let to = SvcKey { addr: key.dst, port: key.dst_port, proto: key.proto, scope: SCOPE_EXTERNAL };
    // Linux connects from even ports. The range is larger, so one client's flows do not collide.
    let number = (flow_hash(&to, &key.src, Be16::new(0)) >> 16) + u32::from(own.rotate_right(1));
    Be16::new(snat.port_min.wrapping_add((number % snat.common().max(1)) as u16))
}

/// A random port before the reserve.
#[inline(always)]
fn random_port<T: NatTable>(table: &T, snat: &SnatPorts) -> Be16 {
    let offset = (u64::from(table.random()) * u64::from(snat.common())) >> 32;
    Be16::new(snat.port_min.wrapping_add(offset as u16))
}

/// The port of a source in a random group of the reserve. Two sources have the same one in about
/// every sixteenth group.
#[inline(always)]
fn reserved_port<T: NatTable>(table: &T, source: &Ip, snat: &SnatPorts) -> Be16 {
    const FACTOR: u32 = 0x9e37_79b1;
    let group = ((u64::from(table.random()) * u64::from(snat.groups())) >> 32) as u32;
    let [a, b, c, d] = source.words();
    let mixed = (a ^ b ^ c ^ d ^ group.wrapping_mul(FACTOR)).wrapping_mul(FACTOR);
    let slot = (mixed ^ mixed >> 16).wrapping_mul(FACTOR) >> (32 - GROUP_BITS);
    Be16::new(snat.port_min.wrapping_add((snat.common() + (group << GROUP_BITS) + slot) as u16))
}

/// Adds the entry for packets of the client. If two packets of one flow get here at the same time,
/// the second uses the entry of the first.
#[inline(always)]
fn add_forward<T: NatTable>(table: &T, key: &NatKey, flow: &mut NatFlow) -> Opened {
    match table.add(key, flow) {
        Added::Yes => return Opened::Yes,
        Added::Taken if table.has(key, flow) == Existing::Same => return Opened::Yes,
        Added::Taken | Added::Full => release(table, key, flow),
    }
    if table.read(key, flow) { Opened::Yes } else { Opened::Full }
}

/// Translates a pod's packet that leaves the cluster; `key` is its tuple with [`NAT_FORWARD`]. If
/// it has no flow and `opens` one, the flow is created by [`open`].
#[inline(always)]
pub fn outbound<T: NatTable>(
    table: &T,
    key: &NatKey,
    opens: bool,
    snat: &SnatPorts,
    flow: &mut NatFlow,
    is_used: impl Fn(&NatFlow) -> bool,
) -> Outbound {
    if current(table, key, flow) {
        if flow.src == snat.addr {
            return Outbound::As(flow.src, flow.src_port);
        }
        forget(table, key, flow);
    }
    if !opens {
        return Outbound::Unknown;
    }
    (flow.dst, flow.dst_port) = (key.dst, key.dst_port);
    (flow.service, flow.row, flow.ifindex, flow.is_direct, flow.has_count) = (0, 0, 0, 0, 0);
    match open(table, key, snat, flow, is_used) {
        Opened::Yes => Outbound::As(flow.src, flow.src_port),
        Opened::NoPort => Outbound::NoPort,
        Opened::Full => Outbound::Full,
    }
}

/// Restores a flow's other entry if it was evicted, and renews the time of both; `false` if another
/// flow has its key. Rare, and not inlined, to save stack.
#[inline(never)]
fn reclaim<T: NatTable>(table: &T, key: &NatKey, flow: &NatFlow, now: u64) -> bool {
    let (other, mut back) = mirror(key, flow);
    back.checked_ns = now;
    let ours = match table.has(&other, &back) {
        Existing::Same => {
            renew(table, &other, now);
            true
        }
        Existing::Other => false,
        Existing::None => table.add(&other, &back) == Added::Yes,
    };
    if ours {
        renew(table, key, now);
    }
    ours
}

/// Marks a flow as in use. If it was reset, both ends have ignored the RST.
#[inline(always)]
fn renew<T: NatTable>(table: &T, key: &NatKey, now: u64) {
    table.update(key, |held| (held.checked_ns, held.is_reset) = (now, 0));
}

#[cfg(test)]
#[path = "nat/tests.rs"]
#[allow(clippy::unwrap_used)]
mod tests;
