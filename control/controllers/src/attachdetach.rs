//! Attaches CSI volumes to the nodes of their pods, and detaches them, through VolumeAttachments.
//! The driver's external-attacher does the work. Upstream: `pkg/controller/volume/attachdetach`.

mod plan;
mod run;

pub(crate) use run::run;
