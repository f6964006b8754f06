//! Roles, and bindings by subject.

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::sync::Arc;

use k8s_openapi::api::rbac::v1::{self as rbac, PolicyRule, RoleRef};

use crate::action::Action;
use crate::rule;

const SERVICE_ACCOUNT: &str = "ServiceAccount";

/// The RoleBindings of a user in one namespace, and the list entries of their roles, that one
/// authorization reads. Further ones grant nothing, and the refusal says so.
#[doc(alias = "limit")]
const NAMESPACE_ENTRIES_MAX: usize = 500_000;
/// What a binding counts in that limit.
const BINDING_ENTRIES: usize = 8;
/// The roles that a refusal names because they do not exist. Further ones are left out.
#[doc(alias = "limit")]
const MISSING_ROLES_MAX: usize = 16;

/// Why no binding allows a request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Denial {
    /// The first of the user's bound roles that do not exist.
    pub missing: Vec<RoleNotFound>,
    /// Whether the user has more bindings and rules in the namespace than are read.
    pub is_truncated: bool,
}

/// The user who sends a request.
#[derive(Clone, Copy, Debug)]
pub struct UserInfo<'a> {
    /// The user's name.
    pub name: &'a str,
    /// The user's groups.
    pub groups: &'a [String],
}

/// The key of a Role or ClusterRole.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct RoleKey {
    /// `None` for a ClusterRole.
    pub namespace: Option<String>,
    /// The role's name.
    pub name: String,
}

/// A binding refers to a role that does not exist.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RoleNotFound(pub RoleKey);

impl fmt::Display for RoleNotFound {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = if self.0.namespace.is_some() {
            "role"
        } else {
            "clusterrole"
        };
        write!(
            f,
            "{kind}.rbac.authorization.k8s.io \"{}\" not found",
            self.0.name
        )
    }
}

/// The subject of a binding.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Subject {
    /// A user.
    User(String),
    /// All users of a group.
    Group(String),
    /// A service account.
    ServiceAccount {
        /// The account's namespace.
        namespace: String,
        /// The account's name.
        name: String,
    },
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::User(name) => write!(f, "User \"{name}\""),
            Self::Group(name) => write!(f, "Group \"{name}\""),
            Self::ServiceAccount { namespace, name } => {
                write!(f, "ServiceAccount \"{name}/{namespace}\"")
            }
        }
    }
}

/// A RoleBinding or ClusterRoleBinding.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Binding {
    /// `None` for a ClusterRoleBinding.
    pub namespace: Option<String>,
    /// The binding's name.
    pub name: String,
    /// The granted role.
    pub role: RoleKey,
    /// The subjects that get the role.
    pub subjects: Vec<Subject>,
}

impl Binding {
    /// Converts a ClusterRoleBinding.
    #[must_use]
    pub fn of_cluster(object: &rbac::ClusterRoleBinding) -> Self {
        Self::new(
            None,
            object.metadata.name.clone(),
            &object.role_ref,
            object.subjects.as_deref(),
        )
    }

    /// Converts a RoleBinding.
    #[must_use]
    pub fn of_namespace(object: &rbac::RoleBinding) -> Self {
        let namespace = object.metadata.namespace.clone().unwrap_or_default();
        Self::new(
            Some(namespace),
            object.metadata.name.clone(),
            &object.role_ref,
            object.subjects.as_deref(),
        )
    }

    fn new(
        namespace: Option<String>,
        name: Option<String>,
        role: &RoleRef,
        subjects: Option<&[rbac::Subject]>,
    ) -> Self {
        let role = RoleKey {
            namespace: if role.kind == "ClusterRole" {
                None
            } else {
                namespace.clone()
            },
            name: role.name.clone(),
        };
        let subjects = subjects.unwrap_or_default().iter();
        let mut seen = HashSet::new();
        let subjects = subjects
            .filter_map(|it| subject(it, namespace.as_deref()))
            .filter(|it| seen.insert(it.clone()))
            .collect();
        Self {
            namespace,
            name: name.unwrap_or_default(),
            role,
            subjects,
        }
    }
}

