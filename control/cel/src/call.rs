//! Evaluates calls of operators and functions.

use std::rc::Rc;

use cel::common::ast::{CallExpr, Expr, IdedExpr};

use crate::eval::{EvalError, Evaluation, Result, error, no_overload};
use crate::value::Val;
use crate::{access, library, number, text, work};

/// Types that rules can name. Upstream has no names for its URLs, quantities, versions and formats,
/// either.
const TYPES: [&str; 15] = [
    "bool",
    "int",
    "uint",
    "double",
    "string",
    "bytes",
    "list",
    "map",
    "null_type",
    "type",
    "optional_type",
    "google.protobuf.Duration",
    "google.protobuf.Timestamp",
    "net.CIDR",
    "net.IP",
];

/// The type that an expression names, e.g. `int` or `net.IP`.
pub(super) fn named_type(expr: &Expr) -> Option<&'static str> {
    TYPES.into_iter().find(|name| is_named(expr, name))
}

fn is_named(expr: &Expr, name: &str) -> bool {
    match expr {
        Expr::Ident(ident) => ident == name,
        Expr::Select(select) if !select.test => {
            let qualifier = name
                .strip_suffix(select.field.as_str())
                .and_then(|rest| rest.strip_suffix('.'));
            qualifier.is_some_and(|qualifier| is_named(&select.operand.expr, qualifier))
        }
        _ => false,
    }
}

/// The name, if the expression is one.
fn ident(expr: &IdedExpr) -> Option<&str> {
    match &expr.expr {
        Expr::Ident(name) => Some(name),
        _ => None,
    }
}

/// Prefixes of function names, such as `optional` in `optional.of(x)`.
pub(super) const NAMESPACES: [&str; 10] = [
    "optional",
    "sets",
    "cel",
    "base64",
    "math",
    "strings",
    "format",
    "ip",
    "jsonpatch",
    "lists",
];

pub(super) fn call<'a>(run: &mut Evaluation<'a>, call: &CallExpr) -> Result<Val<'a>> {
    let name = call.func_name.as_str();
    let namespace = call
        .target
        .as_deref()
        .and_then(ident)
        .filter(|name| NAMESPACES.contains(name));
    let namespace = namespace.filter(|name| !run.names.iter().any(|(known, _)| known == name));
    if let Some(namespace) = namespace {
        if let ("cel", "bind", [variable, value, expr]) = (namespace, name, call.args.as_slice()) {
            let Some(variable) = ident(variable) else {
                return no_overload();
            };
            let value = run.eval(value)?;
            return run.with_variable(variable, value, expr);
        }
        let args = call
            .args
            .iter()
            .map(|arg| run.eval(arg))
            .collect::<Result<Vec<_>>>()?;
        return qualified(run, namespace, name, &args);
    }
    if let Some(target) = call.target.as_deref() {
        let target = run.eval(target)?;
        if let Some(result) = expand_macro(run, &target, name, &call.args) {
            return result;
        }
        let args = call
            .args
            .iter()
            .map(|arg| run.eval(arg))
            .collect::<Result<Vec<_>>>()?;
        return method(run, &target, name, &args);
    }
    let args = call
        .args
        .iter()
        .map(|arg| run.eval(arg))
        .collect::<Result<Vec<_>>>()?;
    function(run, name, &args)
}

