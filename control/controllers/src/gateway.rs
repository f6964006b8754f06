//! Gateways, HTTPRoutes and Ingresses (ADR 280). The proxies run in the daemons of a few nodes.
//! This controller selects those nodes, translates each object into a Secret that they may read,
//! points a Service at the ports that they report, and writes the statuses.

mod api;
mod budget;
mod caches;
mod condition;
mod exposure;
mod hosts;
mod ingress;
mod key;
mod listeners;
mod proxies;
mod route;
mod run;
mod status;
#[cfg(test)]
mod tests;
mod triggers;
mod write;

pub(crate) use run::run;
pub use skep_registry::GATEWAY_CONTROLLER;
