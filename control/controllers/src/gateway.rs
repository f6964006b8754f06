//! The Gateway API and Ingresses (ADR 325). The proxies run on a few nodes. This controller selects
//! those nodes, translates each object into a Secret that they may read, points a Service at the
//! ports that they report, and writes the statuses. TCPRoutes and UDPRoutes need no proxy: their
//! backends' endpoints become those of the Service.

mod api;
mod backend;
mod backend_tls;
mod budget;
mod caches;
mod condition;
mod exposure;
mod forwarding;
mod frontend;
mod hosts;
mod ingress;
mod key;
mod listener_set;
mod listeners;
mod proxies;
mod route;
mod routes;
mod run;
mod status;
#[cfg(test)]
mod tests;
mod triggers;
mod write;

pub(crate) use run::run;
pub use skep_registry::GATEWAY_CONTROLLER;
