//! The protocols between a node and its device drivers.
//!
//! [`plugin`] is the protocol of device plugins, and [`dra`] that of DRA drivers. Both may name
//! devices of the Container Device Interface, which [`CdiEdits`] adds to a container.
//!
//! Tasks: one for each connection of [`incoming`].

#![forbid(unsafe_code)]

mod cdi;
mod socket;

/// The messages of device plugins, generated from `proto/deviceplugin.proto`.
#[allow(missing_docs, unreachable_pub, clippy::all)]
pub mod plugin {
    tonic::include_proto!("v1beta1");
}

/// The messages of DRA drivers, generated from `proto/dra.proto`.
#[allow(missing_docs, unreachable_pub, clippy::all)]
pub mod dra {
    tonic::include_proto!("k8s.io.kubelet.pkg.apis.dra.v1");
}

/// The DRA service before Kubernetes 1.34, generated from `proto/dra_v1beta1.proto`.
#[allow(missing_docs, unreachable_pub, clippy::all)]
pub mod dra_v1beta1 {
    tonic::include_proto!("k8s.io.kubelet.pkg.apis.dra.v1beta1");
}

/// DRA health reports, generated from `proto/dra_health.proto`.
#[allow(missing_docs, unreachable_pub, clippy::all)]
pub mod health {
    tonic::include_proto!("v1alpha1");
}

// The generated code of the older service finds the messages under this name.
use dra as v1;

pub use cdi::{CdiEdits, CdiError};
pub use socket::incoming;
