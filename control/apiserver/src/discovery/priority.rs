//! The order in which clients try groups and versions: upstream's priorities.

/// Groups of custom resources, and their versions.
const CUSTOM: (i32, i32) = (1000, 100);

/// Group, priority of the group, and priority of its first version.
const GROUPS: [(&str, i32, i32); 23] = [
    ("apiregistration.k8s.io", 20_000, 15),
    ("", 18_000, 1),
    ("apps", 17_800, 15),
    ("events.k8s.io", 17_750, 15),
    ("authentication.k8s.io", 17_700, 15),
    ("authorization.k8s.io", 17_600, 15),
    ("autoscaling", 17_500, 15),
    ("batch", 17_400, 15),
    ("certificates.k8s.io", 17_300, 15),
    ("networking.k8s.io", 17_200, 15),
    ("policy", 17_100, 15),
    ("rbac.authorization.k8s.io", 17_000, 15),
    ("storage.k8s.io", 16_800, 15),
    ("admissionregistration.k8s.io", 16_700, 15),
    ("apiextensions.k8s.io", 16_700, 15),
    ("scheduling.k8s.io", 16_600, 15),
    ("coordination.k8s.io", 16_500, 15),
    ("node.k8s.io", 16_300, 15),
    ("discovery.k8s.io", 16_200, 15),
    ("resource.k8s.io", 16_200, 21),
    ("flowcontrol.apiserver.k8s.io", 16_100, 21),
    ("storagemigration.k8s.io", 15_800, 15),
    ("metrics.k8s.io", 100, 100),
];

/// The priorities of a group and of one of its versions. Higher ones come first.
pub(crate) fn priorities(group: &str, version: &str) -> (i32, i32) {
    let known = GROUPS.iter().find(|(known, ..)| *known == group);
    known.map_or(CUSTOM, |(_, of_group, first)| {
        (*of_group, if version == "v2" { 30 } else { *first })
    })
}
