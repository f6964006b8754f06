//! Merges the equal rows of several nodes.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::printer::compare;
use super::text::Text;

/// Node names in a table cell, without `-o wide`.
const NAMES_SHOWN: usize = 3;
/// The columns of [`Row::LOCAL`] fields.
const LOCAL_COLUMNS: [&str; 2] = ["ID", "ROW"];

/// A row of a noun. Two rows are merged if they agree in all fields that are not named here, at any
/// depth.
pub(crate) trait Row: Serialize + DeserializeOwned + Clone {
    /// Fields that only have a meaning on their node. They are left out.
    const LOCAL: &[&str] = &[];
    /// Counters, which are added up.
    const SUMMED: &[&str] = &[];
    /// Fields of which the greatest value is kept.
    const GREATEST: &[&str] = &[];
    /// Lists whose order may differ between nodes.
    const UNORDERED: &[&str] = &[];
    /// The field by which merged rows are sorted, greatest first. Otherwise their fields sort them.
    const RANK: Option<&str> = None;
    /// The fields by which merged rows are sorted first, least first.
    const ORDER: &[&str] = &[];
}

/// Holds each distinct row once, with the indexes of the nodes that have it.
#[derive(Default)]
pub(crate) struct Merger {
    nodes: Vec<String>,
    rows: BTreeMap<String, (Value, Vec<usize>)>,
}

/// The distinct rows of the nodes that answered.
pub(crate) struct Merged {
    pub(crate) rows: Vec<MergedRow>,
    nodes: Vec<String>,
    is_partial: bool,
}

/// A row, and the sorted names of the nodes that have it.
#[derive(Serialize)]
pub(crate) struct MergedRow {
    #[serde(flatten)]
    fields: Value,
    #[serde(serialize_with = "serialize_names")]
    nodes: Names,
}

/// Shared, because most rows are on all nodes.
type Names = std::rc::Rc<[String]>;

impl Merger {
    pub(crate) fn add<T: Row>(&mut self, node: String, rows: &[T]) -> Result<()> {
        let index = self.nodes.len();
        self.nodes.push(node);
        for row in rows {
            let mut row = serde_json::to_value(row).context("encode as JSON")?;
            normalize::<T>(&mut row);
            let (merged, nodes) = self.rows.entry(key::<T>(&row)).or_default();
            combine::<T>(merged, row, false);
            // One node may report several rows with the same key.
            if nodes.last() != Some(&index) {
                nodes.push(index);
            }
        }
        Ok(())
    }

    /// `is_partial` says that some nodes did not answer.
    pub(crate) fn finish<T: Row>(mut self, is_partial: bool) -> Merged {
        let mut sets = BTreeMap::<Vec<usize>, Names>::new();
        let row = |(fields, indexes)| {
            let nodes = sets.entry(indexes).or_insert_with_key(|indexes| {
                let names: BTreeSet<&String> = indexes
                    .iter()
                    .filter_map(|at| self.nodes.get(*at))
                    .collect();
                names.into_iter().cloned().collect()
            });
            MergedRow {
                fields,
                nodes: Names::clone(nodes),
            }
        };

        let mut rows: Vec<MergedRow> = self.rows.into_values().map(row).collect();
        for field in T::ORDER.iter().rev() {
            rows.sort_by(|a, b| compare(&a.fields[*field], &b.fields[*field]));
        }
        if let Some(field) = T::RANK {
            rows.sort_by(|a, b| compare(&b.fields[field], &a.fields[field]));
        }

        self.nodes.sort();
        Merged {
            rows,
            nodes: self.nodes,
            is_partial,
        }
    }
}

impl Merged {
    pub(crate) fn decode<T: Row>(&self) -> Result<Vec<T>> {
        self.rows
            .iter()
            .map(|row| T::deserialize(&row.fields).context("merge the answers of the nodes"))
            .collect()
    }

    /// A table gets a column for the nodes. Other text is printed once for each set of nodes.
    pub(crate) fn text<T: Row>(
        &self,
        decoded: &[T],
        table: impl Fn(&[T]) -> Text,
        wide: bool,
    ) -> Text {
        match table(decoded) {
            Text::Table(mut columns, mut lines) if lines.len() == self.rows.len() => {
                let is_local = |name: &&str| {
                    !T::LOCAL.is_empty() && LOCAL_COLUMNS.contains(&name.trim_start_matches('+'))
                };
                for (line, row) in lines.iter_mut().zip(&self.rows) {
                    let mut names = columns.iter();
                    line.retain(|_| !names.next().is_some_and(is_local));
                    line.push(self.label(&row.nodes, wide));
                }
                columns.retain(|name| !is_local(name));
                columns.push("NODES");
                Text::Table(columns, lines)
            }
            text if decoded.is_empty() => text,
            _ => {
                let mut groups = BTreeMap::<_, Vec<T>>::new();
                for (row, decoded) in self.rows.iter().zip(decoded) {
                    groups
                        .entry((std::cmp::Reverse(row.nodes.len()), &row.nodes))
                        .or_default()
                        .push(decoded.clone());
                }
                let sections = groups.iter().map(|((_, nodes), rows)| {
                    format!(
                        "# Nodes: {}\n{}\n\n",
                        self.label(nodes, wide),
                        table(rows).render(wide).trim_end()
                    )
                });
                Text::Plain(sections.collect())
            }
        }
    }

