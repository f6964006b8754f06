//! The resources that have pages, and the sections of the menu.

use crate::escape::escape;

/// A resource.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Kind<'a> {
    /// The name in page paths. Includes the group for resources that are not in [`KINDS`].
    pub plural: &'a str,
    /// As in manifests.
    pub kind: &'a str,
    /// The title of a list.
    pub title: &'a str,
    /// The path of its API version.
    api: &'a str,
    /// The name in API paths.
    pub resource: &'a str,
    pub namespaced: bool,
    /// Columns shown in addition to those of `kubectl get`.
    pub wide: &'static [&'static str],
}

/// An entry of the menu.
#[derive(Debug)]
pub(crate) struct Section {
    /// The last segment of its path. The overview has none.
    pub path: &'static str,
    pub title: &'static str,
    /// The kinds that its page lists.
    pub kinds: &'static [&'static str],
}

const CORE: &str = "/api/v1";
const APPS: &str = "/apis/apps/v1";
const BATCH: &str = "/apis/batch/v1";
const NETWORKING: &str = "/apis/networking.k8s.io/v1";
const STORAGE: &str = "/apis/storage.k8s.io/v1";

type BuiltIn = Kind<'static>;

const fn namespaced(
    plural: &'static str,
    kind: &'static str,
    title: &'static str,
    api: &'static str,
) -> BuiltIn {
    Kind {
        plural,
        kind,
        title,
        api,
        resource: plural,
        namespaced: true,
        wide: &[],
    }
}

const fn clustered(
    plural: &'static str,
    kind: &'static str,
    title: &'static str,
    api: &'static str,
) -> BuiltIn {
    Kind {
        namespaced: false,
        ..namespaced(plural, kind, title, api)
    }
}

const fn wide(kind: BuiltIn, wide: &'static [&'static str]) -> BuiltIn {
    Kind { wide, ..kind }
}

pub(crate) const PODS: BuiltIn = wide(namespaced("pods", "Pod", "Pods", CORE), &["Node"]);
pub(crate) const SERVICES: BuiltIn = namespaced("services", "Service", "Services", CORE);
pub(crate) const SECRETS: BuiltIn = namespaced("secrets", "Secret", "Secrets", CORE);
pub(crate) const EVENTS: BuiltIn = namespaced("events", "Event", "Events", CORE);
pub(crate) const NODES: BuiltIn = wide(clustered("nodes", "Node", "Nodes", CORE), &["Internal-IP"]);
pub(crate) const NAMESPACES: BuiltIn = clustered("namespaces", "Namespace", "Namespaces", CORE);

pub(crate) static KINDS: &[BuiltIn] = &[
    PODS,
    wide(
        namespaced("deployments", "Deployment", "Deployments", APPS),
        &["Images"],
    ),
    wide(
        namespaced("statefulsets", "StatefulSet", "Stateful sets", APPS),
        &["Images"],
    ),
    wide(
        namespaced("daemonsets", "DaemonSet", "Daemon sets", APPS),
        &["Images"],
    ),
    namespaced("jobs", "Job", "Jobs", BATCH),
    namespaced("cronjobs", "CronJob", "Cron jobs", BATCH),
    namespaced("replicasets", "ReplicaSet", "Replica sets", APPS),
    namespaced(
        "replicationcontrollers",
        "ReplicationController",
        "Replication controllers",
        CORE,
    ),
    SERVICES,
    namespaced("ingresses", "Ingress", "Ingresses", NETWORKING),
    namespaced(
        "networkpolicies",
        "NetworkPolicy",
        "Network policies",
        NETWORKING,
    ),
    namespaced(
        "persistentvolumeclaims",
        "PersistentVolumeClaim",
        "Claims",
        CORE,
    ),
    clustered("persistentvolumes", "PersistentVolume", "Volumes", CORE),
    clustered("storageclasses", "StorageClass", "Storage classes", STORAGE),
    namespaced("configmaps", "ConfigMap", "Config maps", CORE),
    SECRETS,
    namespaced(
        "serviceaccounts",
        "ServiceAccount",
        "Service accounts",
        CORE,
    ),
    namespaced("resourcequotas", "ResourceQuota", "Quotas", CORE),
    NODES,
    NAMESPACES,
    EVENTS,
];

