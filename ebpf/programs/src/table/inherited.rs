//! The flows that kube-proxy translated before Skep took over (ADR 349).

use skep_abi::{PROTO_UDP, Tuple};
use skep_global::global;

use crate::kernel::coarse_ns;
use crate::maps::INHERITED;

/// A little less than the default of `nf_conntrack_udp_timeout`.
const UDP_TIMEOUT_NS: u64 = 29_000_000_000;

/// Whether a packet to a Service continues a flow of netfilter, which the packet then renews.
///
/// Without a daemon, entries outlive their flows. netfilter would refuse a new UDP flow with the
/// same ports, because kube-proxy's rules are disabled. TCP needs no expiry: a SYN is always new.
#[global]
pub fn renew_inherited(tuple: &Tuple) -> bool {
    let Some(flow) = INHERITED.get_ptr_mut(&Tuple { zone: 0, ..*tuple }) else {
        return false;
    };
    // SAFETY: the pointer is valid for the entry, and the field is an aligned word.
    let expires_ns = unsafe { &mut (*flow).expires_ns };
    if tuple.proto != PROTO_UDP || *expires_ns == 0 {
        return true;
    }

    let now_ns = coarse_ns();
    let is_live = now_ns < *expires_ns;
    if is_live {
        *expires_ns = (*expires_ns).max(now_ns + UDP_TIMEOUT_NS);
    }
    is_live
}

/// Whether netfilter may use this tuple.
#[global]
pub fn is_inherited(tuple: &Tuple) -> bool {
    INHERITED.get_ptr(&Tuple { zone: 0, ..*tuple }).is_some()
}

/// Whether netfilter has translated a flow between this tuple's two addresses (ADR 405).
#[global]
pub fn has_inherited_pair(tuple: &Tuple) -> bool {
    INHERITED.get_ptr(&tuple.address_pair()).is_some()
}
