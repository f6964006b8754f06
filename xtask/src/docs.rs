//! `./x docs`: the parts of the book that are made from other files. Tests hold them up to date.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};

use crate::build::{self, Profile};
use crate::paths;
use crate::shell::read;

/// In a chapter, all after this line is generated.
const MARK: &str = "<!-- `./x docs` writes the rest of this file. -->\n";

/// A chapter, the file that it is made from, and how.
const CHAPTERS: [(&str, &str, fn(&str) -> String); 2] = [
    ("docs/drop-reasons.md", "ebpf/abi/src/metric.rs", drop_reasons),
    ("docs/SUMMARY.md", "docs/adr/README.md", decisions),
];

pub(crate) fn run() -> Result<()> {
    let root = paths::root();
    for (chapter, source, make) in CHAPTERS {
        fs::write(root.join(chapter), generated(&root, chapter, source, make)?)?;
    }
    build::binaries(Profile::Dev, &["skep"])?;
    let commands = read(Command::new(build::skep(Profile::Dev)).arg("manual"))?;
    fs::write(root.join("docs/commands.md"), commands).context("write docs/commands.md")
}

fn generated(root: &Path, chapter: &str, source: &str, make: fn(&str) -> String) -> Result<String> {
    let text = |name: &str| fs::read_to_string(root.join(name)).with_context(|| format!("read {name}"));
    let held = text(chapter)?;
    let (by_hand, _) = held.split_once(MARK).with_context(|| format!("{chapter} lacks the line {MARK}"))?;
    Ok(format!("{by_hand}{MARK}\n{}", make(&text(source)?)))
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
        for (chapter, source, make) in CHAPTERS {
            assert!(generated(&root, chapter, source, make).unwrap() == text(chapter), "{chapter}: run ./x docs");
        }
        assert!(text("docs/drop-reasons.md").contains("| 1 | `no_backend` | A connection"));
        for folder in ["", "adr/"] {
            for entry in fs::read_dir(root.join("docs").join(folder)).unwrap() {
                let page = format!("{folder}{}", entry.unwrap().file_name().display());
                let is_listed = text("docs/SUMMARY.md").contains(&format!("]({page})"));
                assert!(is_listed || !page.ends_with(".md") || page == "SUMMARY.md", "docs/SUMMARY.md lacks {page}");
            }
        }
    }
}