fn subject(current: &rbac::Subject, namespace: Option<&str>) -> Option<Subject> {
    match current.kind.as_str() {
        "User" => Some(Subject::User(current.name.clone())),
        "Group" => Some(Subject::Group(current.name.clone())),
        SERVICE_ACCOUNT => {
            let own = current
                .namespace
                .as_deref()
                .filter(|namespace| !namespace.is_empty());
            let namespace = own.or(namespace)?.to_owned();
            Some(Subject::ServiceAccount {
                namespace,
                name: current.name.clone(),
            })
        }
        _ => None,
    }
}

/// The binding that allows a request.
#[derive(Clone, Debug)]
pub struct Grant {
    binding: Arc<Binding>,
    subject: usize,
}

impl fmt::Display for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Binding {
            namespace,
            name,
            role,
            subjects,
        } = &*self.binding;
        match namespace {
            Some(namespace) => write!(f, "RBAC: allowed by RoleBinding \"{name}/{namespace}\"")?,
            None => write!(f, "RBAC: allowed by ClusterRoleBinding \"{name}\"")?,
        }
        let kind = if role.namespace.is_some() {
            "Role"
        } else {
            "ClusterRole"
        };
        write!(f, " of {kind} \"{}\"", role.name)?;
        match subjects.get(self.subject) {
            Some(subject) => write!(f, " to {subject}"),
            None => Ok(()),
        }
    }
}

/// Bindings, each with the index of the subject.
type BoundSubjects = Vec<(Arc<Binding>, usize)>;

/// The bindings of one namespace, or of the cluster, by subject.
#[derive(Default)]
struct Scope {
    bindings: HashMap<String, Arc<Binding>>,
    /// Service accounts are included, by their user names.
    users: HashMap<String, BoundSubjects>,
    groups: HashMap<String, BoundSubjects>,
}

impl Scope {
    fn set(&mut self, name: &str, binding: Option<Binding>) {
        if let Some(old) = self.bindings.remove(name) {
            for subject in &old.subjects {
                let (by, key) = self.by(subject);
                if let Some(bound) = by.get_mut(&key) {
                    bound.retain(|(it, _)| !Arc::ptr_eq(it, &old));
                    if bound.is_empty() {
                        by.remove(&key);
                    }
                }
            }
        }
        let Some(binding) = binding else { return };
        let binding = Arc::new(binding);
        for (place, subject) in binding.subjects.iter().enumerate() {
            let (by, key) = self.by(subject);
            by.entry(key)
                .or_default()
                .push((Arc::clone(&binding), place));
        }
        self.bindings.insert(name.to_owned(), binding);
    }

    fn by(&mut self, subject: &Subject) -> (&mut HashMap<String, BoundSubjects>, String) {
        match subject {
            Subject::User(name) => (&mut self.users, name.clone()),
            Subject::Group(name) => (&mut self.groups, name.clone()),
            Subject::ServiceAccount { namespace, name } => (
                &mut self.users,
                format!("system:serviceaccount:{namespace}:{name}"),
            ),
        }
    }

    fn of<'a>(&'a self, user: UserInfo<'a>) -> impl Iterator<Item = &'a (Arc<Binding>, usize)> {
        // A review can name a group many times.
        let mut seen = HashSet::new();
        let groups = user.groups.iter().filter_map(move |group| {
            let bound = self.groups.get(group)?;
            seen.insert(group).then_some(bound)
        });
        self.users
            .get(user.name)
            .into_iter()
            .chain(groups)
            .flatten()
    }
}

/// The rules of a role.
struct Role {
    rules: Vec<PolicyRule>,
    /// What it counts in [`NAMESPACE_ENTRIES_MAX`]. A long string counts once for each 64 bytes.
    entries: usize,
}

impl Role {
    fn new(rules: Vec<PolicyRule>) -> Self {
        let strings = rules.iter().flat_map(rule::fields).flatten();
        let entries = rules.len() + strings.map(|it| 1 + it.len() / 64).sum::<usize>();
        Self { rules, entries }
    }
}

/// All roles and bindings of a cluster.
#[derive(Default)]
pub struct Index {
    roles: HashMap<RoleKey, Role>,
    cluster: Scope,
    namespaces: HashMap<String, Scope>,
}

impl Index {
    /// Sets the rules of a role, or removes the role.
    pub fn set_role(&mut self, key: RoleKey, rules: Option<Vec<PolicyRule>>) {
        match rules {
            Some(rules) => self.roles.insert(key, Role::new(rules)),
            None => self.roles.remove(&key),
        };
    }

