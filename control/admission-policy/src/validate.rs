//! Evaluates ValidatingAdmissionPolicies (KEP-3488).

use std::collections::BTreeMap;

use serde_json::json;
use skep_cel::{Failure, Outcome, Program, ResultValue, Session};

use crate::cluster::Cluster;
use crate::conditions::{SPENT, failed, malformed};
use crate::definition::{Binding, ValidatingPolicy, Validation};
use crate::request::Input;
use crate::select::Selected;

/// The cost limit for all validations of a policy, and separately for all its annotations.
pub(crate) const COST_MAX: u64 = 10_000_000;
/// The maximum length of a message expression's result.
const MESSAGE_BYTES_MAX: usize = 5 * 1024;
const ANNOTATION_BYTES_MAX: usize = 10 * 1024;
const FAILURE_ANNOTATION: &str = "validation.policy.admission.k8s.io/validation_failure";

/// Why a policy refuses a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// The message, which names the policy.
    pub message: String,
    /// The reason of the response's status, e.g. `Invalid`.
    pub reason: String,
}

/// The combined result of all policies for a request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Verdict {
    /// The first refusal.
    pub refusal: Option<Refusal>,
    /// Warnings for the client.
    pub warnings: Vec<String>,
    /// Annotations for the audit event.
    pub annotations: BTreeMap<String, String>,
}

/// A failed validation, or an error.
struct Violation {
    /// The index of the validation in the policy.
    index: usize,
    message: String,
    reason: Option<String>,
}

/// Evaluates the policies that apply to a request.
#[must_use]
pub fn validate(
    selected: Vec<Selected<'_, ValidatingPolicy>>,
    cluster: &mut dyn Cluster,
) -> Verdict {
    let mut verdict = Verdict::default();
    let mut annotations: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for Selected {
        policy,
        binding,
        version,
        parameters,
    } in selected
    {
        let common = &policy.policy;
        let all = parameters.and_then(|parameters| {
            let why = |why| {
                format!("failed to configure binding: failed to convert object version: {why}")
            };
            Ok((parameters, cluster.document(&version).map_err(why)?))
        });
        let (parameters, document) = match all {
            Ok(all) => all,
            Err(_) if common.ignores_errors => continue,
            Err(message) => {
                verdict.refuse(
                    &common.name,
                    binding,
                    Violation {
                        index: 0,
                        message,
                        reason: None,
                    },
                );
                continue;
            }
        };
        let Some(binding) = binding else { continue };
        for params in &parameters {
            let input = Input::new(&document, params, cluster);
            match policy
                .expressions
                .conditions
                .matches_with(&input, &policy.expressions.variables)
            {
                Ok(true) => {}
                Err(message) if !common.ignores_errors => {
                    verdict.act(
                        &common.name,
                        binding,
                        Violation {
                            index: 0,
                            message,
                            reason: None,
                        },
                    );
                    continue;
                }
                Ok(false) | Err(_) => continue,
            }
            for violation in policy.violations(&input) {
                verdict.act(&common.name, binding, violation);
            }
            for (key, value) in policy.annotations(&input) {
                match value {
                    Ok(value) => {
                        let values = annotations
                            .entry(format!("{}/{key}", common.name))
                            .or_default();
                        if !values.contains(&value) {
                            values.push(value);
                        }
                    }
                    Err(message) => {
                        verdict.refuse(
                            &common.name,
                            Some(binding),
                            Violation {
                                index: 0,
                                message,
                                reason: None,
                            },
                        );
                    }
                }
            }
        }
    }
    verdict.annotations.extend(
        annotations
            .into_iter()
            .map(|(key, values)| (key, values.join(", "))),
    );
    verdict
}

impl Verdict {
    fn refuse(&mut self, policy: &str, binding: Option<&Binding>, violation: Violation) {
        let with = binding
            .map(|binding| format!(" with binding '{}'", binding.name))
            .unwrap_or_default();
        let message = format!(
            "ValidatingAdmissionPolicy '{policy}'{with} denied request: {}",
            violation.message
        );
        let reason = violation.reason.unwrap_or_else(|| "Invalid".to_owned());
        self.refusal.get_or_insert(Refusal { message, reason });
    }

