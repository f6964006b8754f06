//! ValidatingAdmissionPolicy and MutatingAdmissionPolicy.

use jiff::Timestamp;
use k8s_openapi::api::admissionregistration::v1::{
    AuditAnnotation, MatchResources, MutatingAdmissionPolicy, Mutation, ParamKind,
    ValidatingAdmissionPolicy, Validation, Variable,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::rules;
use crate::condition::validate_conditions;
use crate::field::{Errors, Path, default_text, repeats};
use crate::kind::{Kind, with_generations, with_status};
use crate::metadata::MetadataField;
use crate::names;
use crate::strategy::{Cell, Column, Subresource};
use crate::table;

const REASONS: [&str; 3] = ["Forbidden", "Invalid", "RequestEntityTooLarge"];
/// The operations that a mutating policy can match.
const MUTATED: [&str; 4] = ["*", "CONNECT", "CREATE", "UPDATE"];
/// Reserved words of CEL.
const RESERVED: [&str; 21] = [
    "as",
    "break",
    "const",
    "continue",
    "else",
    "false",
    "for",
    "function",
    "if",
    "import",
    "in",
    "let",
    "loop",
    "namespace",
    "null",
    "package",
    "return",
    "true",
    "var",
    "void",
    "while",
];
const MESSAGE_BYTES_MAX: usize = 5 * 1024;
const ANNOTATIONS_MAX: usize = 20;

pub(crate) struct ValidatingAdmissionPolicies;

pub(crate) struct MutatingAdmissionPolicies;

impl Kind for ValidatingAdmissionPolicies {
    type Object = ValidatingAdmissionPolicy;

    const NEEDS_VERSION: bool = true;
    const CATEGORIES: &'static [&'static str] = &["api-extensions"];
    const SUBRESOURCES: &'static [Subresource] = &[Subresource::Status];
    const STATUS_RESETS: &'static [MetadataField] = MetadataField::ALL;
    const COLUMNS: &'static [Column] = &[
        table::NAME,
        table::number("Validations", "Number of validations."),
        table::text("ParamKind", "Kind of the policy's parameters."),
        table::AGE,
    ];

    with_status!(ValidatingAdmissionPolicy);
    with_generations!(ValidatingAdmissionPolicy);

    fn default(object: &mut ValidatingAdmissionPolicy) {
        let Some(spec) = &mut object.spec else { return };
        default_text(&mut spec.failure_policy, "Fail");
        spec.match_constraints.as_mut().map(rules::default_matches);
    }

    fn validate(errors: &mut Errors, object: &ValidatingAdmissionPolicy) {
        let path = Path::root("spec");
        let spec = object.spec.clone().unwrap_or_default();
        rules::validate_failure_policy(
            errors,
            &path.child("failurePolicy"),
            spec.failure_policy.as_deref(),
        );
        validate_scope(
            errors,
            &path,
            spec.param_kind.as_ref(),
            spec.match_constraints.as_ref(),
        );
        let conditions = spec.match_conditions.as_deref();
        let variables = spec.variables.as_deref();
        rules::validate_conditions(
            errors,
            &path.child("matchConditions"),
            conditions.unwrap_or_default(),
        );
        validate_variables(
            errors,
            &path.child("variables"),
            variables.unwrap_or_default(),
        );
        let validations = spec.validations.as_deref().unwrap_or_default();
        let annotations = spec.audit_annotations.as_deref().unwrap_or_default();
        if validations.is_empty() && annotations.is_empty() {
            let detail = "validations or auditAnnotations must contain at least one item";
            errors.required(&path.child("validations"), detail);
            errors.required(&path.child("auditAnnotations"), detail);
        }
        for (i, validation) in validations.iter().enumerate() {
            validate_validation(errors, &path.child("validations").index(i), validation);
        }
        let name = object.metadata.name.as_deref().unwrap_or_default();
        validate_annotations(errors, &path.child("auditAnnotations"), name, annotations);
    }

    fn validate_status_update(
        errors: &mut Errors,
        new: &ValidatingAdmissionPolicy,
        _old: &ValidatingAdmissionPolicy,
    ) {
        let conditions = new
            .status
            .as_ref()
            .and_then(|status| status.conditions.as_deref());
        validate_conditions(
            errors,
            &Path::root("status.conditions"),
            conditions.unwrap_or_default(),
        );
    }

    fn row(object: &ValidatingAdmissionPolicy, now: Timestamp) -> Vec<Cell> {
        let spec = object.spec.clone().unwrap_or_default();
        row(
            &object.metadata,
            spec.validations.map_or(0, |all| all.len()),
            spec.param_kind.as_ref(),
            now,
        )
    }
}

