//! `-o jsonpath=` with kubectl's syntax: text, `{PATH}`, `{"\n"}`, and `{range PATH}…{end}`.

use std::str::FromStr;

use anyhow::{Context as _, Result, bail, ensure};
use jsonpath_rust::JsonPath as _;
use serde_json::Value;

/// A parsed template.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Template(Vec<Part>);

#[derive(Clone, Debug, PartialEq, Eq)]
enum Part {
    Text(String),
    Path(String),
    Range(String, Vec<Part>),
}

impl FromStr for Template {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        // kubectl also accepts a bare path.
        if !text.contains('{') {
            return Ok(Self(vec![Part::Path(text.to_owned())]));
        }
        let mut rest = text;
        let parts = parse(&mut rest, false)?;
        Ok(Self(parts))
    }
}

/// Parses up to the end of the text, or the `{end}` of a range.
fn parse(rest: &mut &str, in_range: bool) -> Result<Vec<Part>> {
    let mut parts = Vec::new();
    while !rest.is_empty() {
        let (text, next) = rest.split_once('{').unwrap_or((rest, ""));
        if !text.is_empty() {
            parts.push(Part::Text(text.to_owned()));
        }
        if next.is_empty() && text.len() == rest.len() {
            *rest = "";
            break;
        }
        let (inner, next) = next.split_once('}').context("unclosed { in the template")?;
        *rest = next;
        let inner = inner.trim();
        match inner.strip_prefix("range ") {
            Some(path) => parts.push(Part::Range(path.trim().to_owned(), parse(rest, true)?)),
            None if inner == "end" => {
                ensure!(in_range, "{{end}} without {{range …}} in the template");
                return Ok(parts);
            }
            None if inner.starts_with('"') => {
                parts.push(Part::Text(
                    serde_json::from_str(inner).with_context(|| format!("invalid string literal {inner}"))?,
                ));
            }
            None => parts.push(Part::Path(inner.to_owned())),
        }
    }
    if in_range {
        bail!("{{range …}} without {{end}} in the template");
    }
    Ok(parts)
}

impl Template {
    /// # Errors
    /// A path is not valid.
    pub(super) fn render(&self, value: &Value) -> Result<String> {
        let mut out = String::new();
        render(&self.0, value, value, &mut out)?;
        Ok(out)
    }
}

fn render(parts: &[Part], root: &Value, current: &Value, out: &mut String) -> Result<()> {
    for part in parts {
        match part {
            Part::Text(text) => out.push_str(text),
            Part::Path(path) => {
                let found: Vec<String> = find(path, root, current)?.into_iter().map(text).collect();
                out.push_str(&found.join(" "));
            }
            Part::Range(path, parts) => {
                for each in find(path, root, current)? {
                    render(parts, root, each, out)?;
                }
            }
        }
    }
    Ok(())
}

/// Paths start at the current value, and those with `$` at the root.
fn find<'v>(path: &str, root: &'v Value, current: &'v Value) -> Result<Vec<&'v Value>> {
    let (from, path) = match path.strip_prefix('$') {
        Some(rest) => (root, rest),
        None => (current, path.strip_prefix('@').unwrap_or(path)),
    };
    let path = if path == "." { "" } else { path };
    let dot = if path.is_empty() || path.starts_with(['.', '[']) { "" } else { "." };
    from.query(&format!("${dot}{path}")).with_context(|| format!("{path:?} is not a valid path"))
}

fn text(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn templates_read_as_kubectls() {
        let rows = json!([{"name": "a", "port": 80}, {"name": "b", "port": 443}]);
        let render = |template: &str| template.parse::<Template>().unwrap().render(&rows).unwrap();
        for (template, expected) in [
            ("{[*].name}", "a b"),
            ("[0].port", "80"),
            (r#"{range [*]}{.name}:{.port}{"\n"}{end}"#, "a:80\nb:443\n"),
            ("ports {$[1].port}!", "ports 443!"),
            ("{[?(@.port==443)].name}", "b"),
            ("{[1]}", r#"{"name":"b","port":443}"#),
        ] {
            assert_eq!(render(template), expected, "{template}");
        }
        for wrong in ["{.name", "{end}", "{range [*]}x"] {
            wrong.parse::<Template>().unwrap_err();
        }
    }
}
