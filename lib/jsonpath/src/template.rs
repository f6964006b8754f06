//! `-o jsonpath=` with kubectl's syntax: text, `{PATH}`, `{"\n"}`, and `{range PATH}…{end}`.

use std::str::FromStr;

use serde_json::Value;

use crate::path::split_outside;
use crate::{Error, JsonPath};

/// The nesting of `{range}` in a JSONPath template. A deeper template is malformed.
#[doc(alias = "limit")]
const RANGE_DEPTH_MAX: usize = 32;

/// A parsed template.
#[derive(Clone, Debug, PartialEq)]
pub struct Template(Vec<Part>);

#[derive(Clone, Debug, PartialEq)]
enum Part {
    Text(String),
    Path(Query),
    Range(Query, Vec<Part>),
}

/// A path from the current value, or with `$` from the root.
#[derive(Clone, Debug, PartialEq)]
struct Query {
    path: JsonPath,
    is_absolute: bool,
}

impl FromStr for Template {
    type Err = Error;

    fn from_str(mut text: &str) -> Result<Self, Error> {
        Ok(Self(if text.contains('{') {
            parse(&mut text, 0)?
        } else {
            vec![Part::Path(Query::parse(text)?)]
        }))
    }
}

impl Template {
    /// Fills in the template. A path that finds nothing prints nothing.
    pub fn render(&self, value: &Value) -> String {
        let mut out = String::new();
        render(&self.0, value, value, &mut out);
        out
    }
}

impl Query {
    fn parse(text: &str) -> Result<Self, Error> {
        Ok(Self {
            path: text.parse()?,
            is_absolute: text.starts_with('$'),
        })
    }

    fn find<'a>(&self, root: &'a Value, current: &'a Value) -> Vec<&'a Value> {
        self.path
            .find(if self.is_absolute { root } else { current })
    }
}

/// Parses up to the end of the text, or the `{end}` of a range.
fn parse(rest: &mut &str, depth: usize) -> Result<Vec<Part>, Error> {
    let mut parts = Vec::new();
    while let Some((text, next)) = rest.split_once('{') {
        parts.push(Part::Text(text.to_owned()));
        let (inner, next) =
            split_outside(next, "}").ok_or(Error::Template("unclosed brace, bracket or quote"))?;
        *rest = next;
        let inner = inner.trim();
        parts.push(match inner.strip_prefix("range ") {
            Some(_) if depth == RANGE_DEPTH_MAX => {
                return Err(Error::Template("too many nested ranges"));
            }
            Some(path) => Part::Range(Query::parse(path.trim())?, parse(rest, depth + 1)?),
            None if inner == "end" && depth == 0 => {
                return Err(Error::Template("{end} without {range …}"));
            }
            None if inner == "end" => return Ok(parts),
            None if inner.starts_with(['"', '\'']) => {
                Part::Text(unquote(inner).ok_or(Error::Template("invalid string literal"))?)
            }
            None => Part::Path(Query::parse(inner)?),
        });
    }
    parts.push(Part::Text((*rest).to_owned()));
    if depth == 0 {
        Ok(parts)
    } else {
        Err(Error::Template("{range …} without {end}"))
    }
}

fn unquote(literal: &str) -> Option<String> {
    let single = literal
        .strip_prefix('\'')
        .and_then(|rest| rest.strip_suffix('\''));
    let double =
        single.map(|text| format!("\"{}\"", text.replace("\\'", "'").replace('"', "\\\"")));
    serde_json::from_str(double.as_deref().unwrap_or(literal)).ok()
}

fn render(parts: &[Part], root: &Value, current: &Value, out: &mut String) {
    for part in parts {
        match part {
            Part::Text(text) => out.push_str(text),
            Part::Path(query) => {
                let found: Vec<String> = query.find(root, current).into_iter().map(text).collect();
                out.push_str(&found.join(" "));
            }
            Part::Range(query, parts) => {
                for each in query.find(root, current) {
                    render(parts, root, each, out);
                }
            }
        }
    }
}

fn text(value: &Value) -> String {
    value
        .as_str()
        .map_or_else(|| value.to_string(), str::to_owned)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn templates_read_as_kubectls() {
        let rows = json!([{"name": "a", "port": 80}, {"name": "b", "port": 443}]);
        let render = |template: &str| template.parse::<Template>().unwrap().render(&rows);
        for (template, expected) in [
            ("{[*].name}", "a b"),
            ("[0].port", "80"),
            (r#"{range [*]}{name}{"}"}{'\t'}{end}"#, "a}\tb}\t"),
            (r#"{range [*]}{.name}:{.port}{"\n"}{end}"#, "a:80\nb:443\n"),
            ("ports {$[1].port}!", "ports 443!"),
            ("{[?(@.port==443)].name}", "b"),
            ("{[1]}", r#"{"name":"b","port":443}"#),
        ] {
            assert_eq!(render(template), expected, "{template}");
        }
        for wrong in ["{.name", "{end}", "{[x]}", "{range [*]}x"] {
            wrong.parse::<Template>().unwrap_err();
        }
    }
}
