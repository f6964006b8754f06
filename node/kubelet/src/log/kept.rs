//! Logs of deleted pods. They are kept within a size budget; the oldest are removed first.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use serde::{Deserialize, Serialize};
use skep_cri::{remove_tree, walk_tree};

/// The file that marks the logs of a deleted pod.
const MARK: &str = "gone.json";

/// The retained metadata of a deleted pod.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct GonePod {
    pub(crate) labels: BTreeMap<String, String>,
}

impl GonePod {
    /// `None` if the pod of these logs may still exist.
    pub(crate) fn read(log_dir: &Path) -> Option<Self> {
        serde_json::from_slice(&fs::read(log_dir.join(MARK)).ok()?).ok()
    }
}

/// Marks the logs of a deleted pod, then removes the oldest logs beyond the budget in bytes. A
/// budget of 0 keeps nothing.
pub(crate) fn keep(
    log_dir: &Path,
    labels: &BTreeMap<String, String>,
    budget_bytes: u64,
) -> io::Result<()> {
    if budget_bytes == 0 || !log_dir.exists() {
        return remove_tree(log_dir);
    }
    fs::write(
        log_dir.join(MARK),
        serde_json::to_vec(&GonePod {
            labels: labels.clone(),
        })?,
    )?;
    log_dir
        .parent()
        .map_or(Ok(()), |all| enforce(all, budget_bytes))
}

fn enforce(all: &Path, budget_bytes: u64) -> io::Result<()> {
    let mut gone: Vec<(SystemTime, u64, PathBuf)> = Vec::new();
    for entry in fs::read_dir(all)? {
        let dir = entry?.path();
        if let Ok(mark) = fs::metadata(dir.join(MARK)) {
            gone.push((mark.modified()?, size_bytes(&dir), dir));
        }
    }
    gone.sort_unstable_by(|a, b| b.cmp(a));
    let mut kept_bytes = 0_u64;
    for (_, size, dir) in gone {
        kept_bytes = kept_bytes.saturating_add(size);
        if kept_bytes > budget_bytes {
            remove_tree(&dir)?;
        }
    }
    Ok(())
}

fn size_bytes(dir: &Path) -> u64 {
    let mut bytes = 0_u64;
    // Another pod's worker may remove the directory meanwhile.
    let _gone = walk_tree(dir, |entry| {
        bytes = bytes.saturating_add(if entry.metadata.is_dir() {
            0
        } else {
            entry.metadata.len()
        });
        Ok(())
    });
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_logs_go_first() {
        let root = tempfile::tempdir().unwrap();
        let labels = BTreeMap::from([("app".to_owned(), "a".to_owned())]);
        let pod = |name: &str| root.path().join(name);
        for (age, name) in ["alive", "old", "middle", "new"].into_iter().enumerate() {
            fs::create_dir_all(pod(name).join("main")).unwrap();
            fs::write(pod(name).join("main/0.log"), vec![b'x'; 1000]).unwrap();
            if name != "alive" {
                keep(&pod(name), &labels, 2500).unwrap();
                // Files written in quick succession may have the same mtime.
                let at = SystemTime::now() - std::time::Duration::from_secs(100 - age as u64);
                fs::File::options()
                    .write(true)
                    .open(pod(name).join(MARK))
                    .unwrap()
                    .set_modified(at)
                    .unwrap();
            }
        }
        keep(&pod("new"), &labels, 2500).unwrap();
        assert!(!pod("old").exists() && pod("middle").exists() && pod("alive").exists());
        assert_eq!(
            GonePod::read(&pod("new")),
            Some(GonePod {
                labels: labels.clone()
            })
        );
        assert_eq!(GonePod::read(&pod("alive")), None);
        keep(&pod("new"), &labels, 0).unwrap();
        assert!(!pod("new").exists());
    }
}
