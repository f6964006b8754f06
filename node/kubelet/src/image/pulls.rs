//! Records the credentials that each image was pulled with, so that a pod cannot use an image that
//! only another pod may pull (KEP-2535). Preloaded images are available to all pods.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use serde::{Deserialize, Serialize};

use crate::state_file;

/// The node's image pull records, persisted in a file.
#[derive(Debug)]
pub(crate) struct Pulls {
    file: PathBuf,
    state: Mutex<State>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct State {
    /// Images being pulled. If the kubelet exits meanwhile, their credentials are unknown.
    started: BTreeSet<String>,
    /// By the image's id: the fingerprints of credentials; empty if none was needed.
    pulled: BTreeMap<String, BTreeSet<String>>,
}

impl Pulls {
    /// Reads the file, if there is one.
    ///
    /// # Errors
    /// The file cannot be read.
    pub(crate) fn open(root_dir: &Path) -> io::Result<Self> {
        let file = root_dir.join("image-pulls.json");
        let state = state_file::read(&file)?;
        Ok(Self { file, state: Mutex::new(state) })
    }

    /// Whether a pod with these credentials may use an image that is on the node.
    pub(super) fn allows(&self, name: &str, id: &str, fingerprints: &BTreeSet<String>) -> bool {
        let state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let known = state.pulled.get(id).map(|needed| needed.is_empty() || !needed.is_disjoint(fingerprints));
        known.unwrap_or(!state.started.contains(name))
    }

    /// Records that a pull begins.
    pub(super) fn start(&self, name: &str) -> io::Result<()> {
        self.change(|state| state.started.insert(name.to_owned()))
    }

    /// Records that a pull has succeeded, and with which credential.
    pub(super) fn succeed(&self, name: &str, id: &str, fingerprint: Option<String>) -> io::Result<()> {
        self.change(|state| {
            let fresh = !state.pulled.contains_key(id);
            let needed = state.pulled.entry(id.to_owned()).or_default();
            let changed = match fingerprint {
                // The image is public.
                None => !std::mem::take(needed).is_empty(),
                Some(_) if needed.is_empty() && !fresh => false,
                Some(fingerprint) => needed.insert(fingerprint),
            };
            state.started.remove(name) || changed || fresh
        })
    }

    /// Writes the file if something has changed.
    fn change(&self, change: impl FnOnce(&mut State) -> bool) -> io::Result<()> {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        if !change(&mut state) {
            return Ok(());
        }
        state_file::write(&self.file, &*state)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_requires_credentials_that_could_pull_it() {
        let dir = tempfile::tempdir().unwrap();
        let pulls = Pulls::open(dir.path()).unwrap();
        let own = |names: &[&str]| -> BTreeSet<String> { names.iter().map(|name| (*name).to_owned()).collect() };
        assert!(pulls.allows("r/a:1", "a", &own(&[])), "it was there before");
        pulls.start("r/a:1").unwrap();
        assert!(!pulls.allows("r/a:1", "a", &own(&["x"])), "the kubelet ended during the pull");
        pulls.succeed("r/a:1", "a", Some("x".to_owned())).unwrap();
        let pulls = Pulls::open(dir.path()).unwrap();
        assert!(pulls.allows("r/a:1", "a", &own(&["x", "y"])));
        assert!(!pulls.allows("r/a:1", "a", &own(&["y"])));
        assert!(!pulls.allows("other/name:1", "a", &own(&[])));
        pulls.succeed("r/a:1", "a", None).unwrap();
        pulls.succeed("r/a:1", "a", Some("x".to_owned())).unwrap();
        assert!(pulls.allows("r/a:1", "a", &own(&[])), "the registry gave it to somebody without a credential");
    }
}
