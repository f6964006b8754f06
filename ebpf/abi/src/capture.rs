//! Packet capture, for `skep net capture`.

use crate::map::maps;
use crate::plain::layout;
use crate::{Be16, F_MMAPABLE, SvcKey};

maps! {
    mod capture;

    /// The settings of the active capture.
    CAPTURE: Array<u32, Capture> by Programs {
        entries: 1,
        flags: F_MMAPABLE,
    }

    /// The addresses and ports to capture, as a set. Port 0 is any, and the other fields are those
    /// of [`SvcKey::address`].
    CAPTURE_FILTER: Hash<SvcKey, u32> by Daemon {
        entries: 4_096,
    }

    /// Captured packets, each after a [`crate::PacketHeader`].
    PACKETS: RingBuf<(), PacketHeader> by Programs {
        // In bytes: some 650 packets of 1,500 bytes.
        entries: 1 << 20,
    }
}

/// The most bytes of a packet that are captured.
pub const SNAP_LEN_MAX: usize = 2_048;

/// The only row of `CAPTURE`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Capture {
    /// The end of the capture, by the monotonic clock; 0 if there is none. The reader renews it, so
    /// a capture ends soon after its reader was killed.
    pub until_ns: u64,
    /// Packets that did not fit into `PACKETS`.
    pub lost: u64,
    /// Bytes to keep of each packet, up to [`SNAP_LEN_MAX`].
    pub snap_len: u32,
    /// A port that one end must have; 0 is any.
    pub port: Be16,
    /// Zero.
    pub pad: [u8; 2],
}

/// The start of an element of `PACKETS`. The frame follows, from its Ethernet header.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PacketHeader {
    /// The monotonic clock.
    pub time_ns: u64,
    /// The numbers of the metrics that the program counted, one in each byte, the last lowest.
    pub counted: u64,
    /// The interface at which the program ran.
    pub ifindex: u32,
    /// The frame's length in bytes.
    pub len: u32,
    /// The program's `tcx_action_base`, or its equivalent at XDP.
    pub verdict: i32,
    /// A [`TcProgram`].
    pub program: u8,
    /// A [`Stage`].
    pub stage: u8,
    /// Zero.
    pub pad: [u8; 2],
}

/// When a packet was captured.
#[repr(u8)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// Before the program, which did not translate it.
    Only,
    /// Before the program translated it, or replaced it by an answer.
    Before,
    /// After that.
    After,
}

/// The programs that run the pipeline.
#[repr(u8)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the programs' names")]
pub enum TcProgram {
    PodEgress,
    PodIngress,
    HostIngress,
    HostEgress,
    OverlayIngress,
    OverlayEgress,
    HostWait,
    HostXdp,
}

impl TcProgram {
    /// The names, by number.
    pub const NAMES: [&str; 8] = [
        "pod_egress",
        "pod_ingress",
        "host_ingress",
        "host_egress",
        "overlay_ingress",
        "overlay_egress",
        "host_wait",
        "host_xdp",
    ];
}

layout! {
    Capture = 24,
    PacketHeader = 32,
}
