//! An index of the cluster's volumes, for binding.

use std::sync::Arc;

use k8s_openapi::api::core::v1::PersistentVolume;
use skep_informer::{Index, Informer};
use skep_registry::{claim_ref, volume_class};

/// Volumes by the claim that they name, or else by their class.
#[derive(Clone)]
pub struct VolumeIndex(Index<PersistentVolume>);

impl VolumeIndex {
    /// The index of an informer.
    pub fn new(volumes: &Informer<PersistentVolume>) -> Self {
        Self(volumes.index("binding", |volume| {
            vec![match claim_ref(volume) {
                Some(claim) => claim_key(
                    claim.namespace.as_deref().unwrap_or_default(),
                    claim.name.as_deref().unwrap_or_default(),
                ),
                None => class_key(volume_class(volume)),
            }]
        }))
    }

    /// The volumes that name a claim.
    pub fn reserved(&self, namespace: &str, claim: &str) -> Vec<Arc<PersistentVolume>> {
        self.0.get(&claim_key(namespace, claim))
    }

    /// The volumes of a class that name no claim. A volume without a class has an empty one.
    pub fn free(&self, class: &str) -> Vec<Arc<PersistentVolume>> {
        self.0.get(&class_key(class))
    }
}

fn claim_key(namespace: &str, claim: &str) -> String {
    format!("claim/{namespace}/{claim}")
}

fn class_key(class: &str) -> String {
    format!("class/{class}")
}
