//! Match conditions: expressions that decide whether a webhook or a policy applies.

use k8s_openapi::api::admissionregistration::v1::MatchCondition;
use skep_cel::{Outcome, Program, ResultValue, Variable};

use crate::request::Input;

/// The limit for the cost of all conditions of a webhook or a policy.
const COST_MAX: u64 = 2_500_000;
/// Upstream's message for an exhausted budget.
pub(crate) const SPENT: &str =
    "validation failed due to running out of cost budget, no further validation rules will be run";

/// The match conditions of a webhook or a policy.
#[derive(Debug, Default)]
pub struct Conditions {
    list: Vec<(String, Result<Program, String>)>,
    ignores_errors: bool,
}

impl Conditions {
    /// Compiles conditions. A malformed one counts as an error when it is evaluated.
    #[must_use]
    pub fn new(conditions: Option<&[MatchCondition]>, failure_policy: Option<&str>) -> Self {
        let list = conditions
            .unwrap_or_default()
            .iter()
            .map(|one| expression(&one.expression));
        Self {
            list: list.collect(),
            ignores_errors: failure_policy == Some("Ignore"),
        }
    }

    /// Whether there are none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.list.is_empty()
    }

    /// Whether all conditions are true. A false condition overrides errors. With the failure policy
    /// `Ignore`, a condition with an error does not match.
    ///
    /// # Errors
    /// A message if a condition fails under the failure policy `Fail`. The request must be denied.
    pub fn matches(&self, input: &Input<'_>) -> Result<bool, String> {
        self.matches_with(input, &[])
    }

    pub(crate) fn matches_with(
        &self,
        input: &Input<'_>,
        variables: &[Variable],
    ) -> Result<bool, String> {
        if self.list.is_empty() {
            return Ok(true);
        }
        let mut session = input.session(variables, COST_MAX);
        let mut errors = Vec::new();
        for (text, program) in &self.list {
            match program.as_ref().map(|program| session.evaluate(program)) {
                Ok(Outcome::Value(ResultValue::Bool(true))) => {}
                Ok(Outcome::Value(ResultValue::Bool(false))) => return Ok(false),
                Ok(Outcome::Value(_)) => errors.push(failed(text, "must evaluate to bool")),
                Ok(Outcome::Failed(why)) => errors.push(failed(text, why)),
                Ok(Outcome::Spent) => {
                    errors = vec![SPENT.to_owned()];
                    break;
                }
                Err(why) => errors.push(malformed(why)),
            }
        }
        match errors.as_slice() {
            [] => Ok(true),
            _ if self.ignores_errors => Ok(false),
            [one] => Err(one.clone()),
            several => Err(format!("[{}]", several.join(", "))),
        }
    }
}

/// An expression with its text.
pub(crate) fn expression(text: &str) -> (String, Result<Program, String>) {
    (text.to_owned(), Program::read(text))
}

/// Upstream's message for an evaluation error.
pub(crate) fn failed(expression: &str, why: impl std::fmt::Display) -> String {
    format!("expression '{expression}' resulted in error: {why}")
}

/// Upstream's message for a malformed expression.
pub(crate) fn malformed(why: &str) -> String {
    format!("compilation error: compilation failed: {why}")
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use skep_cel::{Access, AccessTarget, Authorizer, Decision};

    use super::*;

    struct Creators;

    impl Authorizer for Creators {
        fn decide(&self, access: &Access, verb: &str) -> Decision {
            let allowed = match &access.target {
                AccessTarget::Resource {
                    resource,
                    namespace,
                    ..
                } => {
                    verb == "create"
                        && resource == "pods"
                        && namespace == "a"
                        && access.service_account.is_none()
                }
                AccessTarget::Path(path) => verb == "get" && path == "/healthz",
                _ => false,
            };
            Decision {
                allowed,
                reason: "because".to_owned(),
            }
        }
    }

    fn matches(expressions: &[&str], failure_policy: &str) -> Result<bool, String> {
        let conditions: Vec<_> = expressions
            .iter()
            .map(|text| MatchCondition {
                name: "c".to_owned(),
                expression: (*text).to_owned(),
            })
            .collect();
        let object =
            json!({"metadata": {"name": "o", "labels": {"a": "b"}}, "spec": {"replicas": 3}});
        let request = json!({
            "operation": "CREATE",
            "namespace": "a",
            "userInfo": {"username": "jane"},
            "requestResource": {"group": "", "version": "v1", "resource": "pods"},
        });
        let input = Input {
            object: &object,
            old_object: &Value::Null,
            request: &request,
            params: &Value::Null,
            namespace: &Value::Null,
            authorizer: &Creators,
        };
        Conditions::new(Some(&conditions), Some(failure_policy)).matches(&input)
    }

    #[test]
    fn conditions_see_the_request() {
        for condition in [
            "object.spec.replicas > 2 && object.metadata.?labels.a.orValue('') == 'b' && oldObject == null",
            "request.operation == 'CREATE' && request.userInfo.username == 'jane' && !has(request.name)",
            "authorizer.group('').resource('pods').namespace('a').check('create').allowed()",
            "authorizer.requestResource.check('create').allowed() && !authorizer.requestResource.check('get').allowed()",
            "authorizer.path('/healthz').check('get').reason() == 'because'",
            "!authorizer.serviceAccount('a', 'b').group('').resource('pods').namespace('a').check('create').allowed()",
            "!authorizer.group('').resource('pods').subresource('log').name('x').check('get').errored()",
        ] {
            assert_eq!(matches(&[condition], "Fail"), Ok(true), "{condition}");
        }
    }

    #[test]
    fn a_false_condition_outweighs_errors() {
        assert_eq!(matches(&[], "Fail"), Ok(true));
        assert_eq!(matches(&["object.x.y", "false"], "Fail"), Ok(false));
        assert_eq!(matches(&["true", "object.x == 1"], "Ignore"), Ok(false));
        let why = "expression 'object.x == 1' resulted in error: no such key: x";
        assert_eq!(
            matches(&["true", "object.x == 1"], "Fail"),
            Err(why.to_owned())
        );
        let both = matches(&["object.x == 1", "object.x == 1"], "Fail");
        assert_eq!(both, Err(format!("[{why}, {why}]")));
        assert!(
            matches(&["object.x =="], "Fail")
                .unwrap_err()
                .starts_with("compilation error: compilation failed: ")
        );
    }

    #[test]
    fn conditions_have_a_common_budget() {
        // One check costs 350,000, one expression may cost a million, and all 2.5 million.
        let checks = |count: usize| {
            vec!["authorizer.path('/healthz').check('get').allowed()"; count].join(" && ")
        };
        assert_eq!(matches(&[&checks(2)], "Fail"), Ok(true));
        assert_eq!(matches(&[&checks(3)], "Fail"), Err(SPENT.to_owned()));
        let two = checks(2);
        assert_eq!(matches(&[&two, &two, &two], "Fail"), Ok(true));
        assert_eq!(
            matches(&[&two, &two, &two, &two], "Fail"),
            Err(SPENT.to_owned())
        );
        assert_eq!(matches(&[&two, &two, &two, &two], "Ignore"), Ok(false));
    }
}
