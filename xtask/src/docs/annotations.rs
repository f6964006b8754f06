//! The tables of `docs/reference/annotations.md`.
//!
//! The names come from the source code, and their descriptions from `annotations.yaml`. A name that
//! is in only one of them is an error.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde::Deserialize;

use super::{files, sources, text};

pub(super) const PAGE: &str = "docs/reference/annotations.md";
const DESCRIPTIONS: &str = "xtask/src/docs/annotations.yaml";
/// The rest of the page comes from a running server: see `tests/e2e/tests/e2e/documentation.rs`.
const KINDS: &str = "\n## Kinds\n";
/// These files pass names without their prefix to a function `get`.
const INGRESS_SOURCES: [&str; 2] = [
    "lib/ingress-annotations/src/own.rs",
    "lib/ingress-annotations/src/class.rs",
];

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Section {
    title: String,
    text: String,
    /// Where each name is used, and its description.
    names: BTreeMap<String, (String, String)>,
}

pub(super) fn tables(root: &Path) -> Result<String> {
    let sections: Vec<Section> =
        serde_saphyr::from_str(&text(root, DESCRIPTIONS)?).context(DESCRIPTIONS)?;
    let mut sources = sources(root)?;
    sources.retain(|path, _| !path.contains("/tests"));
    sources.extend(files(root, "deploy/skep-network/", ".yaml")?);
    let used = sources
        .iter()
        .flat_map(|(path, source)| names(path, source))
        .collect();
    let page = text(root, PAGE)?;
    let (_, kinds) = page
        .split_once(KINDS)
        .with_context(|| format!("{PAGE} lacks the section Kinds"))?;
    Ok(render(&sections, used)? + KINDS + kinds)
}

fn render(sections: &[Section], mut used: BTreeSet<String>) -> Result<String> {
    let mut tables = Vec::new();
    for Section { title, text, names } in sections {
        let mut table =
            format!("## {title}\n\n{text}\n\n| Name | Used on | Description |\n|---|---|---|\n");
        for (name, (place, description)) in names {
            ensure!(
                used.remove(name),
                "the code does not use {name}: remove it from {DESCRIPTIONS}"
            );
            table += &format!("| `{name}` | {place} | {description} |\n");
        }
        tables.push(table);
    }
    ensure!(used.is_empty(), "describe {used:?} in {DESCRIPTIONS}");
    Ok(tables.join("\n"))
}

/// The names in Skep's domains that a file has outside its tests, except API versions.
fn names(path: &str, source: &str) -> Vec<String> {
    let source = source.split("mod tests {").next().unwrap_or_default();
    let words = source.split(|c: char| !c.is_ascii_alphanumeric() && !"-_./".contains(c));
    let is_name = |word: &&str| {
        word.split_once("skep.io/").is_some_and(|(prefix, name)| {
            !prefix.contains('/')
                && !name.starts_with("v1")
                && name.ends_with(char::is_alphanumeric)
        })
    };
    let mut names: Vec<String> = words.filter(is_name).map(str::to_owned).collect();
    if INGRESS_SOURCES.contains(&path) {
        let calls = source
            .split("get(")
            .skip(1)
            .map(|call| call.trim_start().trim_start_matches("all,").trim_start());
        let short = calls.filter_map(|call| call.strip_prefix('"')?.split('"').next());
        names.extend(short.map(|name| format!("ingress.skep.io/{name}")));
    }
    names
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn names_are_found_in_source_code() {
        let source = r#"["a.skep.io/b", "a.skep.io/", "a.skep.io/c-", "skep.io/v1alpha1", get(all, "d"), it.get("e")]
            mod tests { "skep.io/f" }"#;
        assert_eq!(names("a.rs", source), ["a.skep.io/b"]);
        assert_eq!(
            names(INGRESS_SOURCES[0], source),
            ["a.skep.io/b", "ingress.skep.io/d", "ingress.skep.io/e"]
        );
    }

    #[test]
    fn descriptions_must_match_the_code() {
        let sections: Vec<Section> =
            serde_saphyr::from_str("[{title: A, text: B, names: {a: [Pod, C]}}]").unwrap();
        let with = |used: &[&str]| {
            render(
                &sections,
                used.iter().map(|&name| name.to_owned()).collect(),
            )
        };
        assert!(with(&["a"]).unwrap().ends_with("| `a` | Pod | C |\n"));
        assert!(
            with(&["a", "b"])
                .unwrap_err()
                .to_string()
                .starts_with(r#"describe {"b"}"#)
        );
        assert!(
            with(&[])
                .unwrap_err()
                .to_string()
                .starts_with("the code does not use a:")
        );
    }
}
