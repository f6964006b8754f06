//! FlowSchema.

use jiff::Timestamp;
use k8s_openapi::api::flowcontrol::v1::{
    FlowSchema, FlowSchemaSpec, NonResourcePolicyRule, PolicyRulesWithSubjects, ResourcePolicyRule,
    Subject,
};

use super::{CATCH_ALL, EXEMPT, flow_schemas, validate_conditions};
use crate::field::{Errors, Path};
use crate::kind::{Kind, with_generations, with_status};
use crate::metadata::MetadataField;
use crate::names;
use crate::strategy::{Cell, Column, Subresource};
use crate::table;

const PRECEDENCE_MAX: i32 = 10_000;
const METHODS: [&str; 2] = ["ByNamespace", "ByUser"];
const SUBJECTS: [&str; 3] = ["Group", "ServiceAccount", "User"];
const VERBS: [&str; 9] = [
    "create",
    "delete",
    "deletecollection",
    "get",
    "list",
    "patch",
    "proxy",
    "update",
    "watch",
];

pub(crate) struct FlowSchemas;

impl Kind for FlowSchemas {
    type Object = FlowSchema;

    const SUBRESOURCES: &'static [Subresource] = &[Subresource::Status];
    const STATUS_RESETS: &'static [MetadataField] = MetadataField::ALL;
    const COLUMNS: &'static [Column] = &[
        table::NAME,
        table::text("PriorityLevel", "Priority level of matching requests."),
        table::text("MatchingPrecedence", "Matching order, lowest first."),
        table::text(
            "DistinguisherMethod",
            "How matching requests are divided into flows.",
        ),
        table::AGE,
        table::text("MissingPL", "Whether the priority level does not exist."),
    ];

    with_status!(FlowSchema);
    with_generations!(FlowSchema);

    fn default(object: &mut FlowSchema) {
        if object.spec.matching_precedence.unwrap_or(0) == 0 {
            object.spec.matching_precedence = Some(1000);
        }
    }

    fn validate(errors: &mut Errors, object: &FlowSchema) {
        let path = Path::root("spec");
        let name = object.metadata.name.as_deref().unwrap_or_default();
        validate_spec(errors, &path, &object.spec, name);
        if [CATCH_ALL, EXEMPT].contains(&name) {
            let fixed = flow_schemas()
                .into_iter()
                .find(|schema| schema.metadata.name.as_deref() == Some(name));
            if fixed.is_some_and(|fixed| fixed.spec != object.spec) {
                let value = serde_json::to_value(&object.spec).unwrap_or_default();
                errors.invalid(
                    &path,
                    value,
                    &format!("spec of '{name}' must equal the fixed value"),
                );
            }
        }
    }

    fn validate_status_update(errors: &mut Errors, new: &FlowSchema, _: &FlowSchema) {
        let conditions = new
            .status
            .iter()
            .flat_map(|status| status.conditions.iter().flatten());
        validate_conditions(errors, conditions.map(|condition| condition.type_.as_str()));
    }

    fn row(object: &FlowSchema, now: Timestamp) -> Vec<Cell> {
        let spec = &object.spec;
        let mut conditions = object
            .status
            .iter()
            .flat_map(|status| status.conditions.iter().flatten());
        let dangling = conditions.find(|condition| condition.type_ == "Dangling");
        vec![
            table::name(&object.metadata),
            Cell::from(spec.priority_level_configuration.name.as_str()),
            Cell::from(spec.matching_precedence.unwrap_or(0)),
            table::or_none(
                spec.distinguisher_method
                    .as_ref()
                    .map(|method| method.type_.as_str()),
            ),
            table::age(&object.metadata, now),
            Cell::from(
                dangling
                    .and_then(|condition| condition.status.as_deref())
                    .unwrap_or("?"),
            ),
        ]
    }
}

fn validate_spec(errors: &mut Errors, path: &Path<'_>, spec: &FlowSchemaSpec, name: &str) {
    let at = path.child("matchingPrecedence");
    let precedence = spec.matching_precedence.unwrap_or(0);
    if precedence <= 0 {
        errors.invalid(&at, precedence, "must be a positive value");
    } else if precedence > PRECEDENCE_MAX {
        errors.invalid(
            &at,
            precedence,
            &format!("must not be greater than {PRECEDENCE_MAX}"),
        );
    } else if precedence == 1 && name != EXEMPT {
        errors.invalid(
            &at,
            precedence,
            "only the schema named 'exempt' may have matchingPrecedence 1",
        );
    }
    let method = spec
        .distinguisher_method
        .as_ref()
        .map(|method| method.type_.as_str());
    errors.one_of(&path.child("distinguisherMethod.type"), method, &METHODS);
    let at = path.child("priorityLevelConfiguration.name");
    match spec.priority_level_configuration.name.as_str() {
        "" => errors.required(&at, "must reference a priority level"),
        level => errors.invalid_each(&at, level, names::dns1123_subdomain(level)),
    }
    for (i, rule) in spec.rules.iter().flatten().enumerate() {
        validate_rule(errors, &path.child("rules").index(i), rule);
    }
}

