//! RoleBinding and ClusterRoleBinding.

use jiff::Timestamp;
use k8s_openapi::api::rbac::v1::{ClusterRoleBinding, RoleBinding, RoleRef, Subject};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::json;

use super::validate_name;
use crate::field::{Errors, Path, default_text};
use crate::kind::Kind;
use crate::names;
use crate::strategy::{Cell, Column};
use crate::table;

const GROUP: &str = "rbac.authorization.k8s.io";
const SERVICE_ACCOUNT: &str = "ServiceAccount";
const COLUMNS: &[Column] = &[
    table::NAME,
    table::text("Role", "Role granted by the binding."),
    table::AGE,
    table::wide("Users", "Users in the binding."),
    table::wide("Groups", "Groups in the binding."),
    table::wide("ServiceAccounts", "Service accounts in the binding."),
];

/// Implements [`Kind`] for both kinds of bindings.
macro_rules! with_role_ref {
    ($object:ty, $namespaced:literal) => {
        fn default(object: &mut $object) {
            default(&mut object.role_ref, object.subjects.as_deref_mut());
        }

        fn validate(errors: &mut Errors, object: &$object) {
            validate(
                errors,
                &object.role_ref,
                object.subjects.as_deref(),
                $namespaced,
            );
        }

        fn validate_update(errors: &mut Errors, new: &$object, old: &$object) {
            Self::validate(errors, new);
            validate_ref_update(errors, &new.role_ref, &old.role_ref);
        }

        fn validate_name(name: &str, prefix: bool) -> Vec<String> {
            validate_name(name, prefix)
        }

        fn row(object: &$object, now: Timestamp) -> Vec<Cell> {
            row(
                &object.metadata,
                &object.role_ref,
                object.subjects.as_deref(),
                now,
            )
        }
    };
}

pub(crate) struct RoleBindings;
pub(crate) struct ClusterRoleBindings;

impl Kind for RoleBindings {
    type Object = RoleBinding;

    const CREATES_ON_UPDATE: bool = true;
    const COLUMNS: &'static [Column] = COLUMNS;

    with_role_ref!(RoleBinding, true);
}

impl Kind for ClusterRoleBindings {
    type Object = ClusterRoleBinding;

    const CREATES_ON_UPDATE: bool = true;
    const COLUMNS: &'static [Column] = COLUMNS;

    with_role_ref!(ClusterRoleBinding, false);
}

fn default(role: &mut RoleRef, subjects: Option<&mut [Subject]>) {
    default_text(&mut role.api_group, GROUP);
    for subject in subjects
        .into_iter()
        .flatten()
        .filter(|subject| matches!(subject.kind.as_str(), "User" | "Group"))
    {
        default_text(&mut subject.api_group, GROUP);
    }
}

fn validate(errors: &mut Errors, role: &RoleRef, subjects: Option<&[Subject]>, namespaced: bool) {
    let path = Path::root("roleRef");
    let group = role.api_group.as_deref().unwrap_or_default();
    errors.one_of(&path.child("apiGroup"), group, &[GROUP]);
    let kinds: &[&str] = if namespaced {
        &["Role", "ClusterRole"]
    } else {
        &["ClusterRole"]
    };
    errors.one_of(&path.child("kind"), role.kind.as_str(), kinds);
    if role.name.is_empty() {
        errors.required(&path.child("name"), "");
    } else {
        errors.invalid_each(
            &path.child("name"),
            &role.name,
            validate_name(&role.name, false),
        );
    }
    let path = Path::root("subjects");
    for (place, subject) in subjects.unwrap_or_default().iter().enumerate() {
        validate_subject(errors, &path.index(place), subject, namespaced);
    }
}

