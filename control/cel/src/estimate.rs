//! Estimates the cost of a rule, given the sizes that its schema allows.

use cel::common::ast::{CallExpr, ComprehensionExpr, Expr, IdedExpr, LiteralValue};
use skep_schema::{Additional, Structural};

use crate::bounds::size_max;
use crate::call::{NAMESPACES, named_type};
use crate::cost;
use crate::value::unescape;

/// The cost of each iteration, besides its expressions.
const STEP_COST: u64 = 3;

/// The type of an expression, as far as the schema tells.
#[derive(Clone, Copy)]
pub(super) enum StaticType<'a> {
    Of(&'a Structural),
    Text,
    List,
    /// A number, a boolean or a time.
    Scalar,
    /// The type is unknown.
    Nothing,
}

/// An expression's type, size and cost.
#[derive(Clone, Copy)]
pub(super) struct Estimate<'a> {
    pub static_type: StaticType<'a>,
    /// The maximum number of characters or elements, if known.
    pub size: Option<u64>,
    /// The estimated cost.
    pub cost: u64,
}

impl<'a> Estimate<'a> {
    const NOTHING: Self = Self {
        static_type: StaticType::Nothing,
        size: None,
        cost: 1,
    };

    fn of(static_type: StaticType<'a>, cost: u64) -> Self {
        let size = match static_type {
            StaticType::Of(schema) => Some(size_max(schema)),
            StaticType::Scalar => Some(1),
            StaticType::Text | StaticType::List | StaticType::Nothing => None,
        };
        Self {
            static_type,
            size,
            cost,
        }
    }

    fn plus(self, cost: u64) -> Self {
        Self {
            cost: self.cost.saturating_add(cost),
            ..self
        }
    }

    fn is_of(&self, kind: &str) -> bool {
        matches!(self.static_type, StaticType::Of(schema) if schema.kind == kind && !schema.int_or_string)
    }

    pub(super) fn is_text(&self) -> bool {
        matches!(self.static_type, StaticType::Text) || self.is_of("string")
    }

    pub(super) fn is_list(&self) -> bool {
        matches!(self.static_type, StaticType::List) || self.is_of("array")
    }

    fn is_map(&self) -> bool {
        matches!(self.static_type, StaticType::Of(schema) if schema.additional.is_some())
    }

    /// Whether values can differ in size.
    fn varies(&self) -> bool {
        !matches!(self.static_type, StaticType::Scalar)
            && !matches!(self.static_type, StaticType::Of(schema) if matches!(schema.kind.as_str(), "boolean" | "integer" | "number"))
    }

    /// The key and the value of an element, for loops.
    pub(super) fn entry(&self) -> (Self, Self) {
        let value = match self.static_type {
            StaticType::Of(schema) => element(schema),
            _ => StaticType::Nothing,
        };
        let key = if self.is_of("object") {
            Self {
                static_type: StaticType::Text,
                size: Some(0),
                cost: 1,
            }
        } else {
            Self::of(StaticType::Scalar, 1)
        };
        (key, Self::of(value, 1))
    }
}

/// Estimates the cost of an expression with the given variables.
pub(super) fn estimate(expr: &IdedExpr, names: &[(&str, &Structural)]) -> u64 {
    let names = names
        .iter()
        .map(|(name, schema)| ((*name).to_owned(), Estimate::of(StaticType::Of(schema), 1)));
    Estimator {
        names: names.collect(),
    }
    .of(expr)
    .cost
}

struct Estimator<'a> {
    names: Vec<(String, Estimate<'a>)>,
}