/// Evaluates macros. Their arguments are evaluated with more variables, or not at all.
fn expand_macro<'a>(
    run: &mut Evaluation<'a>,
    target: &Val<'a>,
    name: &str,
    args: &[IdedExpr],
) -> Option<Result<Val<'a>>> {
    Some(match (name, target, args) {
        ("optMap" | "optFlatMap", Val::Optional(value), [variable, expr]) => {
            let variable = ident(variable)?;
            match value {
                None => Ok(Val::Optional(None)),
                Some(value) => run
                    .with_variable(variable, value.as_ref().clone(), expr)
                    .map(|result| match name {
                        "optMap" => Val::some(result),
                        _ => result,
                    }),
            }
        }
        ("orValue" | "or", Val::Optional(value), [other]) => match (value, name) {
            (Some(value), "orValue") => Ok(value.as_ref().clone()),
            (Some(_), _) => Ok(target.clone()),
            (None, _) => run.eval(other),
        },
        ("all" | "exists" | "existsOne", _, [first, second, expr]) => {
            let names = [ident(first)?, ident(second)?];
            let mut holds = 0_usize;
            let mut others = 0_usize;
            let mut failed = None;
            let done = run.for_each(target, names, &mut |run, _| match run.eval(expr) {
                Ok(Val::Bool(true)) => {
                    holds += 1;
                    Ok(name != "exists")
                }
                Ok(Val::Bool(false)) => {
                    others += 1;
                    Ok(name != "all")
                }
                Ok(_) => no_overload(),
                // A later element that decides the result overrides the error.
                Err(problem @ EvalError::Error(_)) if name != "existsOne" => {
                    failed.get_or_insert(problem);
                    Ok(true)
                }
                Err(problem) => Err(problem),
            });
            let (value, decided) = match name {
                "all" => (others == 0, others > 0),
                "exists" => (holds > 0, holds > 0),
                _ => (holds == 1, true),
            };
            done.and_then(|()| {
                failed
                    .filter(|_| !decided)
                    .map_or(Ok(Val::Bool(value)), Err)
            })
        }
        ("sortBy", _, [variable, expr]) => {
            let Some(items) = target.items() else {
                return Some(no_overload());
            };
            let name = ident(variable)?;
            let keys = items
                .iter()
                .map(|item| run.with_variable(name, item.clone(), expr))
                .collect::<Result<Vec<_>>>();
            keys.and_then(|keys| text::sorted(run, keys.into_iter().zip(items).collect()))
        }
        (
            "transformList" | "transformMap" | "transformMapEntry",
            _,
            [first, second, filter @ .., expr],
        ) if filter.len() < 2 => {
            let names = [ident(first)?, ident(second)?];
            let mut entries = Vec::new();
            let done = run.for_each(target, names, &mut |run, key| {
                let wanted = filter
                    .first()
                    .map_or(Ok(Val::Bool(true)), |filter| run.eval(filter))?;
                if matches!(wanted, Val::Bool(true)) {
                    entries.push((key.clone(), run.eval(expr)?));
                }
                Ok(true)
            });
            done.and_then(|()| match name {
                "transformMap" => Ok(Val::Map(Rc::new(entries))),
                "transformList" => Ok(Val::list(
                    entries.into_iter().map(|(_, value)| value).collect(),
                )),
                _ => merged(run, entries.into_iter().map(|(_, value)| value)),
            })
        }
        _ => return None,
    })
}

/// Merges several maps into one.
fn merged<'a>(run: &mut Evaluation<'a>, maps: impl Iterator<Item = Val<'a>>) -> Result<Val<'a>> {
    let mut all: Vec<(Val<'a>, Val<'a>)> = Vec::new();
    for map in maps {
        let Some(entries) = map.entries() else {
            return no_overload();
        };
        for (key, value) in entries {
            run.spend(all.len() / 8)?;
            if all.iter().any(|(other, _)| other.equals(&key)) {
                return error(format!(
                    "insert failed: key {} already exists",
                    text::display(&key)
                ));
            }
            all.push((key, value));
        }
    }
    Ok(Val::Map(Rc::new(all)))
}

fn qualified<'a>(
    run: &mut Evaluation<'a>,
    namespace: &str,
    name: &str,
    args: &[Val<'a>],
) -> Result<Val<'a>> {
    match (namespace, name, args) {
        ("optional", "of", [value]) => Ok(Val::some(value.clone())),
        ("optional", "none", []) => Ok(Val::Optional(None)),
        ("optional", "unwrap", [list]) => method(run, list, "unwrapOpt", &[]),
        ("lists", "range", [Val::Int(count)]) => {
            let count = (*count).max(0);
            run.spend(usize::try_from(count).unwrap_or(usize::MAX))?;
            Ok(Val::list((0..count).map(Val::Int).collect()))
        }
        ("optional", "ofNonZeroValue", [value]) => {
            let zero = match value {
                Val::Null | Val::Bool(false) | Val::Int(0) | Val::UInt(0) => true,
                Val::Double(number) => *number == 0.0,
                other => other.len() == Some(0),
            };
            Ok(if zero {
                Val::Optional(None)
            } else {
                Val::some(value.clone())
            })
        }
        ("sets", _, [a, b]) => {
            let (Some(a), Some(b)) = (a.items(), b.items()) else {
                return no_overload();
            };
            run.spend(a.len().saturating_mul(b.len()))?;
            let within = |a: &[Val<'a>], b: &[Val<'a>]| {
                a.iter()
                    .all(|item| b.iter().any(|other| item.equals(other)))
            };
            match name {
                "contains" => Ok(Val::Bool(within(&b, &a))),
                "equivalent" => Ok(Val::Bool(within(&a, &b) && within(&b, &a))),
                "intersects" => Ok(Val::Bool(
                    a.iter()
                        .any(|item| b.iter().any(|other| item.equals(other))),
                )),
                _ => no_overload(),
            }
        }
        ("math", "greatest" | "least", args) => {
            let items = match args {
                [one] => one.items().unwrap_or_else(|| vec![one.clone()]),
                several => several.to_vec(),
            };
            number::min_or_max(&items, name == "greatest")
        }
        ("base64" | "strings", ..) => text::qualified(run, namespace, name, args),
        ("format", ..) => library::format(name, args),
        ("jsonpatch", "escapeKey", [Val::Text(key)]) => {
            Ok(Val::text(key.replace('~', "~0").replace('/', "~1")))
        }
        ("ip", "isCanonical", [Val::Text(text)]) => {
            library::address(text).map(|address| Val::Bool(address.to_string() == **text))
        }
        _ => error(format!("undeclared reference to '{namespace}.{name}'")),
    }
}

