//! Checks file length and comment width.

use std::fs;

use anyhow::{Result, bail};

use super::relative;
use crate::paths;
use crate::shell::read;

const LINES_MAX: usize = 800;
const COMMENT_COLUMNS_MAX: usize = 100;

/// Fails on Rust files over 800 lines, and comments that could be wrapped.
pub(crate) fn check() -> Result<()> {
    let root = paths::root();
    let listed = read(
        std::process::Command::new("git")
            .arg("-C")
            .arg(&root)
            .args(["ls-files", "-co", "--exclude-standard", "*.rs"]),
    )?;
    let mut violations = Vec::new();
    for name in listed.lines() {
        let path = root.join(name);
        let text = fs::read_to_string(&path).unwrap_or_default();
        let lines = text.lines().count();
        if lines > LINES_MAX {
            violations.push(format!(
                "{}: {lines} lines, at most {LINES_MAX}",
                relative(&path)
            ));
        }
        let wide = text
            .lines()
            .enumerate()
            .filter(|(_, line)| is_wide_comment(line));
        violations.extend(wide.map(|(index, _)| {
            format!(
                "{}:{}: a comment over {COMMENT_COLUMNS_MAX} columns",
                relative(&path),
                index + 1
            )
        }));
    }
    if violations.is_empty() {
        return Ok(());
    }
    bail!(
        "files too long or comments too wide:\n  {}",
        violations.join("\n  ")
    )
}

fn is_wide_comment(line: &str) -> bool {
    line.trim_start().starts_with("//") && line.chars().count() > COMMENT_COLUMNS_MAX
}
