//! Evaluates expressions. Each step has a cost.

use std::borrow::Cow;
use std::collections::HashMap;
use std::rc::Rc;

use cel::common::ast::{
    CallExpr, ComprehensionExpr, EntryExpr, Expr, IdedExpr, LiteralValue, MapExpr, SelectExpr,
};

use crate::access::{self, Access, Authorizer};
use crate::value::Val;
use crate::work::{self, EXPRESSION_WORK_BYTES_MAX, Meter};
use crate::{CALL_COST_MAX, Failure, Program, call, object, syntax};

/// Why an evaluation failed.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum EvalError {
    Error(Failure),
    /// The cost budget is exhausted.
    Spent,
}

pub(super) type Result<T> = std::result::Result<T, EvalError>;

pub(super) fn error<T>(why: impl Into<String>) -> Result<T> {
    Err(EvalError::Error(Failure::Other(why.into())))
}

pub(super) fn no_overload<T>() -> Result<T> {
    Err(EvalError::Error(Failure::NoOverload))
}

/// The nesting depth of the lists, maps and optional values that a CEL expression builds. Beyond
/// it, the evaluation fails.
#[doc(alias = "limit")]
pub(super) const VALUE_DEPTH_MAX: usize = 256;

/// The length of a dependency chain among an admission policy's variables. Beyond it, the
/// evaluation fails.
#[doc(alias = "limit")]
pub(super) const VARIABLE_DEPTH_MAX: usize = 250;

/// The bytes of work that count as one unit of cost in the shared budget.
const BYTES_PER_COST: usize = 128;

/// The evaluation of expressions that have the same variables and a common budget.
pub(super) struct Evaluation<'a> {
    /// Variables, the innermost last.
    pub names: Vec<(String, Val<'a>)>,
    /// The number of names that all expressions share.
    base: usize,
    /// The remaining cost budget of the current expression.
    left: u64,
    /// The remaining cost budget of all expressions.
    pub budget: u64,
    /// The number of nested evaluations, each for a variable of the one before.
    running: usize,
    /// The fields of `variables`.
    variables: &'a [(String, std::result::Result<Program, String>)],
    /// The values of the variables evaluated so far.
    values: HashMap<&'a str, Result<Val<'a>>>,
    pub authorizer: Option<&'a dyn Authorizer>,
}

impl<'a> Evaluation<'a> {
    pub(super) fn new(names: Vec<(String, Val<'a>)>, budget: u64) -> Self {
        let base = names.len();
        Self {
            names,
            base,
            left: 0,
            budget,
            running: 0,
            variables: &[],
            values: HashMap::new(),
            authorizer: None,
        }
    }

    /// Adds `variables`, which can refer to each other in their order, and `authorizer`.
    pub(super) fn with_policy(
        mut self,
        variables: &'a [(String, std::result::Result<Program, String>)],
        authorizer: &'a dyn Authorizer,
    ) -> Self {
        self.names.push(("variables".to_owned(), Val::Variables));
        self.names.push((
            "authorizer".to_owned(),
            Val::Access(Rc::new(Access::default())),
        ));
        self.base = self.names.len();
        Self {
            variables,
            authorizer: Some(authorizer),
            ..self
        }
    }

    /// Evaluates an expression within the per-expression and the shared cost limit.
    pub(super) fn run(&mut self, program: &'a Program) -> Result<Val<'a>> {
        if self.running > VARIABLE_DEPTH_MAX {
            return error(format!(
                "variables may not depend on each other more than {VARIABLE_DEPTH_MAX} levels deep"
            ));
        }
        let allowed = self.budget.min(CALL_COST_MAX);
        let outer = std::mem::replace(&mut self.left, allowed);
        let inner = self.names.split_off(self.base);
        let meter = (self.running == 0).then(|| Meter::start(EXPRESSION_WORK_BYTES_MAX));
        self.running += 1;
        let result = syntax::with_stack(program.depth, || self.eval(&program.root));
        self.running -= 1;
        self.names.truncate(self.base);
        self.names.extend(inner);
        let work_cost = meter.map_or(0, |meter| meter.used_bytes() / BYTES_PER_COST);
        self.budget = self
            .budget
            .saturating_sub(allowed - self.left + work_cost as u64);
        self.left = outer;
        result
    }

    /// The value of a field of `variables`, which is evaluated once.
    fn variable(&mut self, name: &str) -> Result<Val<'a>> {
        let variables = self.variables;
        let Some((name, program)) = variables.iter().find(|(known, _)| known == name) else {
            return error(format!("no such key: {name}"));
        };
        if let Some(value) = self.values.get(name.as_str()) {
            return value.clone();
        }
        // A variable that refers to itself has no value.
        self.values
            .insert(name, error(format!("variable \"{name}\" refers to itself")));
        let value = match program {
            Ok(program) => self.run(program),
            Err(why) => error(format!(
                "composited variable \"{name}\" fails to compile: {why}"
            )),
        };
        self.values.insert(name, value.clone());
        value
    }

    pub(super) fn spend(&mut self, cost: usize) -> Result<()> {
        let cost = u64::try_from(cost).unwrap_or(u64::MAX);
        self.left = self.left.checked_sub(cost).ok_or(EvalError::Spent)?;
        Ok(())
    }

    pub(super) fn eval(&mut self, expr: &IdedExpr) -> Result<Val<'a>> {
        self.spend(1)?;
        let result = self.unchecked(expr);
        let is_too_deep = match &result {
            Ok(value) => {
                work::charge(value.owned_bytes())
                    && wraps(&expr.expr)
                    && value.is_deeper(VALUE_DEPTH_MAX)
            }
            Err(EvalError::Error(Failure::Other(why))) => !work::charge(why.len()),
            Err(_) => false,
        };
        if work::is_exhausted() {
            return Err(EvalError::Spent);
        }
        if is_too_deep {
            return error(format!(
                "values may not be nested more than {VALUE_DEPTH_MAX} levels deep"
            ));
        }
        result
    }