fn function<'a>(run: &mut Evaluation<'a>, name: &str, args: &[Val<'a>]) -> Result<Val<'a>> {
    match (name, args) {
        ("_==_", [a, b]) => compare_cost(run, a, b).map(|()| Val::Bool(a.equals(b))),
        ("_!=_", [a, b]) => compare_cost(run, a, b).map(|()| Val::Bool(!a.equals(b))),
        ("_<_" | "_<=_" | "_>_" | "_>=_", [a, b]) => {
            compare_cost(run, a, b)?;
            let Some(order) = a.compare(b) else {
                // NaN has no order. All other values of comparable types have one.
                let numbers = [a, b]
                    .iter()
                    .all(|value| matches!(value, Val::Double(_) | Val::Int(_) | Val::UInt(_)));
                return if numbers {
                    Ok(Val::Bool(false))
                } else {
                    no_overload()
                };
            };
            Ok(Val::Bool(match name {
                "_<_" => order.is_lt(),
                "_<=_" => order.is_le(),
                "_>_" => order.is_gt(),
                _ => order.is_ge(),
            }))
        }
        ("!_", [Val::Bool(value)]) => Ok(Val::Bool(!value)),
        ("_+_", [a, b]) if a.type_name() == "list" => match (a.items(), b.items()) {
            (Some(mut a), Some(b)) => {
                run.spend(a.len() + b.len())?;
                a.extend(b);
                Ok(Val::list(a))
            }
            _ => no_overload(),
        },
        ("_+_", [Val::Text(a), Val::Text(b)]) => {
            run.spend((a.len() + b.len()) / 10)?;
            Ok(Val::text(format!("{a}{b}")))
        }
        ("_+_", [Val::Bytes(a), Val::Bytes(b)]) => {
            run.spend((a.len() + b.len()) / 10)?;
            Ok(Val::Bytes([a.as_ref(), b.as_ref()].concat().into()))
        }
        ("_+_" | "_-_" | "_*_" | "_/_" | "_%_", [a, b]) => number::arithmetic(name, a, b),
        ("-_", [value]) => number::negate(value),
        ("@in", [item, range]) => contains(run, item, range),
        ("_[_]", [Val::Optional(value), key]) => Ok(Val::Optional(
            value
                .as_ref()
                .and_then(|value| index(value, key).ok())
                .map(Rc::new),
        )),
        ("_[_]", [value, key]) => index(value, key),
        ("_[?_]", [value, key]) => Ok(match value {
            Val::Optional(None) => Val::Optional(None),
            Val::Optional(Some(value)) => Val::Optional(index(value, key).ok().map(Rc::new)),
            value => Val::Optional(index(value, key).ok().map(Rc::new)),
        }),
        ("_?._", [value, Val::Text(field)]) => Ok(match value {
            Val::Optional(None) => Val::Optional(None),
            Val::Optional(Some(value)) => Val::Optional(value.field(field).map(Rc::new)),
            value => Val::Optional(value.field(field).map(Rc::new)),
        }),
        ("size", [value]) => method(run, value, "size", &[]),
        ("type", [value]) => Ok(Val::Type(value.type_name())),
        ("dyn", [value]) => Ok(value.clone()),
        ("sign", [value]) => method(run, value, name, &[]),
        ("matches", [value, pattern]) => {
            method(run, value, "matches", std::slice::from_ref(pattern))
        }
        (
            "int" | "uint" | "double" | "string" | "bytes" | "bool" | "timestamp" | "duration",
            [value],
        ) => number::convert(run, name, value),
        _ => library::function(run, name, args),
    }
}

fn compare_cost<'a>(run: &mut Evaluation<'a>, a: &Val<'a>, b: &Val<'a>) -> Result<()> {
    let weight = |value: &Val<'_>| match value {
        Val::Text(text) => text.len() / 10,
        Val::Json(value, _) => count_values(value),
        Val::List(items) => items.len(),
        Val::Map(entries) => entries.len(),
        _ => 0,
    };
    // A comparison with a scalar is free, however large the other side is.
    let is_scalar = |value: &Val<'_>| {
        !matches!(
            value,
            Val::Text(_) | Val::Json(..) | Val::List(_) | Val::Map(_)
        )
    };
    if is_scalar(a) || is_scalar(b) {
        return Ok(());
    }
    let a = weight(a);
    let b = weight(b);
    work::charge(4 * a.max(b));
    run.spend(a.min(b))
}

