//! Per-pod allocation checkpoints, which survive a kubelet restart.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use parking_lot::{Mutex, MutexGuard};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::state_file;

/// A list for each pod, with a copy in the pod's directory.
pub(crate) struct PodRecords<T> {
    pods_dir: PathBuf,
    file_name: &'static str,
    /// Keyed by pod UID. No list is empty.
    lists: Mutex<BTreeMap<String, Vec<T>>>,
}

impl<T: Clone + Serialize + DeserializeOwned> PodRecords<T> {
    pub(crate) fn open(root_dir: &Path, file_name: &'static str) -> io::Result<Self> {
        let pods_dir = root_dir.join("pods");
        let mut lists = BTreeMap::new();
        for entry in std::fs::read_dir(&pods_dir)? {
            let entry = entry?;
            let list: Vec<T> = state_file::read(&entry.path().join(file_name))?;
            if !list.is_empty() {
                lists.insert(entry.file_name().to_string_lossy().into_owned(), list);
            }
        }
        Ok(Self {
            pods_dir,
            file_name,
            lists: Mutex::new(lists),
        })
    }

    pub(crate) fn all(&self) -> MutexGuard<'_, BTreeMap<String, Vec<T>>> {
        self.lists.lock()
    }

    pub(crate) fn of(&self, uid: &str) -> Vec<T> {
        self.all().get(uid).cloned().unwrap_or_default()
    }

    pub(crate) fn has(&self, uid: &str) -> bool {
        self.all().contains_key(uid)
    }

    /// Changes a pod's list, if the file can be written.
    pub(crate) fn change(&self, uid: &str, change: impl FnOnce(&mut Vec<T>)) -> Result<(), String> {
        let mut lists = self.all();
        let mut list = lists.get(uid).cloned().unwrap_or_default();
        change(&mut list);
        let file = self.pods_dir.join(uid).join(self.file_name);
        let failed = |error: io::Error| format!("cannot write {}: {error}", file.display());
        if !list.is_empty() {
            std::fs::create_dir_all(self.pods_dir.join(uid)).map_err(failed)?;
            state_file::write(&file, &list).map_err(failed)?;
            lists.insert(uid.to_owned(), list);
        } else if lists.contains_key(uid) {
            std::fs::remove_file(&file).or_else(|error| {
                if file.exists() {
                    Err(failed(error))
                } else {
                    Ok(())
                }
            })?;
            lists.remove(uid);
        }
        Ok(())
    }
}
