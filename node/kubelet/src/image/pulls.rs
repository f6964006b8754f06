//! Remembers with which credentials images were pulled, so that a pod does not get an image only
//! because another one was allowed to pull it (KEP-2535). Images that no pod has pulled are for
//! all.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use serde::{Deserialize, Serialize};

use crate::state_file;

/// What is known of the node's images. It is kept in a file.
#[derive(Debug)]
pub(crate) struct Pulls {
    file: PathBuf,
    state: Mutex<State>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct State {
    /// Names whose pull has begun. If the agent ends meanwhile, nobody knows who may use the image.
    started: BTreeSet<String>,
    /// By the image's id: the fingerprints of credentials; empty if none was needed.
    pulled: BTreeMap<String, BTreeSet<String>>,
}

impl Pulls {
    /// Reads the file, if there is one.
    ///
    /// # Errors
    /// It cannot be read.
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

    /// Notes that a pull begins.
    pub(super) fn start(&self, name: &str) -> io::Result<()> {
        self.change(|state| state.started.insert(name.to_owned()))
    }

    /// Notes that a pull has succeeded, and with which credential.
    pub(super) fn succeed(&self, name: &str, id: &str, fingerprint: Option<String>) -> io::Result<()> {
        self.change(|state| {
            let fresh = !state.pulled.contains_key(id);
            let needed = state.pulled.entry(id.to_owned()).or_default();
            let changed = match fingerprint {
                // The registry gives it to everybody.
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
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn an_image_is_for_those_who_could_pull_it() {
        let dir = tempfile::tempdir().unwrap();
        let pulls = Pulls::open(dir.path()).unwrap();
        let own = |names: &[&str]| -> BTreeSet<String> { names.iter().map(|name| (*name).to_owned()).collect() };
        assert!(pulls.allows("r/a:1", "a", &own(&[])), "it was there before");
        pulls.start("r/a:1").unwrap();
        assert!(!pulls.allows("r/a:1", "a", &own(&["x"])), "the agent ended during the pull");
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
