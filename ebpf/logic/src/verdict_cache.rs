//! Per-CPU cache of recent verdicts, which lets later packets skip conntrack and policy lookups.

use crate::flow::Flow;

/// Verdicts that a CPU caches; a power of two.
pub const VERDICT_CACHE_ROWS: usize = 512;
/// The subject of a verdict. 0 marks a free slot.
#[repr(u32)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VerdictKind {
    /// A [steady](Flow::is_steady) packet of a flow in `CT`.
    Packet = 1,
    /// Connections that the packet's source opened, from any port.
    OpenedBySource = 2,
    /// Connections that the packet's destination opened, from any port.
    OpenedByDestination = 3,
}

impl VerdictKind {
    /// Connections that the packet's source opened, or else its destination.
    #[inline(always)]
    pub(crate) const fn opened(as_sent: bool) -> Self {
        if as_sent { Self::OpenedBySource } else { Self::OpenedByDestination }
    }
}

/// Packets of one direction of a flow, or connections from an address to a port, that were allowed
/// under a generation of the policy in a certain interval. All fields are words, to save stack.
#[repr(C, align(8))]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CachedVerdict {
    src: [u32; 4],
    dst: [u32; 4],
    ports: u32,
    kind: u32,
    generation: u32,
    moment: u32,
}

impl CachedVerdict {
    /// From a packet that was allowed.
    #[inline(always)]
    pub fn new(flow: &Flow, kind: VerdictKind, generation: u32, moment: u32) -> Self {
        let (src, dst, from, to) = match kind {
            VerdictKind::Packet => (&flow.src, &flow.dst, flow.src_port.to_ne(), flow.dst_port),
            VerdictKind::OpenedBySource => (&flow.src, &flow.dst, 0, flow.dst_port),
            VerdictKind::OpenedByDestination => (&flow.dst, &flow.src, 0, flow.src_port),
        };
        Self {
            src: src.words(),
            dst: dst.words(),
            ports: from << 16 | to.to_ne(),
            kind: u32::from(flow.is_node) << 16 | (kind as u32) << 8 | u32::from(flow.proto),
            generation,
            moment,
        }
    }

    /// The index in the cache.
    #[inline(always)]
    pub fn index(&self) -> usize {
        const SPREAD: u64 = 0x9e37_79b9_7f4a_7c15;
        let fold = |words: &[u32; 4]| u64::from(words[0] ^ words[1] ^ words[2] ^ words[3]);
        let rest = (u64::from(self.kind) << 32 | u64::from(self.ports)).wrapping_mul(SPREAD);
        let ends = fold(&self.src) << 32 | fold(&self.dst);
        ((ends ^ rest).wrapping_mul(SPREAD) >> (u64::BITS - VERDICT_CACHE_ROWS.ilog2())) as usize
    }
}
