//! An index of roles and bindings. The watch cache keeps it up to date.

use std::sync::Arc;

use k8s_openapi::api::rbac::v1::{ClusterRole, ClusterRoleBinding, PolicyRule, Role, RoleBinding};
use parking_lot::RwLock;
use serde::de::DeserializeOwned;
use skep_rbac::{Action, Binding, Denial, Grant, Index, RoleKey, RoleNotFound};

use crate::cache::EventHandler;
use crate::object::Cached;
use crate::request::UserInfo;

/// Shared by the event handlers and the authorizer.
#[derive(Default)]
pub(super) struct Roles(RwLock<Index>);

fn subject(user: &UserInfo) -> skep_rbac::UserInfo<'_> {
    skep_rbac::UserInfo {
        name: &user.name,
        groups: &user.groups,
    }
}

impl Roles {
    pub(super) fn decide(&self, user: &UserInfo, action: &Action<'_>) -> Result<Grant, Denial> {
        self.0.read().decide(subject(user), action)
    }

    pub(super) fn rules(
        &self,
        user: &UserInfo,
        namespace: Option<&str>,
    ) -> (Vec<PolicyRule>, Vec<RoleNotFound>) {
        self.0.read().rules(subject(user), namespace)
    }

    pub(super) fn role(&self, key: &RoleKey) -> Result<Vec<PolicyRule>, RoleNotFound> {
        self.0.read().role(key).map(<[PolicyRule]>::to_vec)
    }
}

/// The part of the index that holds a resource's objects.
#[derive(Clone, Copy)]
enum Part {
    ClusterRoles,
    Roles,
    ClusterRoleBindings,
    RoleBindings,
}

struct RoleHandler {
    roles: Arc<Roles>,
    part: Part,
}

pub(super) fn event_handlers(
    roles: &Arc<Roles>,
) -> Vec<(&'static str, &'static str, Arc<dyn EventHandler>)> {
    let handler = |(plural, part)| {
        let handler: Arc<dyn EventHandler> = Arc::new(RoleHandler {
            roles: Arc::clone(roles),
            part,
        });
        ("rbac.authorization.k8s.io", plural, handler)
    };
    let parts = [
        ("clusterroles", Part::ClusterRoles),
        ("roles", Part::Roles),
        ("clusterrolebindings", Part::ClusterRoleBindings),
        ("rolebindings", Part::RoleBindings),
    ];
    parts.into_iter().map(handler).collect()
}

fn object<T: DeserializeOwned>(now: Option<&Cached>) -> Option<T> {
    skep_codec::from_slice(now?.bytes()).ok()
}

impl EventHandler for RoleHandler {
    fn reset(&self) {
        let mut index = self.roles.0.write();
        match self.part {
            Part::ClusterRoles => index.clear_roles(false),
            Part::Roles => index.clear_roles(true),
            Part::ClusterRoleBindings => index.clear_bindings(false),
            Part::RoleBindings => index.clear_bindings(true),
        }
    }

    fn changed(&self, key: &str, now: Option<&Cached>) {
        let (namespace, name) = match key.split_once('/') {
            Some((namespace, name)) => (Some(namespace), name),
            None => (None, key),
        };
        let role = || RoleKey {
            namespace: namespace.map(str::to_owned),
            name: name.to_owned(),
        };
        match self.part {
            Part::ClusterRoles => {
                let rules = object::<ClusterRole>(now).map(|role| role.rules.unwrap_or_default());
                self.roles.0.write().set_role(role(), rules);
            }
            Part::Roles => {
                let rules = object::<Role>(now).map(|role| role.rules.unwrap_or_default());
                self.roles.0.write().set_role(role(), rules);
            }
            Part::ClusterRoleBindings => {
                let binding =
                    object::<ClusterRoleBinding>(now).map(|object| Binding::of_cluster(&object));
                self.roles.0.write().set_binding(None, name, binding);
            }
            Part::RoleBindings => {
                let binding =
                    object::<RoleBinding>(now).map(|object| Binding::of_namespace(&object));
                self.roles.0.write().set_binding(namespace, name, binding);
            }
        }
    }
}