impl Kind for MutatingAdmissionPolicies {
    type Object = MutatingAdmissionPolicy;

    const NEEDS_VERSION: bool = true;
    const CATEGORIES: &'static [&'static str] = &["api-extensions"];
    const COLUMNS: &'static [Column] = &[
        table::NAME,
        table::number("Mutations", "Number of mutations."),
        table::text("ParamKind", "Kind of the policy's parameters."),
        table::AGE,
    ];

    with_generations!(MutatingAdmissionPolicy);

    fn default(object: &mut MutatingAdmissionPolicy) {
        let Some(spec) = &mut object.spec else { return };
        default_text(&mut spec.failure_policy, "Fail");
        spec.match_constraints.as_mut().map(rules::default_matches);
    }

    fn validate(errors: &mut Errors, object: &MutatingAdmissionPolicy) {
        let path = Path::root("spec");
        let spec = object.spec.clone().unwrap_or_default();
        rules::validate_failure_policy(
            errors,
            &path.child("failurePolicy"),
            spec.failure_policy.as_deref(),
        );
        let at = path.child("reinvocationPolicy");
        match spec.reinvocation_policy.as_deref() {
            None | Some("") => errors.required(&at, ""),
            policy => rules::validate_reinvocation(errors, &at, policy),
        }
        validate_scope(
            errors,
            &path,
            spec.param_kind.as_ref(),
            spec.match_constraints.as_ref(),
        );
        let conditions = spec.match_conditions.as_deref();
        let variables = spec.variables.as_deref();
        rules::validate_conditions(
            errors,
            &path.child("matchConditions"),
            conditions.unwrap_or_default(),
        );
        validate_variables(
            errors,
            &path.child("variables"),
            variables.unwrap_or_default(),
        );
        // Deletions have nothing to mutate.
        let rules = spec
            .match_constraints
            .iter()
            .flat_map(|matches| matches.resource_rules.iter().flatten());
        for operation in rules.flat_map(|rule| rule.operations.iter().flatten()) {
            errors.one_of(
                &path.child("matchConstraints.resourceRules.operations"),
                operation.as_str(),
                &MUTATED,
            );
        }
        let mutations = spec.mutations.as_deref().unwrap_or_default();
        let at = path.child("mutations");
        if mutations.is_empty() {
            errors.required(&at, "mutations must contain at least one item");
        }
        for (i, mutation) in mutations.iter().enumerate() {
            validate_mutation(errors, &at.index(i), mutation);
        }
    }

    fn row(object: &MutatingAdmissionPolicy, now: Timestamp) -> Vec<Cell> {
        let spec = object.spec.clone().unwrap_or_default();
        row(
            &object.metadata,
            spec.mutations.map_or(0, |all| all.len()),
            spec.param_kind.as_ref(),
            now,
        )
    }
}

fn row(
    meta: &ObjectMeta,
    count: usize,
    parameters: Option<&ParamKind>,
    now: Timestamp,
) -> Vec<Cell> {
    let parameters = parameters.map(|kind| {
        let version = kind.api_version.as_deref().unwrap_or_default();
        format!("{version}/{}", kind.kind.as_deref().unwrap_or_default())
    });
    vec![
        table::name(meta),
        Cell::from(count),
        table::or_unset(parameters.as_deref()),
        table::age(meta, now),
    ]
}

