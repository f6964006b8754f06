//! Checks the expressions of policies and webhooks: their syntax, names and types.

use std::sync::LazyLock;

use k8s_openapi::api::admissionregistration::v1::{
    ExpressionWarning, MatchCondition, MutatingAdmissionPolicy, ValidatingAdmissionPolicy, Variable,
};
use serde_json::json;
use skep_cel::{Declarations, Program, Schema};
use skep_registry::{Errors, FieldError, Path};

use crate::request::Version;

/// An `AdmissionRequest` as expressions see it. Its options have any type.
static REQUEST: LazyLock<Schema> = LazyLock::new(|| {
    let text = json!({"type": "string"});
    let texts = json!({"type": "array", "items": text});
    let object = |fields| json!({"type": "object", "properties": fields});
    let kind = object(json!({"group": text, "version": text, "kind": text}));
    let resource = object(json!({"group": text, "version": text, "resource": text}));
    let extra = json!({"type": "object", "additionalProperties": texts});
    Schema::new(&object(json!({
        "kind": kind, "resource": resource, "subResource": text,
        "requestKind": kind, "requestResource": resource, "requestSubResource": text,
        "name": text, "namespace": text, "operation": text,
        "userInfo": object(json!({"username": text, "uid": text, "groups": texts, "extra": extra})),
        "dryRun": {"type": "boolean"},
        "options": {"x-kubernetes-int-or-string": true},
    })))
});

/// The fields of a Namespace that expressions see.
static NAMESPACE: LazyLock<Schema> = LazyLock::new(|| {
    let text = json!({"type": "string"});
    let number = json!({"type": "integer"});
    let time = json!({"type": "string", "format": "date-time"});
    let texts = json!({"type": "array", "items": text});
    let map = json!({"type": "object", "additionalProperties": text});
    let object = |fields| json!({"type": "object", "properties": fields});
    let condition = object(json!({
        "type": text,
        "status": text,
        "reason": text,
        "message": text,
        "lastTransitionTime": time,
    }));
    Schema::new(&object(json!({
        "metadata": object(
            json!({
                "name": text,
                "generateName": text,
                "namespace": text,
                "labels": map,
                "annotations": map,
                "uid": text,
                "creationTimestamp": time,
                "deletionGracePeriodSeconds": number,
                "deletionTimestamp": time,
                "generation": number,
                "resourceVersion": text,
                "finalizers": texts,
            })
        ),
        "spec": object(json!({"finalizers": texts})),
        "status": object(
            json!({"phase": text, "conditions": {"type": "array", "items": condition}})
        ),
    })))
});

/// The variables of expressions, without `authorizer`.
fn declarations<'a>(
    object: Option<&'a Schema>,
    params: Option<Option<&'a Schema>>,
) -> Declarations<'a> {
    let mut names = vec![
        ("object", object),
        ("oldObject", object),
        ("request", Some(&*REQUEST)),
        ("namespaceObject", Some(&*NAMESPACE)),
    ];
    names.extend(params.map(|schema| ("params", schema)));
    Declarations::new(&names)
}

/// Checks an expression, whose value must have one of the types.
fn check(
    errors: &mut Errors,
    path: &Path<'_>,
    text: &str,
    declarations: &Declarations<'_>,
    types: &[&str],
) {
    // Another check reports missing expressions.
    if !text.trim().is_empty()
        && let Err(why) = compile(text, declarations, types)
    {
        errors.invalid(path, text, &why);
    }
}

/// Compiles an expression. `types` are the types that its value may have: `dyn` stands for those
/// that depend on the input.
///
/// # Errors
/// A message if the expression is malformed, uses an undeclared name, or has the wrong type.
pub fn compile(
    text: &str,
    declarations: &Declarations<'_>,
    types: &[&str],
) -> Result<Program, String> {
    let error = |why| format!("compilation failed: {why}");
    let program = Program::read(text).map_err(error)?;
    let kind = declarations.check(&program).map_err(error)?;
    if types.contains(&kind.as_str()) {
        return Ok(program);
    }
    let types: Vec<&str> = types.iter().copied().filter(|one| *one != "dyn").collect();
    let wanted = match types.as_slice() {
        [one] => (*one).to_owned(),
        several => format!(
            "one of [{}]",
            several.join(" ").replace("null", "null_type")
        ),
    };
    Err(format!("must evaluate to {wanted} but got {kind}"))
}

/// Checks match conditions. `with_params` says whether they can use `params`.
pub fn check_conditions(
    errors: &mut Errors,
    path: &Path<'_>,
    conditions: Option<&[MatchCondition]>,
    with_params: bool,
) {
    let declarations = declarations(None, with_params.then_some(None)).with_authorizer();
    for (i, condition) in conditions.unwrap_or_default().iter().enumerate() {
        check(
            errors,
            &path.index(i).child("expression"),
            &condition.expression,
            &declarations,
            &["bool"],
        );
    }
}

/// Checks variables, and declares them for the expressions that follow.
fn check_variables(
    errors: &mut Errors,
    path: &Path<'_>,
    variables: Option<&[Variable]>,
    declarations: &mut Declarations<'_>,
) {
    for (i, variable) in variables.unwrap_or_default().iter().enumerate() {
        let program = (variable.name.clone(), Program::read(&variable.expression));
        if let Err(why) = declarations.add_variable(&program)
            && !variable.expression.trim().is_empty()
        {
            let why = format!("compilation failed: {why}");
            errors.invalid(
                &path.index(i).child("expression"),
                variable.expression.as_str(),
                &why,
            );
        }
    }
}

