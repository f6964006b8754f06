//! Updates the default roles and bindings at each start, like
//! `k8s.io/component-helpers/auth/rbac/reconciliation`. Missing rules and subjects are added, and
//! additional ones stay. Objects with the annotation `rbac.authorization.kubernetes.io/autoupdate:
//! "false"` do not change.

use std::collections::BTreeMap;

use k8s_openapi::api::rbac::v1::{
    ClusterRole, ClusterRoleBinding, PolicyRule, Role, RoleBinding, RoleRef, Subject,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::escalation::missing_rules;
use crate::policy::AUTOUPDATE;

/// The change that an object needs.
#[derive(Clone, Debug, PartialEq)]
pub enum Repair<T> {
    /// No change.
    Nothing,
    /// Update it to this object.
    Update(T),
    /// Delete and create it, since the role reference of a binding is immutable.
    Recreate(T),
}

fn is_protected(meta: &ObjectMeta) -> bool {
    meta.annotations
        .as_ref()
        .and_then(|it| it.get(AUTOUPDATE))
        .is_some_and(|value| value == "false")
}

fn add(current: &mut Option<BTreeMap<String, String>>, wanted: &Option<BTreeMap<String, String>>) {
    for (key, value) in wanted.iter().flatten() {
        current
            .get_or_insert_default()
            .entry(key.clone())
            .or_insert_with(|| value.clone());
    }
}

fn add_meta(current: &mut ObjectMeta, wanted: &ObjectMeta) {
    add(&mut current.labels, &wanted.labels);
    add(&mut current.annotations, &wanted.annotations);
}

fn add_rules(current: &mut Option<Vec<PolicyRule>>, wanted: &Option<Vec<PolicyRule>>) {
    let now = current.clone().unwrap_or_default();
    for rule in wanted.iter().flatten() {
        if !missing_rules(&now, std::slice::from_ref(rule)).is_ok_and(|it| it.is_empty()) {
            current.get_or_insert_default().push(rule.clone());
        }
    }
}

fn done<T: PartialEq>(current: &T, repaired: T) -> Repair<T> {
    if *current == repaired {
        Repair::Nothing
    } else {
        Repair::Update(repaired)
    }
}

/// Compares a ClusterRole with the default.
#[must_use]
pub fn repair_cluster_role(current: &ClusterRole, wanted: &ClusterRole) -> Repair<ClusterRole> {
    if is_protected(&current.metadata) {
        return Repair::Nothing;
    }
    let mut role = current.clone();
    add_meta(&mut role.metadata, &wanted.metadata);
    match &wanted.aggregation_rule {
        // The aggregation controller writes its rules.
        Some(wanted) => {
            let selectors = role
                .aggregation_rule
                .get_or_insert_default()
                .cluster_role_selectors
                .get_or_insert_default();
            for selector in wanted.cluster_role_selectors.iter().flatten() {
                if !selectors.contains(selector) {
                    selectors.push(selector.clone());
                }
            }
        }
        None => add_rules(&mut role.rules, &wanted.rules),
    }
    done(current, role)
}

/// Compares a Role with the default.
#[must_use]
pub fn repair_role(current: &Role, wanted: &Role) -> Repair<Role> {
    if is_protected(&current.metadata) {
        return Repair::Nothing;
    }
    let mut role = current.clone();
    add_meta(&mut role.metadata, &wanted.metadata);
    add_rules(&mut role.rules, &wanted.rules);
    done(current, role)
}

fn add_subjects(current: &mut Option<Vec<Subject>>, wanted: &Option<Vec<Subject>>) {
    for subject in wanted.iter().flatten() {
        if !current.iter().flatten().any(|known| known == subject) {
            current.get_or_insert_default().push(subject.clone());
        }
    }
}

/// A RoleBinding or ClusterRoleBinding.
pub trait AnyBinding: Clone + PartialEq {
    /// Its metadata, role reference and subjects.
    fn parts(&mut self) -> (&mut ObjectMeta, &mut RoleRef, &mut Option<Vec<Subject>>);
}

impl AnyBinding for ClusterRoleBinding {
    fn parts(&mut self) -> (&mut ObjectMeta, &mut RoleRef, &mut Option<Vec<Subject>>) {
        (&mut self.metadata, &mut self.role_ref, &mut self.subjects)
    }
}

impl AnyBinding for RoleBinding {
    fn parts(&mut self) -> (&mut ObjectMeta, &mut RoleRef, &mut Option<Vec<Subject>>) {
        (&mut self.metadata, &mut self.role_ref, &mut self.subjects)
    }
}

/// Compares a binding with the default.
#[must_use]
pub fn repair_binding<B: AnyBinding>(current: &B, wanted: &B) -> Repair<B> {
    let mut binding = current.clone();
    let mut complete = wanted.clone();
    let (meta, role, subjects) = binding.parts();
    let (wanted_meta, wanted_role, wanted_subjects) = complete.parts();
    if is_protected(meta) {
        return Repair::Nothing;
    }
    if role != wanted_role {
        return Repair::Recreate(complete);
    }
    add_meta(meta, wanted_meta);
    add_subjects(subjects, wanted_subjects);
    done(current, binding)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy::{cluster_role_bindings, cluster_roles};

    fn find(name: &str) -> ClusterRole {
        cluster_roles()
            .into_iter()
            .find(|role| role.metadata.name.as_deref() == Some(name))
            .unwrap()
    }

    #[test]
    fn missing_rules_are_added_and_additional_ones_stay() {
        let wanted = find("system:basic-user");
        let mut current = wanted.clone();
        assert_eq!(repair_cluster_role(&current, &wanted), Repair::Nothing);
        let own = PolicyRule {
            verbs: vec!["x".to_owned()],
            ..PolicyRule::default()
        };
        current.rules = Some(vec![own.clone()]);
        current.metadata.labels = None;
        let Repair::Update(repaired) = repair_cluster_role(&current, &wanted) else {
            panic!("not repaired")
        };
        assert_eq!(repaired.rules.as_ref().map(Vec::len), Some(3));
        assert_eq!(repaired.rules.unwrap()[0], own);
        assert_eq!(repaired.metadata.labels, wanted.metadata.labels);
        current
            .metadata
            .annotations
            .get_or_insert_default()
            .insert(AUTOUPDATE.to_owned(), "false".to_owned());
        assert_eq!(repair_cluster_role(&current, &wanted), Repair::Nothing);
    }

    #[test]
    fn bindings_get_missing_subjects_and_the_default_role() {
        let wanted = cluster_role_bindings().remove(0);
        let mut current = wanted.clone();
        current.subjects = None;
        assert_eq!(
            repair_binding(&current, &wanted),
            Repair::Update(wanted.clone())
        );
        current.role_ref.name = "another".to_owned();
        assert_eq!(repair_binding(&current, &wanted), Repair::Recreate(wanted));
    }
}
