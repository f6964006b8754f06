//! API clients from kubeconfigs, read as kubectl reads them (ADR 337).
//!
//! [`read`] merges files, [`config`] resolves the current context, and [`client`] connects through
//! [`skep_outbound`]. They replace kube's own constructors, which do not apply `NO_PROXY` as Go
//! does.

#![forbid(unsafe_code)]

mod client;
mod error;
mod file;

pub use client::client;
pub use error::Error;
pub use file::{config, current, infer, read};
