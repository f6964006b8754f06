//! Creates and deletes volumes of the driver `local.csi.skep.io`: directories on the node of the
//! first pod that uses the claim.
//!
//! This controller acts as the driver's external-provisioner. The node does the work: the
//! controller calls the kubelet through the Node's `proxy` subresource, so nodes need no
//! permissions for volumes.

mod plan;
mod run;

pub(crate) use run::run;

/// The driver's name, also in `node/localvolume/src/driver.rs`.
pub const LOCAL_VOLUME_DRIVER: &str = "local.csi.skep.io";