    /// Sets or removes a binding.
    pub fn set_binding(&mut self, namespace: Option<&str>, name: &str, binding: Option<Binding>) {
        let Some(namespace) = namespace else {
            return self.cluster.set(name, binding);
        };
        let scope = self.namespaces.entry(namespace.to_owned()).or_default();
        scope.set(name, binding);
        if scope.bindings.is_empty() {
            self.namespaces.remove(namespace);
        }
    }

    /// Removes all Roles, or all ClusterRoles.
    pub fn clear_roles(&mut self, of_namespaces: bool) {
        self.roles
            .retain(|key, _| key.namespace.is_some() != of_namespaces);
    }

    /// Removes all RoleBindings, or all ClusterRoleBindings.
    pub fn clear_bindings(&mut self, of_namespaces: bool) {
        if of_namespaces {
            self.namespaces.clear();
        } else {
            self.cluster = Scope::default();
        }
    }

    /// The rules of a role.
    ///
    /// # Errors
    /// The role does not exist.
    pub fn role(&self, key: &RoleKey) -> Result<&[PolicyRule], RoleNotFound> {
        self.roles
            .get(key)
            .map(|role| &*role.rules)
            .ok_or_else(|| RoleNotFound(key.clone()))
    }

    /// Visits each role that is bound to a user once, with its first binding and the subject's
    /// index, until `visit` has a result. ClusterRoleBindings come first, so that no namespace can
    /// slow down or lock out those who have one.
    fn find_role<T>(
        &self,
        user: UserInfo<'_>,
        namespace: Option<&str>,
        mut visit: impl FnMut(&Arc<Binding>, usize, &[PolicyRule]) -> Option<T>,
    ) -> Result<T, Denial> {
        let scope = namespace.and_then(|namespace| self.namespaces.get(namespace));
        let bindings = [&self.cluster].into_iter().chain(scope);
        let mut seen = HashSet::new();
        let mut entries = 0;
        let mut denial = Denial::default();
        for (binding, subject) in bindings.flat_map(|scope| scope.of(user)) {
            let role = seen
                .insert(&binding.role)
                .then(|| self.roles.get(&binding.role));
            if binding.namespace.is_some() {
                entries += BINDING_ENTRIES + role.flatten().map_or(0, |role| role.entries);
            }
            if entries > NAMESPACE_ENTRIES_MAX {
                denial.is_truncated = true;
                break;
            }
            match role {
                Some(Some(role)) => {
                    if let Some(found) = visit(binding, *subject, &role.rules) {
                        return Ok(found);
                    }
                }
                Some(None) if denial.missing.len() < MISSING_ROLES_MAX => {
                    denial.missing.push(RoleNotFound(binding.role.clone()));
                }
                _ => {}
            }
        }
        denial.missing.sort();
        Err(denial)
    }

    /// Finds a binding that allows a request.
    ///
    /// # Errors
    /// No binding allows it.
    pub fn decide(&self, user: UserInfo<'_>, action: &Action<'_>) -> Result<Grant, Denial> {
        self.find_role(user, action.namespace(), |binding, subject, rules| {
            let allows = rules.iter().any(|rule| rule::allows(rule, action));
            allows.then(|| Grant {
                binding: Arc::clone(binding),
                subject,
            })
        })
    }