    /// Applies the binding's validation actions to a failure.
    fn act(&mut self, policy: &str, binding: &Binding, violation: Violation) {
        let name = &binding.name;
        for action in &binding.actions {
            match action.as_str() {
                "Warn" => self.warnings.push(format!(
                    "Validation failed for ValidatingAdmissionPolicy '{policy}' with binding \
                     '{name}': {}",
                    violation.message
                )),
                "Audit" => {
                    let failure = json!({
                        "message": violation.message,
                        "policy": policy,
                        "binding": name,
                        "expressionIndex": violation.index,
                        "validationActions": binding.actions,
                    });
                    // The annotation is one JSON list of all failures.
                    let list = self
                        .annotations
                        .entry(FAILURE_ANNOTATION.to_owned())
                        .or_default();
                    match list.strip_suffix(']') {
                        None => *list = format!("[{failure}]"),
                        Some(known) if known.len() < ANNOTATION_BYTES_MAX => {
                            *list = format!("{known},{failure}]");
                        }
                        Some(_) => {}
                    }
                }
                _ => {}
            }
        }
        if binding.actions.iter().any(|action| action == "Deny") {
            self.refuse(policy, Some(binding), violation);
        }
    }
}

impl ValidatingPolicy {
    /// The failed validations. Errors count if the failure policy says so.
    fn violations(&self, input: &Input<'_>) -> Vec<Violation> {
        let common = &self.policy;
        let error = |index, message| Violation {
            index,
            message,
            reason: None,
        };
        let mut session = input.session(&self.expressions.variables, COST_MAX);
        let mut violations = Vec::new();
        for (index, validation) in self.expressions.rules.validations.iter().enumerate() {
            let outcome = match &validation.program {
                Ok(program) => session.evaluate(program),
                Err(why) => Outcome::Failed(Failure::Other(why.clone())),
            };
            let why = match outcome {
                Outcome::Value(ResultValue::Bool(true)) => continue,
                Outcome::Value(_) => match message(validation, &mut session) {
                    Ok(message) => {
                        violations.push(Violation {
                            index,
                            message,
                            reason: validation.reason.clone(),
                        });
                        continue;
                    }
                    Err(why) => why,
                },
                Outcome::Failed(why) if validation.program.is_ok() => failed(&validation.text, why),
                Outcome::Failed(why) => malformed(&why.to_string()),
                Outcome::Spent if common.ignores_errors => return Vec::new(),
                // Nothing else can be evaluated.
                Outcome::Spent => return vec![error(0, SPENT.to_owned())],
            };
            if !common.ignores_errors {
                violations.push(error(index, why));
            }
        }
        violations
    }

    /// The annotations for the audit event. An error refuses the request if the failure policy says
    /// so.
    fn annotations(&self, input: &Input<'_>) -> Vec<(&str, Result<String, String>)> {
        let mut session = input.session(&self.expressions.variables, COST_MAX);
        let mut all = Vec::new();
        for annotation in &self.expressions.rules.annotations {
            let value = match &annotation.program {
                Err(why) => Err(malformed(why)),
                Ok(program) => match session.evaluate(program) {
                    Outcome::Value(ResultValue::Text(text)) => match text.trim() {
                        "" => continue,
                        text => Ok(cut(text).to_owned()),
                    },
                    Outcome::Value(ResultValue::Other("null_type")) => continue,
                    Outcome::Value(_) => Err(format!(
                        "valueExpression '{}' resulted in unsupported return type. Return type must be either string \
                         or null.",
                        annotation.text
                    )),
                    Outcome::Failed(why) => Err(failed(&annotation.text, why)),
                    Outcome::Spent => Err(SPENT.to_owned()),
                },
            };
            if value.is_ok() || !self.policy.ignores_errors {
                all.push((annotation.key.as_str(), value));
            }
        }
        all
    }
}

fn cut(text: &str) -> &str {
    let end = (0..=ANNOTATION_BYTES_MAX.min(text.len()))
        .rev()
        .find(|end| text.is_char_boundary(*end));
    text.get(..end.unwrap_or(0)).unwrap_or_default()
}

/// The message of a failed validation: its message expression, its message or its expression.
fn message<'a>(validation: &'a Validation, session: &mut Session<'a>) -> Result<String, String> {
    let outcome = validation
        .message_expression
        .as_ref()
        .and_then(|program: &Result<Program, _>| program.as_ref().ok());
    match outcome.map(|program| session.evaluate(program)) {
        Some(Outcome::Spent) => return Err(format!("failed messageExpression: {SPENT}")),
        Some(Outcome::Value(ResultValue::Text(text))) => {
            let text = text.trim();
            if !text.is_empty() && text.len() <= MESSAGE_BYTES_MAX && !text.contains('\n') {
                return Ok(text.to_owned());
            }
        }
        _ => {}
    }
    Ok(match validation.message.trim() {
        "" => format!("failed expression: {}", validation.text.trim()),
        message => message.to_owned(),
    })
}
