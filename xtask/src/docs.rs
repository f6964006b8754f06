//! `./x docs`: writes the generated parts of the book. Tests check that they are up to date.

mod limits;

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::build::{self, Profile};
use crate::paths;
use crate::shell::read;

/// Everything after this line in a chapter is generated.
const MARK: &str = "<!-- `./x docs` writes the rest of this file. -->\n";

/// Generates part of a chapter from the checkout.
type Make = fn(&Path) -> Result<String>;

const CHAPTERS: [(&str, Make); 3] = [
    ("docs/reference/drop-reasons.md", |root| Ok(drop_reasons(&text(root, "ebpf/abi/src/metric.rs")?))),
    ("docs/reference/limits.md", limits::tables),
    ("docs/SUMMARY.md", |root| Ok(decisions(&text(root, "docs/adr/README.md")?))),
];

pub(crate) fn run() -> Result<()> {
    let root = paths::root();
    for (chapter, make) in CHAPTERS {
        fs::write(root.join(chapter), generated(&root, chapter, make)?)?;
    }
    build::binaries(Profile::Dev, &["skep"])?;
    let commands = read(Command::new(build::skep(Profile::Dev)).arg("manual"))?;
    fs::write(root.join("docs/reference/commands.md"), commands).context("write docs/reference/commands.md")
}

/// Fails if a generated chapter is out of date. A test of the CLI checks `docs/reference/commands.md`.
pub(crate) fn check(root: &Path) -> Result<()> {
    for (chapter, make) in CHAPTERS {
        ensure!(generated(root, chapter, make)? == text(root, chapter)?, "{chapter} is out of date: run ./x docs");
    }
    Ok(())
}

fn text(root: &Path, name: &str) -> Result<String> {
    fs::read_to_string(root.join(name)).with_context(|| format!("read {name}"))
}

fn generated(root: &Path, chapter: &str, make: Make) -> Result<String> {
    let held = text(root, chapter)?;
    let (by_hand, _) = held.split_once(MARK).with_context(|| format!("{chapter} lacks the line {MARK}"))?;
    Ok(format!("{by_hand}{MARK}\n{}", make(root)?))
}

/// A table of the variants of `Metric` that count drops, with their comments.
fn drop_reasons(source: &str) -> String {
    let (mut rows, mut comment) = (Vec::new(), Vec::new());
    for line in source.lines().map(str::trim) {
        if let Some(text) = line.strip_prefix("/// ") {
            comment.push(text);
            continue;
        }
        let row = || {
            let (variant, number) = line.strip_suffix(',')?.split_once(" = ")?;
            let number = number.parse::<u32>().ok().filter(|number| *number < 64)?;
            let name = source.split_once(&format!("Self::{variant} => \""))?.1.split('"').next()?;
            Some((number, format!("| {number} | `{name}` | {} |\n", comment.join(" "))))
        };
        rows.extend(row());
        comment.clear();
    }
    rows.sort();
    rows.into_iter()
        .fold("| number | reason | what happened |\n|---|---|---|\n".to_owned(), |table, (_, row)| table + &row)
}

/// mdBook renders only the pages that its summary names.
fn decisions(index: &str) -> String {
    let entry = |line: &str| {
        let (number, rest) = line.strip_prefix("* ")?.split_once(". [")?;
        let (title, rest) = rest.split_once("](")?;
        Some(format!("  - [{number}. {title}](adr/{})\n", rest.split(')').next()?))
    };
    format!("- [Decisions](adr/README.md)\n{}", index.lines().filter_map(entry).collect::<String>())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn generated_parts_are_up_to_date_and_every_page_is_in_the_book() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        let text = |name: &str| fs::read_to_string(root.join(name)).unwrap();
        check(&root).unwrap();
        assert!(text("docs/reference/drop-reasons.md").contains("| 1 | `no_backend` | A connection"));
        for directory in ["", "adr/"] {
            for entry in fs::read_dir(root.join("docs").join(directory)).unwrap() {
                let page = format!("{directory}{}", entry.unwrap().file_name().display());
                let is_listed = text("docs/SUMMARY.md").contains(&format!("]({page})"));
                assert!(is_listed || !page.ends_with(".md") || page == "SUMMARY.md", "docs/SUMMARY.md lacks {page}");
            }
        }
    }
}
