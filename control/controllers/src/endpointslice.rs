//! EndpointSlices of Services: from the pods that a Service selects, or mirrored from Endpoints
//! that a user manages. Upstream: `pkg/controller/endpointslice`.

mod build;
mod mirror;
mod pack;
mod plan;
mod run;

pub(crate) use mirror::run as mirror;
pub(crate) use run::{by_service, run};