/// Validates the parameters of a policy and the resources that it matches.
fn validate_scope(
    errors: &mut Errors,
    path: &Path<'_>,
    parameters: Option<&ParamKind>,
    constraints: Option<&MatchResources>,
) {
    if let Some(kind) = parameters {
        rules::validate_param_kind(errors, &path.child("paramKind"), kind);
    }
    let at = path.child("matchConstraints");
    let Some(constraints) = constraints else {
        errors.required(&at, "");
        return;
    };
    rules::validate_matches(errors, &at, constraints);
    if constraints
        .resource_rules
        .as_ref()
        .is_none_or(Vec::is_empty)
    {
        errors.required(&at.child("resourceRules"), "");
    }
}

fn validate_expression(errors: &mut Errors, path: &Path<'_>, expression: &str) {
    if expression.trim().is_empty() {
        errors.required(path, "expression is not specified");
    }
}

fn validate_variables(errors: &mut Errors, path: &Path<'_>, variables: &[Variable]) {
    let repeated = repeats(variables.iter(), |variable| &variable.name);
    for (i, variable) in variables.iter().enumerate() {
        let at = path.index(i);
        let name = variable.name.as_str();
        if name.is_empty() {
            errors.required(&at.child("name"), "name is not specified");
        } else if !is_identifier(name) {
            errors.invalid(&at.child("name"), name, "must be a valid CEL identifier");
        } else if repeated.contains(&i) {
            errors.duplicate(&at.child("name"), name);
        }
        validate_expression(errors, &at.child("expression"), &variable.expression);
    }
}

fn is_identifier(name: &str) -> bool {
    let mut chars = name.chars();
    if RESERVED.contains(&name) {
        return false;
    }
    chars
        .next()
        .is_some_and(|c| c.is_ascii_alphabetic() || c == '_')
        && chars.all(|c| c.is_ascii_alphanumeric() || c == '_')
}

fn validate_validation(errors: &mut Errors, path: &Path<'_>, validation: &Validation) {
    validate_expression(errors, &path.child("expression"), &validation.expression);
    let message = validation.message.as_deref().unwrap_or_default();
    let at = path.child("message");
    if validation.message.is_some() && message.trim().is_empty() {
        errors.invalid(&at, message, "must be non-empty if specified");
    } else if message.trim().contains('\n') {
        errors.invalid(&at, message, "must not contain line breaks");
    } else if message.len() > MESSAGE_BYTES_MAX {
        errors.too_long(&at, MESSAGE_BYTES_MAX);
    }
    if let Some(expression) = validation
        .message_expression
        .as_deref()
        .filter(|text| text.trim().is_empty())
    {
        let detail = "must be non-empty if specified";
        errors.invalid(&path.child("messageExpression"), expression, detail);
    }
    errors.one_of(
        &path.child("reason"),
        validation.reason.as_deref(),
        &REASONS,
    );
}

/// The name of the policy becomes the prefix of the keys.
fn validate_annotations(
    errors: &mut Errors,
    path: &Path<'_>,
    policy: &str,
    annotations: &[AuditAnnotation],
) {
    if annotations.len() > ANNOTATIONS_MAX {
        let detail = format!("must not have more than {ANNOTATIONS_MAX} auditAnnotations");
        errors.invalid(
            path,
            serde_json::to_value(annotations).unwrap_or_default(),
            &detail,
        );
    }
    let repeated = repeats(annotations.iter(), |annotation| &annotation.key);
    for (i, annotation) in annotations.iter().enumerate() {
        let at = path.index(i);
        let key = annotation.key.as_str();
        if key.is_empty() {
            errors.required(&at.child("key"), "");
        } else {
            let key_in_log = format!("{policy}/{key}");
            errors.invalid_each(
                &at.child("key"),
                &key_in_log,
                names::qualified_name(&key_in_log),
            );
            if repeated.contains(&i) {
                errors.duplicate(&at.child("key"), key);
            }
        }
        if annotation.value_expression.trim().is_empty() {
            errors.required(
                &at.child("valueExpression"),
                "valueExpression is not specified",
            );
        }
    }
}