fn validate_rule(errors: &mut Errors, path: &Path<'_>, rule: &PolicyRulesWithSubjects) {
    let at = path.child("subjects");
    if rule.subjects.is_empty() {
        errors.required(&at, "subjects must contain at least one value");
    }
    for (i, subject) in rule.subjects.iter().enumerate() {
        validate_subject(errors, &at.index(i), subject);
    }
    let resources = rule.resource_rules.as_deref().unwrap_or_default();
    let paths = rule.non_resource_rules.as_deref().unwrap_or_default();
    if resources.is_empty() && paths.is_empty() {
        errors.required(
            path,
            "at least one of resourceRules and nonResourceRules has to be non-empty",
        );
    }
    for (i, rule) in resources.iter().enumerate() {
        validate_resources(errors, &path.child("resourceRules").index(i), rule);
    }
    for (i, rule) in paths.iter().enumerate() {
        validate_paths(errors, &path.child("nonResourceRules").index(i), rule);
    }
}

fn validate_subject(errors: &mut Errors, path: &Path<'_>, subject: &Subject) {
    let kind = subject.kind.as_str();
    if !SUBJECTS.contains(&kind) {
        return errors.not_supported(&path.child("kind"), kind, &SUBJECTS);
    }
    for (field, owner, set) in [
        ("group", "Group", subject.group.is_some()),
        (
            "serviceAccount",
            "ServiceAccount",
            subject.service_account.is_some(),
        ),
        ("user", "User", subject.user.is_some()),
    ] {
        let at = path.child(field);
        if kind == owner && !set {
            errors.required(
                &at,
                &format!("{field} is required when subject kind is '{owner}'"),
            );
        } else if kind != owner && set {
            errors.forbidden(
                &at,
                &format!("{field} is forbidden when subject kind is not '{owner}'"),
            );
        }
    }
    let named = [
        ("group", subject.group.as_ref().map(|group| &group.name)),
        ("user", subject.user.as_ref().map(|user| &user.name)),
    ];
    for (field, _) in named
        .iter()
        .filter(|(_, name)| name.is_some_and(String::is_empty))
    {
        errors.required(&path.child(field).child("name"), "");
    }
    let Some(account) = &subject.service_account else {
        return;
    };
    let path = path.child("serviceAccount");
    match account.name.as_str() {
        "" => errors.required(&path.child("name"), ""),
        "*" => {}
        name => errors.invalid_each(&path.child("name"), name, names::dns1123_subdomain(name)),
    }
    match account.namespace.as_str() {
        "" => errors.required(
            &path.child("namespace"),
            "must specify namespace for service account",
        ),
        namespace => errors.invalid_each(
            &path.child("namespace"),
            namespace,
            names::dns1123_label(namespace),
        ),
    }
}

/// Validates a list in which `*` must be alone. Returns the items if they need further checks.
fn validate_list<'a>(
    errors: &mut Errors,
    path: &Path<'_>,
    items: &'a [String],
    missing: &str,
    others: &str,
) -> &'a [String] {
    if items.is_empty() {
        errors.required(path, missing);
    }
    if items.iter().all(|item| item != "*") {
        return items;
    }
    if items.len() > 1 {
        errors.invalid(
            path,
            items.to_vec(),
            &format!("if '*' is present, must not specify other {others}"),
        );
    }
    &[]
}

fn validate_verbs(errors: &mut Errors, path: &Path<'_>, verbs: &[String]) {
    let path = path.child("verbs");
    let verbs = validate_list(
        errors,
        &path,
        verbs,
        "verbs must contain at least one value",
        "verbs",
    );
    if verbs.iter().any(|verb| !VERBS.contains(&verb.as_str())) {
        errors.not_supported(&path, verbs.to_vec(), &VERBS);
    }
}

fn validate_resources(errors: &mut Errors, path: &Path<'_>, rule: &ResourcePolicyRule) {
    validate_verbs(errors, path, &rule.verbs);
    let missing = "resource rules must supply at least one api group";
    validate_list(
        errors,
        &path.child("apiGroups"),
        &rule.api_groups,
        missing,
        "api groups",
    );
    let missing = "resource rules must supply at least one resource";
    validate_list(
        errors,
        &path.child("resources"),
        &rule.resources,
        missing,
        "resources",
    );
    let at = path.child("namespaces");
    let namespaces = rule.namespaces.as_deref().unwrap_or_default();
    if namespaces.is_empty() && rule.cluster_scope == Some(true) {
        return;
    }
    let missing = "resource rules that are not cluster scoped must supply at least one namespace";
    for (i, namespace) in validate_list(errors, &at, namespaces, missing, "namespaces")
        .iter()
        .enumerate()
    {
        for detail in names::dns1123_label(namespace) {
            let detail =
                format!("each member of this list must be '*' or a DNS-1123 label; {detail}");
            errors.invalid(&at.index(i), namespace.as_str(), &detail);
        }
    }
}

