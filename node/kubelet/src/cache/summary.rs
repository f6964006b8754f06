//! The cache's content and age, for `skep status`.

use std::io;
use std::path::Path;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::{CACHE_DIR, FILES_DIR};

pub(super) const FILE: &str = "summary";

/// What a node can serve without the API server. Its daemon updates this every ten seconds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct CacheSummary {
    /// Whether the API server was reachable.
    pub is_online: bool,
    /// When all objects were last known to be up to date.
    pub confirmed_at: Timestamp,
    /// The number of pods.
    pub pods: usize,
    /// The number of Secrets, including those that are known not to exist.
    pub secrets: usize,
    /// The number of ConfigMaps, including those that are known not to exist.
    pub config_maps: usize,
    /// The number of RuntimeClasses, counted once for each namespace.
    pub runtime_classes: usize,
    /// The pods whose objects do not all fit into the cache, as `namespace/name`.
    pub incomplete_pods: Vec<String>,
}

impl CacheSummary {
    /// Reads the summary of the kubelet with this root directory.
    ///
    /// # Errors
    /// No kubelet with a cache has run there since the machine booted, or the caller is not root.
    pub fn read(root_dir: &Path) -> io::Result<Self> {
        Ok(serde_json::from_slice(&std::fs::read(
            root_dir.join(CACHE_DIR).join(FILES_DIR).join(FILE),
        )?)?)
    }
}
