//! User namespaces (KEP-127): a pod with `hostUsers: false` gets an exclusive range of host IDs.

use std::io;
use std::path::Path;

use parking_lot::Mutex;
use skep_cri::v1;

use crate::pod_records::PodRecords;

/// The number of IDs per pod.
const LENGTH: u32 = 1 << 16;
/// Above the ranges that `useradd` writes to `/etc/subuid`, which end at 600,100,000.
const FIRST: u32 = 1 << 30;

/// The first host ID of each pod's range.
pub(crate) struct IdRanges {
    firsts: PodRecords<u32>,
    choosing: Mutex<()>,
}

impl IdRanges {
    pub(crate) fn open(root_dir: &Path) -> io::Result<Self> {
        Ok(Self {
            firsts: PodRecords::open(root_dir, "userns.json")?,
            choosing: Mutex::default(),
        })
    }

    /// Gives a pod its range, unless it has one.
    pub(crate) fn assign(&self, uid: &str) -> Result<(), String> {
        let _alone = self.choosing.lock();
        if self.firsts.has(uid) {
            return Ok(());
        }
        let taken: Vec<u32> = self.firsts.all().values().flatten().copied().collect();
        let free = (FIRST..2 * FIRST)
            .step_by(LENGTH as usize)
            .find(|first| !taken.contains(first));
        let first = free.ok_or("all ranges of user ids are in use")?;
        self.firsts.change(uid, |it| it.push(first))
    }

    pub(crate) fn release(&self, uid: &str) -> Result<(), String> {
        self.firsts.change(uid, Vec::clear)
    }

    /// Puts a sandbox or a container into the pod's user namespace, if it has one. Its mounts are
    /// ID-mapped, so files keep their host owners.
    pub(crate) fn map(
        &self,
        uid: &str,
        namespaces: Option<&mut v1::NamespaceOption>,
        mounts: &mut [v1::Mount],
    ) {
        let Some((host_id, namespaces)) = self.firsts.of(uid).pop().zip(namespaces) else {
            return;
        };
        let ids = vec![v1::IdMapping {
            host_id,
            container_id: 0,
            length: LENGTH,
        }];
        for mount in mounts {
            (mount.uid_mappings, mount.gid_mappings) = (ids.clone(), ids.clone());
        }
        let mode = v1::NamespaceMode::Pod.into();
        namespaces.userns_options = Some(v1::UserNamespace {
            mode,
            uids: ids.clone(),
            gids: ids,
        });
    }
}
