//! IssuedCertificates: records of the cluster's client certificates, used to revoke them (ADR 293).

mod api;
mod plan;
mod run;

pub use api::{IssuedCertificate, IssuedCertificateSpec};
pub(crate) use run::run;
