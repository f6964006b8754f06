//! Prints tables, JSON, YAML and jsonpath output.

use std::cell::RefCell;
use std::cmp::Ordering;
use std::io;
use std::io::Write as _;
use std::process::ExitCode;
use std::str::FromStr;

use anyhow::{Context as _, Result, ensure};
use serde::Serialize;
use serde_json::Value;
use skep_inspect::v1;
use skep_jsonpath::{JsonPath, Template};

use super::filter::Filter;
use super::text::{Text, printable, printable_lines};

/// An output format.
#[derive(Clone, Debug)]
pub enum Format {
    /// Columns, for people.
    Table,
    /// A table with more columns.
    Wide,
    /// JSON.
    Json,
    /// YAML.
    Yaml,
    /// A template, as for kubectl.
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
                None => anyhow::bail!(
                    "unknown format {text:?}: expected table, wide, json, yaml or jsonpath=TEMPLATE"
                ),
            },
        })
    }
}

/// Writes to standard output in one format.
pub struct Printer {
    format: Format,
    filter: Filter,
    sort_by: Option<JsonPath>,
    /// The previous output, with `--watch`.
    last: Option<RefCell<String>>,
}

/// Prints one list in parts.
pub(crate) struct Pages<'a> {
    out: &'a Printer,
    is_started: bool,
}

impl Pages<'_> {
    /// Starts another table.
    pub(crate) fn heading(&mut self, text: &str) -> Result<()> {
        if matches!(self.out.format, Format::Table | Format::Wide) {
            self.is_started = false;
            write(&printable_lines(&format!("{text}:")))?;
        }
        Ok(())
    }

    /// Returns `false` if the output was closed.
    pub(crate) fn print<T: Serialize>(
        &mut self,
        rows: &[T],
        table: impl FnOnce() -> Text,
    ) -> Result<bool> {
        if rows.is_empty() {
            return Ok(true);
        }
        let is_started = std::mem::replace(&mut self.is_started, true);
        let text = match self.out.format {
            // Each page drops its brackets, so that all pages form one array.
            Format::Json => {
                let array = serde_json::to_string_pretty(rows).context("encode as JSON")?;
                format!(
                    "{}{}",
                    if is_started { ',' } else { '[' },
                    array.trim_matches(['[', ']'])
                )
            }
            Format::Yaml => yaml(&rows)?,
            // Only the first page has the header.
            _ => table()
                .render(self.out.is_wide())
                .split_inclusive('\n')
                .skip(is_started.into())
                .collect(),
        };
        write(text.trim_end())
    }

    pub(crate) fn finish(self) -> Result<ExitCode> {
        match (&self.out.format, self.is_started) {
            (Format::Json, true) => write("]")?,
            (Format::Json | Format::Yaml, false) => write("[]")?,
            _ => true,
        };
        Ok(ExitCode::SUCCESS)
    }
}

impl Printer {
    /// Returns a printer without filters or `--watch`.
    pub fn new_plain(format: Format) -> Self {
        Printer::new(format, None, false)
    }

    /// With `watch`, the printer prints only output that has changed.
    pub(crate) fn new(format: Format, sort_by: Option<JsonPath>, watch: bool) -> Self {
        Printer {
            format,
            filter: Filter::default(),
            sort_by,
            last: watch.then(RefCell::default),
        }
    }

    /// Whether the output is a table, so that fields without a column need not be fetched.
    pub fn is_table(&self) -> bool {
        matches!(self.format, Format::Table | Format::Wide) && self.keeps_rows()
    }

