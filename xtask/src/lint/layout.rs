//! Checks the layout of Rust code where `cargo fmt --check` is silent.
//!
//! rustfmt leaves a whole statement as it is if a part of it cannot fit the width, usually a long
//! string. Stable rustfmt does not report that. So this check widens the spaces between tokens,
//! formats the result, and looks for spaces that have stayed wide.

use std::fs;
use std::io::Write;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, anyhow, ensure};
use proc_macro2::{Delimiter, TokenStream, TokenTree};

use crate::paths;
use crate::shell::read;

const COMMENT_COLUMNS_MAX: usize = 100;
/// Macros whose arguments are expressions. rustfmt cannot parse those of `json!` and the like.
const FORMATTED_MACROS: [&str; 13] = [
    "anyhow",
    "assert",
    "assert_eq",
    "assert_ne",
    "bail",
    "ensure",
    "eprintln",
    "format",
    "panic",
    "println",
    "vec",
    "write",
    "writeln",
];

/// A line number, from 1, and what is wrong there.
type Violation = (usize, &'static str);

/// Fails on code that rustfmt gives up on, on `let (a, b) = (x, y)`, and on wide comments.
pub(crate) fn check() -> Result<()> {
    let mut list = Command::new("git");
    list.current_dir(paths::root());
    list.args([
        "ls-files",
        "--cached",
        "--others",
        "--exclude-standard",
        "*.rs",
    ]);

    let mut report = String::new();
    for name in read(&mut list)?.lines() {
        // A file that is deleted but not yet staged is still listed.
        let Ok(text) = fs::read_to_string(paths::root().join(name)) else {
            continue;
        };
        for (line, problem) in violations(&text).with_context(|| format!("check {name}"))? {
            report += &format!("\n  {name}:{line}: {problem}");
        }
    }
    ensure!(report.is_empty(), "fix the layout of these lines:{report}");
    Ok(())
}

/// Returns the violations in a file.
fn violations(text: &str) -> Result<Vec<Violation>> {
    let tokens: TokenStream = text.parse().map_err(|error| anyhow!("{error}"))?;
    let mut violations = Vec::new();

    for (number, line) in (1..).zip(text.lines()) {
        if line.trim_start().starts_with("//") && line.chars().count() > COMMENT_COLUMNS_MAX {
            violations.push((number, "a comment over 100 columns: wrap it"));
        }
    }

    find_tuple_bindings(tokens.clone(), &mut violations);

    let formatted = rustfmt(&widen(text, tokens))?;
    for (number, (before, after)) in (1..).zip(text.lines().zip(formatted.lines())) {
        if before == after {
            continue;
        }
        // The file was not formatted, so the later lines may not correspond.
        if !before.split_whitespace().eq(after.split_whitespace()) {
            violations.push((number, "not formatted: run ./x lint --fix"));
            break;
        }
        violations.push((
            number,
            "rustfmt gives up here: break the long string or expression",
        ));
    }
    Ok(violations)
}

/// Finds `let (a, b) = (x, y);`.
fn find_tuple_bindings(tokens: TokenStream, violations: &mut Vec<Violation>) {
    let tokens: Vec<_> = tokens.into_iter().collect();
    for (index, token) in tokens.iter().enumerate() {
        if let TokenTree::Group(group) = token {
            find_tuple_bindings(group.stream(), violations);
        } else if let [keyword, pattern, equals, value, end, ..] = &tokens[index..]
            && is(keyword, "let")
            && is_parenthesized(pattern)
            && is(equals, "=")
            && is_parenthesized(value)
            && is(end, ";")
        {
            let line = keyword.span().start().line;
            violations.push((line, "several bindings in one `let`: give each its own"));
        }
    }
}

/// Returns the text with a second space before each token that follows a space.
fn widen(text: &str, tokens: TokenStream) -> String {
    let mut starts = Vec::new();
    find_token_starts(tokens, &mut starts);

    let mut widened = String::new();
    let mut copied = 0;
    for start in starts {
        if text[..start].ends_with(' ') {
            widened.extend([&text[copied..start], " "]);
            copied = start;
        }
    }
    widened + &text[copied..]
}

/// Collects the byte offsets of the tokens that rustfmt is expected to place.
fn find_token_starts(tokens: TokenStream, starts: &mut Vec<usize>) {
    let tokens: Vec<_> = tokens.into_iter().collect();
    let mut is_skipped = false;
    for (index, token) in tokens.iter().enumerate() {
        let before = &tokens[..index];
        is_skipped |= is(token, "macro_rules") || is_text_constant(&tokens[index..]);
        if let TokenTree::Group(group) = token
            && is_attribute(before)
        {
            is_skipped |= group.stream().to_string() == "rustfmt :: skip";
        } else if is_skipped {
            // The item ends at its semicolon or with its block.
            let is_block =
                matches!(token, TokenTree::Group(it) if it.delimiter() == Delimiter::Brace);
            is_skipped = !(is_block || is(token, ";"));
        } else if let TokenTree::Group(group) = token {
            if !is_unformatted_macro(before) {
                find_token_starts(group.stream(), starts);
            }
        } else if !is_attribute(&tokens[..=index]) && !matches!(token, TokenTree::Literal(_)) {
            starts.push(token.span().byte_range().start);
        }
    }
}

/// Whether the tokens start with `const NAME: &str = "…";`, in which there is nothing to format.
fn is_text_constant(tokens: &[TokenTree]) -> bool {
    match tokens {
        [keyword, _, _, _, _, _, TokenTree::Literal(_), end, ..] => {
            is(keyword, "const") && is(end, ";")
        }
        _ => false,
    }
}

/// Whether a group after these tokens is an attribute, which includes doc comments.
fn is_attribute(before: &[TokenTree]) -> bool {
    match before {
        [.., hash, bang] if is(bang, "!") => is(hash, "#"),
        [.., hash] => is(hash, "#"),
        [] => false,
    }
}

/// Whether a group after these tokens is the body of a macro that rustfmt need not format.
fn is_unformatted_macro(before: &[TokenTree]) -> bool {
    match before {
        // The `!` of `if !(a && b)` does not touch the word before it.
        [.., name @ TokenTree::Ident(_), bang] if is(bang, "!") => {
            name.span().end() == bang.span().start()
                && !FORMATTED_MACROS.iter().any(|known| is(name, known))
        }
        _ => false,
    }
}

fn is(token: &TokenTree, text: &str) -> bool {
    match token {
        TokenTree::Ident(word) => word == text,
        TokenTree::Punct(mark) => text.chars().eq([mark.as_char()]),
        TokenTree::Group(_) | TokenTree::Literal(_) => false,
    }
}

fn is_parenthesized(token: &TokenTree) -> bool {
    matches!(token, TokenTree::Group(group) if group.delimiter() == Delimiter::Parenthesis)
}

fn rustfmt(text: &str) -> Result<String> {
    let mut child = Command::new("rustfmt")
        .arg("--edition=2024")
        .current_dir(paths::root())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .context("start rustfmt")?;
    // rustfmt reads all its input before it writes, so this cannot block forever.
    let mut input = child.stdin.take().context("rustfmt has no input")?;
    input.write_all(text.as_bytes())?;
    drop(input);

    let output = child.wait_with_output()?;
    ensure!(output.status.success(), "rustfmt failed");
    Ok(String::from_utf8(output.stdout)?)
}

#[cfg(test)]
mod tests {
    use super::violations;

    fn lines(text: &str) -> Vec<usize> {
        let found = violations(text).unwrap();
        found.into_iter().map(|(line, _)| line).collect()
    }

    #[test]
    fn a_statement_that_rustfmt_gives_up_on_is_found() {
        let program = |text: &str| format!("fn main() {{\n    let a = b.c(\"{text}\").d();\n}}\n");
        assert_eq!(lines(&program("short")), [0; 0]);
        assert_eq!(lines(&program(&"long ".repeat(30))), [2]);
    }

    #[test]
    fn only_a_tuple_of_unrelated_values_is_refused() {
        assert_eq!(lines("fn main() {\n    let (a, b) = (1, 2);\n}\n"), [2]);
        assert_eq!(lines("fn main() {\n    let (a, b) = pair();\n}\n"), [0; 0]);
    }

    #[test]
    fn what_rustfmt_is_not_meant_to_format_is_accepted() {
        let skipped = "#[rustfmt::skip]\nconst A: [u8; 2] = [1,   2];\n";
        let json = "fn main() {\n    let a = json!({\"a\":   1});\n}\n";
        assert_eq!(lines(&format!("{skipped}{json}")), [0; 0]);
    }
}
