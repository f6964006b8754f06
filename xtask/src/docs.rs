//! `./x docs`: writes the generated parts of the book. The linter checks them, and all links.

mod annotations;
pub(crate) mod book;
mod examples;
mod limits;
mod links;
mod shares;

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::build::{self, Profile};
use crate::shell::read;
use crate::{bench, paths};

/// Everything after this line in a chapter is generated.
const MARK: &str = "<!-- `./x docs` writes the rest of this file. -->\n";

const SUMMARY: &str = "docs/SUMMARY.md";

/// The text of each file, by its path in the checkout.
type Pages = BTreeMap<String, String>;

/// Generates part of a chapter from the checkout.
type Make = fn(&Path) -> Result<String>;

const CHAPTERS: [(&str, Make); 5] = [
    (annotations::PAGE, annotations::tables),
    ("docs/reference/drop-reasons.md", |root| {
        Ok(drop_reasons(&text(root, "ebpf/abi/src/metric.rs")?))
    }),
    ("docs/reference/limits.md", limits::tables),
    ("docs/reference/shares.md", |_| Ok(shares::tables())),
    (SUMMARY, |root| {
        Ok(decisions(&text(root, "docs/adr/README.md")?))
    }),
];

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Write nothing, and check the generated parts, examples and links, as the linter does.
    #[arg(long)]
    check: bool,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    let root = paths::root();
    if args.check {
        return check(&root);
    }
    for (chapter, make) in CHAPTERS {
        fs::write(root.join(chapter), generated(&root, chapter, make)?)?;
    }
    for (page, old) in pages(&root)? {
        let new = examples::filled(&old, |path| text(&root, path)).with_context(|| page.clone())?;
        // Tests include some pages, and would be compiled again.
        if new != old {
            fs::write(root.join(page), new)?;
        }
    }
    bench::page::write(&root)?;
    build::binaries(Profile::Dev, &["skep"])?;
    let commands = read(Command::new(build::skep(Profile::Dev)).arg("manual"))?;
    fs::write(root.join("docs/reference/commands.md"), commands)
        .context("write docs/reference/commands.md")
}

/// Fails if a generated part is out of date, or a link is broken. A test of the CLI checks
/// `docs/reference/commands.md`.
pub(crate) fn check(root: &Path) -> Result<()> {
    bench::page::check(root)?;
    for (chapter, make) in CHAPTERS {
        ensure!(
            generated(root, chapter, make)? == text(root, chapter)?,
            "{chapter} is out of date: run ./x docs"
        );
    }
    let pages = pages(root)?;
    let mut problems = links::problems(&pages, |path| root.join(path).is_file());
    for (page, content) in &pages {
        let checked = examples::check(page, content, |path| text(root, path));
        problems.extend(checked.err().map(|error| format!("{page}: {error:#}")));
    }
    ensure!(
        problems.is_empty(),
        "errors in the documentation:\n  {}",
        problems.join("\n  ")
    );
    Ok(())
}

/// Reads the files below a directory whose names end in `suffix`, except build outputs. The
/// directory ends in a slash.
fn files(root: &Path, directory: &str, suffix: &str) -> Result<Pages> {
    let mut found = Pages::new();
    for entry in fs::read_dir(root.join(directory))? {
        let entry = entry?;
        let path = format!("{directory}{}", entry.file_name().display());
        if path.ends_with(suffix) {
            found.insert(path.clone(), text(root, &path)?);
        } else if entry.file_type()?.is_dir() && !entry.path().join("CACHEDIR.TAG").exists() {
            found.extend(files(root, &format!("{path}/"), suffix)?);
        }
    }
    Ok(found)
}

/// The Rust files of the product.
fn sources(root: &Path) -> Result<Pages> {
    let mut sources = Pages::new();
    for directory in ["cli/", "control/", "ebpf/", "lib/", "node/"] {
        sources.extend(files(root, directory, ".rs")?);
    }
    Ok(sources)
}

fn pages(root: &Path) -> Result<Pages> {
    let mut pages = files(root, "docs/", ".md")?;
    for page in [
        "ARCHITECTURE.md",
        "CHANGELOG.md",
        "CONTRIBUTING.md",
        "README.md",
        "SECURITY.md",
    ] {
        pages.insert(page.to_owned(), text(root, page)?);
    }
    Ok(pages)
}

fn text(root: &Path, name: &str) -> Result<String> {
    fs::read_to_string(root.join(name)).with_context(|| format!("read {name}"))
}

fn generated(root: &Path, chapter: &str, make: Make) -> Result<String> {
    let current = text(root, chapter)?;
    let (by_hand, _) = current
        .split_once(MARK)
        .with_context(|| format!("{chapter} lacks the line {MARK}"))?;
    Ok(format!("{by_hand}{MARK}\n{}", make(root)?))
}

/// A table of the variants of `Metric` that count drops, with their comments.
fn drop_reasons(source: &str) -> String {
    let mut rows = Vec::new();
    let mut comment = Vec::new();
    for line in source.lines().map(str::trim) {
        if let Some(text) = line.strip_prefix("/// ") {
            comment.push(text);
            continue;
        }
        let row = || {
            let (variant, number) = line.strip_suffix(',')?.split_once(" = ")?;
            let number = number.parse::<u32>().ok().filter(|number| *number < 64)?;
            let name = source
                .split_once(&format!("Self::{variant} => \""))?
                .1
                .split('"')
                .next()?;
            Some((
                number,
                format!("| {number} | `{name}` | {} |\n", comment.join(" ")),
            ))
        };
        rows.extend(row());
        comment.clear();
    }
    rows.sort();
    rows.into_iter().fold(
        "| Number | Reason | What happened |\n|---|---|---|\n".to_owned(),
        |table, (_, row)| table + &row,
    )
}

/// mdBook renders only the pages that its summary names.
fn decisions(index: &str) -> String {
    let entry = |line: &str| {
        let (number, rest) = line.strip_prefix("* ")?.split_once(". [")?;
        let (title, rest) = rest.split_once("](")?;
        Some(format!(
            "  - [{number}. {title}](adr/{})\n",
            rest.split(')').next()?
        ))
    };
    format!(
        "- [Decisions](adr/README.md)\n{}",
        index.lines().filter_map(entry).collect::<String>()
    )
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn generated_parts_are_up_to_date_and_links_work() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        let text = |name: &str| fs::read_to_string(root.join(name)).unwrap();
        check(&root).unwrap();
        assert!(
            text("docs/reference/drop-reasons.md").contains("| 1 | `no_backend` | A connection")
        );
    }
}
