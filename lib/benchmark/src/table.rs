//! Measurements as a table, in the terminal and in the report.

use std::collections::HashMap;

use comfy_table::{CellAlignment, ContentArrangement, Table, presets};

use crate::noise::Noise;
use crate::quantity::number;
use crate::results::Results;
use crate::row::{Row, Settings, describe};
use crate::summary::Summary;

/// Columns of numbers are aligned to the right.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Column<'a> {
    Text(&'a str),
    Number(&'a str),
}

impl<'a> Column<'a> {
    pub(crate) fn name(self) -> &'a str {
        match self {
            Column::Text(name) | Column::Number(name) => name,
        }
    }
}

pub(crate) const MEASUREMENTS: [Column<'_>; 8] = [
    Column::Text("SUBJECT"),
    Column::Text("METRIC"),
    Column::Number("MEDIAN"),
    Column::Text("UNIT"),
    Column::Number("INTERVAL"),
    Column::Number("N"),
    Column::Number("RATIO"),
    Column::Text("SETTINGS"),
];

/// Explains the columns.
pub(crate) const LEGEND: &str = "INTERVAL contains the true median with a confidence of 95 %; with less than six \
                                 samples (N) it is the whole range, and less sure.";

/// Formats all measurements for the terminal, with a legend.
pub fn table(results: &Results) -> String {
    let mut text = render(&MEASUREMENTS, measurements(results));
    text.push_str(&format!("\n\n{LEGEND}"));
    if let Some(baseline) = &results.baseline {
        text.push_str(&format!("\n{}", ratio_legend(baseline)));
    }
    text
}

/// Explains the ratios.
pub(crate) fn ratio_legend(baseline: &str) -> String {
    format!(
        "RATIO is the result divided by that of {baseline}, round by round; ≈ where the difference is not certain or \
         within the host's noise."
    )
}

/// The cells of all measurements.
pub(crate) fn measurements(results: &Results) -> Vec<[String; 8]> {
    let noise = Noise::of([results]);
    let baseline = results.baseline.as_deref();
    let key = |row: &Row| (row.metric.clone(), describe(&row.settings));
    let others: HashMap<_, &Row> = results
        .rows
        .iter()
        .filter(|row| Some(row.subject.as_str()) == baseline)
        .map(|row| (key(row), row))
        .collect();
    let cells = |row: &Row| {
        let summary = row.summary()?;
        let other = others
            .get(&key(row))
            .filter(|other| other.subject != row.subject);
        let ratio = other
            .and_then(|other| confident_ratio(row, other, noise.share(row)))
            .unwrap_or_default()
            .0;
        Some([
            row.subject.clone(),
            row.metric.clone(),
            number(summary.median),
            row.unit.to_string(),
            interval(&summary),
            summary.n.to_string(),
            ratio,
            describe(&row.settings),
        ])
    };
    results.rows.iter().filter_map(cells).collect()
}

/// Empty for a single sample.
fn interval(summary: &Summary) -> String {
    if summary.n < 2 {
        String::new()
    } else {
        format!("{} – {}", number(summary.low), number(summary.high))
    }
}

/// As [`ratio`], but no difference is certain without enough samples for a confidence interval.
pub(crate) fn confident_ratio(row: &Row, other: &Row, noise: f64) -> Option<(String, bool)> {
    let has_confidence = row.over(other)?.has_confidence();
    ratio(
        row,
        other,
        if has_confidence { noise } else { f64::INFINITY },
    )
}

/// The ratio as text, and whether its interval excludes 1 and the noise.
pub(crate) fn ratio(row: &Row, other: &Row, noise: f64) -> Option<(String, bool)> {
    let summary = row.over(other)?;
    let is_certain =
        (summary.low > 1.0 || summary.high < 1.0) && (summary.median - 1.0).abs() > noise;
    Some((
        format!(
            "{}{:.3}",
            if is_certain { "" } else { "≈ " },
            summary.median
        ),
        is_certain,
    ))
}

/// The rows in columns, without lines between them.
pub(crate) fn render<const N: usize>(columns: &[Column<'_>; N], rows: Vec<[String; N]>) -> String {
    render_cells(columns, rows.into_iter().map(Vec::from).collect())
}

/// As [`render`], for any number of columns.
pub(crate) fn render_cells(columns: &[Column<'_>], rows: Vec<Vec<String>>) -> String {
    let mut table = Table::new();
    table
        .load_style(presets::NOTHING)
        .set_content_arrangement(ContentArrangement::Disabled);
    table.set_header(columns.iter().map(|column| column.name()));
    table.add_rows(rows);
    for (column, kind) in table.column_iter_mut().zip(columns) {
        column.set_padding((0, 2));
        if let Column::Number(_) = kind {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    let lines = table.lines().map(|line| line.trim_end().to_owned());
    lines.collect::<Vec<_>>().join("\n")
}

/// The skipped measurements, one per line.
pub fn left_out(results: &Results) -> Vec<String> {
    let name = |subject: &str, settings: &Settings| match (subject, settings.is_empty()) {
        ("", true) => "everything".to_owned(),
        ("", false) => describe(settings),
        (subject, true) => subject.to_owned(),
        (subject, false) => format!("{subject} at {}", describe(settings)),
    };
    let line = |skipped: &crate::Skipped| {
        format!(
            "{}: {}",
            name(&skipped.subject, &skipped.settings),
            skipped.reason
        )
    };
    results.skipped.iter().map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::table;
    use crate::{Results, Row, Unit};

    #[test]
    fn ratios_say_whether_they_mean_something() {
        let mut run = Results::begin("skep", "dispatch", "?");
        let row = |subject: &str, factor: f64| {
            let samples = [10.0, 12.0, 11.0, 13.0, 14.0, 10.5, 11.5].map(|sample| sample * factor);
            Row::new(subject, "connect_p50", Unit::Microseconds, samples.to_vec())
                .with("services", 100)
        };
        run.rows = vec![row("direct", 1.0), row("skep", 1.0), row("iptables", 2.0)];
        run.baseline = Some("direct".to_owned());
        let text = table(&run);
        let lines: Vec<Vec<&str>> = text
            .lines()
            .take(4)
            .map(|line| line.split_whitespace().collect())
            .collect();
        assert_eq!(
            lines[0],
            [
                "SUBJECT", "METRIC", "MEDIAN", "UNIT", "INTERVAL", "N", "RATIO", "SETTINGS"
            ]
        );
        // The middle of seven, and all but none outside: 1 − 2 · 2⁻⁷ is 0.98, 1 − 2 · 8 · 2⁻⁷ only
        // 0.88.
        assert_eq!(
            lines[1],
            [
                "direct",
                "connect_p50",
                "11.50",
                "us",
                "10.00",
                "–",
                "14.00",
                "7",
                "services=100"
            ]
        );
        assert_eq!(lines[2][8..], ["≈", "1.000", "services=100"]);
        assert_eq!(lines[3][8..], ["2.000", "services=100"]);
    }
}
