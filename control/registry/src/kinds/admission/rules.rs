//! The rules by which webhooks and policies match requests.

use std::collections::BTreeSet;

use k8s_openapi::api::admissionregistration::v1::{
    MatchCondition, MatchResources, NamedRuleWithOperations, ParamKind, ParamRef,
    RuleWithOperations,
};

use crate::field::{Errors, Path, default_text, repeats};
use crate::metadata::validate_label_selector;
use crate::names;

const OPERATIONS: [&str; 5] = ["*", "CONNECT", "CREATE", "DELETE", "UPDATE"];
const CONDITIONS_MAX: usize = 64;

/// The fields that the rules of webhooks and policies have in common.
struct Rule<'a> {
    groups: &'a [String],
    versions: &'a [String],
    resources: &'a [String],
    operations: &'a [String],
    scope: Option<&'a str>,
}

/// Validates a rule of a webhook.
pub(super) fn validate_rule(errors: &mut Errors, path: &Path<'_>, rule: &RuleWithOperations) {
    let rule = Rule {
        groups: rule.api_groups.as_deref().unwrap_or_default(),
        versions: rule.api_versions.as_deref().unwrap_or_default(),
        resources: rule.resources.as_deref().unwrap_or_default(),
        operations: rule.operations.as_deref().unwrap_or_default(),
        scope: rule.scope.as_deref(),
    };
    validate(errors, path, &rule);
}

fn validate_named(errors: &mut Errors, path: &Path<'_>, named: &NamedRuleWithOperations) {
    let rule = Rule {
        groups: named.api_groups.as_deref().unwrap_or_default(),
        versions: named.api_versions.as_deref().unwrap_or_default(),
        resources: named.resources.as_deref().unwrap_or_default(),
        operations: named.operations.as_deref().unwrap_or_default(),
        scope: named.scope.as_deref(),
    };
    validate(errors, path, &rule);
    let at = path.child("resourceNames");
    let all = named.resource_names.as_deref().unwrap_or_default();
    let repeated = repeats(all.iter(), |name| name);
    for (i, name) in all.iter().enumerate() {
        errors.invalid_each(&at.index(i), name, names::path_segment(name));
        if repeated.contains(&i) {
            errors.duplicate(&at.index(i), name.as_str());
        }
    }
}

fn validate(errors: &mut Errors, path: &Path<'_>, rule: &Rule<'_>) {
    for (field, list, others) in [
        ("operations", rule.operations, "operations"),
        ("apiGroups", rule.groups, "API groups"),
        ("apiVersions", rule.versions, "API versions"),
        ("resources", rule.resources, ""),
    ] {
        let at = path.child(field);
        if list.is_empty() {
            errors.required(&at, "");
        }
        if !others.is_empty() && list.len() > 1 && list.iter().any(|one| one == "*") {
            errors.invalid(
                &at,
                list.to_vec(),
                &format!("if '*' is present, must not specify other {others}"),
            );
        }
        for (i, one) in list.iter().enumerate().filter(|_| field != "apiGroups") {
            if field == "operations" && !OPERATIONS.contains(&one.as_str()) {
                errors.not_supported(&at.index(i), one.as_str(), &OPERATIONS);
            } else if one.is_empty() {
                errors.required(&at.index(i), "");
            }
        }
    }
    validate_resources(errors, &path.child("resources"), rule.resources);
    errors.one_of(
        &path.child("scope"),
        rule.scope,
        &["*", "Cluster", "Namespaced"],
    );
}

/// Validates resources such as `pods`, `pods/*` and `*/status`. No entry may repeat what a wildcard
/// before it covers.
fn validate_resources(errors: &mut Errors, path: &Path<'_>, resources: &[String]) {
    let mut before = BTreeSet::new();
    for (i, text) in resources.iter().enumerate() {
        let Some((resource, sub)) = text.split_once('/') else {
            continue;
        };
        for wildcard in [format!("{resource}/*"), format!("*/{sub}")] {
            if before.contains(&wildcard) {
                let detail = format!("if '{wildcard}' is present, must not specify {text}");
                errors.invalid(&path.index(i), text.as_str(), &detail);
            }
        }
        before.insert(text);
    }
    if resources.len() > 1 && resources.iter().any(|one| one == "*/*") {
        errors.invalid(
            path,
            resources.to_vec(),
            "if '*/*' is present, must not specify other resources",
        );
    }
    let last = resources
        .iter()
        .rev()
        .find(|one| !one.is_empty() && !one.contains('/'));
    if resources.iter().any(|one| one == "*") && last.is_some_and(|last| last != "*") {
        let detail = "if '*' is present, must not specify other resources without subresources";
        errors.invalid(path, resources.to_vec(), detail);
    }
}

