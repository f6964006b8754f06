//! The node authorizer (`plugin/pkg/auth/authorizer/node`). A node has the role `system:node`, but
//! reads only its own Node and pods (KEP-4601), and those Secrets, ConfigMaps, claims and service
//! accounts that one of its pods refers to.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, LazyLock};

use k8s_openapi::api::core::v1::{PersistentVolume, Pod, SecretReference};
use k8s_openapi::api::rbac::v1::PolicyRule;
use parking_lot::RwLock;
use skep_netmodel::election::{ADDRESS_PREFIX, HEARTBEAT_PREFIX};
use skep_netmodel::sleep::report::LEASE_PREFIX as ACTIVITY_PREFIX;
use skep_rbac::Action;
use skep_registry::claim_ref;

use crate::cache::EventHandler;
use crate::object::Cached;
use crate::object::pod_references::{Reference, granted};

const LEASES: &str = "kube-node-lease";

static RULES: LazyLock<Vec<PolicyRule>> = LazyLock::new(skep_rbac::node_rules);

#[derive(Default)]
struct Graph {
    /// Pods by key, with their node and their references.
    pods: HashMap<String, (String, Vec<Reference>)>,
    /// Nodes, with the references of their pods and how many pods have each.
    nodes: HashMap<String, HashMap<Reference, usize>>,
    /// Volumes by name, with the claim that each one names. A claim may name any volume, so that
    /// does not count.
    claims: HashMap<String, String>,
    /// Claims by key, with the volumes that name them and the Secrets that nodes need for these.
    volumes: HashMap<String, HashMap<String, Vec<String>>>,
    /// Those Secrets by key, with the volumes that need them.
    secrets: HashMap<String, HashSet<String>>,
    /// PodCertificateRequests by key, with their node.
    requests: HashMap<String, String>,
}

impl Graph {
    fn remove_pod(&mut self, key: &str) {
        let Some((node, references)) = self.pods.remove(key) else {
            return;
        };
        let Some(current) = self.nodes.get_mut(&node) else {
            return;
        };
        for reference in references {
            if let Some(count) = current.get_mut(&reference) {
                *count -= 1;
                if *count == 0 {
                    current.remove(&reference);
                }
            }
        }
        if current.is_empty() {
            self.nodes.remove(&node);
        }
    }

    fn set_pod(&mut self, key: &str, pod: &Pod) {
        self.remove_pod(key);
        let node = pod
            .spec
            .as_ref()
            .and_then(|spec| spec.node_name.clone())
            .filter(|node| !node.is_empty());
        let Some(node) = node else { return };
        let references = granted(pod);
        let current = self.nodes.entry(node.clone()).or_default();
        for reference in &references {
            *current.entry(reference.clone()).or_default() += 1;
        }
        self.pods.insert(key.to_owned(), (node, references));
    }

    fn set_volume(&mut self, name: &str, volume: Option<&PersistentVolume>) {
        if let Some(claim) = self.claims.remove(name)
            && let Some(volumes) = self.volumes.get_mut(&claim)
        {
            for secret in volumes.remove(name).into_iter().flatten() {
                let users = self.secrets.get_mut(&secret);
                if users.is_some_and(|users| users.remove(name) && users.is_empty()) {
                    self.secrets.remove(&secret);
                }
            }
            if volumes.is_empty() {
                self.volumes.remove(&claim);
            }
        }
        let Some(claim) = volume.and_then(claim_ref) else {
            return;
        };
        let part = |part: &Option<String>| part.clone().unwrap_or_default();
        let claim = format!("{}/{}", part(&claim.namespace), part(&claim.name));
        let secrets = volume.map(volume_secrets).unwrap_or_default();
        for secret in &secrets {
            let users = self.secrets.entry(secret.clone()).or_default();
            users.insert(name.to_owned());
        }
        self.claims.insert(name.to_owned(), claim.clone());
        self.volumes
            .entry(claim)
            .or_default()
            .insert(name.to_owned(), secrets);
    }

