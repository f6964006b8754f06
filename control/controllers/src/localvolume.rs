//! Creates, expands and deletes volumes of the driver `local.csi.skep.io`: directories on the node
//! of the first pod that uses the claim.
//!
//! This controller acts as the driver's external-provisioner and external-resizer. The node does
//! the work: the controller calls the kubelet through the Node's `proxy` subresource, so nodes need
//! no permissions for volumes. A node that could create PersistentVolumes could give a pod
//! elsewhere a `hostPath` volume.

mod plan;
mod resize;
mod run;

pub(crate) use run::run;
pub use skep_registry::LOCAL_VOLUME_DRIVER;
