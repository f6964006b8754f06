//! Binds PersistentVolumeClaims to PersistentVolumes, and releases volumes whose claims are gone.
//! Upstream: `pkg/controller/volume/persistentvolume`.
//!
//! A binding is complete when the volume and the claim name each other. The volume is written
//! first, so that no two claims get the same one. The next reconcile of either object completes or
//! undoes a partial binding.

mod claim;
mod plan;
mod run;
mod volume;

pub(crate) use run::{Key, run};