fn validate_paths(errors: &mut Errors, path: &Path<'_>, rule: &NonResourcePolicyRule) {
    validate_verbs(errors, path, &rule.verbs);
    let at = path.child("nonResourceURLs");
    let missing = "nonResourceURLs must contain at least one value";
    let urls = validate_list(
        errors,
        &at,
        &rule.non_resource_urls,
        missing,
        "non-resource URLs",
    );
    for (i, url) in urls.iter().enumerate() {
        let problem = match url.as_str() {
            "" => "must not be empty",
            "/" => continue,
            url if !url.starts_with('/') => "must start with slash",
            url if url.contains(' ') => "must not contain white-space",
            url if url.contains("//") => "must not contain double slash",
            url if url.strip_suffix("/*").unwrap_or(url).contains('*') => {
                "wildcard can only do suffix matching"
            }
            _ => continue,
        };
        errors.invalid(&at.index(i), url.as_str(), problem);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn text(object: &FlowSchema) -> Vec<String> {
        FlowSchemas::create_errors(object)
            .iter()
            .map(ToString::to_string)
            .collect()
    }

    fn schema(name: &str, spec: &Value) -> FlowSchema {
        FlowSchemas::defaulted(json!({"metadata": {"name": name}, "spec": spec}))
    }

    #[test]
    fn initial_schemas_are_valid_and_two_are_fixed() {
        for schema in flow_schemas() {
            assert_eq!(text(&schema), Vec::<String>::new());
        }
        let mut changed = flow_schemas().pop().unwrap();
        assert_eq!(changed.metadata.name.as_deref(), Some(CATCH_ALL));
        changed.spec.matching_precedence = Some(9999);
        assert!(text(&changed)[0].ends_with("spec of 'catch-all' must equal the fixed value"));
        assert_eq!(
            FlowSchemas::row(&changed, Timestamp::UNIX_EPOCH)[1..4],
            [json!("catch-all"), json!(9999), json!("ByUser")]
        );
    }

    #[test]
    fn errors_match_upstream() {
        let group = json!({"kind": "Group", "group": {"name": "g"}});
        let resources = json!({
            "verbs": ["get"],
            "apiGroups": [""],
            "resources": ["pods"],
            "namespaces": ["*"],
        });
        let good = json!({"priorityLevelConfiguration": {"name": "l"},
            "rules": [{"subjects": [group], "resourceRules": [resources]}]});
        assert_eq!(text(&schema("s", &good)), Vec::<String>::new());
        let bad = json!({
            "matchingPrecedence": 1,
            "distinguisherMethod": {"type": "x"},
            "rules": [
                {
                    "subjects": [{"kind": "User", "group": {"name": "g"}}],
                    "resourceRules": [{
                        "verbs": ["*", "get"],
                        "apiGroups": [],
                        "resources": ["pods"],
                        "namespaces": ["A"],
                    }],
                },
                {
                    "subjects": [],
                    "nonResourceRules": [{
                        "verbs": ["head"],
                        "nonResourceURLs": ["x", "/a*", "/a/*"],
                    }],
                },
            ],
        });
        let starts = [
            "spec.matchingPrecedence: Invalid value: 1: only the schema named 'exempt' may have matchingPrecedence 1",
            "spec.distinguisherMethod.type: Unsupported value: \"x\": supported values: \"ByNamespace\", \"ByUser\"",
            "spec.priorityLevelConfiguration.name: Required value: must reference a priority level",
            "spec.rules[0].subjects[0].group: Forbidden: group is forbidden when subject kind is not 'Group'",
            "spec.rules[0].subjects[0].user: Required value: user is required when subject kind is 'User'",
            "spec.rules[0].resourceRules[0].verbs: Invalid value: [\"*\",\"get\"]: if '*' is present, must not specify",
            "spec.rules[0].resourceRules[0].apiGroups: Required value: resource rules must supply at least one api",
            "spec.rules[0].resourceRules[0].namespaces[0]: Invalid value: \"A\": each member of this list must be '*'",
            "spec.rules[1].subjects: Required value: subjects must contain at least one value",
            "spec.rules[1].nonResourceRules[0].verbs: Unsupported value: [\"head\"]: supported values: \"create\"",
            "spec.rules[1].nonResourceRules[0].nonResourceURLs[0]: Invalid value: \"x\": must start with slash",
            "spec.rules[1].nonResourceRules[0].nonResourceURLs[1]: Invalid value: \"/a*\": wildcard can only do suffix",
        ];
        let errors = text(&schema("s", &bad));
        for (error, start) in errors.iter().zip(starts) {
            assert!(error.starts_with(start), "{error}\n{start}");
        }
        assert_eq!(errors.len(), starts.len(), "{errors:?}");
    }
}