    fn unchecked(&mut self, expr: &IdedExpr) -> Result<Val<'a>> {
        match &expr.expr {
            Expr::Literal(literal) => Ok(constant(literal)),
            Expr::Ident(name) => self.name(name, &expr.expr),
            Expr::Select(select) => match call::named_type(&expr.expr) {
                Some(name) => Ok(Val::Type(name)),
                None => self.select(select),
            },
            Expr::Call(call) => self.call(call),
            Expr::List(list) => {
                let mut items = Vec::new();
                for (i, element) in list.elements.iter().enumerate() {
                    match (
                        self.eval(element)?,
                        list.optional_indices.binary_search(&i).is_ok(),
                    ) {
                        (Val::Optional(value), true) => {
                            items.extend(value.map(Rc::unwrap_or_clone));
                        }
                        (value, _) => items.push(value),
                    }
                }
                Ok(Val::list(items))
            }
            Expr::Map(map) => self.map(map),
            Expr::Comprehension(comprehension) => self.comprehension(comprehension),
            Expr::Struct(of) => object::of(self, of),
            Expr::Unspecified => error("unsupported expression"),
        }
    }

    fn name(&self, name: &str, expr: &Expr) -> Result<Val<'a>> {
        if let Some((_, value)) = self.names.iter().rev().find(|(known, _)| known == name) {
            return Ok(value.clone());
        }
        match call::named_type(expr) {
            Some(known) => Ok(Val::Type(known)),
            None => error(format!("no such attribute(s): {name}")),
        }
    }

    fn select(&mut self, select: &SelectExpr) -> Result<Val<'a>> {
        let value = match self.eval(&select.operand)? {
            // The field of an optional value is optional.
            Val::Optional(None) if select.test => return Ok(Val::Bool(false)),
            Val::Optional(None) => return Ok(Val::Optional(None)),
            Val::Optional(Some(value)) => {
                let field = value.field(&select.field);
                return Ok(if select.test {
                    Val::Bool(field.is_some())
                } else {
                    Val::Optional(field.map(Rc::new))
                });
            }
            Val::Variables if select.test => {
                return Ok(Val::Bool(
                    self.variables.iter().any(|(name, _)| *name == select.field),
                ));
            }
            Val::Variables => return self.variable(&select.field),
            Val::Access(_) if select.field == "requestResource" => return access::of_request(self),
            value => value,
        };
        if !matches!(value.type_name(), "map") {
            return no_overload();
        }
        let field = value.field(&select.field);
        if select.test {
            return Ok(Val::Bool(field.is_some()));
        }
        field.map_or_else(|| error(format!("no such key: {}", select.field)), Ok)
    }

    fn map(&mut self, map: &MapExpr) -> Result<Val<'a>> {
        let mut entries: Vec<(Val<'a>, Val<'a>)> = Vec::new();
        for entry in &map.entries {
            let EntryExpr::MapEntry(entry) = &entry.expr else {
                return no_overload();
            };
            let key = self.eval(&entry.key)?;
            let value = self.eval(&entry.value)?;
            self.spend(entries.len() / 8)?;
            if entries.iter().any(|(other, _)| other.equals(&key)) {
                return error("Failed with repeated key");
            }
            match value {
                Val::Optional(value) if entry.optional => {
                    entries.extend(value.map(|value| (key, Rc::unwrap_or_clone(value))));
                }
                value => entries.push((key, value)),
            }
        }
        Ok(Val::Map(Rc::new(entries)))
    }

    fn comprehension(&mut self, c: &ComprehensionExpr) -> Result<Val<'a>> {
        let range = self.eval(&c.iter_range)?;
        let pairs = self.pairs(&range, c.iter_var2.is_some())?;
        let first = self.eval(&c.accu_init)?;
        let floor = self.names.len();
        self.names.push((c.accu_var.clone(), first));
        let result = self.iterate(c, pairs, floor);
        let result = match result {
            Ok(()) => self.eval(&c.result),
            Err(problem) => Err(problem),
        };
        self.names.truncate(floor);
        result
    }

    fn iterate(
        &mut self,
        c: &ComprehensionExpr,
        pairs: Vec<(Val<'a>, Val<'a>)>,
        accu: usize,
    ) -> Result<()> {
        let mut failed = None;
        for (first, second) in pairs {
            if matches!(self.eval(&c.loop_cond)?, Val::Bool(false)) {
                return Ok(());
            }
            self.names.push((c.iter_var.clone(), first));
            if let Some(name) = &c.iter_var2 {
                self.names.push((name.clone(), second));
            }
            let next = self.step(&c.loop_step, &c.accu_var, accu);
            self.names.truncate(accu + 1);
            match next {
                Ok(next) => *self.accumulator(accu)? = next,
                // A later element that decides the result overrides the error, as with `&&` and
                // `||`.
                Err(problem @ EvalError::Error(_))
                    if matches!(self.names.get(accu), Some((_, Val::Bool(_)))) =>
                {
                    failed.get_or_insert(problem);
                }
                Err(problem) => return Err(problem),
            }
        }
        match failed {
            Some(problem) if !matches!(self.eval(&c.loop_cond)?, Val::Bool(false)) => Err(problem),
            _ => Ok(()),
        }
    }

    fn accumulator(&mut self, index: usize) -> Result<&mut Val<'a>> {
        self.names
            .get_mut(index)
            .map_or_else(no_overload, |(_, value)| Ok(value))
    }

    /// The accumulator's next value. Lists grow in place, so that a list of n elements takes n
    /// steps.
    fn step(&mut self, step: &IdedExpr, accu_var: &str, accu: usize) -> Result<Val<'a>> {
        if let Expr::Call(call) = &step.expr {
            if call.func_name == "_?_:_"
                && let [condition, yes, no] = call.args.as_slice()
            {
                return match self.eval(condition)? {
                    Val::Bool(true) => self.step(yes, accu_var, accu),
                    Val::Bool(false) => self.step(no, accu_var, accu),
                    _ => no_overload(),
                };
            }
            if call.func_name == "_+_"
                && let [left, right] = call.args.as_slice()
                && matches!(&left.expr, Expr::Ident(name) if name == accu_var)
                && matches!(self.accumulator(accu)?, Val::List(_))
            {
                let added = self.eval(right)?;
                let Some(items) = added.items() else {
                    return no_overload();
                };
                self.spend(items.len())?;
                if let Val::List(mut list) = std::mem::replace(self.accumulator(accu)?, Val::Null) {
                    Rc::make_mut(&mut list).extend(items);
                    return Ok(Val::List(list));
                }
            }
        }
        self.eval(step)
    }

    /// The items of a comprehension: elements or keys. With two variables, indexes and elements, or
    /// keys and values.
    fn pairs(&mut self, range: &Val<'a>, both: bool) -> Result<Vec<(Val<'a>, Val<'a>)>> {
        self.spend(range.len().unwrap_or(0) / 4)?;
        if let Some(items) = range.items() {
            let pair = |(i, item): (usize, Val<'a>)| match both {
                true => (Val::Int(i64::try_from(i).unwrap_or(i64::MAX)), item),
                false => (item, Val::Null),
            };
            return Ok(items.into_iter().enumerate().map(pair).collect());
        }
        range.entries().map_or_else(no_overload, Ok)
    }

    /// Calls `look` for each element with two variables set, until it returns false.
    pub(super) fn for_each(
        &mut self,
        range: &Val<'a>,
        names: [&str; 2],
        look: &mut dyn FnMut(&mut Self, &Val<'a>) -> Result<bool>,
    ) -> Result<()> {
        let floor = self.names.len();
        for (first, second) in self.pairs(range, true)? {
            self.names.extend(
                names
                    .map(str::to_owned)
                    .into_iter()
                    .zip([first.clone(), second]),
            );
            let more = look(self, &first);
            self.names.truncate(floor);
            if !more? {
                break;
            }
        }
        Ok(())
    }

    /// Evaluates an expression with one more variable.
    pub(super) fn with_variable(
        &mut self,
        name: &str,
        value: Val<'a>,
        expr: &IdedExpr,
    ) -> Result<Val<'a>> {
        let floor = self.names.len();
        self.names.push((name.to_owned(), value));
        let result = self.eval(expr);
        self.names.truncate(floor);
        result
    }

    fn call(&mut self, call: &CallExpr) -> Result<Val<'a>> {
        match (call.func_name.as_str(), call.args.as_slice()) {
            ("_&&_", [left, right]) => self.logic(left, right, false),
            ("_||_", [left, right]) => self.logic(left, right, true),
            ("_?_:_", [condition, yes, no]) => match self.eval(condition)? {
                Val::Bool(true) => self.eval(yes),
                Val::Bool(false) => self.eval(no),
                _ => no_overload(),
            },
            ("@not_strictly_false", [value]) => match self.eval(value) {
                Ok(Val::Bool(value)) => Ok(Val::Bool(value)),
                Err(EvalError::Spent) => Err(EvalError::Spent),
                _ => Ok(Val::Bool(true)),
            },
            _ => call::call(self, call),
        }
    }

    /// Evaluates `&&` and `||`. A side that decides the result overrides an error in the other.
    fn logic(&mut self, left: &IdedExpr, right: &IdedExpr, decides: bool) -> Result<Val<'a>> {
        let first = self.eval(left);
        match first {
            Ok(Val::Bool(value)) if value == decides => return Ok(Val::Bool(decides)),
            Err(EvalError::Spent) => return Err(EvalError::Spent),
            _ => {}
        }
        match (first, self.eval(right)) {
            (_, Ok(Val::Bool(value))) if value == decides => Ok(Val::Bool(decides)),
            (_, Err(EvalError::Spent)) => Err(EvalError::Spent),
            (Ok(Val::Bool(_)), Ok(Val::Bool(_))) => Ok(Val::Bool(!decides)),
            (Err(problem), _) | (_, Err(problem)) => Err(problem),
            _ => no_overload(),
        }
    }
}

/// Whether the value of an expression can be deeper than those of its subexpressions.
fn wraps(expr: &Expr) -> bool {
    match expr {
        Expr::List(_) | Expr::Map(_) | Expr::Struct(_) => true,
        Expr::Call(call) => {
            matches!(
                call.func_name.as_str(),
                "of" | "ofNonZeroValue" | "optMap" | "transformList" | "transformMap"
            )
        }
        _ => false,
    }
}

fn constant<'a>(literal: &LiteralValue) -> Val<'a> {
    match literal {
        LiteralValue::Boolean(value) => Val::Bool(*value.inner()),
        LiteralValue::Bytes(value) => Val::Bytes(value.inner().into()),
        LiteralValue::Double(value) => Val::Double(*value.inner()),
        LiteralValue::Int(value) => Val::Int(*value.inner()),
        LiteralValue::Null => Val::Null,
        LiteralValue::String(value) => Val::Text(Cow::Owned(value.inner().to_owned())),
        LiteralValue::UInt(value) => Val::UInt(*value.inner()),
    }
}