fn validate_subject(errors: &mut Errors, path: &Path<'_>, subject: &Subject, namespaced: bool) {
    errors.not_empty(&path.child("name"), &subject.name);
    let group = subject.api_group.as_deref().unwrap_or_default();
    match subject.kind.as_str() {
        SERVICE_ACCOUNT => {
            if !subject.name.is_empty() {
                errors.invalid_each(
                    &path.child("name"),
                    &subject.name,
                    names::dns1123_subdomain(&subject.name),
                );
            }
            errors.one_of(&path.child("apiGroup"), group, &[""]);
            if !namespaced && subject.namespace.as_deref().unwrap_or_default().is_empty() {
                errors.required(&path.child("namespace"), "");
            }
        }
        "User" | "Group" => errors.one_of(&path.child("apiGroup"), group, &[GROUP]),
        other => errors.not_supported(
            &path.child("kind"),
            other,
            &[SERVICE_ACCOUNT, "User", "Group"],
        ),
    }
}

fn validate_ref_update(errors: &mut Errors, new: &RoleRef, old: &RoleRef) {
    if new != old {
        let value = json!({"apiGroup": new.api_group, "kind": new.kind, "name": new.name});
        errors.invalid(&Path::root("roleRef"), value, "cannot change roleRef");
    }
}

fn row(
    meta: &ObjectMeta,
    role: &RoleRef,
    subjects: Option<&[Subject]>,
    now: Timestamp,
) -> Vec<Cell> {
    let of = |kind: &str| {
        let subjects = subjects
            .unwrap_or_default()
            .iter()
            .filter(|subject| subject.kind == kind);
        let names = subjects.map(|subject| {
            match subject
                .namespace
                .as_deref()
                .filter(|_| kind == SERVICE_ACCOUNT)
            {
                Some(namespace) => format!("{namespace}/{}", subject.name),
                None => subject.name.clone(),
            }
        });
        Cell::from(names.collect::<Vec<_>>().join(", "))
    };
    let role = Cell::from(format!("{}/{}", role.kind, role.name));
    vec![
        table::name(meta),
        role,
        table::age(meta, now),
        of("User"),
        of("Group"),
        of(SERVICE_ACCOUNT),
    ]
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use crate::field::texts;

    fn binding(value: Value) -> ClusterRoleBinding {
        ClusterRoleBindings::defaulted(value)
    }

    #[test]
    fn api_groups_get_defaults_and_role_is_immutable() {
        let current = binding(json!({
            "metadata": {"name": "a"},
            "roleRef": {"kind": "ClusterRole", "name": "view"},
            "subjects": [
                {"kind": "User", "name": "jane"},
                {"kind": SERVICE_ACCOUNT, "name": "a", "namespace": "b"},
            ],
        }));
        assert_eq!(
            current.subjects.as_ref().unwrap()[0].api_group.as_deref(),
            Some(GROUP)
        );
        assert!(ClusterRoleBindings::create_errors(&current).is_empty());
        let row = ClusterRoleBindings::row(&current, Timestamp::UNIX_EPOCH);
        assert_eq!(
            (&row[1], &row[3], &row[5]),
            (&json!("ClusterRole/view"), &json!("jane"), &json!("b/a"))
        );
        let mut other = current.clone();
        other.role_ref.name = "edit".to_owned();
        assert_eq!(
            texts(&ClusterRoleBindings::update_errors(&other, &current)),
            [
                "roleRef: Invalid value: {\"apiGroup\":\"rbac.authorization.k8s.io\",\"kind\":\"ClusterRole\",\
              \"name\":\"edit\"}: cannot change roleRef"
            ]
        );
    }

    #[test]
    fn subjects_are_validated() {
        let bad = binding(json!({
            "roleRef": {"kind": "Role", "name": ""},
            "subjects": [
                {"kind": SERVICE_ACCOUNT, "name": "a", "apiGroup": "x"},
                {"kind": "Robot", "name": ""},
            ],
        }));
        assert_eq!(
            texts(&ClusterRoleBindings::create_errors(&bad)),
            [
                "roleRef.kind: Unsupported value: \"Role\": supported values: \"ClusterRole\"",
                "roleRef.name: Required value",
                "subjects[0].apiGroup: Unsupported value: \"x\": supported values: \"\"",
                "subjects[0].namespace: Required value",
                "subjects[1].name: Required value",
                "subjects[1].kind: Unsupported value: \"Robot\": supported values: \"ServiceAccount\", \"User\", \
                 \"Group\"",
            ]
        );
    }
}