impl<'a> Estimator<'a> {
    fn of(&mut self, expr: &IdedExpr) -> Estimate<'a> {
        match &expr.expr {
            Expr::Ident(name) => match self.names.iter().rev().find(|(other, _)| other == name) {
                Some((_, estimate)) => Estimate {
                    cost: 1,
                    ..*estimate
                },
                None => Estimate::NOTHING,
            },
            Expr::Literal(literal) => match literal {
                LiteralValue::String(text) => Estimate {
                    static_type: StaticType::Text,
                    size: Some(text.inner().chars().count() as u64),
                    cost: 0,
                },
                LiteralValue::Bytes(bytes) => Estimate {
                    static_type: StaticType::Text,
                    size: Some(bytes.inner().len() as u64),
                    cost: 0,
                },
                _ => Estimate::of(StaticType::Scalar, 0),
            },
            Expr::Select(_) if named_type(&expr.expr).is_some() => Estimate::NOTHING,
            Expr::Select(select) => {
                let operand = self.of(&select.operand);
                let static_type = field(operand.static_type, &select.field);
                // `has()` costs nothing.
                let cost =
                    u64::from(!select.test && !matches!(operand.static_type, StaticType::Nothing));
                let static_type = if select.test {
                    StaticType::Scalar
                } else {
                    static_type
                };
                let estimate = Estimate::of(static_type, operand.cost.saturating_add(cost));
                // Upstream finds no schema for `map.key`.
                if operand.is_map() {
                    Estimate {
                        size: (!estimate.varies()).then_some(1),
                        ..estimate
                    }
                } else {
                    estimate
                }
            }
            Expr::Call(call) => self.call(call),
            Expr::Comprehension(comprehension) => self.comprehension(comprehension),
            other => {
                let (static_type, mut cost, parts) = match other {
                    Expr::List(_) => (StaticType::List, 10, 1),
                    Expr::Map(_) => (StaticType::Nothing, 30, 2),
                    _ => (StaticType::Nothing, 40, 1),
                };
                let children = crate::syntax::children(other);
                for child in &children {
                    cost = self.of(child).cost.saturating_add(cost);
                }
                Estimate {
                    static_type,
                    size: Some(children.len() as u64 / parts),
                    cost,
                }
            }
        }
    }

    fn all(&mut self, args: &[IdedExpr]) -> Vec<Estimate<'a>> {
        args.iter().map(|arg| self.of(arg)).collect()
    }

    fn call(&mut self, call: &CallExpr) -> Estimate<'a> {
        let name = call.func_name.as_str();
        if let Some(target) = &call.target {
            let namespace = matches!(&target.expr, Expr::Ident(name) if NAMESPACES.contains(&name.as_str())
                && !self.names.iter().any(|(known, _)| known == name));
            let target = if namespace {
                None
            } else {
                Some(self.of(target))
            };
            return self.method(call, target);
        }
        if let (true, [value, key]) = (
            matches!(name, "_?._" | "_[_]" | "_[?_]"),
            call.args.as_slice(),
        ) {
            return self.index(name, value, key);
        }
        let args = self.all(&call.args);
        if let ("_?_:_", [condition, yes, no]) = (name, args.as_slice()) {
            let static_type = if matches!(yes.static_type, StaticType::Nothing) {
                no.static_type
            } else {
                yes.static_type
            };
            let estimate = Estimate {
                static_type,
                size: yes.size.max(no.size),
                cost: yes.cost.max(no.cost),
            };
            return estimate.plus(condition.cost);
        }
        cost::call(name, None, &args).plus(total(&args))
    }

    fn index(&mut self, name: &str, value: &IdedExpr, key: &IdedExpr) -> Estimate<'a> {
        let value = self.of(value);
        if let ("_?._", Expr::Literal(LiteralValue::String(field))) = (name, &key.expr) {
            let static_type = self::field(value.static_type, field.inner());
            return Estimate::of(static_type, value.cost.saturating_add(1));
        }
        value.entry().1.plus(value.cost).plus(self.of(key).cost)
    }

    /// A method, a macro, or a function of a library. Macros declare variables.
    fn method(&mut self, call: &CallExpr, target: Option<Estimate<'a>>) -> Estimate<'a> {
        let name = call.func_name.as_str();
        let ident = |expr: &IdedExpr| {
            if let Expr::Ident(name) = &expr.expr {
                Some(name.clone())
            } else {
                None
            }
        };
        let (key, value) = target.map_or((Estimate::NOTHING, Estimate::NOTHING), |target| {
            target.entry()
        });
        let before = target.map_or(0, |target| target.cost);
        match (name, call.args.as_slice()) {
            (
                "all" | "exists" | "existsOne" | "transformList" | "transformMap",
                [one, other, inner @ ..],
            ) if !inner.is_empty() => {
                let names = [(ident(one), key), (ident(other), value)];
                let inner = self.within(names, |estimator| estimator.all(inner));
                let size = target.and_then(|target| target.size);
                let each = total(&inner).saturating_add(STEP_COST);
                let static_type = if name.starts_with("transform") {
                    StaticType::List
                } else {
                    StaticType::Scalar
                };
                Estimate {
                    static_type,
                    size,
                    cost: each.saturating_mul(size.unwrap_or(1)),
                }
                .plus(before)
            }
            ("optMap" | "optFlatMap", [variable, inner]) => {
                let own = target.unwrap_or(Estimate::NOTHING);
                self.within([(ident(variable), own)], |estimator| estimator.of(inner))
                    .plus(before)
                    .plus(1)
            }
            ("bind", [variable, value, inner]) if target.is_none() => {
                let value = self.of(value);
                self.within([(ident(variable), value)], |estimator| estimator.of(inner))
                    .plus(value.cost)
                    .plus(1)
            }
            (_, args) => {
                let args = self.all(args);
                cost::call(name, target.as_ref(), &args)
                    .plus(before)
                    .plus(total(&args))
            }
        }
    }

    /// Estimates something with more variables.
    fn within<const N: usize, T>(
        &mut self,
        names: [(Option<String>, Estimate<'a>); N],
        look: impl FnOnce(&mut Self) -> T,
    ) -> T {
        let floor = self.names.len();
        self.names.extend(
            names
                .into_iter()
                .filter_map(|(name, estimate)| Some((name?, estimate))),
        );
        let found = look(self);
        self.names.truncate(floor);
        found
    }

    fn comprehension(&mut self, c: &ComprehensionExpr) -> Estimate<'a> {
        let range = self.of(&c.iter_range);
        let init = self.of(&c.accu_init);
        let (key, value) = range.entry();
        // A single variable is an element of a list, or a key of a map.
        let first = if c.iter_var2.is_some() || range.is_of("object") {
            key
        } else {
            value
        };
        let names = [
            (Some(c.accu_var.clone()), init),
            (Some(c.iter_var.clone()), first),
            (c.iter_var2.clone(), value),
        ];
        let [condition, step, result] = self.within(names, |estimator| {
            [&c.loop_cond, &c.loop_step, &c.result].map(|part| estimator.of(part))
        });
        let each = condition.cost.saturating_add(step.cost);
        let size = if init.is_list() { range.size } else { Some(1) };
        let cost = each.saturating_mul(range.size.unwrap_or(1));
        Estimate {
            static_type: init.static_type,
            size,
            cost,
        }
        .plus(range.cost)
        .plus(init.cost)
        .plus(result.cost)
    }
}

/// The type of a field, as far as the schema tells.
fn field<'a>(operand: StaticType<'a>, name: &str) -> StaticType<'a> {
    let StaticType::Of(schema) = operand else {
        return StaticType::Nothing;
    };
    match (schema.properties.get(&*unescape(name)), &schema.additional) {
        (Some(child), _) => StaticType::Of(child),
        (None, Some(Additional::Fit(child))) => StaticType::Of(child),
        (None, _) => StaticType::Nothing,
    }
}

fn element(schema: &Structural) -> StaticType<'_> {
    match (&schema.items, &schema.additional) {
        (Some(items), _) => StaticType::Of(items),
        (None, Some(Additional::Fit(child))) => StaticType::Of(child),
        _ => StaticType::Nothing,
    }
}

fn total(all: &[Estimate<'_>]) -> u64 {
    all.iter()
        .fold(0, |sum, estimate| sum.saturating_add(estimate.cost))
}
