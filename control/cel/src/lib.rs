//! The Common Expression Language (CEL), as in `k8s.io/apiserver/pkg/cel` (ADR 103).
//!
//! [`Program`] is a parsed expression, and checks and runs the rules of custom resources.
//! [`Declarations`] and [`Session`] do that for policies, and [`DeviceSelector`] for devices.
//! Schema validation shares [`mod@format`], [`pattern`] and [`work`] with CEL.
//!
//! The `cel` crate parses expressions. This crate evaluates them, for three reasons: it enforces a
//! budget, so that no expression blocks the server; it works on JSON and its schema without a copy;
//! and it has the functions that Kubernetes adds.

#![forbid(unsafe_code)]
#![deny(clippy::indexing_slicing, clippy::string_slice)]

mod access;
mod bounds;
mod call;
mod cost;
mod device;
mod estimate;
mod eval;
pub mod format;
mod infer;
mod library;
mod number;
mod object;
pub mod pattern;
mod policy;
mod syntax;
mod text;
mod types;
mod url;
mod value;
pub mod work;

use std::sync::LazyLock;

use cel::common::ast::{Expr, IdedExpr};
use serde_json::Value;
use skep_schema::Structural;

pub use access::{Access, AccessTarget, Authorizer, Decision};
pub use bounds::{multiplies_by, occurrences_max};
pub use device::{DeviceSelector, check_device_selector};
use eval::Evaluation;
use infer::Scope;
pub use policy::{Declarations, Schema, Session, Variable};
use types::Type;
use value::Val;
use work::{EXPRESSION_WORK_BYTES_MAX, Meter};

/// The cost of one evaluation of a CEL expression. Beyond it, the evaluation fails.
#[doc(alias = "limit")]
const CALL_COST_MAX: u64 = 1_000_000;
/// The cost of all CEL rules for one custom resource. Beyond it, the object is refused.
#[doc(alias = "limit")]
const REQUEST_COST_MAX: u64 = 10_000_000;

/// A schema that allows everything.
static ANY: LazyLock<Structural> = LazyLock::new(Structural::default);

/// A parsed expression.
#[derive(Debug)]
pub struct Program {
    source: String,
    root: IdedExpr,
    /// The number of levels of `root`.
    depth: usize,
}

/// The remaining cost budget of a request.
pub struct Budget(u64);

impl Budget {
    /// The budget for all rules of one custom resource.
    #[must_use]
    pub fn of_request() -> Self {
        Self(REQUEST_COST_MAX)
    }
}

/// The variables of a rule.
pub struct Activation<'a> {
    /// `self`.
    pub value: &'a Value,
    /// `oldSelf`.
    pub old: Option<&'a Value>,
    /// Whether `oldSelf` is an optional value.
    pub optional: bool,
    /// The schema of both.
    pub schema: &'a Structural,
}

/// The value of an expression.
#[derive(Debug, PartialEq)]
pub enum ResultValue {
    /// A boolean.
    Bool(bool),
    /// A string.
    Text(String),
    /// A policy's mutation, as JSON.
    Json(Value),
    /// A value of another type, with the type's name.
    Other(&'static str),
}

/// The result of an evaluation.
#[derive(Debug, PartialEq)]
pub enum Outcome {
    /// The expression has a value.
    Value(ResultValue),
    /// A runtime error.
    Failed(Failure),
    /// The cost budget is exhausted.
    Spent,
}

/// A runtime error of an expression.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum Failure {
    /// No operator or function takes arguments of these types.
    #[error("no such overload")]
    NoOverload,
    /// The value of a policy's mutation has the wrong type.
    #[error("type mismatch: {0}")]
    TypeMismatch(String),
    /// Any other error, such as `no such key: x`.
    #[error("{0}")]
    Other(String),
}

impl Program {
    /// Parses an expression.
    ///
    /// # Errors
    /// A message if the expression is malformed, too long or too deep.
    pub fn read(text: &str) -> Result<Self, String> {
        let (root, depth) = syntax::parse(text)?;
        Ok(Self {
            source: text.to_owned(),
            root,
            depth,
        })
    }

