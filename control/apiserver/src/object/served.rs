//! A shared handle to a resource in the registry, which streams can own.

use std::ops::Deref;
use std::sync::Arc;

use skep_registry::{Registry, Resource};

/// A resource that is or was served.
#[derive(Clone)]
pub(crate) struct Served(Arc<Resource>);

impl Served {
    pub(crate) fn find(
        registry: &Registry,
        group: &str,
        version: &str,
        plural: &str,
    ) -> Option<Self> {
        registry.get(group, version, plural).cloned().map(Self)
    }

    pub(crate) fn all(registry: &Registry) -> impl Iterator<Item = Self> {
        registry.resources().iter().cloned().map(Self)
    }

    /// The resource's slot in the watch cache.
    pub(crate) fn index(&self) -> usize {
        self.0.slot
    }
}

impl Deref for Served {
    type Target = Resource;

    fn deref(&self) -> &Resource {
        &self.0
    }
}
