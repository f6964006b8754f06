//! The flows that kube-proxy translated before Skep took over (ADR 349).

use skep_abi::Tuple;
use skep_global::global;

use crate::maps::INHERITED;

/// Whether packets with this tuple belong to netfilter.
#[global]
pub fn is_inherited(tuple: &Tuple) -> bool {
    INHERITED.get_ptr(&Tuple { zone: 0, ..*tuple }).is_some()
}

/// Whether netfilter has translated a flow between this tuple's two addresses (ADR 405).
#[global]
pub fn has_inherited_pair(tuple: &Tuple) -> bool {
    INHERITED.get_ptr(&tuple.address_pair()).is_some()
}
