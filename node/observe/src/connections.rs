//! Lists the connection table in pages, so that no process holds all of it.

use std::io::Write as _;
use std::net::SocketAddr;

use skep_bpf::{ConnectionRow, Error, Inspector};
use skep_inspect::{CONNECTION_COLUMNS, ConnectionPage};

use crate::nouns::{Query, connection, json, protocol};

/// Connections in a page, before filters. The last batch of the kernel may add more.
const PAGE_ROWS: usize = 8_192;

/// Answers `ct` and `nat` with a sorted array, or with a [`ConnectionPage`] if the query has
/// `continue`. With `paged`, a large table yields an empty page that points to the first.
pub(crate) fn list(
    kernel: &Inspector,
    query: &Query,
    only_nat: bool,
) -> Result<Option<String>, Error> {
    let target = query.get("target");
    let is_wanted = |row: &ConnectionRow| {
        (!only_nat || row.before != row.after) && target.is_none_or(|target| row.matches(target))
    };

    let Some(position) = query.get("continue").and_then(|text| text.parse().ok()) else {
        if query.contains_key("paged") && kernel.connection_counts()?.used as usize > PAGE_ROWS {
            return Ok(json(&ConnectionPage {
                next: Some(0),
                ..ConnectionPage::default()
            }));
        }
        let rows = kernel.find_connections(is_wanted)?.into_iter();
        return Ok(json(&Vec::from_iter(rows.map(connection))));
    };

    let mut rows = Vec::new();
    let has_ipv6 = !kernel.config()?.node_v6.is_none();
    let mut table = query
        .get("table")
        .map(|kind| Table::new(kind == "wide", has_ipv6));
    if let (Some(table), 0) = (&mut table, position) {
        table.header();
    }

    let next = kernel.scan_connections(position, PAGE_ROWS, |row| match &mut table {
        _ if !is_wanted(&row) => {}
        Some(table) => table.row(&row),
        None => rows.push(connection(row)),
    })?;
    let table = table
        .and_then(|table| String::from_utf8(table.text).ok())
        .unwrap_or_default();
    Ok(json(&ConnectionPage { next, rows, table }))
}

/// A table with fixed column widths. `core::fmt` would take most of a listing's time.
struct Table {
    text: Vec<u8>,
    widths: Vec<usize>,
    column: usize,
    cell_start: usize,
}

impl Table {
    fn new(is_wide: bool, has_ipv6: bool) -> Self {
        let end = if has_ipv6 { 34 } else { 21 };
        let widths = [8, end, end, end, end, 11, 7, 7]
            .into_iter()
            .chain(is_wide.then_some(32))
            .collect();
        Self {
            text: Vec::with_capacity(PAGE_ROWS * 200),
            widths,
            column: 0,
            cell_start: 0,
        }
    }

    fn header(&mut self) {
        for name in &CONNECTION_COLUMNS[..=self.widths.len()] {
            self.word(name.trim_start_matches('+'));
        }
    }

    fn row(&mut self, row: &ConnectionRow) {
        self.word(&protocol(row.proto));
        for end in row.before.iter().chain(&row.after) {
            self.address(end);
        }
        self.word(row.state);
        self.word(itoa::Buffer::new().format(row.expires_s));
        self.word(row.verdict);
        self.word(&row.service);
        // In a narrow table, the Service has ended the line.
        if self.column != 0 {
            self.word(row.kind);
        }
    }

    fn address(&mut self, end: &SocketAddr) {
        match end {
            SocketAddr::V4(end) => {
                for (octet, separator) in end.ip().octets().into_iter().zip(*b"...:") {
                    self.text
                        .extend_from_slice(itoa::Buffer::new().format(octet).as_bytes());
                    self.text.push(separator);
                }
            }
            SocketAddr::V6(end) => drop(write!(self.text, "[{}]:", end.ip())),
        }
        self.word(itoa::Buffer::new().format(end.port()));
    }

    /// Appends a word to the cell, and pads it. The last column has no width, and ends the line.
    fn word(&mut self, word: &str) {
        self.text.extend_from_slice(if word.is_empty() {
            b"-"
        } else {
            word.as_bytes()
        });
        if let Some(width) = self.widths.get(self.column) {
            self.text
                .resize(self.text.len().max(self.cell_start + width) + 2, b' ');
            self.column += 1;
        } else {
            self.text.push(b'\n');
            self.column = 0;
        }
        self.cell_start = self.text.len();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_cannot_send_control_characters() {
        let decode =
            |table| ConnectionPage::decode(&format!(r#"{{"next":7,"rows":[],"table":"{table}"}}"#));
        assert_eq!(decode(r"a b\n").unwrap().table, "a b\n");
        assert!(
            decode(r"a\u0007")
                .unwrap_err()
                .to_string()
                .contains("control characters")
        );
    }

    #[test]
    fn cells_are_padded_and_never_cut() {
        let mut table = Table {
            widths: vec![16, 4],
            ..Table::new(false, false)
        };
        table.address(&"10.0.200.1:80".parse().unwrap());
        table.address(&"[fd00::1]:53".parse().unwrap());
        table.word("");
        assert_eq!(table.text, b"10.0.200.1:80     [fd00::1]:53  -\n");
    }
}
