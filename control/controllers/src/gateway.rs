//! Gateways, HTTPRoutes and Ingresses (ADR 280). The proxies are in the daemons of a few nodes.
//! This controller chooses these nodes, translates each object into a Secret that they may read,
//! leads a Service to the ports that they report, and writes the statuses.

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

/// The controller that a GatewayClass or an IngressClass names to be served by Skep.
pub const GATEWAY_CONTROLLER: &str = "skep.io/gateway-controller";
