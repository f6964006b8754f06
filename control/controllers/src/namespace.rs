//! Namespace deletion: pods first, then the other objects, then the namespace itself. Upstream:
//! `pkg/controller/namespace`.

mod plan;
mod run;

pub(crate) use run::run;