    fn refers(&self, node: &str, kind: &str, key: &str) -> bool {
        if kind == REQUESTS {
            return self.requests.get(key).is_some_and(|own| own == node);
        }
        if kind == "pods" {
            return self.pods.get(key).is_some_and(|(own, _)| own == node);
        }
        let Some(references) = self.nodes.get(node) else {
            return false;
        };
        if kind == "persistentvolumes" {
            return self
                .claims
                .get(key)
                .is_some_and(|claim| references.contains_key(&(CLAIMS, claim.clone())));
        }
        let Some(known) = KINDS.iter().find(|known| **known == kind) else {
            return false;
        };
        references.contains_key(&(known, key.to_owned()))
            || (kind == "secrets" && self.is_volume_secret(references, key))
    }

    /// Whether a node needs the Secret for a volume of its pods.
    fn is_volume_secret(&self, references: &HashMap<Reference, usize>, key: &str) -> bool {
        let volumes = self.secrets.get(key).into_iter().flatten();
        let mut claims = volumes.filter_map(|volume| self.claims.get(volume));
        claims.any(|claim| references.contains_key(&(CLAIMS, claim.clone())))
    }
}

const CLAIMS: &str = "persistentvolumeclaims";
const REQUESTS: &str = "podcertificaterequests";
const KINDS: [&str; 5] = [
    "secrets",
    "configmaps",
    CLAIMS,
    "resourceclaims",
    "serviceaccounts",
];

/// The references of each node's pods. The watch cache keeps them up to date.
#[derive(Default)]
pub(super) struct Nodes(RwLock<Graph>);

impl Nodes {
    fn write<T>(&self, change: impl FnOnce(&mut Graph) -> T) -> T {
        change(&mut self.0.write())
    }

    /// Whether one of the node's pods refers to the object.
    fn refers(&self, node: &str, kind: &str, namespace: &str, name: &str) -> bool {
        let key = if namespace.is_empty() {
            name.to_owned()
        } else {
            format!("{namespace}/{name}")
        };
        self.0.read().refers(node, kind, &key)
    }

    /// Decides an action of a node. `selected_node` is the `spec.nodeName` that a list or watch
    /// selects. The error says why it is refused.
    pub(super) fn decide(
        &self,
        node: &str,
        action: &Action<'_>,
        selected_node: Option<&str>,
    ) -> Result<(), String> {
        if let Action::Resource {
            verb,
            group,
            resource,
            subresource,
            namespace,
            name,
        } = *action
        {
            let related = || match name {
                None => Err("No Object name found".to_owned()),
                Some(name) if self.refers(node, resource, namespace.unwrap_or_default(), name) => {
                    Ok(())
                }
                Some(_) => Err(format!(
                    "no relationship found between node '{node}' and this object"
                )),
            };
            match (group, resource, subresource) {
                ("", "secrets" | "configmaps", _) => {
                    check(is_read(verb), "can only read resources of this type")?;
                    check(subresource.is_empty(), "cannot read subresource")?;
                    check(
                        namespace.is_some(),
                        "can only read namespaced object of this type",
                    )?;
                    return related();
                }
                ("", "persistentvolumeclaims", "status") => {
                    check(
                        matches!(verb, "get" | "update" | "patch"),
                        "can only get/update/patch this type",
                    )?;
                    return related();
                }
                ("", "persistentvolumeclaims" | "persistentvolumes", _)
                | ("", "serviceaccounts", "")
                | ("resource.k8s.io", "resourceclaims", _) => {
                    check(
                        verb == "get",
                        "can only get individual resources of this type",
                    )?;
                    check(subresource.is_empty(), "cannot get subresource")?;
                    return related();
                }
                ("", "serviceaccounts", _) => {
                    let why = "can only create tokens for individual service accounts";
                    check(verb == "create" && subresource == "token", why)?;
                    return related();
                }
                ("", "pods", "") | ("certificates.k8s.io", REQUESTS, "") if is_read(verb) => {
                    return match name {
                        _ if selected_node == Some(node) => Ok(()),
                        Some(_) if resource == "pods" || verb == "get" => related(),
                        _ if resource == "pods" => {
                            Err("can only list/watch pods with spec.nodeName field selector"
                                .to_owned())
                        }
                        _ => Err(format!(
                            "can only list/watch {REQUESTS} with nodeName field selector"
                        )),
                    };
                }
                ("", "nodes", "") if is_read(verb) => {
                    let other =
                        name.map_or_else(|| "all nodes".to_owned(), |name| format!("'{name}'"));
                    let why =
                        format!("node '{node}' cannot read {other}, only its own Node object");
                    return check(name == Some(node), &why);
                }
                ("coordination.k8s.io", "leases", _) => {
                    return own_lease(node, verb, namespace, name);
                }
                ("storage.k8s.io", "csinodes", _) => {
                    return own_csi_node(node, verb, subresource, name);
                }
                _ => {}
            }
        }
        check(RULES.iter().any(|rule| skep_rbac::allows(rule, action)), "")
    }
}