/// Sets the defaults of `matchResources`.
pub(super) fn default_matches(matches: &mut MatchResources) {
    default_text(&mut matches.match_policy, "Equivalent");
    matches.namespace_selector.get_or_insert_default();
    matches.object_selector.get_or_insert_default();
    let named = matches
        .resource_rules
        .iter_mut()
        .chain(&mut matches.exclude_resource_rules)
        .flatten();
    for rule in named {
        rule.scope.get_or_insert_with(|| "*".to_owned());
    }
}

/// Validates `matchResources`.
pub(super) fn validate_matches(errors: &mut Errors, path: &Path<'_>, matches: &MatchResources) {
    validate_match_policy(
        errors,
        &path.child("matchPolicy"),
        matches.match_policy.as_deref(),
    );
    for (field, selector) in [
        ("namespaceSelector", &matches.namespace_selector),
        ("objectSelector", &matches.object_selector),
    ] {
        match selector {
            Some(selector) => validate_label_selector(errors, &path.child(field), selector),
            None => errors.required(&path.child(field), ""),
        }
    }
    for (field, rules) in [
        ("resourceRules", &matches.resource_rules),
        ("excludeResourceRules", &matches.exclude_resource_rules),
    ] {
        let path = path.child(field);
        for (i, rule) in rules.iter().flatten().enumerate() {
            validate_named(errors, &path.index(i), rule);
        }
    }
}

/// Validates `matchPolicy`.
pub(super) fn validate_match_policy(errors: &mut Errors, path: &Path<'_>, policy: Option<&str>) {
    errors.one_of(path, policy, &["Equivalent", "Exact"]);
}

/// Validates `failurePolicy`.
pub(super) fn validate_failure_policy(errors: &mut Errors, path: &Path<'_>, policy: Option<&str>) {
    errors.one_of(path, policy, &["Fail", "Ignore"]);
}

/// Validates `reinvocationPolicy`.
pub(super) fn validate_reinvocation(errors: &mut Errors, path: &Path<'_>, policy: Option<&str>) {
    errors.one_of(path, policy, &["IfNeeded", "Never"]);
}

/// Validates `matchConditions`.
pub(super) fn validate_conditions(
    errors: &mut Errors,
    path: &Path<'_>,
    conditions: &[MatchCondition],
) {
    errors.max_items(path, conditions.len(), CONDITIONS_MAX);
    let repeated = repeats(conditions.iter(), |condition| &condition.name);
    for (i, condition) in conditions.iter().enumerate() {
        let at = path.index(i);
        errors.not_empty(&at.child("expression"), condition.expression.trim());
        let name = condition.name.as_str();
        if name.is_empty() {
            errors.required(&at.child("name"), "");
        } else {
            errors.invalid_each(&at.child("name"), name, names::qualified_name(name));
            if repeated.contains(&i) {
                errors.duplicate(&at.child("name"), name);
            }
        }
    }
}

/// Validates `paramKind`.
pub(super) fn validate_param_kind(errors: &mut Errors, path: &Path<'_>, kind: &ParamKind) {
    let at = path.child("apiVersion");
    match kind.api_version.as_deref().unwrap_or_default() {
        "" => errors.required(&at, ""),
        version => {
            let parts: Vec<&str> = version.split('/').collect();
            match parts.as_slice() {
                [version] => errors.invalid_each(&at, version, names::dns1035_label(version)),
                [group, version] => {
                    errors.invalid_each(&at, group, names::dns1123_subdomain(group));
                    errors.invalid_each(&at, version, names::dns1035_label(version));
                }
                _ => errors.invalid(
                    &at,
                    version,
                    &format!("unexpected GroupVersion string: {version}"),
                ),
            }
        }
    }
    let at = path.child("kind");
    match kind.kind.as_deref().unwrap_or_default() {
        "" => errors.required(&at, ""),
        kind => errors.invalid_each(&at, kind, names::dns1035_label(&kind.to_lowercase())),
    }
}

/// Validates `paramRef`.
pub(super) fn validate_param_ref(errors: &mut Errors, path: &Path<'_>, reference: &ParamRef) {
    let name = reference.name.as_deref().unwrap_or_default();
    if !name.is_empty() {
        errors.invalid_each(&path.child("name"), name, names::path_segment(name));
        if reference.selector.is_some() {
            errors.forbidden(
                &path.child("name"),
                "name and selector are mutually exclusive",
            );
        }
    }
    match &reference.selector {
        Some(selector) => validate_label_selector(errors, &path.child("selector"), selector),
        None if name.is_empty() => {
            errors.required(path, "one of name or selector must be specified");
        }
        None => {}
    }
    let at = path.child("parameterNotFoundAction");
    match reference.parameter_not_found_action.as_deref() {
        None => errors.required(&at, ""),
        Some("Allow" | "Deny") => {}
        Some(other) => errors.not_supported(&at, other, &["Deny", "Allow"]),
    }
}
