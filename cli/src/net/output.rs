//! Prints tables, JSON, YAML and jsonpath output.

use std::cell::RefCell;
use std::io::{self, Write as _};
use std::process::ExitCode;
use std::str::FromStr;

use anyhow::{Context as _, Result};
use serde::Serialize;
use skep_jsonpath::Template;
use skep_observe::v1;

use super::filter::Filter;
use super::table::Text;

/// An output format.
#[derive(Clone, Debug)]
pub(crate) enum Format {
    Table,
    /// A table with more columns.
    Wide,
    Json,
    Yaml,
    JsonPath(Template),
}

impl FromStr for Format {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        Ok(match text {
            "table" => Format::Table,
            "wide" => Format::Wide,
            "json" => Format::Json,
            "yaml" => Format::Yaml,
            _ => match text.strip_prefix("jsonpath=") {
                Some(template) => Format::JsonPath(template.parse()?),
                None => anyhow::bail!("unknown format {text:?}: expected table, wide, json, yaml or jsonpath=TEMPLATE"),
            },
        })
    }
}

/// Writes to standard output in one format.
pub(crate) struct Printer {
    format: Format,
    filter: Filter,
    /// The previous output, with `--watch`.
    last: Option<RefCell<String>>,
}

impl Printer {
    /// Returns a printer without filters or `--watch`.
    pub(crate) fn new_plain(format: Format) -> Self {
        Printer::new(format, Filter::default(), false)
    }

    /// With `watch`, the printer prints only output that has changed.
    pub(super) fn new(format: Format, filter: Filter, watch: bool) -> Self {
        Printer { format, filter, last: watch.then(RefCell::default) }
    }

    /// Whether the output is a table, so that fields without a column need not be fetched.
    pub(super) fn is_table(&self) -> bool {
        matches!(self.format, Format::Table | Format::Wide) && self.filter.is_empty()
    }

    pub(crate) fn rows<T: Serialize + Clone>(&self, rows: &[T], table: fn(&[T]) -> Text) -> Result<ExitCode> {
        if self.filter.is_empty() {
            return self.print(&rows, || table(rows));
        }
        let values: Vec<_> =
            rows.iter().map(serde_json::to_value).collect::<Result<_, _>>().context("encode as JSON")?;
        self.filter.check(&values)?;
        let matching = rows.iter().zip(&values).filter(|(_, value)| self.filter.matches(value));
        let chosen: Vec<T> = matching.map(|(row, _)| row.clone()).collect();
        self.print(&chosen, || table(&chosen))
    }

    pub(crate) fn one<T: Serialize>(&self, value: &T, table: fn(&T) -> Text) -> Result<ExitCode> {
        self.print(value, || table(value))
    }

    /// Prints one element of a stream: a line, or a document for YAML.
    pub(super) fn line<T: Serialize>(&self, value: &T, text: impl FnOnce() -> String) -> Result<bool> {
        write(&self.line_text(value, text)?)
    }

    fn line_text<T: Serialize>(&self, value: &T, text: impl FnOnce() -> String) -> Result<String> {
        Ok(match &self.format {
            Format::Table | Format::Wide => text(),
            Format::Json => serde_json::to_string(value).context("encode as JSON")?,
            Format::Yaml => format!("---\n{}", yaml(value)?.trim_end()),
            Format::JsonPath(template) => template.render(&serde_json::to_value(value).context("encode as JSON")?),
        })
    }

    /// Like [`Printer::line`], but writes several elements at once.
    pub(super) fn lines<T: Serialize>(&self, values: &[T], text: impl Fn(&T) -> String) -> Result<bool> {
        let lines: Result<Vec<String>> = values.iter().map(|value| self.line_text(value, || text(value))).collect();
        if values.is_empty() { Ok(true) } else { write(&lines?.join("\n")) }
    }

    pub(super) fn filter(&self) -> &Filter {
        &self.filter
    }

    /// Builds the flow request from the user's filters.
    pub(super) fn flows(&self, verdicts: &[String]) -> v1::WatchFlowsRequest {
        self.filter.flows(verdicts)
    }

    fn print<T: Serialize>(&self, value: &T, table: impl FnOnce() -> Text) -> Result<ExitCode> {
        let text = match &self.format {
            Format::Table => table().render(false),
            Format::Wide => table().render(true),
            Format::Json => serde_json::to_string_pretty(value).context("encode as JSON")?,
            Format::Yaml => yaml(value)?,
            Format::JsonPath(template) => template.render(&serde_json::to_value(value).context("encode as JSON")?),
        };
        if let Some(last) = &self.last {
            if *last.borrow() == text {
                return Ok(ExitCode::SUCCESS);
            }
            if !last.borrow().is_empty() {
                write("")?;
            }
            last.replace(text.clone());
        }
        write(text.trim_end())?;
        Ok(ExitCode::SUCCESS)
    }
}

fn yaml<T: Serialize>(value: &T) -> Result<String> {
    serde_saphyr::to_string(value).context("encode as YAML")
}

/// Ignores a broken pipe, e.g. after a pager exits.
fn write(text: &str) -> Result<bool> {
    let mut out = io::stdout().lock();
    match writeln!(out, "{text}").and_then(|()| out.flush()) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(false),
        Err(error) => Err(error).context("write to standard output"),
    }
}
