//! Loads, attaches and replaces the eBPF programs, and reads and writes their maps.
//!
//! [`Datapath::open`] starts a node's datapath, or takes over that of an earlier daemon: it adopts
//! the pinned maps after a check of their layout, restores ids and ranges from them, and replaces
//! the programs in place, without a gap for packets or connections. The datapath keeps running
//! without a daemon, until [`detach_all`] removes it. [`Inspector`] reads the maps by their pins.
//!
//! The pin directory in bpffs has `maps/NAME` and `links/NAME`, and `former/NAME` while maps of
//! another layout are being filled. A pinned link keeps its program, and a program its maps.
//!
//! Invariants: a map with another layout than in `skep-abi` is only used by the programs that came
//! with it. Nothing stale is removed before all services are known ([`Datapath::sync_services`]).
//! After a failed write, the tables are read from the kernel again.
//!
//! The crate has no tasks. Calls block for a few system calls, and threads may share a
//! [`Datapath`].

mod address;
mod affinity;
mod age;
mod announce;
mod attach;
mod balance;
mod buffers;
mod capture;
mod clock;
mod clsact;
mod conntrack;
mod datapath;
mod debug;
mod domains;
mod endpoint;
mod entries;
mod error;
mod events;
mod explain;
mod grow;
mod history;
mod hook;
mod inspect;
mod load;
mod mapped;
mod migrate;
mod netlink;
mod options;
mod pin;
mod policy;
mod pool;
mod probe;
mod reconnect;
mod remote;
mod route_mtu;
mod sockets;
mod stack;
mod stats;
mod sys;
mod table;
mod trial;
mod uplink;
mod xdp;

pub use affinity::AffinityRow;
pub use age::{HasWrapped, Wrapping};
pub use announce::{Gateway, Memberships};
pub use balance::{Drift, Location, Open, OpenConnections, Suspects};
pub use capture::{CapturedPacket, PacketCapture};
pub use conntrack::{ConnectionCounts, ConnectionRow, SnatPorts};
pub use datapath::{Applied, Datapath};
pub use debug::DebugLines;
pub use domains::{DomainRecorder, ResolvedRow};
pub use endpoint::EndpointSpec;
pub use error::Error;
pub use events::{FlowEvents, event_time, netns_cookies};
pub use explain::{Explainer, Explanation, Outcome, Question, Step, Surroundings, Verdict};
pub use inspect::{CounterRow, EndpointRow, Inspector, MapRow, ProgramRow};
pub use options::{MapSizes, Options, Sizes, Timeouts};
pub use pin::{detach_all, pin_dir};
pub use probe::probe_kernel;
pub use reconnect::reconnect_udp_sockets;
pub use remote::RemoteRow;
pub use skep_abi::{
    BackendKey, Be16, FLOW_AUDITED, FLOW_DECIDED, FLOW_DROPPED, FLOW_FORWARDED, FLOW_REFUSED, FlowEvent, FlowWatch,
    Metric, OVERLAY_VNI, SNAP_LEN_MAX, TUNNEL_PORT, WATCHED_SERVICES_MAX, WATCHES_MAX, reason_name,
};
pub use sockets::{RemovedBackend, UdpSocketId};
pub use stack::NeighbourRow;
pub use stats::ServiceStatsRow;
pub use uplink::LinkSpec;
pub use xdp::Xdp;
