//! Policies and bindings, compiled once.

use std::sync::LazyLock;

use k8s_openapi::api::admissionregistration::v1::{
    MatchCondition, MatchResources, MutatingAdmissionPolicy, MutatingAdmissionPolicyBinding,
    ParamKind, ParamRef, ValidatingAdmissionPolicy, ValidatingAdmissionPolicyBinding,
    Variable as ApiVariable,
};
use skep_cel::{Program, Variable};

use crate::conditions::{Conditions, expression};
use crate::matching::Matcher;

/// The fields that validating and mutating policies share.
#[derive(Debug)]
pub struct Policy {
    /// The policy's name.
    pub name: String,
    pub(crate) matcher: Matcher,
    pub(crate) param_kind: Option<ParamKind>,
    pub(crate) ignores_errors: bool,
}

impl Policy {
    fn new(
        name: Option<String>,
        matches: Option<&MatchResources>,
        param_kind: Option<ParamKind>,
        failure_policy: Option<&str>,
    ) -> Self {
        Self {
            name: name.unwrap_or_default(),
            matcher: Matcher::of_policy(matches.unwrap_or(&MatchResources::default())),
            param_kind,
            ignores_errors: failure_policy == Some("Ignore"),
        }
    }
}

/// The compiled expressions of a policy.
#[derive(Debug)]
pub(crate) struct Expressions<T> {
    pub conditions: Conditions,
    pub variables: Vec<Variable>,
    pub rules: T,
}

/// Expressions are compiled when the policy first matches a request, since the watch cache waits
/// while it adds a policy.
type Lazy<T> = LazyLock<Expressions<T>, Box<dyn FnOnce() -> Expressions<T> + Send>>;

fn compile<T: 'static>(
    conditions: Option<Vec<MatchCondition>>,
    failure_policy: Option<String>,
    variables: Option<Vec<ApiVariable>>,
    rules: impl FnOnce() -> T + Send + 'static,
) -> Lazy<T> {
    let variable = |variable: ApiVariable| (variable.name, Program::read(&variable.expression));
    LazyLock::new(Box::new(move || Expressions {
        conditions: Conditions::new(conditions.as_deref(), failure_policy.as_deref()),
        variables: variables.into_iter().flatten().map(variable).collect(),
        rules: rules(),
    }))
}

/// A ValidatingAdmissionPolicy.
#[derive(Debug)]
pub struct ValidatingPolicy {
    pub(crate) policy: Policy,
    pub(crate) expressions: Lazy<Validations>,
}

#[derive(Debug)]
pub(crate) struct Validations {
    pub validations: Vec<Validation>,
    pub annotations: Vec<Annotation>,
}

#[derive(Debug)]
pub(crate) struct Validation {
    pub text: String,
    pub program: Result<Program, String>,
    pub message: String,
    pub message_expression: Option<Result<Program, String>>,
    pub reason: Option<String>,
}

#[derive(Debug)]
pub(crate) struct Annotation {
    pub key: String,
    pub text: String,
    pub program: Result<Program, String>,
}

impl ValidatingPolicy {
    /// Malformed expressions are errors when they are evaluated.
    #[must_use]
    pub fn new(object: ValidatingAdmissionPolicy) -> Self {
        let spec = object.spec.unwrap_or_default();
        let name = object.metadata.name;
        let matches = spec.match_constraints.as_ref();
        let policy = Policy::new(
            name,
            matches,
            spec.param_kind,
            spec.failure_policy.as_deref(),
        );
        let validations = spec.validations.into_iter().flatten().map(|validation| {
            let (text, program) = expression(&validation.expression);
            let message = validation
                .message_expression
                .filter(|text| !text.is_empty());
            Validation {
                text,
                program,
                message: validation.message.unwrap_or_default(),
                message_expression: message.map(|text| Program::read(&text)),
                reason: validation.reason,
            }
        });
        let annotations = spec
            .audit_annotations
            .into_iter()
            .flatten()
            .map(|annotation| {
                let (text, program) = expression(&annotation.value_expression);
                Annotation {
                    key: annotation.key,
                    text,
                    program,
                }
            });
        let rules = || Validations {
            validations: validations.collect(),
            annotations: annotations.collect(),
        };
        Self {
            policy,
            expressions: compile(
                spec.match_conditions,
                spec.failure_policy,
                spec.variables,
                rules,
            ),
        }
    }
}

