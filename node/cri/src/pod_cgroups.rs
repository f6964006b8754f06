//! The names of the pods' cgroups, which are the kubelet's: agents parse them to find a process's
//! pod.

use crate::cgroup::{CgroupError, Cgroups};
use crate::slice::{CgroupDriver, child_cgroup};

/// The QoS classes that have a cgroup. Guaranteed pods are beside them.
const CLASSES: [&str; 2] = ["Burstable", "BestEffort"];

/// Where a node puts its pods. All paths are from the root of each hierarchy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PodCgroups {
    all: String,
    former: String,
}

impl PodCgroups {
    /// `kubepods` below the node's cgroup, for a node that shares its machine.
    #[must_use]
    pub fn below(node: &str) -> Self {
        Self {
            all: child_cgroup(node, "kubepods"),
            former: child_cgroup(node, "pods"),
        }
    }

    /// `kubepods` at the root, for the only node of a machine.
    #[must_use]
    pub fn at_root(node: &str) -> Self {
        let all = match CgroupDriver::of(node) {
            CgroupDriver::Cgroupfs => "/kubepods",
            CgroupDriver::Systemd => "/kubepods.slice",
        };
        Self {
            all: all.to_owned(),
            ..Self::below(node)
        }
    }

    /// The ancestor of all pods.
    #[must_use]
    pub fn all(&self) -> &str {
        &self.all
    }

    /// The parent of the pods that Skep 0.3 or earlier has started.
    #[must_use]
    pub fn former(&self) -> &str {
        &self.former
    }

    /// The parent of the pods with this `qosClass`.
    #[must_use]
    pub fn of_class(&self, class: &str) -> String {
        if CLASSES.contains(&class) {
            child_cgroup(&self.all, &class.to_lowercase())
        } else {
            self.all.clone()
        }
    }

    /// The cgroup of a new pod.
    #[must_use]
    pub fn of_pod(&self, class: &str, uid: &str) -> String {
        child_cgroup(&self.of_class(class), &format!("pod{uid}"))
    }

    /// Every cgroup that a pod can have.
    pub fn candidates(&self, uid: &str) -> impl Iterator<Item = String> {
        let current = CLASSES.into_iter().chain(["Guaranteed"]);
        let former = child_cgroup(&self.former, &format!("pod{uid}"));
        current.map(|class| self.of_pod(class, uid)).chain([former])
    }

    /// Kills a pod's processes, and removes its cgroup.
    ///
    /// # Errors
    /// A process survives, or a directory cannot be removed.
    pub fn remove_pod(&self, cgroups: &Cgroups, uid: &str) -> Result<(), CgroupError> {
        for cgroup in self.candidates(uid).filter(|it| cgroups.exists(it)) {
            cgroups.kill(&cgroup)?;
            cgroups.remove(&cgroup)?;
        }
        // No pod is ever added to it.
        cgroups.remove_if_empty(&self.former)
    }

    /// Removes these pods, and then their parents unless another kubelet has pods in them.
    ///
    /// # Errors
    /// A process survives, or a directory cannot be removed.
    pub fn remove_all(
        &self,
        cgroups: &Cgroups,
        mut uids: impl Iterator<Item = String>,
    ) -> Result<(), CgroupError> {
        uids.try_for_each(|uid| self.remove_pod(cgroups, &uid))?;

        let classes = CLASSES.map(|class| self.of_class(class));
        let mut parents = classes.iter().chain([&self.all]);
        parents.try_for_each(|parent| cgroups.remove_if_empty(parent))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_only_node_of_a_machine_has_the_kubelets_names() {
        let names = |driver: CgroupDriver| {
            let cgroups = PodCgroups::at_root(&driver.node_cgroup("n"));
            Vec::from_iter(cgroups.candidates("a-b"))
        };
        let cgroupfs = [
            "/kubepods/burstable/poda-b",
            "/kubepods/besteffort/poda-b",
            "/kubepods/poda-b",
            "/skep-n/pods/poda-b",
        ];
        let systemd = [
            "/kubepods.slice/kubepods-burstable.slice/kubepods-burstable-poda_b.slice",
            "/kubepods.slice/kubepods-besteffort.slice/kubepods-besteffort-poda_b.slice",
            "/kubepods.slice/kubepods-poda_b.slice",
            "/skep.slice/skep-n.slice/skep-n-pods.slice/skep-n-pods-poda_b.slice",
        ];
        assert_eq!(names(CgroupDriver::Cgroupfs), cgroupfs);
        assert_eq!(names(CgroupDriver::Systemd), systemd);
    }

    #[test]
    fn the_pods_of_another_kubelet_stay() {
        let cgroups = Cgroups::detect().unwrap();
        let node = format!("/skep-test-pod-cgroups-{}", std::process::id());
        let pods = PodCgroups::below(&node);
        let own = pods.of_pod("BestEffort", "own");
        let foreign = pods.of_pod("Burstable", "foreign");
        let former = pods.candidates("former").last().unwrap();
        for cgroup in [&own, &foreign, &former] {
            cgroups.ensure(cgroup).unwrap();
        }

        let removed = pods.remove_all(&cgroups, ["own", "former"].map(String::from).into_iter());
        let parent = pods.of_class("BestEffort");
        let left = [&*parent, pods.former(), &foreign].map(|cgroup| cgroups.exists(cgroup));
        cgroups.remove(&node).unwrap();

        removed.unwrap();
        assert_eq!(left, [false, false, true]);
    }
}
