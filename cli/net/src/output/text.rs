//! Lays out rows as a table, like kubectl, and escapes what a terminal would interpret.

use std::fmt::Write as _;

/// A longer cell does not widen its column, or one hostile row would pad all others.
pub(crate) const WIDTH_MAX: usize = 256;

/// Human-readable output.
pub enum Text {
    /// Columns and rows. Columns that start with `+` are only shown by `-o wide`.
    Table(Vec<&'static str>, Vec<Vec<String>>),
    /// Preformatted text.
    Plain(String),
}

impl Text {
    /// The lines to print. `wide` adds the columns whose names start with `+`.
    pub fn render(self, wide: bool) -> String {
        let (columns, rows) = match self {
            Text::Plain(text) => return printable_lines(&text),
            Text::Table(columns, rows) => (columns, rows),
        };

        let shown: Vec<usize> = (0..columns.len())
            .filter(|&at| wide || columns.get(at).is_some_and(|name| !name.starts_with('+')))
            .collect();
        let cells = |row: &'_ [String]| -> Vec<String> {
            shown
                .iter()
                .filter_map(|&at| row.get(at))
                .map(|cell| printable(cell))
                .collect()
        };

        let header = shown
            .iter()
            .filter_map(|&at| columns.get(at))
            .map(|name| name.trim_start_matches('+').to_owned());
        let lines: Vec<Vec<String>> = std::iter::once(header.collect())
            .chain(rows.iter().map(|row| cells(row)))
            .collect();
        let width = |at: usize| {
            lines
                .iter()
                .filter_map(|line| line.get(at))
                .map(|cell| cell.chars().count())
                .max()
        };

        let widths: Vec<usize> = (0..shown.len())
            .map(|at| width(at).unwrap_or(0).clamp(1, WIDTH_MAX))
            .collect();
        lines
            .iter()
            .map(|line| join(line, &widths))
            .collect::<Vec<_>>()
            .join("\n")
    }
}

/// A table with these columns, and a cell for each in every row.
pub fn table(columns: &[&'static str], rows: impl Iterator<Item = Vec<String>>) -> Text {
    Text::Table(columns.to_vec(), rows.collect())
}

/// Escapes control characters, with which a tenant or a node could drive the user's terminal.
pub(crate) fn printable(text: &str) -> String {
    if !text.contains(char::is_control) {
        return text.to_owned();
    }
    text.chars()
        .map(|one| {
            if one.is_control() {
                one.escape_debug().to_string()
            } else {
                one.to_string()
            }
        })
        .collect()
}

/// As [`printable`], but keeps line breaks.
pub(crate) fn printable_lines(text: &str) -> String {
    text.split('\n')
        .map(printable)
        .collect::<Vec<_>>()
        .join("\n")
}

/// Joins cells into a line, with numbers right-aligned.
fn join(cells: &[String], widths: &[usize]) -> String {
    let mut line = String::new();
    for (cell, &width) in cells.iter().zip(widths) {
        let is_number = !cell.is_empty() && cell.bytes().all(|byte| byte.is_ascii_digit());
        let _ = if is_number {
            write!(line, "{cell:>width$}  ")
        } else {
            write!(line, "{cell:<width$}  ")
        };
    }
    line.truncate(line.trim_end().len());
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_huge_cell_does_not_widen_other_lines() {
        let text = table(
            &["A", "B"],
            [vec!["x".repeat(70_000), "y".to_owned()]].into_iter(),
        )
        .render(false);
        assert_eq!(text.find('B'), Some(WIDTH_MAX + 2));
    }

    #[test]
    fn control_characters_are_escaped() {
        assert_eq!(
            table(&["A"], [vec!["\x1b[2J\n".to_owned()]].into_iter()).render(false),
            "A\n\\u{1b}[2J\\n"
        );
    }
}
