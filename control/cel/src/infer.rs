//! The type checker: infers the type of an expression, with upstream's error messages.

use std::sync::Arc;

use cel::common::ast::{
    CallExpr, ComprehensionExpr, EntryExpr, Expr, IdedExpr, ListExpr, LiteralValue, MapExpr,
    StructExpr,
};

use crate::call::{NAMESPACES, named_type};
use crate::types::{BOOL, FUNCTIONS, INT, PARAMS, STRING, Type};
use crate::work::{self, EXPRESSION_WORK_BYTES_MAX, Meter};
use crate::{Program, format, object, pattern, syntax, text};

/// Upstream's limit on reported errors.
const ERRORS_MAX: usize = 100;

/// The size of a type in a CEL expression: `map(string, list(int))` has four parts. An expression
/// with a larger type does not compile.
#[doc(alias = "limit")]
pub(super) const TYPE_PARTS_MAX: usize = 512;

/// The work that is charged for visiting one part of a type.
const PART_BYTES: usize = 16;

/// The names that an expression can use, and their types.
#[derive(Clone, Default)]
pub(super) struct Scope<'a> {
    pub names: Vec<(String, Type<'a>)>,
    /// The fields of `variables`.
    pub variables: Vec<(String, Type<'a>)>,
    /// Whether the expression can make an `Object{…}` and a `JSONPatch{…}`.
    pub patches: bool,
}

/// The type of an expression.
///
/// # Errors
/// All type errors in the expression, with their source locations.
pub(super) fn infer<'a>(program: &Program, scope: &Scope<'a>) -> Result<Type<'a>, String> {
    let mut infer = Infer {
        names: scope.names.clone(),
        scope,
        known: Vec::new(),
        trail: Vec::new(),
        mixed: false,
        errors: Vec::new(),
    };
    let _meter = Meter::start(EXPRESSION_WORK_BYTES_MAX);
    let found = syntax::with_stack(program.depth + TYPE_PARTS_MAX, || {
        let found = infer.expr(&program.root);
        infer.resolved(&found)
    });
    if work::is_exhausted() {
        let why = format!(
            "the expression is too complex to check; a type can have at most {TYPE_PARTS_MAX} parts"
        );
        infer.errors = vec![(program.root.id, why)];
    }
    if infer.errors.is_empty() {
        Ok(found)
    } else {
        Err(syntax::located(&program.source, infer.errors))
    }
}

struct Infer<'a, 's> {
    /// Names with their types, the innermost last.
    names: Vec<(String, Type<'a>)>,
    scope: &'s Scope<'a>,
    /// The substitutions for type variables.
    known: Vec<Option<Type<'a>>>,
    /// The undo log for the substitutions.
    trail: Vec<(usize, Option<Type<'a>>)>,
    /// Whether the elements of a literal may have several types, as in the arguments of `format`.
    mixed: bool,
    /// Errors with the ids of their expressions.
    errors: Vec<(u64, String)>,
}

impl<'a> Infer<'a, '_> {
    fn error(&mut self, id: u64, text: String) -> Type<'a> {
        if self.errors.len() < ERRORS_MAX {
            self.errors.push((id, text));
        }
        Type::Dyn
    }

