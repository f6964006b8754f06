//! Expressions of admission policies: the types of their variables, and their evaluation.

use serde_json::Value;
use skep_schema::Structural;

use crate::access::Authorizer;
use crate::eval::Evaluation;
use crate::infer::{self, Scope};
use crate::types::Type;
use crate::value::Val;
use crate::{ANY, Failure, Outcome, Program, ResultValue, object};

/// A schema for the type of a variable.
pub struct Schema {
    schema: Structural,
    whole: bool,
}

impl Schema {
    /// Reads an OpenAPI schema without references.
    #[must_use]
    pub fn new(schema: &Value) -> Self {
        Self {
            schema: Structural::read(schema),
            whole: false,
        }
    }

    /// Like [`Schema::new`], for a resource, which has a kind, a version and metadata even if the
    /// schema does not describe them.
    #[must_use]
    pub fn of_resource(schema: &Value) -> Self {
        Self {
            whole: true,
            ..Self::new(schema)
        }
    }
}

/// The variables of a policy's expressions, to check their types.
#[derive(Clone)]
pub struct Declarations<'a>(Scope<'a>);

impl<'a> Declarations<'a> {
    /// Declares variables, with a schema or of any type.
    #[must_use]
    pub fn new(names: &[(&str, Option<&'a Schema>)]) -> Self {
        let declare = |(name, schema): &(&str, Option<&'a Schema>)| {
            let found = schema.and_then(|schema| Type::of(&schema.schema, schema.whole));
            ((*name).to_owned(), found.unwrap_or(Type::Dyn))
        };
        Self(Scope {
            names: names.iter().map(declare).collect(),
            ..Scope::default()
        })
    }

    /// Also declares `authorizer`.
    #[must_use]
    pub fn with_authorizer(mut self) -> Self {
        self.0.names.push((
            "authorizer".to_owned(),
            Type::Plain("kubernetes.authorization.Authorizer"),
        ));
        self
    }

    /// Also allows `Object{…}` and `JSONPatch{…}`.
    #[must_use]
    pub fn with_patches(mut self) -> Self {
        self.0.patches = true;
        self
    }

    /// Adds a field to `variables`, which the first call declares. After an error, the field has
    /// any type.
    ///
    /// # Errors
    /// Like [`Declarations::check`].
    pub fn add_variable(&mut self, (name, program): &Variable) -> Result<(), String> {
        if self.0.variables.is_empty() {
            self.0.names.push(("variables".to_owned(), Type::Variables));
        }
        let found = match program {
            Ok(program) => infer::infer(program, &self.0),
            Err(why) => Err(why.clone()),
        };
        let (found, result) =
            found.map_or_else(|why| (Type::Dyn, Err(why)), |found| (found, Ok(())));
        self.0.variables.push((name.clone(), found));
        result
    }

    /// The type of an expression, such as `bool` or `list(JSONPatch)`.
    ///
    /// # Errors
    /// The type checker's messages for undeclared names and type mismatches.
    pub fn check(&self, program: &Program) -> Result<String, String> {
        infer::infer(program, &self.0).map(|found| found.to_string())
    }
}

/// A named expression, or its parse error.
pub type Variable = (String, Result<Program, String>);

/// Evaluates the expressions of a policy for one request. They share a budget, and `variables`,
/// each of which is evaluated at most once.
pub struct Session<'a>(Evaluation<'a>);

impl<'a> Session<'a> {
    /// `names` are the values that expressions can use. `cost_max` limits the cost of all
    /// expressions.
    #[must_use]
    pub fn new(
        names: &[(&'static str, &'a Value)],
        variables: &'a [Variable],
        authorizer: &'a dyn Authorizer,
        cost_max: u64,
    ) -> Self {
        let names = names
            .iter()
            .map(|(name, value)| ((*name).to_owned(), Val::of(value, &ANY)))
            .collect();
        Self(Evaluation::new(names, cost_max).with_policy(variables, authorizer))
    }

    /// Evaluates an expression.
    pub fn evaluate(&mut self, program: &'a Program) -> Outcome {
        Outcome::of(self.0.run(program), |value| Ok(ResultValue::of(value)))
    }

    /// Evaluates an expression whose value has any type. The result is JSON.
    pub fn json(&mut self, program: &'a Program) -> Outcome {
        Outcome::of(self.0.run(program), |value| {
            object::to_json(value, None).map(ResultValue::Json)
        })
    }

    /// Evaluates an expression whose value is an `Object{…}`: the fields that a policy sets.
    pub fn object(&mut self, program: &'a Program) -> Outcome {
        Outcome::of(self.0.run(program), |value| match value {
            Val::Struct(..) => object::to_json(value, Some(object::OBJECT)).map(ResultValue::Json),
            other => Err(Failure::Other(format!(
                "unsupported return type from ApplyConfiguration expression: {}",
                other.type_name()
            ))),
        })
    }

    /// Evaluates an expression whose value is a list of `JSONPatch{…}`. The result is a JSON patch
    /// (RFC 6902).
    pub fn patch(&mut self, program: &'a Program) -> Outcome {
        Outcome::of(self.0.run(program), |value| {
            object::to_patch(value).map(ResultValue::Json)
        })
    }
}