fn is_read(verb: &str) -> bool {
    matches!(verb, "get" | "list" | "watch")
}

fn check(holds: bool, why: &str) -> Result<(), String> {
    if holds { Ok(()) } else { Err(why.to_owned()) }
}

/// Whether a node may write a Lease in `kube-node-lease`: its own three, and those of addresses.
pub(crate) fn is_own_lease(node: &str, name: &str) -> bool {
    let prefixed = [HEARTBEAT_PREFIX, ACTIVITY_PREFIX].map(|prefix| name.strip_prefix(prefix));
    prefixed.into_iter().flatten().next().unwrap_or(name) == node
        || name.starts_with(ADDRESS_PREFIX)
}

fn own_lease(
    node: &str,
    verb: &str,
    namespace: Option<&str>,
    name: Option<&str>,
) -> Result<(), String> {
    // Nodes watch the address elections, and check each other's heartbeats.
    let reads = matches!(verb, "list" | "watch")
        || verb == "get" && name.is_some_and(|name| name.starts_with(HEARTBEAT_PREFIX));
    let known = reads || matches!(verb, "get" | "create" | "update" | "patch" | "delete");
    check(
        known,
        "can only read, create, update, patch, or delete a node lease",
    )?;
    let why = format!("can only access leases in the \"{LEASES}\" system namespace");
    check(namespace == Some(LEASES), &why)?;
    check(
        reads || verb == "create" || name.is_some_and(|name| is_own_lease(node, name)),
        "can only access node lease with the same name as the requesting node",
    )
}

fn own_csi_node(
    node: &str,
    verb: &str,
    subresource: &str,
    name: Option<&str>,
) -> Result<(), String> {
    let known = matches!(verb, "get" | "create" | "update" | "patch" | "delete");
    check(
        known,
        "can only get, create, update, patch, or delete a CSINode",
    )?;
    check(
        subresource.is_empty(),
        "cannot authorize CSINode subresources",
    )?;
    check(
        verb == "create" || name == Some(node),
        "can only access CSINode with the same name as the requesting node",
    )
}

struct Pods(Arc<Nodes>);

impl EventHandler for Pods {
    fn reset(&self) {
        self.0.write(|graph| {
            graph.pods.clear();
            graph.nodes.clear();
        });
    }

    fn changed(&self, key: &str, now: Option<&Cached>) {
        // Most writes of pods come before they have a node.
        let bound = now.filter(|now| now.field("spec.nodeName").is_some());
        let pod = bound.and_then(|now| skep_codec::from_slice::<Pod>(now.bytes()).ok());
        self.0.write(|graph| match pod {
            Some(pod) => graph.set_pod(key, &pod),
            None => graph.remove_pod(key),
        });
    }
}

struct Volumes(Arc<Nodes>);

impl EventHandler for Volumes {
    fn reset(&self) {
        self.0.write(|graph| {
            graph.claims.clear();
            graph.volumes.clear();
            graph.secrets.clear();
        });
    }

    fn changed(&self, key: &str, now: Option<&Cached>) {
        let volume =
            now.and_then(|now| skep_codec::from_slice::<PersistentVolume>(now.bytes()).ok());
        self.0.write(|graph| graph.set_volume(key, volume.as_ref()));
    }
}

struct Requests(Arc<Nodes>);

impl EventHandler for Requests {
    fn reset(&self) {
        self.0.write(|graph| graph.requests.clear());
    }

