//! Keys of objects: `/registry/GROUP/PLURAL/…`, where the group without a name is `core`. Upstream
//! has other paths in etcd, to which it binds encrypted values.

/// Keys that are not objects.
const CLAIMS: &str = "claims";

/// Groups of kube-apiserver whose names contain a dot. Their paths in etcd have no group.
const BUILT_IN: &[&str] = &[
    "admissionregistration.k8s.io",
    "certificates.k8s.io",
    "coordination.k8s.io",
    "discovery.k8s.io",
    "events.k8s.io",
    "flowcontrol.apiserver.k8s.io",
    "internal.apiserver.k8s.io",
    "networking.k8s.io",
    "node.k8s.io",
    "rbac.authorization.k8s.io",
    "resource.k8s.io",
    "scheduling.k8s.io",
    "storage.k8s.io",
    "storagemigration.k8s.io",
];

/// An object's resource, and its key below the resource's prefix.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ObjectPath<'a> {
    /// Empty for the core group.
    pub group: &'a str,
    pub plural: &'a str,
    rest: &'a str,
}

impl<'a> ObjectPath<'a> {
    /// `None` if the key is not that of an object.
    pub(crate) fn of(key: &'a [u8]) -> Option<Self> {
        let mut parts = std::str::from_utf8(key)
            .ok()?
            .strip_prefix("/registry/")?
            .splitn(3, '/');
        let group = parts.next()?;
        let plural = parts.next()?;
        let rest = parts.next()?;
        let group = if group == "core" { "" } else { group };
        (group != CLAIMS).then_some(Self {
            group,
            plural,
            rest,
        })
    }

    /// The object's path in upstream's etcd.
    pub(crate) fn upstream(&self) -> String {
        let Self {
            group,
            plural,
            rest,
        } = self;
        let prefix = match (*group, *plural) {
            ("", "replicationcontrollers") => "controllers",
            ("", "endpoints") => "services/endpoints",
            ("", "services") => "services/specs",
            ("", "nodes") => "minions",
            ("networking.k8s.io", "ingresses") => "ingress",
            (group, plural) if !group.contains('.') || BUILT_IN.contains(&group) => plural,
            _ => return format!("/registry/{group}/{plural}/{rest}"),
        };
        format!("/registry/{prefix}/{rest}")
    }
}

#[cfg(test)]
mod tests {
    use super::ObjectPath;

    #[test]
    fn objects_have_upstreams_paths() {
        for (ours, upstream) in [
            ("/registry/core/secrets/a/b", "/registry/secrets/a/b"),
            (
                "/registry/core/services/a/b",
                "/registry/services/specs/a/b",
            ),
            ("/registry/core/nodes/a", "/registry/minions/a"),
            (
                "/registry/apps/deployments/a/b",
                "/registry/deployments/a/b",
            ),
            (
                "/registry/networking.k8s.io/ingresses/a/b",
                "/registry/ingress/a/b",
            ),
            (
                "/registry/example.com/widgets/a/b",
                "/registry/example.com/widgets/a/b",
            ),
            (
                "/registry/apiextensions.k8s.io/customresourcedefinitions/a.b",
                "/registry/apiextensions.k8s.io/customresourcedefinitions/a.b",
            ),
        ] {
            assert_eq!(
                ObjectPath::of(ours.as_bytes()).unwrap().upstream(),
                upstream
            );
        }
        assert_eq!(ObjectPath::of(b"/registry/claims/nodeports/30000"), None);
        assert_eq!(ObjectPath::of(b"/other"), None);
    }
}
