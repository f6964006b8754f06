//! ValidatingAdmissionPolicyBinding and MutatingAdmissionPolicyBinding.

use jiff::Timestamp;
use k8s_openapi::api::admissionregistration::v1::{
    MatchResources, MutatingAdmissionPolicyBinding, ParamRef, ValidatingAdmissionPolicyBinding,
};

use super::rules;
use crate::field::{Errors, Path, repeats};
use crate::kind::{Kind, with_generations};
use crate::names;
use crate::strategy::{Cell, Column};
use crate::table;

const ACTIONS: [&str; 3] = ["Audit", "Deny", "Warn"];
const COLUMNS: &[Column] = &[
    table::NAME,
    table::text("PolicyName", "Name of the bound policy."),
    table::text("ParamRef", "Reference to the policy's parameters."),
    table::AGE,
];

pub(crate) struct ValidatingAdmissionPolicyBindings;

pub(crate) struct MutatingAdmissionPolicyBindings;

impl Kind for ValidatingAdmissionPolicyBindings {
    type Object = ValidatingAdmissionPolicyBinding;

    const NEEDS_VERSION: bool = true;
    const CATEGORIES: &'static [&'static str] = &["api-extensions"];
    const COLUMNS: &'static [Column] = COLUMNS;

    with_generations!(ValidatingAdmissionPolicyBinding);

    fn default(object: &mut ValidatingAdmissionPolicyBinding) {
        object
            .spec
            .match_resources
            .as_mut()
            .map(rules::default_matches);
    }

    fn validate(errors: &mut Errors, object: &ValidatingAdmissionPolicyBinding) {
        let path = Path::root("spec");
        let spec = &object.spec;
        validate_binding(
            errors,
            &path,
            &spec.policy_name,
            spec.param_ref.as_ref(),
            spec.match_resources.as_ref(),
        );
        let at = path.child("validationActions");
        let actions = &spec.validation_actions;
        if actions.is_empty() {
            errors.required(&at, "at least one validation action is required");
        }
        let repeated = repeats(actions.iter(), |action| action);
        for (i, action) in actions.iter().enumerate() {
            errors.one_of(&at.index(i), action.as_str(), &ACTIONS);
            if repeated.contains(&i) {
                errors.duplicate(&at.index(i), action.as_str());
            }
        }
        let has = |action: &str| actions.iter().any(|other| other == action);
        if has("Deny") && has("Warn") {
            errors.invalid(
                &at,
                actions.clone(),
                "must not contain both Deny and Warn (repeating the same validation failure \
                 information in the API response and headers serves no purpose)",
            );
        }
    }

    fn row(object: &ValidatingAdmissionPolicyBinding, now: Timestamp) -> Vec<Cell> {
        let spec = &object.spec;
        vec![
            table::name(&object.metadata),
            Cell::from(spec.policy_name.as_str()),
            param_ref(spec.param_ref.as_ref()),
            table::age(&object.metadata, now),
        ]
    }
}

impl Kind for MutatingAdmissionPolicyBindings {
    type Object = MutatingAdmissionPolicyBinding;

    const NEEDS_VERSION: bool = true;
    const CATEGORIES: &'static [&'static str] = &["api-extensions"];
    const COLUMNS: &'static [Column] = COLUMNS;

    with_generations!(MutatingAdmissionPolicyBinding);

    fn default(object: &mut MutatingAdmissionPolicyBinding) {
        object
            .spec
            .iter_mut()
            .filter_map(|spec| spec.match_resources.as_mut())
            .for_each(rules::default_matches);
    }

    fn validate(errors: &mut Errors, object: &MutatingAdmissionPolicyBinding) {
        let spec = object.spec.clone().unwrap_or_default();
        let policy = spec.policy_name.unwrap_or_default();
        let parameters = spec.param_ref.as_ref();
        validate_binding(
            errors,
            &Path::root("spec"),
            &policy,
            parameters,
            spec.match_resources.as_ref(),
        );
    }

    fn row(object: &MutatingAdmissionPolicyBinding, now: Timestamp) -> Vec<Cell> {
        let spec = object.spec.clone().unwrap_or_default();
        vec![
            table::name(&object.metadata),
            Cell::from(spec.policy_name.unwrap_or_default()),
            param_ref(spec.param_ref.as_ref()),
            table::age(&object.metadata, now),
        ]
    }
}

fn param_ref(reference: Option<&ParamRef>) -> Cell {
    let text = reference.map(|reference| {
        let name = reference
            .name
            .as_deref()
            .filter(|name| !name.is_empty())
            .unwrap_or("*");
        match reference.namespace.as_deref().unwrap_or_default() {
            "" => name.to_owned(),
            namespace => format!("{namespace}/{name}"),
        }
    });
    table::or_unset(text.as_deref())
}

fn validate_binding(
    errors: &mut Errors,
    path: &Path<'_>,
    policy: &str,
    parameters: Option<&ParamRef>,
    matches: Option<&MatchResources>,
) {
    errors.required_name(&path.child("policyName"), policy, names::dns1123_subdomain);
    if let Some(parameters) = parameters {
        rules::validate_param_ref(errors, &path.child("paramRef"), parameters);
    }
    if let Some(matches) = matches {
        rules::validate_matches(errors, &path.child("matchResources"), matches);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn actions_are_required_and_consistent() {
        let problems = |actions: &[&str]| -> Vec<String> {
            let spec = json!({
                "policyName": "p",
                "validationActions": actions,
                "paramRef": {"name": "n", "parameterNotFoundAction": "Deny"},
            });
            let object = crate::decode::decode(json!({"metadata": {"name": "b"}, "spec": spec}))
                .unwrap()
                .0;
            ValidatingAdmissionPolicyBindings::create_errors(&object)
                .into_iter()
                .map(|error| error.field)
                .collect()
        };
        assert_eq!(problems(&["Deny", "Audit"]), Vec::<String>::new());
        assert_eq!(problems(&[]), ["spec.validationActions"]);
        assert_eq!(
            problems(&["Deny", "Warn", "x"]),
            ["spec.validationActions[2]", "spec.validationActions"]
        );
    }
}