    fn changed(&self, key: &str, now: Option<&Cached>) {
        self.0.write(
            |graph| match now.and_then(|now| now.field("spec.nodeName")) {
                Some(node) => graph.requests.insert(key.to_owned(), node.to_owned()),
                None => graph.requests.remove(key),
            },
        );
    }
}

/// The Secrets with which a node stages, mounts and expands a volume.
fn volume_secrets(volume: &PersistentVolume) -> Vec<String> {
    let Some(csi) = volume.spec.as_ref().and_then(|spec| spec.csi.as_ref()) else {
        return Vec::new();
    };
    let references = [
        &csi.node_stage_secret_ref,
        &csi.node_publish_secret_ref,
        &csi.node_expand_secret_ref,
    ];
    let key = |secret: &SecretReference| {
        Some(format!(
            "{}/{}",
            secret.namespace.as_ref()?,
            secret.name.as_ref()?
        ))
    };
    references.into_iter().flatten().filter_map(key).collect()
}

pub(super) fn event_handlers(
    nodes: &Arc<Nodes>,
) -> Vec<(&'static str, &'static str, Arc<dyn EventHandler>)> {
    vec![
        ("", "pods", Arc::new(Pods(Arc::clone(nodes)))),
        (
            "",
            "persistentvolumes",
            Arc::new(Volumes(Arc::clone(nodes))),
        ),
        (
            "certificates.k8s.io",
            REQUESTS,
            Arc::new(Requests(Arc::clone(nodes))),
        ),
    ]
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use skep_codec::from_value;

    use super::*;

    fn volume(claim: &str) -> PersistentVolume {
        let secret = json!({"namespace": "driver", "name": "login"});
        let csi = json!({"driver": "d", "volumeHandle": "h", "nodePublishSecretRef": secret});
        let claim = json!({"namespace": "n", "name": claim});
        from_value(json!({"spec": {"csi": csi, "claimRef": claim}})).unwrap()
    }

    fn nodes() -> Nodes {
        let pod: Pod = from_value(json!({
            "metadata": {"name": "p", "namespace": "n"},
            "spec": {
                "nodeName": "a",
                "serviceAccountName": "bot",
                "containers": [{"name": "c", "envFrom": [{"secretRef": {"name": "env"}}]}],
                "volumes": [
                    {"name": "v", "persistentVolumeClaim": {"claimName": "disk"}},
                    {"name": "w", "projected": {"sources": [{"configMap": {"name": "map"}}]}},
                ],
            },
        }))
        .unwrap();
        let nodes = Nodes::default();
        nodes.write(|graph| {
            graph.set_pod("n/p", &pod);
            graph.set_volume("volume", Some(&volume("disk")));
        });
        nodes
    }

    fn to<'a>(
        verb: &'a str,
        resource: &'a str,
        namespace: Option<&'a str>,
        name: Option<&'a str>,
    ) -> Action<'a> {
        let (resource, subresource) = resource.split_once('/').unwrap_or((resource, ""));
        let group = if resource == "leases" {
            "coordination.k8s.io"
        } else {
            ""
        };
        Action::Resource {
            verb,
            group,
            resource,
            subresource,
            namespace,
            name,
        }
    }

    #[test]
    fn a_node_reads_what_its_pods_refer_to() {
        let unrelated = |node: &str| {
            Err(format!(
                "no relationship found between node '{node}' and this object"
            ))
        };
        let nodes = nodes();
        for (resource, name) in [
            ("secrets", "env"),
            ("configmaps", "map"),
            ("persistentvolumeclaims", "disk"),
        ] {
            assert_eq!(
                nodes.decide("a", &to("get", resource, Some("n"), Some(name)), None),
                Ok(()),
                "{resource}"
            );
            let other = nodes.decide("b", &to("get", resource, Some("n"), Some(name)), None);
            assert_eq!(
                other.unwrap_err(),
                "no relationship found between node 'b' and this object"
            );
            assert_eq!(
                nodes.decide("a", &to("get", resource, Some("n"), Some("x")), None),
                unrelated("a")
            );
            let error = nodes
                .decide("a", &to("delete", resource, Some("n"), Some(name)), None)
                .unwrap_err();
            assert!(error.contains("resources of this type"), "{error}");
        }
        assert_eq!(
            nodes.decide(
                "a",
                &to("get", "persistentvolumes", None, Some("volume")),
                None
            ),
            Ok(())
        );
        assert_eq!(
            nodes.decide(
                "a",
                &to("get", "secrets", Some("driver"), Some("login")),
                None
            ),
            Ok(())
        );
        assert_eq!(
            nodes.decide(
                "b",
                &to("get", "secrets", Some("driver"), Some("login")),
                None
            ),
            unrelated("b")
        );
        nodes.write(|graph| graph.set_volume("volume", Some(&volume("other"))));
        assert_eq!(
            nodes.decide(
                "a",
                &to("get", "persistentvolumes", None, Some("volume")),
                None
            ),
            unrelated("a")
        );
        assert_eq!(
            nodes.decide(
                "a",
                &to("get", "secrets", Some("driver"), Some("login")),
                None
            ),
            unrelated("a")
        );
        nodes.write(|graph| graph.set_volume("volume", None));
        assert!(nodes.write(|graph| graph.claims.is_empty() && graph.volumes.is_empty()));
        assert_eq!(
            nodes.decide(
                "a",
                &to("create", "serviceaccounts/token", Some("n"), Some("bot")),
                None
            ),
            Ok(())
        );
        assert_eq!(
            nodes.decide(
                "a",
                &to(
                    "create",
                    "serviceaccounts/token",
                    Some("n"),
                    Some("default")
                ),
                None
            ),
            unrelated("a")
        );
        assert_eq!(
            nodes
                .decide("a", &to("list", "secrets", Some("n"), None), None)
                .unwrap_err(),
            "No Object name found"
        );
        nodes.write(|graph| graph.remove_pod("n/p"));
        assert_eq!(
            nodes.decide("a", &to("get", "secrets", Some("n"), Some("env")), None),
            unrelated("a")
        );
        assert!(nodes.write(|graph| graph.nodes.is_empty()));
    }

    #[test]
    fn a_node_reads_only_its_own_pods_and_node() {
        let nodes = nodes();
        let allowed = |node, action, selected| nodes.decide(node, &action, selected).is_ok();
        assert!(allowed("a", to("watch", "pods", None, None), Some("a")));
        assert!(allowed("a", to("get", "pods", Some("n"), Some("p")), None));
        assert!(allowed("a", to("list", "nodes", None, Some("a")), None));
        assert!(!allowed("a", to("list", "pods", Some("n"), None), None));
        assert!(!allowed("b", to("watch", "pods", None, None), Some("a")));
        assert!(!allowed("b", to("get", "pods", Some("n"), Some("p")), None));
        assert!(!allowed("b", to("get", "nodes", None, Some("a")), None));
        assert!(!allowed("b", to("watch", "nodes", None, None), Some("b")));
    }

    #[test]
    fn a_node_has_its_own_lease_and_the_rules_of_its_role() {
        let nodes = Nodes::default();
        assert_eq!(
            nodes.decide("a", &to("update", "leases", Some(LEASES), Some("a")), None),
            Ok(())
        );
        let error = nodes
            .decide("a", &to("update", "leases", Some(LEASES), Some("b")), None)
            .unwrap_err();
        assert!(
            error.contains("with the same name as the requesting node"),
            "{error}"
        );
        for (name, may) in [
            ("heartbeat.skep.io.a", true),
            ("heartbeat.skep.io.b", false),
            ("activity.skep.io.a", true),
            ("activity.skep.io.b", false),
            ("address.skep.io.192.0.2.1", true),
        ] {
            assert_eq!(
                nodes
                    .decide("a", &to("patch", "leases", Some(LEASES), Some(name)), None)
                    .is_ok(),
                may,
                "{name}"
            );
        }
        let error = nodes
            .decide(
                "a",
                &to("get", "leases", Some("kube-system"), Some("a")),
                None,
            )
            .unwrap_err();
        assert!(error.contains("can only access leases in the"), "{error}");
        assert_eq!(
            nodes.decide("a", &to("patch", "pods/status", Some("n"), Some("p")), None),
            Ok(())
        );
        assert_eq!(
            nodes.decide("a", &to("patch", "pods", Some("n"), Some("p")), None),
            Err(String::new())
        );
    }
}
