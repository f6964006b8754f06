//! Differences between the desired and the actual content of tables.

use std::collections::BTreeMap;

use serde::Serialize;

/// A difference between the desired and the actual content of a table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Difference {
    /// Name of the map.
    pub table: &'static str,
    /// The element.
    pub key: String,
    /// The desired value; empty if the element should not exist.
    pub desired: String,
    /// The actual value; empty if the element does not exist.
    pub actual: String,
}

impl Difference {
    /// For a table whose desired content is not known yet.
    pub fn unknown(table: &'static str) -> Self {
        let key = "all".to_owned();
        let desired = "not all objects are known yet".to_owned();
        Self {
            table,
            key,
            desired,
            actual: "previous state".to_owned(),
        }
    }
}

/// Adds the differences of one table to `found`. `show` returns the texts of a key and its value.
pub(crate) fn compare<K: Ord, V: PartialEq>(
    table: &'static str,
    wanted: &BTreeMap<K, V>,
    actual: &BTreeMap<K, V>,
    show: impl Fn(&K, &V) -> (String, String),
    found: &mut Vec<Difference>,
) {
    for (key, value) in wanted {
        let current = actual.get(key);
        if current != Some(value) {
            let (text, desired) = show(key, value);
            let actual = current
                .map(|current| show(key, current).1)
                .unwrap_or_default();
            found.push(Difference {
                table,
                key: text,
                desired,
                actual,
            });
        }
    }

    for (key, value) in actual.iter().filter(|(key, _)| !wanted.contains_key(*key)) {
        let (text, current) = show(key, value);
        found.push(Difference {
            table,
            key: text,
            desired: String::new(),
            actual: current,
        });
    }
}