    /// All rules of a user in a namespace or at the cluster scope, and the missing roles.
    #[must_use]
    pub fn rules(
        &self,
        user: UserInfo<'_>,
        namespace: Option<&str>,
    ) -> (Vec<PolicyRule>, Vec<RoleNotFound>) {
        let mut all = Vec::new();
        let end = self.find_role(user, namespace, |_, _, rules| {
            all.extend_from_slice(rules);
            None::<()>
        });
        (all, end.err().unwrap_or_default().missing)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use skep_codec::from_value;

    use super::*;

    fn index() -> Index {
        let mut index = Index::default();
        let rules = |verb: &str| {
            from_value(json!([{"apiGroups": [""], "resources": ["pods"], "verbs": [verb]}]))
                .unwrap()
        };
        index.set_role(
            RoleKey {
                namespace: None,
                name: "viewer".to_owned(),
            },
            Some(rules("get")),
        );
        index.set_role(
            RoleKey {
                namespace: Some("a".to_owned()),
                name: "killer".to_owned(),
            },
            Some(rules("delete")),
        );
        let group = "rbac.authorization.k8s.io";
        let all: rbac::ClusterRoleBinding = from_value(json!({"metadata": {"name": "all"},
            "roleRef": {"apiGroup": group, "kind": "ClusterRole", "name": "viewer"},
            "subjects": [{"kind": "Group", "name": "people"}, {"kind": "User", "name": "jane"}]}))
        .unwrap();
        index.set_binding(None, "all", Some(Binding::of_cluster(&all)));
        let some: rbac::RoleBinding =
            from_value(json!({"metadata": {"name": "some", "namespace": "a"},
            "roleRef": {"apiGroup": group, "kind": "Role", "name": "killer"},
            "subjects": [{"kind": "ServiceAccount", "name": "bot"}]}))
            .unwrap();
        index.set_binding(Some("a"), "some", Some(Binding::of_namespace(&some)));
        index
    }

    fn pods<'a>(verb: &'a str, namespace: Option<&'a str>) -> Action<'a> {
        Action::Resource {
            verb,
            group: "",
            resource: "pods",
            subresource: "",
            namespace,
            name: None,
        }
    }

    #[test]
    fn bindings_grant_roles_to_subjects() {
        let mut index = index();
        let people = ["people".to_owned()];
        let joe = UserInfo {
            name: "joe",
            groups: &people,
        };
        let jane = UserInfo {
            name: "jane",
            groups: &[],
        };
        let bot = UserInfo {
            name: "system:serviceaccount:a:bot",
            groups: &[],
        };
        let why = |index: &Index, user, action: Action<'_>| {
            index.decide(user, &action).map(|grant| grant.to_string())
        };
        assert_eq!(
            why(&index, joe, pods("get", None)).unwrap(),
            "RBAC: allowed by ClusterRoleBinding \"all\" of ClusterRole \"viewer\" to Group \"people\""
        );
        assert!(
            why(&index, jane, pods("get", Some("b")))
                .unwrap()
                .ends_with("to User \"jane\"")
        );
        assert_eq!(
            why(&index, jane, pods("delete", Some("a"))),
            Err(Denial::default())
        );
        assert_eq!(
            why(&index, bot, pods("delete", Some("a"))).unwrap(),
            "RBAC: allowed by RoleBinding \"some/a\" of Role \"killer\" to ServiceAccount \"bot/a\""
        );
        assert_eq!(
            why(&index, bot, pods("delete", Some("b"))),
            Err(Denial::default())
        );
        assert_eq!(
            why(&index, bot, pods("delete", None)),
            Err(Denial::default())
        );
        index.set_role(
            RoleKey {
                namespace: Some("a".to_owned()),
                name: "killer".to_owned(),
            },
            None,
        );
        let denial = index.decide(bot, &pods("delete", Some("a"))).unwrap_err();
        assert_eq!(
            denial.missing[0].to_string(),
            "role.rbac.authorization.k8s.io \"killer\" not found"
        );
        index.set_binding(None, "all", None);
        assert_eq!(why(&index, joe, pods("get", None)), Err(Denial::default()));
        assert!(index.cluster.users.is_empty() && index.cluster.groups.is_empty());
    }

    #[test]
    fn rules_of_a_binding_with_duplicate_subjects_are_listed_once() {
        let people = ["people".to_owned()];
        let jane = UserInfo {
            name: "jane",
            groups: &people,
        };
        assert_eq!(index().rules(jane, Some("a")).0.len(), 1);
    }

    #[test]
    fn a_namespace_with_too_many_rules_affects_only_its_own_bindings() {
        let mut index = index();
        let names = vec!["x"; NAMESPACE_ENTRIES_MAX];
        let rules = json!([{"apiGroups": [""], "resources": names, "verbs": ["delete"]}]);
        let role = RoleKey {
            namespace: Some("a".to_owned()),
            name: "killer".to_owned(),
        };
        index.set_role(role, Some(from_value(rules).unwrap()));

        let people = ["people".to_owned(), "people".to_owned()];
        let bot = UserInfo {
            name: "system:serviceaccount:a:bot",
            groups: &people,
        };
        let denial = index.decide(bot, &pods("delete", Some("a"))).unwrap_err();
        assert!(denial.is_truncated);
        assert!(index.decide(bot, &pods("get", Some("a"))).is_ok());
        assert_eq!(index.cluster.of(bot).count(), 1);
    }
}
