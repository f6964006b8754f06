//! Tells from the node's counters whether an attached XDP program does any work.

use std::fmt;

use skep_bpf::{Error, Inspector, Metric};

/// Fewer packets in a window say nothing: a flow's first ones may go to tc to resolve a neighbor.
const PACKETS_MIN: u64 = 100;

/// Packets since the maps were created.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Counters {
    /// Sent by XDP.
    forwarded: u64,
    /// For another host, but left to tc by XDP.
    fallen_back: u64,
    /// From outside to a Service, at either hook.
    balanced: u64,
}

/// What the program did during a window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Forwarding {
    Active,
    /// There was hardly any traffic from outside to Services.
    Idle,
    /// The tc programs balanced packets that XDP did not see, or that were for local backends.
    Bypassed,
    /// XDP saw packets for other hosts, and could send none.
    FallingBack,
}

impl Counters {
    pub(super) fn observe(kernel: &Inspector) -> Result<Self, Error> {
        let mut counters = Self::default();
        for row in kernel.counters()? {
            match row.metric {
                Metric::XdpForward => counters.forwarded += row.packets,
                Metric::XdpFallback => counters.fallen_back += row.packets,
                Metric::NodePortForward | Metric::DsrForward => counters.balanced += row.packets,
                _ => {}
            }
        }
        Ok(counters)
    }
}

impl Forwarding {
    pub(super) fn between(before: Counters, after: Counters) -> Self {
        if after.forwarded > before.forwarded {
            Self::Active
        } else if after.fallen_back.saturating_sub(before.fallen_back) >= PACKETS_MIN {
            Self::FallingBack
        } else if after.balanced.saturating_sub(before.balanced) >= PACKETS_MIN {
            Self::Bypassed
        } else {
            Self::Idle
        }
    }
}

impl fmt::Display for Forwarding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Active => "forwarding",
            Self::Idle => "attached, but forwarding nothing: there are hardly any external clients",
            Self::Bypassed => {
                "attached, but forwarding nothing: the clients' backends are on this node, or \
                 their packets do not pass the program"
            }
            Self::FallingBack => {
                "attached, but forwarding nothing: it leaves all packets for other hosts to tc, as \
                 when they leave through another interface; consider --xdp off"
            }
        })
    }
}
