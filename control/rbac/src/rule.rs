//! Evaluates single rules.

use std::collections::HashSet;

use k8s_openapi::api::rbac::v1::{ClusterRole, PolicyRule};

use crate::action::Action;

const ALL: &str = "*";

/// The elements of an optional list.
pub(crate) fn list(values: &Option<Vec<String>>) -> &[String] {
    values.as_deref().unwrap_or_default()
}

pub(crate) fn has(values: &[String], value: &str) -> bool {
    values.iter().any(|it| it == value)
}

pub(crate) fn has_or_all(values: &[String], value: &str) -> bool {
    values.iter().any(|it| it == value || it == ALL)
}

/// Whether a rule allows an action.
#[must_use]
pub fn allows(rule: &PolicyRule, action: &Action<'_>) -> bool {
    match *action {
        Action::Resource {
            verb,
            group,
            resource,
            subresource,
            name,
            ..
        } => {
            has_or_all(&rule.verbs, verb)
                && has_or_all(list(&rule.api_groups), group)
                && list(&rule.resources)
                    .iter()
                    .any(|it| covers_resource(it, resource, subresource))
                && (list(&rule.resource_names).is_empty()
                    || has(list(&rule.resource_names), name.unwrap_or_default()))
        }
        Action::Path { verb, path } => {
            has_or_all(&rule.verbs, verb)
                && list(&rule.non_resource_urls)
                    .iter()
                    .any(|it| covers_path(it, path))
        }
    }
}

/// Matches `pods`, `pods/log`, `*/scale` or `*`.
pub(crate) fn covers_resource(granted: &str, resource: &str, subresource: &str) -> bool {
    match granted.split_once('/') {
        // A resource can be a signer's name, which has a slash.
        _ if granted == ALL || (granted == resource && subresource.is_empty()) => true,
        None => false,
        Some((parent, below)) => {
            !subresource.is_empty() && below == subresource && (parent == ALL || parent == resource)
        }
    }
}

/// Matches a whole path, or a prefix that ends in `*`.
pub(crate) fn covers_path(granted: &str, path: &str) -> bool {
    granted == path
        || granted
            .strip_suffix(ALL)
            .is_some_and(|start| path.starts_with(start.trim_end_matches('*')))
}

/// The rules of an aggregated role: those of all selected roles in order, without duplicates.
pub fn aggregate<'a>(roles: impl IntoIterator<Item = &'a ClusterRole>) -> Vec<PolicyRule> {
    let mut seen = HashSet::new();
    let rules = roles.into_iter().flat_map(|it| it.rules.iter().flatten());
    rules
        .filter(|rule| seen.insert(fields(rule)))
        .cloned()
        .collect()
}

/// The lists of a rule.
pub(crate) fn fields(rule: &PolicyRule) -> [&[String]; 5] {
    [
        &rule.verbs,
        list(&rule.api_groups),
        list(&rule.resources),
        list(&rule.resource_names),
        list(&rule.non_resource_urls),
    ]
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use skep_codec::from_value;

    use super::*;

    fn rule(value: Value) -> PolicyRule {
        from_value(value).unwrap()
    }

    fn to<'a>(
        verb: &'a str,
        group: &'a str,
        resource: &'a str,
        name: Option<&'a str>,
    ) -> Action<'a> {
        let (resource, subresource) = resource.split_once('/').unwrap_or((resource, ""));
        Action::Resource {
            verb,
            group,
            resource,
            subresource,
            namespace: None,
            name,
        }
    }

    #[test]
    fn resources_match_with_their_subresource() {
        let pods =
            rule(json!({"apiGroups": [""], "resources": ["pods"], "verbs": ["get", "list"]}));
        assert!(allows(&pods, &to("get", "", "pods", None)));
        for other in [
            to("get", "", "pods/log", None),
            to("watch", "", "pods", None),
            to("get", "apps", "pods", None),
            Action::Path {
                verb: "get",
                path: "/pods",
            },
        ] {
            assert!(!allows(&pods, &other), "{other:?}");
        }
        let scales = rule(json!({"apiGroups": ["*"], "resources": ["*/scale"], "verbs": ["*"]}));
        assert!(allows(
            &scales,
            &to("update", "apps", "deployments/scale", Some("a"))
        ));
        assert!(!allows(
            &scales,
            &to("update", "apps", "deployments", Some("a"))
        ));
        let all = rule(json!({"apiGroups": ["*"], "resources": ["*"], "verbs": ["*"]}));
        assert!(allows(&all, &to("x", "y", "z/w", None)));
        assert!(!allows(
            &all,
            &Action::Path {
                verb: "get",
                path: "/"
            }
        ));
    }

    #[test]
    fn resource_names_exclude_collections() {
        let one = rule(json!({
            "apiGroups": [""],
            "resources": ["secrets"],
            "resourceNames": ["a"],
            "verbs": ["get", "list"],
        }));
        assert!(allows(&one, &to("get", "", "secrets", Some("a"))));
        assert!(!allows(&one, &to("get", "", "secrets", Some("b"))));
        assert!(!allows(&one, &to("list", "", "secrets", None)));
    }

    #[test]
    fn paths_match_exactly_or_by_prefix() {
        let urls = rule(json!({"nonResourceURLs": ["/healthz", "/api/*"], "verbs": ["get"]}));
        let path = |path| allows(&urls, &Action::Path { verb: "get", path });
        assert!(path("/healthz") && path("/api/v1") && path("/api/"));
        assert!(!path("/healthz/ping") && !path("/api") && !path("/apis"));
    }
}
