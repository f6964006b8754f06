//! Endpoints, the predecessor of EndpointSlices: one object per Service, with at most 1000
//! addresses. Upstream: `pkg/controller/endpoint`.

mod plan;
mod run;

pub(crate) use run::run;
