//! Parses expressions within limits of length and depth.
//!
//! The parser recurses, and so does everything that walks its tree. Each such walk first makes sure
//! that it has enough stack, so the limits do not depend on the thread or on the build profile.

use cel::common::ast::{EntryExpr, Expr, IdedEntryExpr, IdedExpr};
use cel::parser::Parser;

/// The length of a CEL expression in code points, as in upstream. A longer one does not compile.
#[doc(alias = "limit")]
pub(super) const EXPRESSION_CHARS_MAX: usize = 100_000;

/// How deeply brackets, calls and conditionals can be nested in a CEL expression, as in upstream,
/// and the length of a chain of operators or selections. A deeper one does not compile.
#[doc(alias = "limit")]
pub(super) const NESTING_MAX: u16 = 250;

/// The depth of a CEL expression's syntax tree. Each operator or field selection in a chain adds a
/// level, and a macro up to four. A deeper expression does not compile.
#[doc(alias = "limit")]
pub(super) const TREE_DEPTH_MAX: usize = 1_000;

/// Once the compilation errors of a CEL expression have this length, further ones are left out.
#[doc(alias = "limit")]
const REPORT_BYTES_MAX: usize = 4 << 10;

/// Errors do not quote lines that are longer.
const QUOTED_LINE_BYTES: usize = 2 << 10;

// Stack sizes for unoptimized code, with a margin. Pages that are not used cost no memory.
const BASE_STACK_BYTES: usize = 1 << 20;
const NESTING_STACK_BYTES: usize = 256 << 10;
const CHAIN_STACK_BYTES: usize = 8 << 10;
const LEVEL_STACK_BYTES: usize = 16 << 10;

/// Parses an expression. Returns its tree, and the depth of the tree.
///
/// # Errors
/// A message if the expression is malformed or exceeds a limit.
pub(super) fn parse(source: &str) -> Result<(IdedExpr, usize), String> {
    let len = source.chars().count();
    if len > EXPRESSION_CHARS_MAX {
        return Err(format!(
            "ERROR: <input>:-1:0: expression code point size exceeds limit: size: {len}, limit {EXPRESSION_CHARS_MAX}"
        ));
    }
    with_parser(source, |parser| {
        let root = parser.parse(source).map_err(|failed| {
            let number = |number: isize| usize::try_from(number).unwrap_or(0);
            let errors = failed
                .errors
                .iter()
                .map(|error| (number(error.pos.0), number(error.pos.1), &*error.msg));
            report(source, errors)
        })?;
        match nodes(&root).map(|(depth, _)| depth).max().unwrap_or(0) {
            depth if depth <= TREE_DEPTH_MAX => Ok((root, depth)),
            depth => Err(format!(
                "ERROR: <input>:-1:0: max recursion depth exceeded: the expression is {depth} levels deep, limit \
                 {TREE_DEPTH_MAX}"
            )),
        }
    })
}

/// Formats errors, given by subexpression ID, with their source locations.
pub(super) fn located(source: &str, errors: Vec<(u64, String)>) -> String {
    // Locations are only needed here, so a parsed expression does not keep them.
    let info = with_parser(source, |parser| {
        parser
            .parse_with_source_info(source)
            .ok()
            .map(|(_, info)| info)
    });
    let place = |id| {
        info.as_ref()
            .and_then(|info| info.offset_for(id))
            .map_or(0, |(start, _)| start as usize)
    };
    let mut errors: Vec<(usize, String)> = errors
        .into_iter()
        .map(|(id, text)| (place(id), text))
        .collect();
    errors.sort_by_key(|(place, _)| *place);
    errors.dedup();
    let errors = errors.iter().map(|(place, what)| {
        let mut lines = source.get(..*place).unwrap_or_default().split('\n');
        (
            lines.clone().count(),
            lines.next_back().unwrap_or_default().chars().count() + 1,
            what.as_str(),
        )
    });
    report(source, errors)
}

/// Formats errors as upstream does. Each has a line and a column, which count from 1.
fn report<'a>(source: &str, errors: impl Iterator<Item = (usize, usize, &'a str)>) -> String {
    let mut report = String::new();
    for (line, column, what) in errors {
        if report.len() > REPORT_BYTES_MAX {
            break;
        }
        report += &format!("\nERROR: <input>:{line}:{column}: {what}");
        let quoted = line
            .checked_sub(1)
            .and_then(|index| source.lines().nth(index));
        if let Some(quoted) = quoted.filter(|quoted| quoted.len().max(column) <= QUOTED_LINE_BYTES)
        {
            report += &format!(
                "\n | {quoted}\n | {}^",
                ".".repeat(column.saturating_sub(1))
            );
        }
    }
    report.trim_start().to_owned()
}

/// Runs the parser on a stack that fits any tree of this source, since the parser limits only
/// nesting. Every step of a chain has two characters or more, including punctuation or an `in`.
fn with_parser<T>(source: &str, parse: impl FnOnce(Parser) -> T) -> T {
    let levels =
        source.bytes().filter(u8::is_ascii_punctuation).count() + source.matches("in").count();
    let nesting = source
        .bytes()
        .filter(|byte| b"([{?".contains(byte))
        .count()
        .min(2 * usize::from(NESTING_MAX));
    let bytes = BASE_STACK_BYTES
        + nesting * NESTING_STACK_BYTES
        + levels.min(source.len() / 2) * CHAIN_STACK_BYTES;
    let parser = || {
        Parser::default()
            .enable_optional_syntax(true)
            .max_recursion_depth(NESTING_MAX)
    };
    stacker::maybe_grow(bytes, bytes, || parse(parser()))
}

/// Runs a recursive walk over a tree of this depth.
pub(super) fn with_stack<T>(depth: usize, walk: impl FnOnce() -> T) -> T {
    let bytes = BASE_STACK_BYTES + depth * LEVEL_STACK_BYTES;
    stacker::maybe_grow(bytes, bytes, walk)
}

/// The expression and all subexpressions, each with its depth. Does not recurse.
pub(super) fn nodes(root: &IdedExpr) -> impl Iterator<Item = (usize, &Expr)> {
    let mut pending = vec![(1, root)];
    std::iter::from_fn(move || {
        let (depth, node) = pending.pop()?;
        pending.extend(
            children(&node.expr)
                .into_iter()
                .map(|child| (depth + 1, child)),
        );
        Some((depth, &node.expr))
    })
}

/// The direct subexpressions.
pub(super) fn children(expr: &Expr) -> Vec<&IdedExpr> {
    match expr {
        Expr::Call(call) => call
            .target
            .as_deref()
            .into_iter()
            .chain(&call.args)
            .collect(),
        Expr::Comprehension(c) => vec![
            &c.iter_range,
            &c.accu_init,
            &c.loop_cond,
            &c.loop_step,
            &c.result,
        ],
        Expr::List(list) => list.elements.iter().collect(),
        Expr::Map(map) => entries(&map.entries),
        Expr::Select(select) => vec![&select.operand],
        Expr::Struct(of) => entries(&of.entries),
        Expr::Unspecified | Expr::Ident(_) | Expr::Literal(_) => Vec::new(),
    }
}

fn entries(entries: &[IdedEntryExpr]) -> Vec<&IdedExpr> {
    let mut found = Vec::new();
    for entry in entries {
        match &entry.expr {
            EntryExpr::StructField(field) => found.push(&field.value),
            EntryExpr::MapEntry(entry) => found.extend([&entry.key, &entry.value]),
        }
    }
    found
}
