//! The names of tombstones. A tombstone is the last version of a pod that was deleted by force, and
//! may still run (ADR 379). It has a name of its own, because a replacement may take the pod's.

use crate::ObjectName;

/// No object has it in its name.
const SEPARATOR: char = '/';

/// The name of a pod's tombstone. `uid` is the hash of the pod's UID.
pub fn tombstone_name(pod: &ObjectName, uid: u64) -> ObjectName {
    ObjectName::new(&pod.namespace, format!("{}{SEPARATOR}{uid:x}", pod.name))
}

/// Whether a name among those of pods is a tombstone's.
pub fn is_tombstone(name: &ObjectName) -> bool {
    name.name.contains(SEPARATOR)
}

/// The pod that a name stands for, whether it is the pod's own or that of its tombstone.
pub(crate) fn pod_of(name: &ObjectName) -> ObjectName {
    let pod = name.name.split(SEPARATOR).next().unwrap_or_default();
    ObjectName::new(&name.namespace, pod)
}