/// Checks the expressions of a validating policy.
#[must_use]
pub fn check_validating(policy: &ValidatingAdmissionPolicy) -> Vec<FieldError> {
    let mut errors = Errors::new();
    let path = Path::root("spec");
    let Some(spec) = &policy.spec else {
        return Vec::new();
    };
    let with_params = spec.param_kind.is_some();
    check_conditions(
        &mut errors,
        &path.child("matchConditions"),
        spec.match_conditions.as_deref(),
        with_params,
    );
    let mut plain = declarations(None, with_params.then_some(None));
    let mut all = plain.clone().with_authorizer();
    check_variables(
        &mut errors,
        &path.child("variables"),
        spec.variables.as_deref(),
        &mut all,
    );
    for variable in spec.variables.iter().flatten() {
        // The check above reports errors.
        let _ = plain.add_variable(&(variable.name.clone(), Program::read(&variable.expression)));
    }
    let list = path.child("validations");
    for (i, validation) in spec.validations.iter().flatten().enumerate() {
        let at = list.index(i);
        check(
            &mut errors,
            &at.child("expression"),
            &validation.expression,
            &all,
            &["bool"],
        );
        let message = validation.message_expression.as_deref().unwrap_or_default();
        check(
            &mut errors,
            &at.child("messageExpression"),
            message,
            &plain,
            &["string"],
        );
    }
    let list = path.child("auditAnnotations");
    for (i, annotation) in spec.audit_annotations.iter().flatten().enumerate() {
        let at = list.index(i);
        check(
            &mut errors,
            &at.child("valueExpression"),
            &annotation.value_expression,
            &all,
            &["string", "null"],
        );
    }
    errors.into_vec()
}

/// Checks the expressions of a mutating policy.
#[must_use]
pub fn check_mutating(policy: &MutatingAdmissionPolicy) -> Vec<FieldError> {
    let mut errors = Errors::new();
    let path = Path::root("spec");
    let Some(spec) = &policy.spec else {
        return Vec::new();
    };
    let with_params = spec.param_kind.is_some();
    check_conditions(
        &mut errors,
        &path.child("matchConditions"),
        spec.match_conditions.as_deref(),
        with_params,
    );
    let mut all = declarations(None, with_params.then_some(None)).with_authorizer();
    check_variables(
        &mut errors,
        &path.child("variables"),
        spec.variables.as_deref(),
        &mut all,
    );
    let all = all.with_patches();
    let list = path.child("mutations");
    for (i, mutation) in spec.mutations.iter().flatten().enumerate() {
        let at = list.index(i);
        let (field, expression, kind) = match (&mutation.apply_configuration, &mutation.json_patch)
        {
            (Some(configuration), _) => (
                "applyConfiguration.expression",
                &configuration.expression,
                "Object",
            ),
            (None, Some(patch)) => ("jsonPatch.expression", &patch.expression, "list(JSONPatch)"),
            (None, None) => continue,
        };
        check(
            &mut errors,
            &at.child(field),
            expression.as_deref().unwrap_or_default(),
            &all,
            &[kind],
        );
    }
    errors.into_vec()
}

/// Type errors in the validations of a policy, given the kinds that it matches with their schemas,
/// and the schema of its parameters.
#[must_use]
pub fn type_warnings(
    policy: &ValidatingAdmissionPolicy,
    kinds: &[(Version, Schema)],
    params: Option<&Schema>,
) -> Vec<ExpressionWarning> {
    let Some(spec) = &policy.spec else {
        return Vec::new();
    };
    let mut scopes = Vec::new();
    for (version, schema) in kinds {
        let params = spec.param_kind.is_some().then_some(params);
        let mut declarations = declarations(Some(schema), params).with_authorizer();
        for variable in spec.variables.iter().flatten() {
            // Expressions that use the variable then report nothing.
            let _ = declarations
                .add_variable(&(variable.name.clone(), Program::read(&variable.expression)));
        }
        scopes.push((version, declarations));
    }
    let mut warnings = Vec::new();
    for (i, validation) in spec.validations.iter().flatten().enumerate() {
        let message = validation
            .message_expression
            .as_deref()
            .filter(|text| !text.is_empty());
        for (field, text) in [
            ("expression", Some(validation.expression.as_str())),
            ("messageExpression", message),
        ] {
            let Some(text) = text else { continue };
            let problems: Vec<String> = scopes
                .iter()
                .filter_map(|(version, declarations)| {
                    let why = Program::read(text)
                        .and_then(|program| declarations.check(&program))
                        .err()?;
                    Some(format!(
                        "{}/{}, Kind={}: {why}\n",
                        version.group, version.version, version.kind
                    ))
                })
                .collect();
            if !problems.is_empty() {
                let field_ref = format!("spec.validations[{i}].{field}");
                warnings.push(ExpressionWarning {
                    field_ref,
                    warning: problems.join("\n"),
                });
            }
        }
    }
    warnings
}
