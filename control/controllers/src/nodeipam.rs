//! Allocates a pod CIDR of each address family to every node. Node objects record the allocations,
//! and the API server rejects a duplicate CIDR. Upstream: `pkg/controller/nodeipam`.

mod plan;
mod run;

pub(crate) use run::run;