    /// `None` if the output needs all rows at once.
    pub(crate) fn pages(&self) -> Option<Pages<'_>> {
        let needs_all =
            self.is_sorted() || self.last.is_some() || matches!(self.format, Format::JsonPath(_));
        (!needs_all).then_some(Pages {
            out: self,
            is_started: false,
        })
    }

    pub(crate) fn is_wide(&self) -> bool {
        matches!(self.format, Format::Wide)
    }

    pub(crate) fn is_sorted(&self) -> bool {
        self.sort_by.is_some()
    }

    pub(crate) fn keeps_rows(&self) -> bool {
        self.filter.is_empty() && !self.is_sorted()
    }

    pub(crate) fn set_filter(&mut self, filter: Filter) {
        self.filter = filter;
    }

    /// Prints the rows that pass the filter, in the chosen order.
    pub fn rows<T: Serialize + Clone>(
        &self,
        rows: &[T],
        table: fn(&[T]) -> Text,
    ) -> Result<ExitCode> {
        let chosen = self.choose(rows.to_vec())?;
        self.print(&chosen, || table(&chosen))
    }

    /// Whether the output is a single table, which remarks may follow.
    pub(crate) fn allows_notes(&self) -> bool {
        matches!(self.format, Format::Table | Format::Wide) && self.last.is_none()
    }

    /// Filters and sorts rows.
    pub(crate) fn choose<T: Serialize>(&self, rows: Vec<T>) -> Result<Vec<T>> {
        if self.keeps_rows() {
            return Ok(rows);
        }
        let values: Vec<_> = rows
            .iter()
            .map(serde_json::to_value)
            .collect::<Result<_, _>>()
            .context("encode as JSON")?;
        self.filter.check(&values)?;
        self.sorted(
            rows.into_iter()
                .zip(values)
                .filter(|(_, value)| self.filter.matches(value))
                .map(|(row, _)| row),
        )
    }

    /// Applies `--sort-by`.
    pub(crate) fn sorted<T: Serialize>(&self, rows: impl IntoIterator<Item = T>) -> Result<Vec<T>> {
        let Some(path) = &self.sort_by else {
            return Ok(rows.into_iter().collect());
        };
        let mut keyed = Vec::new();

        for row in rows {
            let value = with_metadata(serde_json::to_value(&row).context("encode as JSON")?);
            keyed.push((path.find(&value).first().copied().cloned(), row));
        }

        if let Some((_, first)) = keyed.first() {
            let first = serde_json::to_value(first).context("encode as JSON")?;
            let fields = Vec::from_iter(
                first
                    .as_object()
                    .into_iter()
                    .flatten()
                    .map(|(name, _)| name.as_str()),
            );
            let is_found = keyed.iter().any(|(key, _)| key.is_some());
            ensure!(
                is_found,
                "no row has the field of --sort-by: choose from {}",
                fields.join(", ")
            );
        }

        keyed.sort_by(|a, b| {
            compare(
                a.0.as_ref().unwrap_or(&Value::Null),
                b.0.as_ref().unwrap_or(&Value::Null),
            )
        });
        Ok(keyed.into_iter().map(|(_, row)| row).collect())
    }

    /// Prints a single value, like [`Printer::print`].
    pub fn one<T: Serialize>(&self, value: &T, table: fn(&T) -> Text) -> Result<ExitCode> {
        self.print(value, || table(value))
    }

    /// Prints one element of a stream: a line, or a document for YAML.
    pub(crate) fn line<T: Serialize>(
        &self,
        value: &T,
        text: impl FnOnce() -> String,
    ) -> Result<bool> {
        write(&self.line_text(value, text)?)
    }

    fn line_text<T: Serialize>(&self, value: &T, text: impl FnOnce() -> String) -> Result<String> {
        Ok(match &self.format {
            Format::Table | Format::Wide => printable_lines(&text()),
            Format::Json => serde_json::to_string(value).context("encode as JSON")?,
            Format::Yaml => format!("---\n{}", yaml(value)?.trim_end()),
            Format::JsonPath(template) => {
                template.render(&serde_json::to_value(value).context("encode as JSON")?)
            }
        })
    }

    /// Like [`Printer::line`], but writes several elements at once.
    pub(crate) fn lines<T: Serialize>(
        &self,
        values: &[T],
        text: impl Fn(&T) -> String,
    ) -> Result<bool> {
        let lines: Result<Vec<String>> = values
            .iter()
            .map(|value| self.line_text(value, || text(value)))
            .collect();
        if values.is_empty() {
            Ok(true)
        } else {
            write(&lines?.join("\n"))
        }
    }

    pub(crate) fn filter(&self) -> &Filter {
        &self.filter
    }

    /// Builds the flow request from the user's filters.
    pub(crate) fn flows(&self, verdicts: &[String]) -> v1::WatchFlowsRequest {
        self.filter.flows(verdicts)
    }

    /// Prints a value without filtering it.
    pub fn print<T: Serialize>(&self, value: &T, table: impl FnOnce() -> Text) -> Result<ExitCode> {
        let text = match &self.format {
            Format::Table => table().render(false),
            Format::Wide => table().render(true),
            Format::Json => serde_json::to_string_pretty(value).context("encode as JSON")?,
            Format::Yaml => yaml(value)?,
            Format::JsonPath(template) => {
                template.render(&serde_json::to_value(value).context("encode as JSON")?)
            }
        };

        // `--watch` prints only what differs from the previous output.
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

/// Writes to standard error. The message may quote a node or a tenant.
pub(crate) fn warn(message: &str) {
    eprintln!("skep: {}", printable(message));
}

/// Adds `.metadata.name` and `.metadata.namespace`, by which users of kubectl sort.
fn with_metadata(mut row: Value) -> Value {
    let named = ["name", "service", "pod"]
        .into_iter()
        .find_map(|field| row[field].as_str()?.split_once('/'));
    if let Some(metadata) =
        named.map(|(namespace, name)| serde_json::json!({"namespace": namespace, "name": name}))
    {
        row["metadata"] = metadata;
    }
    row
}

/// Orders null first, then numbers and addresses by value, and all else as text.
pub(crate) fn compare(a: &Value, b: &Value) -> Ordering {
    let address = |text: &str| text.split('/').next()?.parse::<std::net::IpAddr>().ok();
    let rank = |value: &Value| (!value.is_null(), !value.is_number(), !value.is_string());
    match (a, b) {
        _ if a == b => Ordering::Equal,
        (Value::Number(a), Value::Number(b)) => a
            .as_f64()
            .partial_cmp(&b.as_f64())
            .unwrap_or(Ordering::Equal),
        (Value::String(a), Value::String(b)) => (address(a), a).cmp(&(address(b), b)),
        _ => rank(a)
            .cmp(&rank(b))
            .then_with(|| a.to_string().cmp(&b.to_string())),
    }
}

fn yaml<T: Serialize>(value: &T) -> Result<String> {
    serde_saphyr::to_string(value).context("encode as YAML")
}

/// Ignores a broken pipe, e.g. after a pager exits.
pub(crate) fn write(text: &str) -> Result<bool> {
    let mut out = io::stdout().lock();
    match writeln!(out, "{text}").and_then(|()| out.flush()) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(false),
        Err(error) => Err(error).context("write to standard output"),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn numbers_and_addresses_sort_by_value() {
        let rows = [
            json!({"port": 100, "ip": "10.0.0.10"}),
            json!({"port": 20, "ip": "10.0.0.9"}),
        ];
        let sort = |path: &str| {
            Printer::new(Format::Json, Some(path.parse().unwrap()), false).choose(rows.to_vec())
        };
        assert_eq!(sort(".port").unwrap()[0], rows[1]);
        assert_eq!(sort("{.ip}").unwrap()[0], rows[1]);
        assert!(sort("prot").unwrap_err().to_string().contains("port"));
    }

    #[test]
    fn rows_sort_by_the_name_of_their_object() {
        let out = Printer::new(Format::Json, Some(".metadata.name".parse().unwrap()), false);
        assert_eq!(
            out.sorted([json!({"name": "a/web"}), json!({"name": "b/db"})])
                .unwrap()[0]["name"],
            "b/db"
        );
    }
}
