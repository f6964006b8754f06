//! Expressions at each limit, and just beyond it.

use super::*;
use crate::eval::{VALUE_DEPTH_MAX, VARIABLE_DEPTH_MAX};
use crate::infer::TYPE_PARTS_MAX;
use crate::syntax::{EXPRESSION_CHARS_MAX, NESTING_MAX, TREE_DEPTH_MAX};

const TRUE: Outcome = Outcome::Value(ResultValue::Bool(true));

struct Nobody;

impl Authorizer for Nobody {
    fn decide(&self, _: &Access, _: &str) -> Decision {
        Decision {
            allowed: false,
            reason: String::new(),
        }
    }
}

fn evaluated(text: &str, variables: &[Variable]) -> Outcome {
    let program = Program::read(text).unwrap();
    Session::new(&[], variables, &Nobody, REQUEST_COST_MAX).evaluate(&program)
}

/// Parses, checks, estimates and evaluates.
fn assert_true(text: &str) {
    assert_eq!(
        Program::read(text)
            .unwrap()
            .check(&ANY, false, false)
            .unwrap()
            .kind,
        "bool"
    );
    assert_eq!(evaluated(text, &[]), TRUE);
}

fn assert_refused(text: &str, why: &str) {
    let error = Program::read(text).map(drop).unwrap_err();
    assert!(error.contains(why), "{error}");
}

/// Variables `v0`, `v1` and so on. Each but the first is `step`, with `@` for the previous one.
fn chain(first: &str, step: &str, len: usize) -> Vec<Variable> {
    let text = |i: usize| {
        i.checked_sub(1).map_or(first.to_owned(), |i| {
            step.replace('@', &format!("variables.v{i}"))
        })
    };
    (0..len)
        .map(|i| (format!("v{i}"), Program::read(&text(i))))
        .collect()
}

#[test]
fn the_length_is_limited() {
    let text = |len: usize| format!("'{}' != ''", "é".repeat(len - 8));
    assert_true(&text(EXPRESSION_CHARS_MAX));
    assert_refused(
        &text(EXPRESSION_CHARS_MAX + 1),
        "code point size exceeds limit",
    );
}

#[test]
fn nesting_is_limited() {
    let depth = usize::from(NESTING_MAX);
    for (open, close) in [
        ("(", ")"),
        ("bool(", ")"),
        ("false ? false : ", ""),
        ("[1].all(x, ", ")"),
    ] {
        let text = |depth| format!("{}true{}", open.repeat(depth), close.repeat(depth));
        assert_true(&text(if open.starts_with('[') {
            depth - 1
        } else {
            depth
        }));
        assert_refused(&text(depth + 1), "Recursion limit");
    }
}

#[test]
fn chains_are_limited() {
    for (first, link) in [("1", " + 1"), ("'a'", ".trim()"), ("true", " == true")] {
        let text = |links: u16| format!("dyn({first}{}) != null", link.repeat(links.into()));
        assert_true(&text(NESTING_MAX - 1));
        assert_refused(&text(NESTING_MAX + 1), "Recursion limit");
    }
    // Chains of `&&` and `||` are balanced.
    assert_true(&format!("true{}", " && true".repeat(TREE_DEPTH_MAX + 1)));
}

#[test]
fn the_depth_of_the_tree_is_limited() {
    // Each balanced chain of 32 operands adds five levels to the innermost `true`.
    let open = format!("{}(", "true && ".repeat(31));
    let text = |chains| format!("{}true{}", open.repeat(chains), ")".repeat(chains));
    assert_true(&text(TREE_DEPTH_MAX / 5 - 1));
    assert_refused(&text(TREE_DEPTH_MAX / 5), "max recursion depth exceeded");
}

#[test]
fn types_are_limited() {
    let mut declarations = Declarations::new(&[]);
    let mut variables = chain("1", "[@]", TYPE_PARTS_MAX + 1);
    let beyond = variables.pop().unwrap();
    variables
        .iter()
        .for_each(|variable| declarations.add_variable(variable).unwrap());
    assert!(
        declarations
            .add_variable(&beyond)
            .unwrap_err()
            .contains("too complex")
    );
}

#[test]
fn variables_and_values_are_limited_in_depth() {
    let variables = chain("true", "@", VARIABLE_DEPTH_MAX + 1);
    assert_eq!(
        evaluated(
            &format!("variables.v{}", VARIABLE_DEPTH_MAX - 1),
            &variables
        ),
        TRUE
    );
    let beyond = evaluated(&format!("variables.v{VARIABLE_DEPTH_MAX}"), &variables);
    assert!(
        matches!(&beyond, Outcome::Failed(why) if why.to_string().contains("depend on each other")),
        "{beyond:?}"
    );

    let variables = chain("1", "[[@]]", VALUE_DEPTH_MAX / 2 + 1);
    let last = VALUE_DEPTH_MAX / 2;
    assert_eq!(
        evaluated(
            &format!("variables.v{last} == variables.v{last}"),
            &variables
        ),
        TRUE
    );
    let beyond = evaluated(&format!("[variables.v{last}] != null"), &variables);
    assert!(
        matches!(&beyond, Outcome::Failed(why) if why.to_string().contains("nested")),
        "{beyond:?}"
    );
}

#[test]
fn copies_count_as_work() {
    let text = "a".repeat(1 << 16);
    let copies = EXPRESSION_WORK_BYTES_MAX >> 16;
    let copy =
        |times: usize| format!("cel.bind(s, '{text}', lists.range({times}).all(i, s != ''))");
    assert_eq!(evaluated(&copy(copies / 2), &[]), TRUE);
    assert_eq!(evaluated(&copy(copies), &[]), Outcome::Spent);
}
