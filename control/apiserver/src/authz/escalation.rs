//! Prevention of privilege escalation. Authors of a role need every permission that it grants, or
//! the verb `escalate`. Authors of a binding need every permission of the role, or the verb `bind`.

use k8s_openapi::api::rbac::v1::{
    ClusterRole, ClusterRoleBinding, PolicyRule, Role, RoleBinding, RoleRef,
};
use skep_rbac::{Action, RoleKey};
use skep_registry::{Object, typed_ref};

use super::{Authorizers, MASTERS};
use crate::request::UserInfo;

const GROUP: &str = "rbac.authorization.k8s.io";

/// Why a role or a binding is refused.
pub(crate) enum GrantError {
    /// The binding's role does not exist, so its permissions are unknown.
    RoleNotFound(skep_rbac::RoleNotFound),
    /// The text lists the permissions that the author lacks.
    Escalation(String),
}

/// Checks a role or a binding before it is written. Other objects pass. The error follows `… is
/// forbidden: `.
pub(crate) fn check_grant(
    authorizers: &Authorizers,
    user: &UserInfo,
    new: &dyn Object,
    old: Option<&dyn Object>,
) -> Result<(), GrantError> {
    if user.is_in(MASTERS) {
        return Ok(());
    }
    let author = Author {
        authorizers,
        user,
        namespace: new.meta().namespace.as_deref(),
    };
    let name = new.meta().name.as_deref().unwrap_or_default();
    if let Some(role) = typed_ref::<Role>(new) {
        let current = old.and_then(typed_ref::<Role>);
        let same = current.is_some_and(|it| it.rules == role.rules);
        return author.writes_role("roles", name, role.rules.as_deref(), same);
    }
    if let Some(role) = typed_ref::<ClusterRole>(new) {
        let current = old.and_then(typed_ref::<ClusterRole>);
        let same = current.is_some_and(|it| {
            it.rules == role.rules && it.aggregation_rule == role.aggregation_rule
        });
        if role.aggregation_rule.is_some() && !same && !author.may_escalate("clusterroles", name) {
            // An aggregation rule may select any role, so its author needs all permissions.
            author.covers(&everything())?;
        }
        return author.writes_role("clusterroles", name, role.rules.as_deref(), same);
    }
    if let Some(binding) = typed_ref::<RoleBinding>(new) {
        let current = old.and_then(typed_ref::<RoleBinding>);
        let same = current
            .is_some_and(|it| it.role_ref == binding.role_ref && it.subjects == binding.subjects);
        return author.writes_binding(&binding.role_ref, same);
    }
    if let Some(binding) = typed_ref::<ClusterRoleBinding>(new) {
        let current = old.and_then(typed_ref::<ClusterRoleBinding>);
        let same = current
            .is_some_and(|it| it.role_ref == binding.role_ref && it.subjects == binding.subjects);
        return author.writes_binding(&binding.role_ref, same);
    }
    Ok(())
}

fn everything() -> [PolicyRule; 2] {
    let all = || vec!["*".to_owned()];
    [
        PolicyRule {
            api_groups: Some(all()),
            resources: Some(all()),
            verbs: all(),
            ..PolicyRule::default()
        },
        PolicyRule {
            non_resource_urls: Some(all()),
            verbs: all(),
            ..PolicyRule::default()
        },
    ]
}

/// The user who writes, and the namespace.
struct Author<'a> {
    authorizers: &'a Authorizers,
    user: &'a UserInfo,
    namespace: Option<&'a str>,
}

impl Author<'_> {
    fn may(&self, verb: &str, resource: &str, name: &str) -> bool {
        let namespace = self.namespace;
        let name = Some(name);
        let action = Action::Resource {
            verb,
            group: GROUP,
            resource,
            subresource: "",
            namespace,
            name,
        };
        self.authorizers.allows(self.user, &action)
    }

    fn may_escalate(&self, resource: &str, name: &str) -> bool {
        self.may("escalate", resource, name)
    }

    fn writes_role(
        &self,
        resource: &str,
        name: &str,
        rules: Option<&[PolicyRule]>,
        same: bool,
    ) -> Result<(), GrantError> {
        if same || self.may_escalate(resource, name) {
            return Ok(());
        }
        self.covers(rules.unwrap_or_default())
    }

    fn writes_binding(&self, role: &RoleRef, same: bool) -> Result<(), GrantError> {
        let of_cluster = role.kind == "ClusterRole";
        if same
            || self.may(
                "bind",
                if of_cluster { "clusterroles" } else { "roles" },
                &role.name,
            )
        {
            return Ok(());
        }
        let namespace = self.namespace.filter(|_| !of_cluster).map(str::to_owned);
        let rules = self.authorizers.role(&RoleKey {
            namespace,
            name: role.name.clone(),
        });
        let rules = rules.map_err(GrantError::RoleNotFound)?;
        self.covers(&rules)
    }

    /// Checks that the author has all permissions in `rules`. The error lists the missing ones.
    fn covers(&self, rules: &[PolicyRule]) -> Result<(), GrantError> {
        let (granted, unknown) = self.authorizers.rules(self.user, self.namespace);
        let missing = skep_rbac::missing_rules(&granted, rules)
            .map_err(|why| GrantError::Escalation(why.to_string()))?;
        if missing.is_empty() {
            return Ok(());
        }
        let groups: Vec<String> = self
            .user
            .groups
            .iter()
            .map(|group| format!("{group:?}"))
            .collect();
        let mut text = format!(
            "user {:?} (groups=[{}]) is attempting to grant RBAC permissions not currently held:\n{}",
            self.user.name,
            groups.join(" "),
            skep_rbac::describe(&skep_rbac::compact(&missing))
        );
        if !unknown.is_empty() {
            let unknown: Vec<String> = unknown.iter().map(ToString::to_string).collect();
            text.push_str(&format!("; resolution errors: [{}]", unknown.join(" ")));
        }
        Err(GrantError::Escalation(text))
    }
}
