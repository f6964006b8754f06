//! Estimates the cost of calls as upstream does. A higher estimate would refuse definitions that
//! upstream accepts. An unknown length counts as 1, since evaluation has its own limits.

use crate::estimate::{Estimate, StaticType};

/// One tenth per character.
fn traversal(len: Option<u64>) -> u64 {
    len.unwrap_or(1).div_ceil(10)
}

fn sum(a: Option<u64>, b: Option<u64>) -> Option<u64> {
    Some(a?.saturating_add(b?))
}

/// Comparison ends with the shorter value.
fn comparison(a: &Estimate<'_>, b: &Estimate<'_>) -> u64 {
    traversal(a.size.into_iter().chain(b.size).min())
}

/// The cost grows with the length of the pattern, at four characters per state.
fn search(text: Option<u64>, pattern: Option<u64>) -> u64 {
    traversal(text.map(|len| len.saturating_add(1)))
        .saturating_mul(pattern.unwrap_or(1).div_ceil(4))
}

/// The result of a call, with the cost of the call only.
pub(super) fn call<'a>(
    name: &str,
    target: Option<&Estimate<'a>>,
    args: &[Estimate<'a>],
) -> Estimate<'a> {
    let scalar = |cost| Estimate {
        static_type: StaticType::Scalar,
        size: Some(1),
        cost,
    };
    let text = |size, cost| Estimate {
        static_type: StaticType::Text,
        size,
        cost,
    };
    let list = |size, cost| Estimate {
        static_type: StaticType::List,
        size,
        cost,
    };
    match (name, target, args) {
        ("_&&_" | "_||_", None, _) => scalar(0),
        ("_==_" | "_!=_", None, [a, b]) => scalar(comparison(a, b)),
        ("_<_" | "_<=_" | "_>_" | "_>=_", None, [a, b]) => scalar(if a.is_text() || b.is_text() {
            comparison(a, b)
        } else {
            1
        }),
        ("_+_", None, [a, b]) if a.is_list() || b.is_list() => list(sum(a.size, b.size), 1),
        ("_+_", None, [a, b]) if a.is_text() || b.is_text() => {
            let size = sum(a.size, b.size);
            text(size, traversal(size))
        }
        ("@in", None, [_, within]) => scalar(if within.is_list() {
            within.size.unwrap_or(1)
        } else {
            1
        }),
        ("dyn", None, [one]) => Estimate { cost: 1, ..*one },
        ("string", None, [one]) => text(
            one.size.filter(|_| one.is_text()),
            traversal(one.size.filter(|_| one.is_text())),
        ),
        ("bytes" | "url", None, [one]) => Estimate {
            static_type: StaticType::Nothing,
            size: None,
            cost: traversal(one.size),
        },
        ("matches", Some(of), [pattern]) => scalar(search(of.size, pattern.size)),
        ("find" | "findAll", Some(of), [pattern, ..]) => {
            let cost = search(of.size, pattern.size);
            if name == "find" {
                text(of.size, cost)
            } else {
                list(of.size, cost)
            }
        }
        ("contains", Some(of), [part]) => {
            scalar(traversal(of.size).saturating_mul(traversal(part.size)))
        }
        ("startsWith" | "endsWith", Some(_), [part]) => scalar(traversal(part.size)),
        ("lowerAscii" | "upperAscii" | "trim" | "substring", Some(of), _) => {
            text(of.size, traversal(of.size))
        }
        ("replace", Some(of), [_, with, ..]) => {
            // At most, every character is replaced or gets an insertion.
            let longest = of
                .size
                .zip(with.size)
                .map(|(len, with)| len.saturating_add(len.saturating_mul(with)));
            text(longest, traversal(of.size.map(|len| len.saturating_mul(2))))
        }
        ("split", Some(of), _) => {
            list(of.size, traversal(of.size.map(|len| len.saturating_mul(2))))
        }
        ("join", Some(of), between) => {
            let item = of
                .entry()
                .1
                .size
                .zip(between.first().map_or(Some(0), |between| between.size));
            let each = |(item, between): (u64, u64)| item.saturating_add(between);
            let size = of
                .size
                .zip(item.map(each))
                .map(|(len, each)| len.saturating_mul(each));
            text(size, traversal(size))
        }
        ("isSorted" | "sum" | "max" | "min" | "indexOf" | "lastIndexOf", Some(of), _) => {
            let item = of.entry().1;
            let each = if item.is_text() {
                1 + traversal(item.size)
            } else {
                1
            };
            scalar(if of.is_text() {
                traversal(of.size)
            } else {
                of.size.unwrap_or(1).saturating_mul(each)
            })
        }
        ("containsIP", Some(_), _) => scalar(4),
        ("containsCIDR", Some(_), _) => scalar(7),
        ("orValue", Some(of), [other]) => Estimate {
            size: of.size.max(other.size),
            cost: 1,
            ..*of
        },
        ("value", Some(of), []) => Estimate { cost: 1, ..*of },
        ("size", ..) => scalar(1),
        (
            "_-_"
            | "_*_"
            | "_/_"
            | "_%_"
            | "-_"
            | "!_"
            | "@not_strictly_false"
            | "int"
            | "uint"
            | "double"
            | "bool",
            ..,
        ) => scalar(1),
        _ => Estimate {
            static_type: StaticType::Nothing,
            size: None,
            cost: 1,
        },
    }
}
