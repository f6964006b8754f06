//! What the stages know about a packet. It is in a per-CPU map, because a program and its callees
//! share 512 bytes of stack.

use aya_ebpf::btf_maps::PerCpuArray;
use aya_ebpf::macros::btf_map;
use skep_abi::{
    ConfigFlags, CtRow, Egress, Endpoint, EndpointFlags, FlowEvent, Interface, Ip, Metric,
    RemoteFlags, SvcKey, TcProgram, Tuple,
};
use skep_logic::{Flow, IpHeader, Reply, Search, Selected};

use crate::kernel::fib::Route;
use crate::kernel::skb::Skb;
use crate::maps::{config, count_bytes};
use crate::table::address::clear_endpoint;
use crate::table::conntrack::Connection;

/// The row of the programs that user space runs, which other programs may interrupt.
pub const MAINTENANCE_ROW: u32 = 1;

#[btf_map]
static CONTEXT: PerCpuArray<Context, 2> = PerCpuArray::new();

/// A packet in the pipeline. Stages that change the packet keep `ip`, `flow` and `dst` current.
#[repr(C)]
pub struct Context {
    /// The numbers of the metrics that were counted, one in each byte, the last lowest.
    pub counted: u64,
    /// A copy of [`skep_abi::Config::flags`].
    pub flags: ConfigFlags,
    /// The tunnel's interface; 0 if there is none.
    pub overlay: u32,
    /// The service to report if the packet is dropped; 0 is none.
    pub service: u32,
    pub hook: TcProgram,

    // From `parse`.
    pub ip: IpHeader,
    pub flow: Flow,

    // From `classify`.
    /// The local pod that sent the packet. Its `ifindex` is 0 if there is none.
    pub src: Endpoint,
    /// The same for the destination.
    pub dst: Endpoint,
    /// [`crate::table::address::remote_flags`] of the destination, where routing depends on them.
    pub remote: RemoteFlags,
    /// The destination's node, if it is behind the tunnel.
    pub node: Ip,

    // From `track`.
    /// The current tick.
    pub now: u32,
    pub conn: Connection,

    // From `translate`.
    pub is_rewritten: bool,
    /// The tuple that the packet arrived with, if it is rewritten.
    pub arrived: Tuple,

    // Scratch space of single stages.
    pub route: Route,
    pub frontend: SvcKey,
    pub picked: Selected,
    /// The row of a connection that is being added, and the policy generation of its verdict.
    pub new: CtRow,
    pub generation: u32,
    /// A tuple that a new connection may collide with, and the connection that has it.
    pub key: Tuple,
    pub clash: Connection,
    /// `conn` or `clash`, while a stage has another connection there.
    pub saved: Connection,
    pub search: Search,
    pub interface: Interface,
    pub egress: Egress,
    pub event: FlowEvent,
    pub reply: Reply,
    pub socket: u64,

    // Kept between packets.
    /// The last row of `CONNTRACK` that this CPU has tried.
    pub cursor: u32,
    /// Hashes of the datagrams that have recently updated the flow history.
    pub sampled: [u32; 256],
    /// Whether the ports of local pods answer SYNs, by their hash.
    pub listeners: [u8; 4_096],
}

impl Context {
    /// Runs a program with this CPU's context.
    ///
    /// # Safety
    /// Nothing else uses the row until `program` has last used it. Packet hooks do not interrupt
    /// each other, but sending a clone out of an interface runs that interface's programs.
    #[inline(always)]
    pub unsafe fn with<T>(
        row: u32,
        hook: TcProgram,
        program: impl FnOnce(&mut Self) -> T,
    ) -> Option<T> {
        // SAFETY: by the caller.
        let cx = unsafe { &mut *CONTEXT.get_ptr_mut(row)? };
        let config = config()?;
        (cx.counted, cx.flags, cx.overlay, cx.service, cx.hook) =
            (0, config.flags, config.overlay, 0, hook);
        cx.is_rewritten = false;
        cx.conn.clear();
        clear_endpoint(&mut cx.src);
        Some(program(cx))
    }

    /// Whether one of these flags is set.
    #[inline(always)]
    pub const fn is_on(&self, flags: ConfigFlags) -> bool {
        self.flags.intersects(flags)
    }

    #[inline(always)]
    pub const fn is_from_pod(&self) -> bool {
        self.src.ifindex != 0
    }

    #[inline(always)]
    pub const fn is_to_pod(&self) -> bool {
        self.dst.ifindex != 0
    }

    /// Whether a policy selects one of the ends.
    #[inline(always)]
    pub const fn is_enforced(&self) -> bool {
        self.src
            .flags
            .union(self.dst.flags)
            .intersects(EndpointFlags::POLICY)
    }

    /// Whether the packet arrives from another host.
    #[inline(always)]
    pub const fn is_inbound(&self) -> bool {
        matches!(
            self.hook,
            TcProgram::HostIngress | TcProgram::OverlayIngress
        )
    }

    /// Counts the packet.
    #[inline(always)]
    pub fn count(&mut self, skb: Skb, metric: Metric) {
        self.count_by_number(skb, metric as u32);
    }

    #[inline(always)]
    pub fn count_by_number(&mut self, skb: Skb, metric: u32) {
        self.counted = self.counted << 8 | u64::from(metric);
        count_bytes(metric, skb.len());
    }
}
