//! The annotations of Ingresses, routes and Gateways.
//!
//! [`Annotations::parse`] reads those of an Ingress, with the meanings that ingress-nginx gives
//! them. The API server's warnings, `skep ingress check` and the controller all use it, so they
//! agree. [`Edge::parse`] and [`Limits::parse`] read Skep's own.
//!
//! Invariant: an annotation that may restrict access is either enforced or [`Verdict::Refused`].

#![forbid(unsafe_code)]

mod auth;
mod class;
mod nginx;
mod own;
mod policy;
mod rewrite;
mod snippet;
#[cfg(test)]
mod tests;
mod transport;
mod unserved;
mod value;
mod variables;

pub use auth::{BasicAuth, ExternalAuth, Hash};
pub use class::HSTS;
pub use nginx::{Annotations, AuthSecret, BackendProtocol, Cors, Finding, Verdict};
pub use own::Edge;
pub use policy::{Affinity, Canary, HttpsRedirect, Limits, Policy};
pub use rewrite::{ResponseRewrites, is_pattern, is_url};
pub use transport::{DEFAULT_CERTIFICATE, default_certificate, passthrough_backend};
pub use value::header_pattern;
pub use variables::{Variables, cookie, substitute};