    /// Describes a set of nodes in the shortest way, such as `all but worker-2`.
    fn label(&self, nodes: &[String], wide: bool) -> String {
        let all = if self.is_partial {
            "all that answered"
        } else {
            "all"
        };

        match self.nodes.len().saturating_sub(nodes.len()) {
            _ if wide || nodes.len() == 1 => nodes.join(","),
            0 => all.to_owned(),
            _ if nodes.len() <= NAMES_SHOWN => nodes.join(","),
            1..=NAMES_SHOWN => {
                let others = self
                    .nodes
                    .iter()
                    .filter(|node| nodes.binary_search(node).is_err());
                format!(
                    "{all} but {}",
                    others.cloned().collect::<Vec<_>>().join(",")
                )
            }
            _ => format!(
                "{} and {} more",
                nodes[..NAMES_SHOWN].join(","),
                nodes.len() - NAMES_SHOWN
            ),
        }
    }
}

fn serialize_names<S: serde::Serializer>(names: &Names, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(names.iter())
}

/// Removes the local fields, and sorts the unordered lists. The row's type bounds the depth.
fn normalize<T: Row>(value: &mut Value) {
    match value {
        Value::Object(fields) => fields.retain(|name, value| {
            normalize::<T>(value);
            if let Some(list) = value
                .as_array_mut()
                .filter(|_| T::UNORDERED.contains(&name.as_str()))
            {
                list.sort_by_cached_key(key::<T>);
            }
            !T::LOCAL.contains(&name.as_str())
        }),
        Value::Array(list) => list.iter_mut().for_each(normalize::<T>),
        _ => {}
    }
}

/// The fields that must be equal, as text.
fn key<T: Row>(value: &Value) -> String {
    match value {
        Value::Object(fields) => {
            let is_compared =
                |name: &str| !T::SUMMED.contains(&name) && !T::GREATEST.contains(&name);
            let compared = fields.iter().filter(|(name, _)| is_compared(name));
            compared.fold("{".to_owned(), |text, (name, value)| {
                text + name + ":" + &key::<T>(value) + ","
            }) + "}"
        }
        Value::Array(list) => {
            list.iter()
                .fold("[".to_owned(), |text, value| text + &key::<T>(value) + ",")
                + "]"
        }
        other => other.to_string(),
    }
}

/// Adds a row to one with the same key.
fn combine<T: Row>(merged: &mut Value, new: Value, is_summed: bool) {
    match (merged, new) {
        (Value::Object(merged), Value::Object(new)) => {
            for (name, value) in new {
                let is_summed = is_summed || T::SUMMED.contains(&name.as_str());
                combine::<T>(merged.entry(name).or_insert(Value::Null), value, is_summed);
            }
        }
        (Value::Array(merged), Value::Array(new)) => {
            merged.resize(merged.len().max(new.len()), Value::Null);
            merged
                .iter_mut()
                .zip(new)
                .for_each(|(it, new)| combine::<T>(it, new, is_summed));
        }
        (merged, new) if is_summed && merged.is_number() && new.is_number() => {
            *merged = match (merged.as_u64(), new.as_u64()) {
                (Some(a), Some(b)) => a.saturating_add(b).into(),
                _ => {
                    (merged.as_f64().unwrap_or_default() + new.as_f64().unwrap_or_default()).into()
                }
            };
        }
        // Compared fields are equal, and null is less than any value. So this also takes over the
        // first row.
        (merged, new) => {
            if compare(merged, &new) == Ordering::Less {
                *merged = new;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_label_names_the_minority() {
        let nodes: Vec<String> = ('a'..='i').map(String::from).collect();
        let merged = Merged {
            rows: Vec::new(),
            nodes: nodes.clone(),
            is_partial: false,
        };
        let labels = [9, 7, 5, 2].map(|count| merged.label(&nodes[..count], false));
        assert_eq!(labels, ["all", "all but h,i", "a,b,c and 2 more", "a,b"]);
        assert_eq!(
            Merged {
                is_partial: true,
                ..merged
            }
            .label(&nodes, false),
            "all that answered"
        );
    }
}