pub(crate) static SECTIONS: &[Section] = &[
    Section {
        path: "",
        title: "Overview",
        kinds: &[],
    },
    Section {
        path: "workloads",
        title: "Workloads",
        kinds: &[
            "deployments",
            "statefulsets",
            "daemonsets",
            "jobs",
            "cronjobs",
            "replicasets",
            "replicationcontrollers",
        ],
    },
    Section {
        path: "pods",
        title: "Pods",
        kinds: &["pods"],
    },
    Section {
        path: "services",
        title: "Services",
        kinds: &["services", "ingresses", "networkpolicies"],
    },
    Section {
        path: "network",
        title: "Network",
        kinds: &[],
    },
    Section {
        path: "storage",
        title: "Storage",
        kinds: &[
            "persistentvolumeclaims",
            "persistentvolumes",
            "storageclasses",
        ],
    },
    Section {
        path: "configuration",
        title: "Configuration",
        kinds: &["configmaps", "secrets", "serviceaccounts", "resourcequotas"],
    },
    Section {
        path: "nodes",
        title: "Nodes",
        kinds: &["nodes", "namespaces"],
    },
    Section {
        path: "events",
        title: "Events",
        kinds: &["events"],
    },
    MORE,
];

/// Everything else.
pub(crate) const MORE: Section = Section {
    path: "more",
    title: "More",
    kinds: &[],
};

impl BuiltIn {
    pub(crate) fn find(plural: &str) -> Option<&'static Self> {
        KINDS.iter().find(|kind| kind.plural == plural)
    }

    /// The resource of an object reference.
    pub(crate) fn of_reference(kind: &str) -> Option<&'static Self> {
        KINDS.iter().find(|known| known.kind == kind)
    }
}

impl<'a> Kind<'a> {
    /// A resource that is not in [`KINDS`]: `PLURAL.GROUP`, its kind, and its API path.
    pub(crate) fn other(
        name: &'a str,
        kind: &'a str,
        (api, resource): (&'a str, &'a str),
        namespaced: bool,
    ) -> Self {
        Self {
            plural: name,
            kind,
            title: name,
            api,
            resource,
            namespaced,
            wide: &[],
        }
    }

    /// The API group. Empty for the core group.
    pub(crate) fn group(&self) -> &'a str {
        self.api
            .strip_prefix("/apis/")
            .and_then(|rest| rest.split('/').next())
            .unwrap_or_default()
    }

    /// The API's path of all its objects, or of those in a namespace.
    pub(crate) fn list_path(&self, namespace: Option<&str>) -> String {
        match namespace.filter(|_| self.namespaced) {
            Some(namespace) => format!(
                "{}/namespaces/{}/{}",
                self.api,
                escape(namespace),
                self.resource
            ),
            None => format!("{}/{}", self.api, self.resource),
        }
    }

    /// The API's path of an object.
    pub(crate) fn object_path(&self, namespace: &str, name: &str) -> String {
        format!("{}/{}", self.list_path(Some(namespace)), escape(name))
    }

    /// The page of an object. Objects without a namespace ignore it.
    pub(crate) fn page_path(&self, namespace: &str, name: &str) -> String {
        match self.namespaced {
            true => format!("/ui/{}/{}/{}", self.plural, escape(namespace), escape(name)),
            false => format!("/ui/{}/{}", self.plural, escape(name)),
        }
    }

    /// The section that lists its objects.
    pub(crate) fn section(&self) -> &'static str {
        SECTIONS
            .iter()
            .find(|section| section.kinds.contains(&self.plural))
            .map_or(MORE.path, |section| section.path)
    }

    /// Whether its replicas can be set.
    pub(crate) fn is_scalable(&self) -> bool {
        matches!(
            self.plural,
            "deployments" | "statefulsets" | "replicasets" | "replicationcontrollers"
        )
    }

    /// Whether a change of its template replaces its pods.
    pub(crate) fn is_restartable(&self) -> bool {
        matches!(self.plural, "deployments" | "statefulsets" | "daemonsets")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_those_of_the_registry() {
        let registry = skep_registry::Registry::builtin();
        for kind in KINDS {
            let version = kind.api.rsplit('/').next().unwrap();
            let found = registry.get(kind.group(), version, kind.plural).unwrap();
            assert_eq!(found.kind, kind.kind);
            assert_eq!(
                found.scope == skep_registry::Scope::Namespaced,
                kind.namespaced,
                "{}",
                kind.plural
            );
        }
        for section in SECTIONS {
            assert!(
                section
                    .kinds
                    .iter()
                    .all(|plural| Kind::find(plural).is_some()),
                "{}",
                section.path
            );
        }
        let pods = Kind::find("pods").unwrap();
        assert_eq!(
            pods.object_path("a", "b/c"),
            "/api/v1/namespaces/a/pods/b%2Fc"
        );
        assert_eq!(
            Kind::find("nodes").unwrap().page_path("a", "n"),
            "/ui/nodes/n"
        );
    }
}
