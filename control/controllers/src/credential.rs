//! IssuedCertificates: the record of the cluster's client certificates, by which they are revoked
//! (ADR 293).

mod api;
mod plan;
mod run;

pub use api::{IssuedCertificate, IssuedCertificateSpec};
pub(crate) use run::run;