impl AsRef<Policy> for ValidatingPolicy {
    fn as_ref(&self) -> &Policy {
        &self.policy
    }
}

/// A MutatingAdmissionPolicy.
#[derive(Debug)]
pub struct MutatingPolicy {
    pub(crate) policy: Policy,
    pub(crate) expressions: Lazy<Vec<Mutation>>,
    /// Whether the policy is applied again after others have changed the object.
    pub(crate) reinvoked: bool,
}

#[derive(Debug)]
pub(crate) struct Mutation {
    pub text: String,
    pub program: Result<Program, String>,
    /// Whether the expression is a JSON patch rather than an apply configuration.
    pub is_json_patch: bool,
}

impl MutatingPolicy {
    /// Malformed expressions are errors when they are evaluated.
    #[must_use]
    pub fn new(object: MutatingAdmissionPolicy) -> Self {
        let spec = object.spec.unwrap_or_default();
        let name = object.metadata.name;
        let matches = spec.match_constraints.as_ref();
        let policy = Policy::new(
            name,
            matches,
            spec.param_kind,
            spec.failure_policy.as_deref(),
        );
        let mutations = spec.mutations.into_iter().flatten().map(|mutation| {
            let is_json_patch = mutation.patch_type == "JSONPatch";
            let text = match is_json_patch {
                true => mutation.json_patch.and_then(|patch| patch.expression),
                false => mutation
                    .apply_configuration
                    .and_then(|configuration| configuration.expression),
            };
            let (text, program) = expression(&text.unwrap_or_default());
            Mutation {
                text,
                program,
                is_json_patch,
            }
        });
        let reinvoked = spec.reinvocation_policy.as_deref() == Some("IfNeeded");
        let rules = || mutations.collect();
        let expressions = compile(
            spec.match_conditions,
            spec.failure_policy,
            spec.variables,
            rules,
        );
        Self {
            policy,
            expressions,
            reinvoked,
        }
    }
}

impl AsRef<Policy> for MutatingPolicy {
    fn as_ref(&self) -> &Policy {
        &self.policy
    }
}

/// A binding of either kind.
#[derive(Clone, Debug)]
pub struct Binding {
    /// The binding's name.
    pub name: String,
    /// The name of the bound policy.
    pub policy: String,
    pub(crate) matcher: Option<Matcher>,
    pub(crate) param_ref: Option<ParamRef>,
    /// `Deny`, `Warn` and `Audit`. Bindings of mutating policies have none.
    pub(crate) actions: Vec<String>,
}

impl From<ValidatingAdmissionPolicyBinding> for Binding {
    fn from(object: ValidatingAdmissionPolicyBinding) -> Self {
        Self {
            name: object.metadata.name.unwrap_or_default(),
            policy: object.spec.policy_name,
            matcher: object.spec.match_resources.as_ref().map(Matcher::of_policy),
            param_ref: object.spec.param_ref,
            actions: object.spec.validation_actions,
        }
    }
}

impl From<MutatingAdmissionPolicyBinding> for Binding {
    fn from(object: MutatingAdmissionPolicyBinding) -> Self {
        let spec = object.spec.unwrap_or_default();
        Self {
            name: object.metadata.name.unwrap_or_default(),
            policy: spec.policy_name.unwrap_or_default(),
            matcher: spec.match_resources.as_ref().map(Matcher::of_policy),
            param_ref: spec.param_ref,
            actions: Vec::new(),
        }
    }
}
