//! Finds the Services, Ingresses and policies that cannot work as written (ADR 341).
//!
//! [`Cluster`] takes the pages of the API server's lists, and [`Cluster::check`] returns
//! [`Finding`]s, the worst first. [`review_ingresses`] needs only Ingresses and their Services.
//! [`why_denied`] finds the rule that comes nearest to allowing one connection.
//!
//! Invariants:
//! * a state that a healthy cluster can be in is at most a [`Severity::Note`];
//! * no object is reported as missing if its kind was not listed;
//! * each namespace has its own budget for matching selectors, so none can hide another's findings.

#![forbid(unsafe_code)]

mod caller;
mod cluster;
mod finding;
mod index;
mod ingress;
mod nearest;
mod object;
mod policy;
mod service;
#[cfg(test)]
mod tests;

pub use cluster::{Cluster, Kind, Platform};
pub use finding::{Finding, Severity};
pub use ingress::{IngressField, review_ingresses};
pub use nearest::is_typo;
pub use policy::{Denied, Remote, why_denied};
pub use service::state::{Backends, EndpointCounts, ServiceState};
