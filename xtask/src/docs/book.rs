//! `./x book`: builds the documentation as a searchable website.
//!
//! mdBook gets a copy of the pages and of all files that they link to, laid out as in the
//! repository. So the same relative links work in both, also those that leave `docs/`.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};

use super::links::Outline;
use super::{SUMMARY, text};
use crate::{paths, shell, tools};

const MDBOOK: &str = "0.5.2";
/// Replaces mdBook's copy of the first page, whose relative links would break in another directory.
const INDEX: &str =
    r#"<!DOCTYPE html><meta http-equiv="refresh" content="0; url=docs/introduction.html">"#;

pub(crate) fn run() -> Result<()> {
    tools::ensure_subcommand("mdbook", MDBOOK)?;
    let root = paths::root();
    let work = tempfile::tempdir()?;
    let out = paths::target().join("book");
    copy_sources(&root, &work.path().join("src"))?;
    fs::write(
        work.path().join("book.toml"),
        text(&root, "docs/book.toml")?,
    )?;
    shell::run(
        Command::new("mdbook")
            .arg("build")
            .arg(work.path())
            .arg("--dest-dir")
            .arg(&out),
    )?;
    fs::write(out.join("index.html"), INDEX)?;
    println!("{}", out.join("index.html").display());
    Ok(())
}

fn copy_sources(root: &Path, to: &Path) -> Result<()> {
    let mut files = BTreeSet::new();
    let mut pending = vec![SUMMARY.to_owned()];
    while let Some(file) = pending.pop() {
        if files.insert(file.clone()) && file.ends_with(".md") {
            pending.extend(
                Outline::parse(&file, &text(root, &file)?)
                    .targets()
                    .map(str::to_owned),
            );
        }
    }
    let mut summary = text(root, SUMMARY)?.replace("](", "](docs/") + "\n# Repository\n\n";
    for file in files {
        let copy = to.join(&file);
        fs::create_dir_all(copy.parent().unwrap_or(to))?;
        fs::copy(root.join(&file), copy)
            .with_context(|| format!("copy {file}, which a page links to"))?;
        if file.ends_with(".md") && !summary.contains(&format!("]({file})")) {
            summary += &format!("- [{file}]({file})\n");
        }
    }
    fs::write(to.join("SUMMARY.md"), summary).context("write the book's summary")
}
