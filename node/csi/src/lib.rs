//! The Container Storage Interface, version 1.
//!
//! [`Driver`] is a client for a driver, and [`Registrar`] for the socket by which a
//! driver registers itself at the kubelet.

#![forbid(unsafe_code)]

mod client;

/// The messages of CSI, generated from `proto/csi.proto`.
#[allow(missing_docs, unreachable_pub, clippy::all)]
pub mod v1 {
    tonic::include_proto!("csi.v1");
}

/// The messages of the registration, generated from `proto/registration.proto`.
#[allow(missing_docs, unreachable_pub, clippy::all)]
pub mod registration {
    tonic::include_proto!("pluginregistration");
}

pub use client::{Driver, Error, Registrar, answer, channel};
