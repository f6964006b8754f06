//! Loads, attaches and replaces the eBPF programs, and reads and writes their maps.
//!
//! [`Datapath::open`] starts a node's datapath, or takes over that of an earlier daemon: it adopts
//! the pinned maps after a check of their layout, restores ids and ranges from them, and replaces
//! the programs in place, without a gap for packets or connections. The datapath keeps running
//! without a daemon, until [`detach_all`] removes it. [`Inspector`] reads the maps by their pins.
//!
//! | module | what |
//! |---|---|
//! | `kernel` | system calls, netlink, pins and typed maps |
//! | `maps` | all maps of a node, opened by their pins |
//! | `loader` | loads, pins, attaches and replaces programs and maps |
//! | `inspect` | the reader: [`Inspector`] |
//! | `maintenance` | changes to connections, sockets and resolved names, which need only the pins |
//! | `datapath` | the writer: all methods of [`Datapath`] |
//! | `explain` | the simulator: [`Explainer`] |
//!
//! A module imports only from those before it in this table.
//!
//! The pin directory in bpffs has `maps/NAME` and `links/NAME`, and `former/NAME` while maps of
//! another layout are being filled. A pinned link keeps its program, and a program its maps.
//!
//! Invariants: a map with another layout than in `skep-abi` is only used by the programs that came
//! with it. Nothing stale is removed before all services are known ([`Datapath::sync_services`]).
//! After a failed write, the tables are read from the kernel again.
//!
//! The crate has no tasks. One thread waits for grace periods, once a long list has been edited.
//! Calls block for a few system calls, and threads may share a
//! [`Datapath`].

mod datapath;
mod error;
mod explain;
mod inspect;
mod kernel;
mod loader;
mod maintenance;
mod maps;
mod paths;

pub use datapath::activity::{ActivityMeter, Counted, LastUse, OpenConnection};
pub use datapath::announce::{Gateway, Memberships};
pub use datapath::balance::{Drift, Suspects};
pub use datapath::debug::DebugLines;
pub use datapath::endpoint::EndpointSpec;
pub use datapath::orphan::CheckedOrphans;
pub use datapath::report::WaitEvent;
pub use datapath::takeover::{Phase, find_namespaces};
pub use datapath::wait::remove_wait_device;
pub use datapath::watch::FlowEvents;
pub use datapath::xdp::XdpState;
pub use datapath::{Applied, Datapath};
pub use error::Error;
pub use explain::{
    ExplainContext, Explainer, Explanation, Outcome, Question, Step, TrialCache, Verdict,
};
pub use inspect::affinity::AffinityRow;
pub use inspect::balance::{Location, Open, OpenConnections};
pub use inspect::capture::{CapturedPacket, PacketCapture};
pub use inspect::conntrack::{ConnectionCounts, ConnectionRow, SnatPorts};
pub use inspect::events::{event_time, netns_cookies};
pub use inspect::flood::FloodRow;
pub use inspect::isolation::Isolation;
pub use inspect::kernel_drops::KernelDrops;
pub use inspect::programs::ProgramRow;
pub use inspect::remote::RemoteRow;
pub use inspect::selection::{Admit, IsSelected};
pub use inspect::sockets::{RemovedBackend, UdpSocketId};
pub use inspect::stats::ServiceStatsRow;
pub use inspect::waiting::{Sender, WaitingPacket, WaitingPackets};
pub use inspect::{CounterRow, EndpointRow, Inspector, MapRow};
pub use kernel::clock::now_ns;
pub use kernel::drop_reasons::reason_name;
pub use kernel::listener::Listener;
pub use kernel::netfilter::{disable_kube_proxy_rules, has_kube_proxy_rules};
pub use kernel::pin::pin_dir;
pub use kernel::probe::probe_kernel;
pub use kernel::ruleset::{SkippedChain, skipped_chains};
pub use kernel::stack::NeighborRow;
pub use loader::chaining::Chaining;
pub use loader::detach::detach_all;
pub use loader::options::{FLOOD_THRESHOLD, InvalidOption, MapSizes, Options, Sizes, Timeouts};
pub use loader::uplink::InterfaceSpec;
pub use loader::xdp::verdict::{XdpCaveat, XdpObstacle, XdpRow, XdpVerdict};
pub use loader::xdp_mode::{InvalidXdp, XDP_DRIVERS, Xdp};
pub use maintenance::age::{HasWrapped, Wrapping};
pub use maintenance::claim::{PinnedClaim, detach_proxy, stand_aside};
pub use maintenance::domains::{DomainRecorder, ResolvedRow};
pub use maintenance::hand_back::Moving;
pub use maintenance::ipvs::IpvsScheduler;
pub use maintenance::reconnect::reconnect_udp_sockets;
pub use maintenance::traffic::{MeteredConnection, TrafficMeter, TrafficReading};
pub use paths::ServicePath;
pub use skep_abi::{
    BackendKey, Be16, FlowEvent, FlowVerdict, FlowWatch, IGNORED_SOURCES_MAX, Metric, OVERLAY_VNI,
    SNAP_LEN_MAX, SNAT_ADDRS_MAX, TUNNEL_PORT, WATCHED_SERVICES_MAX, WATCHES_MAX,
};
pub use skep_netmodel::Bypass;
pub use skep_tables::Room;
