//! Generates `docs/results/conformance.md`, with the result of every conformance test.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;

use anyhow::{Context, Result};

use super::missing::Missing;
use super::record::Record;
use super::suite::Test;
use crate::paths;

const TABLE: &str = "\n## Tests\n";

/// Whether a test is part of conformance.
pub(super) fn lists(test: &str) -> bool {
    test.contains("[Conformance]")
}

/// Rewrites the page. A test that is not in the record keeps its previous result.
pub(super) fn write(
    version: &str,
    tests: &[Test],
    record: &Record,
    missing: &Missing,
) -> Result<()> {
    let path = paths::root().join("docs/results/conformance.md");
    let former = fs::read_to_string(&path).unwrap_or_default();
    let mut names: Vec<&str> = tests
        .iter()
        .map(|test| test.name.as_str())
        .filter(|name| lists(name))
        .collect();
    names.sort_unstable();
    let result = |name: &str| match (missing.part(name), record.find(name)) {
        (Some(part), _) => Some(format!("needs {part}")),
        (None, seen) => seen.map(|seen| seen.outcome.to_string()),
    };
    fs::write(&path, page(version, &names, result, &former))
        .with_context(|| format!("write {}", path.display()))
}

/// `result` returns a test's result in this run. `former` is the previous page, whose sections
/// before the table are written by hand.
fn page(
    version: &str,
    names: &[&str],
    result: impl Fn(&str) -> Option<String>,
    former: &str,
) -> String {
    let (head, table) = former.split_once(TABLE).unwrap_or(("", former));
    let sections = head
        .find("\n## ")
        .and_then(|start| head.get(start..))
        .unwrap_or_default();
    let former: BTreeMap<&str, &str> = table
        .lines()
        .filter_map(|line| line.strip_suffix(" |")?.rsplit_once(" | "))
        .collect();
    let ran = |row: &str| {
        former
            .get(row)
            .filter(|result| matches!(**result, "pass" | "fail" | "skip"))
    };
    let mut rows = String::new();
    let mut counts = BTreeMap::<String, usize>::new();
    for name in names {
        let title = name.replace("[Conformance]", "").replace('|', "\\|");
        let (area, title) = title
            .trim()
            .trim_start_matches('[')
            .split_once("] ")
            .unwrap_or(("", &title));
        let row = format!("| {area} | {title}");
        let result = result(name).or_else(|| ran(&row).map(|&result| result.to_owned()));
        let result = result.unwrap_or_else(|| "not run".to_owned());
        let _ = writeln!(rows, "{row} | {result} |");
        *counts
            .entry(result.split(' ').next().unwrap_or_default().to_owned())
            .or_default() += 1;
    }
    let kinds = [
        ("pass", "pass"),
        ("fail", "fail"),
        ("needs", "need a feature that Skep lacks"),
        ("skip", "cannot run on this cluster"),
        ("not", "have not run"),
    ];
    let count = |(word, text)| counts.get(word).map(|count| format!("{count} {text}"));
    format!(
        "# Conformance\n\nResults of the Kubernetes conformance tests ({version}) on a two-node cluster. \
         Written by `./x conformance`.\n\n{}.\n{sections}{TABLE}\n| Area | Test | Result |\n| --- | --- | --- |\n{rows}",
        kinds
            .into_iter()
            .filter_map(count)
            .collect::<Vec<_>>()
            .join(", "),
    )
}

#[cfg(test)]
mod tests {
    use super::page;

    #[test]
    fn tests_that_did_not_run_keep_their_results() {
        let names = [
            "[sig-a] x [Conformance]",
            "[sig-a] y [Conformance]",
            "[sig-b] z|1 [Conformance]",
        ];
        let first = page(
            "v1",
            &names,
            |name| name.contains('x').then(|| "fail".to_owned()),
            "",
        );
        assert!(
            first.contains(
                "| sig-a | x | fail |\n| sig-a | y | not run |\n| sig-b | z\\|1 | not run |\n"
            ),
            "{first}"
        );
        let first = first.replace("\n## Tests", "\n## By hand\n\nText.\n\n## Tests");
        let second = page(
            "v1",
            &names,
            |name| name.contains('z').then(|| "needs more".to_owned()),
            &first,
        );
        assert!(second.contains(
            "| sig-a | x | fail |\n| sig-a | y | not run |\n| sig-b | z\\|1 | needs more |\n"
        ));
        assert!(
            second.contains("\n1 fail, 1 need a feature that Skep lacks, 1 have not run.\n"),
            "{second}"
        );
        assert!(
            second.contains("run.\n\n## By hand\n\nText.\n\n## Tests\n\n| Area |"),
            "{second}"
        );
    }
}
