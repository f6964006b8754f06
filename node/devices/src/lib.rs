//! What a node and the drivers of its devices say to each other.
//!
//! [`plugin`] is the protocol of device plugins, and [`dra`] that of DRA drivers. Both may name
//! devices of the Container Device Interface, which [`CdiEdits`] adds to a container.
//!
//! Tasks: one for each connection of [`incoming`].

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

pub use cdi::{CdiEdits, CdiError};
pub use socket::incoming;