/// The number of values in a value, itself included.
pub(super) fn count_values(value: &serde_json::Value) -> usize {
    match value {
        serde_json::Value::Array(items) => 1 + items.iter().map(count_values).sum::<usize>(),
        serde_json::Value::Object(fields) => 1 + fields.values().map(count_values).sum::<usize>(),
        serde_json::Value::String(text) => 1 + text.len() / 10,
        _ => 1,
    }
}

fn contains<'a>(run: &mut Evaluation<'a>, item: &Val<'a>, range: &Val<'a>) -> Result<Val<'a>> {
    if let Some(items) = range.items() {
        run.spend(items.len())?;
        return Ok(Val::Bool(items.iter().any(|other| other.equals(item))));
    }
    match (item, range.type_name()) {
        (Val::Text(name), "map") => Ok(Val::Bool(range.field(name).is_some())),
        (_, "map") => Ok(Val::Bool(range.key(item).is_some())),
        _ => no_overload(),
    }
}

fn index<'a>(value: &Val<'a>, key: &Val<'a>) -> Result<Val<'a>> {
    if value.type_name() == "list" {
        let at = match key {
            Val::Int(at) => usize::try_from(*at).ok(),
            Val::UInt(at) => usize::try_from(*at).ok(),
            // A double without a fraction is a valid index.
            Val::Double(at) if at.fract() == 0.0 && *at >= 0.0 && *at < 4e9 => {
                let at = *at as usize;
                Some(at)
            }
            _ => return no_overload(),
        };
        let found = at.and_then(|at| value.item(at));
        let shown = crate::text::display(key);
        return found.map_or_else(|| error(format!("index out of bounds: {shown}")), Ok);
    }
    if value.type_name() != "map" {
        return no_overload();
    }
    let found = match key {
        Val::Text(name) => value.key(key).or_else(|| value.field(name)),
        key => value.key(key),
    };
    let found = found.or_else(|| matches!(value, Val::Domains(_)).then(|| Val::Map(Rc::default())));
    found.map_or_else(
        || error(format!("no such key: {}", crate::text::display(key))),
        Ok,
    )
}

fn method<'a>(
    run: &mut Evaluation<'a>,
    target: &Val<'a>,
    name: &str,
    args: &[Val<'a>],
) -> Result<Val<'a>> {
    match (name, target, args) {
        ("size", _, []) => match target.len() {
            Some(len) => Ok(Val::Int(i64::try_from(len).unwrap_or(i64::MAX))),
            None => no_overload(),
        },
        ("hasValue", Val::Optional(value), []) => Ok(Val::Bool(value.is_some())),
        ("value", Val::Optional(value), []) => match value {
            Some(value) => Ok(value.as_ref().clone()),
            None => error("optional.none() dereference"),
        },
        (_, Val::Text(_), _) => text::method(run, target, name, args),
        (_, Val::Time(_) | Val::Duration(_), _) => number::time_part(target, name, args),
        (_, Val::Access(access), _) => access::method(run, access, name, args),
        (_, Val::Decision(decision), []) => access::of_decision(decision, name),
        _ if target.type_name() == "list" => text::of_list(run, target, name, args),
        _ => {
            work::charge(
                args.iter()
                    .map(|arg| {
                        if let Val::Text(text) = arg {
                            text.len()
                        } else {
                            0
                        }
                    })
                    .sum(),
            );
            library::method(target, name, args)
        }
    }
}