    /// Whether the expression uses a variable.
    #[must_use]
    pub fn names(&self, name: &str) -> bool {
        syntax::nodes(&self.root)
            .any(|(_, expr)| matches!(expr, Expr::Ident(ident) if ident == name))
    }

    /// Checks a rule for the values of a schema. `whole` says whether these are resources.
    ///
    /// # Errors
    /// The type checker's messages for undeclared names and type mismatches.
    pub fn check(
        &self,
        schema: &Structural,
        whole: bool,
        optional_old: bool,
    ) -> Result<Checked, String> {
        let own = Type::of(schema, whole).unwrap_or(Type::Dyn);
        let old = if optional_old {
            Type::optional(own.clone())
        } else {
            own.clone()
        };
        self.check_with(&[("self", own, schema), ("oldSelf", old, schema)])
    }

    /// Like [`Program::check`], for an expression whose only variable has another name.
    ///
    /// # Errors
    /// Like [`Program::check`].
    fn check_variable(&self, name: &str, schema: &Structural) -> Result<Checked, String> {
        self.check_with(&[(name, Type::of(schema, false).unwrap_or(Type::Dyn), schema)])
    }

    fn check_with(&self, variables: &[(&str, Type<'_>, &Structural)]) -> Result<Checked, String> {
        let names = variables
            .iter()
            .map(|(name, found, _)| ((*name).to_owned(), found.clone()))
            .collect();
        let kind = infer::infer(
            self,
            &Scope {
                names,
                ..Scope::default()
            },
        )?
        .to_string();
        let schemas: Vec<_> = variables
            .iter()
            .map(|(name, _, schema)| (*name, *schema))
            .collect();
        Ok(Checked {
            kind,
            cost: syntax::with_stack(self.depth, || estimate::estimate(&self.root, &schemas)),
        })
    }

    /// Evaluates the expression.
    pub fn run<'a>(&'a self, activation: &Activation<'a>, budget: &mut Budget) -> Outcome {
        let own = Val::of(activation.value, activation.schema);
        let old = activation.old.map(|old| Val::of(old, activation.schema));
        let old = if activation.optional {
            Some(Val::Optional(old.map(std::rc::Rc::new)))
        } else {
            old
        };
        let mut names = vec![("self".to_owned(), own)];
        names.extend(old.map(|old| ("oldSelf".to_owned(), old)));
        let mut evaluation = Evaluation::new(names, budget.0);
        let result = evaluation.run(self);
        budget.0 = evaluation.budget;
        Outcome::of(result, |value| Ok(ResultValue::of(value)))
    }
}

impl ResultValue {
    fn of(value: &Val<'_>) -> Self {
        match value {
            Val::Bool(value) => Self::Bool(*value),
            Val::Text(text) => Self::Text(text.to_string()),
            other => Self::Other(other.type_name()),
        }
    }
}

impl Outcome {
    fn of(
        result: eval::Result<Val<'_>>,
        convert: impl FnOnce(&Val<'_>) -> Result<ResultValue, Failure>,
    ) -> Self {
        match result {
            Ok(value) => {
                let _meter = Meter::start(EXPRESSION_WORK_BYTES_MAX);
                let converted = syntax::with_stack(0, || convert(&value));
                if work::is_exhausted() {
                    Self::Spent
                } else {
                    converted.map_or_else(Self::Failed, Self::Value)
                }
            }
            Err(eval::EvalError::Spent) => Self::Spent,
            Err(eval::EvalError::Error(why)) => Self::Failed(why),
        }
    }
}

/// The result of checking an expression.
#[derive(Debug)]
pub struct Checked {
    /// The type, e.g. `bool`.
    pub kind: String,
    /// The estimated cost.
    pub cost: u64,
}

#[cfg(test)]
mod tests;

#[cfg(test)]
mod limit_tests;
