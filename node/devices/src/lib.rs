//! The protocols between a node and its device drivers.
//!
//! [`plugin`] is the protocol of device plugins, and [`dra`] that of DRA drivers. Both may name
//! devices of the Container Device Interface, which [`CdiEdits`] adds to a container.
//! [`pod_resources`] tells monitoring agents which container has which.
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

/// The pod resources API, generated from `proto/pod_resources.proto`.
#[allow(missing_docs, unreachable_pub, clippy::all)]
pub mod pod_resources {
    tonic::include_proto!("v1");
}

// The generated code of the older services finds the messages under this name.
mod v1 {
    pub(crate) use crate::dra::{Claims, PrepareResponse, UnprepareResponse};
    pub(crate) use crate::pod_resources::{
        ListPodResourcesRequest, ListPodResourcesResponse, TopologyInfo,
    };
}

pub use cdi::{CdiEdits, CdiError};
// Both protocols have the same package name, and so share a generated file.
pub use health::pod_resources_lister_server as pod_resources_v1alpha1;
pub use socket::incoming;