fn validate_mutation(errors: &mut Errors, path: &Path<'_>, mutation: &Mutation) {
    let expressions = [
        (
            "ApplyConfiguration",
            "applyConfiguration",
            mutation
                .apply_configuration
                .as_ref()
                .map(|one| &one.expression),
        ),
        (
            "JSONPatch",
            "jsonPatch",
            mutation.json_patch.as_ref().map(|one| &one.expression),
        ),
    ];
    errors.required_one_of(
        &path.child("patchType"),
        &mutation.patch_type,
        &["ApplyConfiguration", "JSONPatch"],
    );
    for (kind, field, expression) in expressions {
        let at = path.child(field);
        match (kind == mutation.patch_type, expression) {
            (true, None) => {
                errors.required(&at, &format!("must be specified when patchType is {kind}"));
            }
            (true, Some(text)) => {
                validate_expression(
                    errors,
                    &at.child("expression"),
                    text.as_deref().unwrap_or_default(),
                );
            }
            (false, Some(_))
                if expressions
                    .iter()
                    .any(|(known, ..)| *known == mutation.patch_type) =>
            {
                errors.invalid(
                    &at,
                    field,
                    &format!("must not be specified when patchType is not {kind}"),
                );
            }
            (false, _) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn policy(change: impl FnOnce(&mut Value)) -> ValidatingAdmissionPolicy {
        let rule = json!({
            "apiGroups": ["apps"],
            "apiVersions": ["v1"],
            "operations": ["CREATE"],
            "resources": ["deployments"],
        });
        let mut spec = json!({
            "matchConstraints": {"resourceRules": [rule]},
            "validations": [{"expression": "true"}],
        });
        change(&mut spec);
        ValidatingAdmissionPolicies::defaulted(json!({"metadata": {"name": "p"}, "spec": spec}))
    }

    fn problems(change: impl FnOnce(&mut Value)) -> Vec<String> {
        ValidatingAdmissionPolicies::create_errors(&policy(change))
            .iter()
            .map(ToString::to_string)
            .collect()
    }

    #[test]
    fn errors_have_paths() {
        assert_eq!(problems(|_| {}), Vec::<String>::new());
        assert_eq!(
            problems(|v| {
                v["validations"][0]["expression"] = json!(" ");
                v["validations"][0]["reason"] = json!("x");
                v["variables"] =
                    json!([{"name": "1", "expression": "a"}, {"name": "if", "expression": "a"}]);
                v["matchConstraints"]["resourceRules"] = json!([]);
            }),
            [
                "spec.matchConstraints.resourceRules: Required value",
                "spec.variables[0].name: Invalid value: \"1\": must be a valid CEL identifier",
                "spec.variables[1].name: Invalid value: \"if\": must be a valid CEL identifier",
                "spec.validations[0].expression: Required value: expression is not specified",
                "spec.validations[0].reason: Unsupported value: \"x\": supported values: \"Forbidden\", \"Invalid\", \
                 \"RequestEntityTooLarge\"",
            ]
        );
        assert_eq!(
            problems(|v| v["validations"][0]["expression"] = json!("true &&\n  true")),
            Vec::<String>::new()
        );
        let annotated = |key: &str| {
            problems(|v| v["auditAnnotations"] = json!([{"key": key, "valueExpression": "'a'"}]))
        };
        assert_eq!(annotated("a"), Vec::<String>::new());
        assert!(
            annotated("a/b")[0]
                .starts_with("spec.auditAnnotations[0].key: Invalid value: \"p/a/b\": ")
        );
        let row = ValidatingAdmissionPolicies::row(
            &policy(|v| v["paramKind"] = json!({"apiVersion": "v1", "kind": "ConfigMap"})),
            Timestamp::UNIX_EPOCH,
        );
        assert_eq!(
            Value::from(row),
            json!(["p", 1, "v1/ConfigMap", "<unknown>"])
        );
    }
}
