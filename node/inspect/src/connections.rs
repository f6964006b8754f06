//! Pages of the connection table.

use serde::{Deserialize, Serialize};

use crate::v1;

/// The columns of a table of connections. The last is only in wide tables.
pub const CONNECTION_COLUMNS: [&str; 10] = [
    "PROTOCOL",
    "SOURCE",
    "DESTINATION",
    "NEW-SOURCE",
    "NEW-DESTINATION",
    "STATE",
    "EXPIRES",
    "POLICY",
    "SERVICE",
    "+KIND",
];

/// A part of the connection table, in no order. A connection that exists during the whole listing
/// is in exactly one page, unless the table is resized.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct ConnectionPage {
    /// The parameter `continue` for the next page; `None` on the last.
    pub next: Option<u32>,
    /// The connections, unless the request has the parameter `table`.
    pub rows: Vec<v1::Connection>,
    /// With `table`, a line of printable ASCII for each connection. The first page has the header.
    pub table: String,
}

impl ConnectionPage {
    /// Decodes a node's answer. An array is the only page.
    ///
    /// # Errors
    /// The text is neither an array of connections nor a valid page.
    pub fn decode(text: &str) -> serde_json::Result<Self> {
        // A small table, an archive and an older node all answer with an array.
        if text.starts_with('[') {
            return Ok(Self {
                rows: serde_json::from_str(text)?,
                ..Self::default()
            });
        }

        let page: Self = serde_json::from_str(text)?;
        // The table goes to the user's terminal, and a node may be hostile. `fold` has no early
        // exit, so the compiler vectorizes it.
        let is_printable = page
            .table
            .bytes()
            .fold(true, |all, byte| all & matches!(byte, b'\n' | b' '..=b'~'));
        if is_printable {
            Ok(page)
        } else {
            Err(serde::de::Error::custom("the table has control characters"))
        }
    }
}