    fn undeclared(&mut self, id: u64, name: &str) -> Type<'a> {
        self.error(
            id,
            format!("undeclared reference to '{name}' (in container '')"),
        )
    }

    /// Types share their parts, so each level of an expression could double the size of its type.
    /// Resolving the type checks its size.
    fn expr(&mut self, expr: &IdedExpr) -> Type<'a> {
        let found = self.unchecked(expr);
        self.resolved(&found);
        if work::is_exhausted() {
            Type::Dyn
        } else {
            found
        }
    }

    fn unchecked(&mut self, expr: &IdedExpr) -> Type<'a> {
        match &expr.expr {
            Expr::Literal(literal) => match literal {
                LiteralValue::Boolean(_) => BOOL,
                LiteralValue::Bytes(_) => Type::Plain("bytes"),
                LiteralValue::Double(_) => Type::Plain("double"),
                LiteralValue::Int(_) => INT,
                LiteralValue::Null => Type::Null,
                LiteralValue::String(_) => STRING,
                LiteralValue::UInt(_) => Type::Plain("uint"),
            },
            Expr::Ident(name) => match self.names.iter().rev().find(|(known, _)| known == name) {
                Some((_, found)) => found.clone(),
                None if named_type(&expr.expr).is_some() => Type::Of("type", [].into()),
                None => self.undeclared(expr.id, name),
            },
            Expr::Select(_) if named_type(&expr.expr).is_some() => Type::Of("type", [].into()),
            Expr::Select(select) => {
                let operand = self.expr(&select.operand);
                let found = self.field(expr.id, &operand, &select.field);
                if select.test { BOOL } else { found }
            }
            Expr::Call(call) => self.call(expr.id, call),
            Expr::List(list) => self.list(list),
            Expr::Map(map) => self.map(map),
            Expr::Struct(of) => self.object(expr.id, of),
            Expr::Comprehension(comprehension) => self.comprehension(comprehension),
            Expr::Unspecified => Type::Dyn,
        }
    }

    /// The type of a field. That of an optional object's field is optional.
    fn field(&mut self, id: u64, operand: &Type<'a>, name: &str) -> Type<'a> {
        let undefined = format!("undefined field '{name}'");
        match self.resolved(operand) {
            Type::Of("optional_type", inner) => {
                let inner = inner.first().cloned().unwrap_or(Type::Dyn);
                Type::optional(self.field(id, &inner, name))
            }
            Type::Of("map", of) => of.get(1).cloned().unwrap_or(Type::Dyn),
            Type::Variables => match self.scope.variables.iter().find(|(known, _)| known == name) {
                Some((_, found)) => found.clone(),
                None => self.error(id, undefined),
            },
            Type::Plain("kubernetes.authorization.Authorizer") if name == "requestResource" => {
                Type::Plain("kubernetes.authorization.ResourceCheck")
            }
            operand @ (Type::Object { .. } | Type::Meta) => match operand.field(name) {
                Some(found) => found,
                None => self.error(id, undefined),
            },
            Type::Dyn | Type::Param(_) | Type::Struct(_) => Type::Dyn,
            other => self.error(
                id,
                format!("type '{other}' does not support field selection"),
            ),
        }
    }

    fn call(&mut self, id: u64, call: &CallExpr) -> Type<'a> {
        let name = call.func_name.as_str();
        match (name, &call.target, call.args.as_slice()) {
            (
                "_?._",
                None,
                [
                    operand,
                    IdedExpr {
                        expr: Expr::Literal(LiteralValue::String(field)),
                        ..
                    },
                ],
            ) => {
                let operand = self.expr(operand);
                return match self.field(id, &operand, field.inner()) {
                    found @ Type::Of("optional_type", _) => found,
                    found => Type::optional(found),
                };
            }
            ("_&&_" | "_||_", None, sides) => {
                for side in sides {
                    let found = self.expr(side);
                    self.expect(side.id, &BOOL, &found);
                }
                return BOOL;
            }
            _ => {}
        }
        let Some(target) = &call.target else {
            return self.function(id, name, None, &call.args);
        };
        if let Expr::Ident(namespace) = &target.expr
            && NAMESPACES.contains(&namespace.as_str())
            && !self.names.iter().any(|(known, _)| known == namespace)
        {
            if let ("cel", "bind", [variable, value, inner]) =
                (namespace.as_str(), name, call.args.as_slice())
            {
                let value = self.expr(value);
                return self.within([(variable, value)], inner);
            }
            return self.function(id, &format!("{namespace}.{name}"), None, &call.args);
        }
        let receiver = self.expr(target);
        match self.expand_macro(target.id, name, &receiver, &call.args) {
            Some(found) => found,
            None => self.function(id, name, Some(receiver), &call.args),
        }
    }

    /// The result of a macro that the parser does not expand.
    fn expand_macro(
        &mut self,
        id: u64,
        name: &str,
        target: &Type<'a>,
        args: &[IdedExpr],
    ) -> Option<Type<'a>> {
        Some(match (name, args) {
            ("optMap" | "optFlatMap", [variable, inner]) => {
                let value = match self.resolved(target) {
                    Type::Of("optional_type", of) => of.first().cloned().unwrap_or(Type::Dyn),
                    Type::Dyn => Type::Dyn,
                    other => return Some(self.mismatch(id, &Type::optional(Type::Dyn), &other)),
                };
                let found = self.within([(variable, value)], inner);
                if name == "optMap" {
                    Type::optional(found)
                } else {
                    found
                }
            }
            ("sortBy", [variable, inner]) => {
                let (_, item) = self.range(id, target, false);
                self.within([(variable, item)], inner);
                target.clone()
            }
            ("all" | "exists" | "existsOne" | "exists_one", [key, value, inner]) => {
                let (first, second) = self.range(id, target, true);
                let found = self.within([(key, first), (value, second)], inner);
                self.expect(inner.id, &BOOL, &found);
                BOOL
            }
            (
                "transformList" | "transformMap" | "transformMapEntry",
                [key, value, filter @ .., inner],
            ) if filter.len() < 2 => {
                let (first, second) = self.range(id, target, true);
                if let [filter] = filter {
                    let found =
                        self.within([(key, first.clone()), (value, second.clone())], filter);
                    self.expect(filter.id, &BOOL, &found);
                }
                let found = self.within([(key, first.clone()), (value, second)], inner);
                match name {
                    "transformList" => Type::list(found),
                    "transformMap" => Type::map(first, found),
                    _ => found,
                }
            }
            _ => return None,
        })
    }

    /// The type of an expression that can use more names.
    fn within<const N: usize>(
        &mut self,
        names: [(&IdedExpr, Type<'a>); N],
        inner: &IdedExpr,
    ) -> Type<'a> {
        let floor = self.names.len();
        for (name, found) in names {
            if let Expr::Ident(name) = &name.expr {
                self.names.push((name.clone(), found));
            }
        }
        let found = self.expr(inner);
        self.names.truncate(floor);
        found
    }

    /// Finds the signatures that fit. If they return different types, the result can be anything.
    fn function(
        &mut self,
        id: u64,
        name: &str,
        receiver: Option<Type<'a>>,
        args: &[IdedExpr],
    ) -> Type<'a> {
        let method = receiver.is_some();
        self.check_literal(name, args);
        let outside = self.mixed;
        self.mixed |= name == "format";
        let args: Vec<Type<'a>> = receiver
            .into_iter()
            .chain(args.iter().map(|arg| self.expr(arg)).collect::<Vec<_>>())
            .collect();
        self.mixed = outside;
        let signatures = FUNCTIONS
            .get(name)
            .filter(|_| self.scope.patches || !name.starts_with("jsonpatch."));
        let Some(signatures) = signatures else {
            return self.undeclared(id, name);
        };
        let mut result: Option<Type<'a>> = None;
        for signature in signatures
            .iter()
            .filter(|signature| signature.method == method)
        {
            if signature.args.len() != args.len() {
                continue;
            }
            let first = self.known.len();
            let mark = self.trail.len();
            self.known.resize(first + PARAMS, None);
            if args
                .iter()
                .zip(&signature.args)
                .all(|(arg, wanted)| self.unify(arg, &shifted(wanted, first)))
            {
                let found = self.resolved(&shifted(&signature.result, first));
                result = Some(match result {
                    Some(known) if !known.is(&found) => Type::Dyn,
                    _ => found,
                });
            } else {
                self.undo(mark);
                self.known.truncate(first);
            }
        }
        result.unwrap_or_else(|| {
            let mut names = args.iter().map(|arg| self.resolved(arg).to_string());
            let receiver = if method {
                names.next().map(|name| format!("{name}."))
            } else {
                None
            };
            let receiver = receiver.unwrap_or_default();
            let names = names.collect::<Vec<_>>().join(", ");
            self.error(
                id,
                format!("found no matching overload for '{name}' applied to '{receiver}({names})'"),
            )
        })
    }

    /// Reports literals that would fail in every evaluation.
    fn check_literal(&mut self, name: &str, args: &[IdedExpr]) {
        let Some(IdedExpr {
            id,
            expr: Expr::Literal(LiteralValue::String(literal)),
        }) = args.last()
        else {
            return;
        };
        let is_malformed = match name {
            "matches" => pattern::check(literal.inner()).is_err(),
            "duration" => text::duration(literal.inner()).is_none(),
            "timestamp" => format::date_time(literal.inner()).is_none(),
            _ => false,
        };
        if is_malformed {
            self.error(*id, format!("invalid {name} argument"));
        }
    }

    fn list(&mut self, list: &ListExpr) -> Type<'a> {
        let mut items = None;
        for (i, item) in list.elements.iter().enumerate() {
            let found = self.expr(item);
            let found = if list.optional_indices.binary_search(&i).is_ok() {
                self.unwrapped(item.id, &found)
            } else {
                found
            };
            items = Some(self.joined(item.id, items, found));
        }
        Type::list(items.unwrap_or_else(|| self.open()))
    }

    fn map(&mut self, map: &MapExpr) -> Type<'a> {
        let mut keys = None;
        let mut values = None;
        for entry in &map.entries {
            let EntryExpr::MapEntry(entry) = &entry.expr else {
                continue;
            };
            let key = self.expr(&entry.key);
            keys = Some(self.joined(entry.key.id, keys, key));
            let value = self.expr(&entry.value);
            let value = if entry.optional {
                self.unwrapped(entry.value.id, &value)
            } else {
                value
            };
            values = Some(self.joined(entry.value.id, values, value));
        }
        let keys = keys.unwrap_or_else(|| self.open());
        Type::map(keys, values.unwrap_or_else(|| self.open()))
    }

    /// The value of an optional element, which is left out if it does not exist.
    fn unwrapped(&mut self, id: u64, found: &Type<'a>) -> Type<'a> {
        match self.resolved(found) {
            Type::Of("optional_type", of) => of.first().cloned().unwrap_or(Type::Dyn),
            Type::Dyn => Type::Dyn,
            other => self.mismatch(id, &Type::optional(other.clone()), &other),
        }
    }

    /// The elements of a literal must have one type.
    fn joined(&mut self, id: u64, before: Option<Type<'a>>, found: Type<'a>) -> Type<'a> {
        match before {
            None => found,
            Some(before) if self.assignable(&before, &found) => self.most_general(&before, &found),
            Some(_) if self.mixed => Type::Dyn,
            Some(before) => self.mismatch(id, &before, &found),
        }
    }

    fn object(&mut self, id: u64, of: &StructExpr) -> Type<'a> {
        let known = self.scope.patches && object::is_type(&of.type_name);
        for entry in &of.entries {
            let EntryExpr::StructField(field) = &entry.expr else {
                continue;
            };
            let value = self.expr(&field.value);
            let value = if field.optional {
                self.unwrapped(field.value.id, &value)
            } else {
                value
            };
            let wanted = match (of.type_name.as_str(), field.field.as_str()) {
                (object::PATCH, "op" | "path" | "from") => STRING,
                (object::PATCH, "value") => Type::Dyn,
                (object::PATCH, name) => self.error(entry.id, format!("undefined field '{name}'")),
                _ => Type::Dyn,
            };
            if known && !self.assignable(&wanted, &value) {
                let name = &field.field;
                let value = self.resolved(&value);
                let text = format!(
                    "expected type of field '{name}' is '{wanted}' but provided type is '{value}'"
                );
                self.error(entry.id, text);
            }
        }
        if known {
            Type::Struct(Arc::from(of.type_name.as_str()))
        } else {
            self.undeclared(id, &of.type_name)
        }
    }

    /// The item types of a comprehension: elements or keys. With two variables, indexes and
    /// elements, or keys and values.
    fn range(&mut self, id: u64, range: &Type<'a>, both: bool) -> (Type<'a>, Type<'a>) {
        match self.resolved(range) {
            Type::Of("list", of) => {
                let item = of.first().cloned().unwrap_or(Type::Dyn);
                (if both { INT } else { item.clone() }, item)
            }
            Type::Of("map", of) => match &*of {
                [key, value] => (key.clone(), value.clone()),
                _ => (Type::Dyn, Type::Dyn),
            },
            Type::Dyn | Type::Param(_) => (Type::Dyn, Type::Dyn),
            other => {
                let why = "cannot be range of a comprehension (must be list, map, or dynamic)";
                self.error(id, format!("expression of type '{other}' {why}"));
                (Type::Dyn, Type::Dyn)
            }
        }
    }

    fn comprehension(&mut self, c: &ComprehensionExpr) -> Type<'a> {
        let range = self.expr(&c.iter_range);
        let accu = self.expr(&c.accu_init);
        let (first, second) = self.range(c.iter_range.id, &range, c.iter_var2.is_some());
        let floor = self.names.len();
        self.names.push((c.accu_var.clone(), accu.clone()));
        self.names.push((c.iter_var.clone(), first));
        self.names
            .extend(c.iter_var2.clone().map(|name| (name, second)));
        let condition = self.expr(&c.loop_cond);
        self.expect(c.loop_cond.id, &BOOL, &condition);
        let step = self.expr(&c.loop_step);
        self.expect(c.loop_step.id, &accu, &step);
        self.names.truncate(floor + 1);
        let result = self.expr(&c.result);
        self.names.truncate(floor);
        self.resolved(&result)
    }

    fn expect(&mut self, id: u64, wanted: &Type<'a>, found: &Type<'a>) {
        if !self.assignable(wanted, found) {
            self.mismatch(id, wanted, found);
        }
    }

    fn mismatch(&mut self, id: u64, wanted: &Type<'a>, found: &Type<'a>) -> Type<'a> {
        let wanted = self.resolved(wanted);
        let found = self.resolved(found);
        self.error(id, format!("expected type '{wanted}' but found '{found}'"))
    }

    /// A fresh type variable.
    fn open(&mut self) -> Type<'a> {
        self.known.push(None);
        Type::Param(self.known.len() - 1)
    }

    /// The type with all substitutions applied. A type that is too large exhausts the meter.
    fn resolved(&self, of: &Type<'a>) -> Type<'a> {
        self.resolve(of, &mut 0)
    }

    fn resolve(&self, of: &Type<'a>, parts: &mut usize) -> Type<'a> {
        let mut of = of;
        while let Type::Param(param) = of
            && work::charge(PART_BYTES)
        {
            let Some(Some(found)) = self.known.get(*param) else {
                break;
            };
            of = found;
        }
        *parts += 1;
        match of {
            _ if !work::charge(if *parts > TYPE_PARTS_MAX {
                usize::MAX
            } else {
                PART_BYTES
            }) =>
            {
                Type::Dyn
            }
            Type::Of(name, inner) => Type::Of(
                name,
                inner.iter().map(|one| self.resolve(one, parts)).collect(),
            ),
            other => other.clone(),
        }
    }

    fn undo(&mut self, mark: usize) {
        for (param, before) in self.trail.drain(mark..).rev() {
            if let Some(known) = self.known.get_mut(param) {
                *known = before;
            }
        }
    }

    /// Whether one type is assignable to the other. If so, binds type variables.
    fn assignable(&mut self, a: &Type<'a>, b: &Type<'a>) -> bool {
        let mark = self.trail.len();
        let fits = self.unify(a, b);
        if !fits {
            self.undo(mark);
        }
        fits
    }

    fn unify(&mut self, a: &Type<'a>, b: &Type<'a>) -> bool {
        match (a, b) {
            _ if !work::charge(PART_BYTES) => true,
            (other, Type::Param(param)) | (Type::Param(param), other) => self.learn(*param, other),
            (Type::Dyn, _) | (_, Type::Dyn) | (Type::Null, Type::Null) => true,
            (Type::Null, other) | (other, Type::Null) => other.is_nullable(),
            (Type::Of("type", _), Type::Of("type", _)) => true,
            (Type::Of(a, of_a), Type::Of(b, of_b)) => {
                a == b
                    && of_a.len() == of_b.len()
                    && of_a.iter().zip(of_b.iter()).all(|(a, b)| self.unify(a, b))
            }
            _ => a.is(b),
        }
    }

    /// Binds or generalizes a type variable.
    fn learn(&mut self, param: usize, found: &Type<'a>) -> bool {
        let found = self.resolved(found);
        match self.known.get(param).cloned().flatten() {
            _ if found.is(&Type::Param(param)) => true,
            Some(known) => {
                let fits = self.unify(&found, &known);
                if fits {
                    let general = self.most_general(&found, &known);
                    self.set(param, general);
                }
                fits
            }
            None => {
                let free = !mentions(&found, param);
                if free {
                    self.set(param, found);
                }
                free
            }
        }
    }

    fn set(&mut self, param: usize, found: Type<'a>) {
        if !mentions(&self.resolved(&found), param)
            && let Some(known) = self.known.get_mut(param)
        {
            let before = known.replace(found);
            self.trail.push((param, before));
        }
    }

    fn most_general(&self, a: &Type<'a>, b: &Type<'a>) -> Type<'a> {
        let a = self.resolved(a);
        let b = self.resolved(b);
        if is_general(&a, &b) { a } else { b }
    }
}

/// Whether the first type is the same as the second, or less specific.
fn is_general(a: &Type<'_>, b: &Type<'_>) -> bool {
    match (a, b) {
        (Type::Dyn | Type::Param(_), _) => true,
        (_, Type::Dyn | Type::Param(_)) => false,
        (Type::Of(a, of_a), Type::Of(b, of_b)) => {
            a == b && of_a.iter().zip(of_b.iter()).all(|(a, b)| is_general(a, b))
        }
        _ => a.is(b),
    }
}

fn mentions(of: &Type<'_>, param: usize) -> bool {
    match of {
        Type::Param(other) => *other == param,
        Type::Of(_, parameters) => parameters.iter().any(|one| mentions(one, param)),
        _ => false,
    }
}

/// Instantiates a signature's type with fresh type variables.
fn shifted<'a>(of: &Type<'static>, first: usize) -> Type<'a> {
    match of {
        Type::Param(param) => Type::Param(first + param),
        Type::Of(name, parameters) => Type::Of(
            name,
            parameters.iter().map(|one| shifted(one, first)).collect(),
        ),
        other => other.clone(),
    }
}
