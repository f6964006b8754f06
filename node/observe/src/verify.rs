//! Comparison of desired and actual tables.

use std::net::IpAddr;
use std::sync::Arc;

use skep_bpf::{Error, Inspector, OpenConnections};
use skep_tables::Difference;

use crate::v1;

/// A component that keeps a table up to date.
pub trait Verify: Send + Sync {
    /// The current differences.
    ///
    /// # Errors
    /// A map cannot be read.
    fn verify(&self, kernel: &Inspector) -> Result<Vec<Difference>, Error>;

    /// The pod that has an address, as `namespace/name`, if this component knows pods.
    fn pod_at(&self, _address: IpAddr) -> Option<String> {
        None
    }

    /// The pod behind a backend of a Service port, which is `namespace/name:port`. Unlike
    /// [`Verify::pod_at`], this may be a pod in the host network.
    fn backend_pod(&self, _service: &str, _address: IpAddr) -> Option<String> {
        None
    }

    /// The linked cluster that has a backend with an address, if this component knows Services.
    fn cluster_at(&self, _address: IpAddr) -> Option<String> {
        None
    }

    /// The clusters in which Services have backends, if this component probes them.
    fn linked_clusters(&self) -> Vec<v1::LinkedCluster> {
        Vec::new()
    }

    /// Rewrites the desired state, regardless of the kernel's state.
    ///
    /// # Errors
    /// A map cannot be written.
    fn repair(&self) -> Result<(), Error>;

    /// The open connections of backends, if this component can count them.
    fn open_connections(&self) -> Option<Arc<OpenConnections>> {
        None
    }

    /// The use of the local pods of Services that scale to zero, if this component measures it.
    fn activity(&self) -> Vec<v1::Activity> {
        Vec::new()
    }

    /// Addresses of a pod of the cluster, if this component knows pods.
    fn pod_addresses(&self, _namespace: &str, _name: &str) -> Vec<IpAddr> {
        Vec::new()
    }

    /// Names of the NetworkPolicies that isolate a local pod, for ingress or egress. `None` if this
    /// component knows no policies.
    fn policies_of(&self, _pod: IpAddr, _ingress: bool) -> Option<Vec<String>> {
        None
    }
}
