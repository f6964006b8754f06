//! The tables of `docs/reference/limits.md`, from the constants that have the alias `limit`.

use std::path::Path;

use anyhow::{Context, Result, bail};

const MARKER: &str = r#"#[doc(alias = "limit")]"#;

/// Units with their sizes, the largest first.
type Units = &'static [(u64, &'static str)];

pub(super) const SIZES: Units = &[
    (1 << 30, " GiB"),
    (1 << 20, " MiB"),
    (1 << 10, " KiB"),
    (1, " bytes"),
];

/// The page's sections, and the source directories of each. The first match counts.
const SECTIONS: [(&str, &[&str]); 7] = [
    ("Connections", &["lib/https", "lib/streaming"]),
    (
        "Controllers and scheduler",
        &[
            "control/controllers",
            "control/scheduler",
            "control/dra",
            "lib/reconcile",
            "lib/informer",
        ],
    ),
    ("Store", &["control/raft", "control/store", "control/etcd"]),
    (
        "API requests and objects",
        &["control", "lib/clock", "lib/json"],
    ),
    (
        "Network",
        &[
            "ebpf",
            "lib/netmodel",
            "lib/netcheck",
            "lib/netstream",
            "node/observe",
            "lib/httproute",
            "node/bpf",
            "node/tables",
            "node/dns",
            "node/ingress",
            "node/network",
        ],
    ),
    ("Pods and volumes", &["lib", "node"]),
    ("Command line", &["cli"]),
];

pub(super) fn tables(root: &Path) -> Result<String> {
    let mut files = super::sources(root)?;
    let mut text = String::new();
    for (title, directories) in SECTIONS {
        text += &format!(
            "## {title}\n\n| What is limited, and what happens beyond | Limit | Source |\n|---|---|---|\n"
        );
        for (path, source) in files.extract_if(.., |path, _| {
            directories.iter().any(|top| path.starts_with(top))
        }) {
            text += &rows(&path, &source).with_context(|| format!("read the limits in {path}"))?;
        }
        text += "\n";
    }
    Ok(text.trim_end().to_owned() + "\n")
}

fn rows(path: &str, source: &str) -> Result<String> {
    let mut rows = String::new();
    for (at, _) in source.match_indices(MARKER) {
        let (before, after) = source.split_at(at);
        let mut comment: Vec<_> = before
            .trim_end()
            .lines()
            .rev()
            .map_while(|line| line.trim().strip_prefix("///"))
            .collect();
        comment.reverse();
        let item = after
            .split_once("const ")
            .and_then(|(_, item)| item.split_once(';'))
            .context("no constant")?
            .0;
        let (name, expression) = item
            .split_once(':')
            .map(|(name, _)| name)
            .zip(item.split_once('='))
            .context("no value")?;
        let value = value(name, expression.1.trim()).with_context(|| format!("evaluate {name}"))?;
        rows += &format!(
            "| {} | {value} | `{name}` in `{path}` |\n",
            comment.concat().trim().replace('|', "\\|")
        );
    }
    Ok(rows)
}

/// The value with its unit, which follows from the type or the name.
fn value(name: &str, expression: &str) -> Result<String> {
    const MINUTE: u64 = 60_000;
    const TIMES: Units = &[
        (365 * 24 * 60 * MINUTE, " years"),
        (60 * MINUTE, " h"),
        (MINUTE, " min"),
        (1000, " s"),
        (1, " ms"),
    ];
    let unsigned = expression.trim_start_matches("Signed");
    let (number, units) = match unsigned.strip_prefix("Duration::from_") {
        Some(call) => match call.split_at(call.find('(').unwrap_or(0)) {
            ("mins", minutes) => (evaluate(minutes)? * MINUTE, TIMES),
            ("secs", seconds) => (evaluate(seconds)? * 1000, TIMES),
            ("millis", millis) => (evaluate(millis)?, TIMES),
            _ => bail!("use Duration::from_mins, from_secs or from_millis"),
        },
        None => (
            evaluate(expression)?,
            if name.contains("BYTES") { SIZES } else { &[] },
        ),
    };
    Ok(in_units(number, units))
}

/// A number in the largest unit that divides it.
pub(super) fn in_units(number: u64, units: Units) -> String {
    let (size, unit) = units
        .iter()
        .find(|(size, _)| number.is_multiple_of(*size))
        .unwrap_or(&(1, ""));
    let digits = (number / size).to_string().into_bytes();
    let groups: Vec<_> = digits
        .rchunks(3)
        .rev()
        .map(String::from_utf8_lossy)
        .collect();
    groups.join(",") + unit
}

/// Integer literals with `<<`, `+`, `-`, `*` and parentheses.
fn evaluate(expression: &str) -> Result<u64> {
    if let Some((before, rest)) = expression.rsplit_once('(') {
        let (inner, after) = rest.split_once(')').context("unbalanced parentheses")?;
        return evaluate(&format!("{before}{}{after}", evaluate(inner)?));
    }
    let operators: [(&str, fn(u64, u64) -> u64); 4] = [
        ("<<", |a, b| a << b),
        ("+", |a, b| a + b),
        ("-", |a, b| a - b),
        ("*", |a, b| a * b),
    ];
    for (operator, apply) in operators {
        if let Some((left, right)) = expression.rsplit_once(operator) {
            return Ok(apply(evaluate(left)?, evaluate(right)?));
        }
    }
    expression
        .trim()
        .replace('_', "")
        .parse()
        .with_context(|| format!("{expression:?} is not an integer literal"))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn the_cli_and_the_programs_have_limits() {
        let text = tables(&Path::new(env!("CARGO_MANIFEST_DIR")).join("..")).unwrap();
        assert!(text.contains("` in `cli/") && text.contains("` in `ebpf/"));
    }

    #[test]
    fn values_have_their_units() {
        assert_eq!(value("A_MAX", "12_500").unwrap(), "12,500");
        assert_eq!(value("A_MAX", "(1 << 4) - 2 - 1 + 2 * 3").unwrap(), "19");
        assert_eq!(value("A_BYTES_MAX", "3 << 19").unwrap(), "1,536 KiB");
        assert_eq!(
            value("A_TIMEOUT", "Duration::from_secs(5 * 60)").unwrap(),
            "5 min"
        );
        let error = value("A_MAX", "B_MAX").unwrap_err().to_string();
        assert!(error.contains("is not an integer literal"), "{error}");
    }
}
