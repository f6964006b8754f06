//! A candidate of the search: a small object, and the sizes to which its parts grow.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::stage::NAMESPACE;
use crate::generate::{GROWN_BYTES_MAX, fill_in, shifted, shifted_text};
use crate::grammar;

/// Added to the size of a request. Otherwise the smallest request would cost the most per byte.
const REQUEST_OVERHEAD_BYTES: usize = 16 << 10;
/// A little less than the limit of an object's annotations.
const PADDING_BYTES_MAX: usize = 250_000;

/// The work that a case makes expensive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Goal {
    /// A dry run, the creation and the deletion of the object.
    Write,
    /// An HTTP request to the object's host.
    Request,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Case {
    /// The name of its ancestor in `examples.yaml`.
    pub(super) example: String,
    pub(super) goal: Goal,
    pub(super) object: Value,
    /// By JSON pointer: how often a string, or the last item of a list or map, is repeated.
    pub(super) counts: BTreeMap<String, usize>,
    /// The length of the path and of one header in HTTP requests.
    pub(super) text_bytes: usize,
    pub(super) cost: Cost,
}

/// The cost of writing an object, or of an HTTP request to it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Cost {
    /// The size of the object or the HTTP request.
    pub bytes: usize,
    /// The status of the response, or 0 without one.
    pub status: u16,
    /// The CPU time of the daemon and its child processes.
    pub cpu_ms: f64,
    /// The part of the child processes, such as the ingress proxy.
    pub children_ms: f64,
    /// The part of the dry run.
    pub dry_run_ms: f64,
}

impl Cost {
    /// The value that the search maximizes.
    #[must_use]
    pub fn us_per_byte(&self) -> f64 {
        self.cpu_ms * 1e3 / (self.bytes + REQUEST_OVERHEAD_BYTES) as f64
    }
}

impl Case {
    pub(super) fn new(example: &str, object: &Value, goal: Goal) -> Self {
        let (counts, cost) = Default::default();
        Self {
            example: example.to_owned(),
            goal,
            object: object.clone(),
            counts,
            text_bytes: 4_000,
            cost,
        }
    }

    pub(super) fn read(path: &Path) -> Result<Self> {
        let read = || anyhow::Ok(serde_json::from_slice(&std::fs::read(path)?)?);
        read().with_context(|| format!("read {}", path.display()))
    }

    /// Writes the case, and its object for kubectl.
    pub(super) fn write(&self, out: &Path) -> Result<()> {
        let file = format!("{}.json", self.name());
        std::fs::write(out.join(&file), serde_json::to_vec_pretty(self)?)?;
        Ok(std::fs::write(
            out.join("objects").join(file),
            self.render(0)?.to_string(),
        )?)
    }

    pub(super) fn name(&self) -> String {
        format!("{}-{:?}", self.example, self.goal).to_lowercase()
    }

    /// The first host, if it is the same in all revisions.
    pub(super) fn host(&self) -> Option<String> {
        let mut host = ["/spec/rules/0/host", "/spec/hostnames/0"]
            .iter()
            .find_map(|it| self.object.pointer(it))?
            .clone();
        fill_in(&mut host, NAMESPACE, &self.name());
        host.as_str()
            .filter(|host| shifted_text(host, 1) == *host)
            .map(str::to_owned)
    }

    /// The grown object, unless it is too large. Revisions differ in names, ports and addresses.
    pub(super) fn render(&self, revision: usize) -> Result<Value> {
        let mut object = self.object.clone();
        let strings = grammar::strings(&self.object);
        object["metadata"]["name"] = self.name().into();
        fill_in(&mut object, NAMESPACE, &self.name());
        let mut bytes = 0;
        // Inner parts grow first.
        for (pointer, &count) in self.counts.iter().rev() {
            let Some(value) = object.pointer_mut(pointer) else {
                continue;
            };
            bytes += (count - 1)
                * value
                    .as_array()
                    .and_then(|items| items.last())
                    .unwrap_or(value)
                    .to_string()
                    .len();
            ensure!(
                bytes <= GROWN_BYTES_MAX,
                "{} has more than {GROWN_BYTES_MAX} bytes",
                self.name()
            );
            let inner = self
                .counts
                .iter()
                .filter(|(other, _)| other.starts_with(&format!("{pointer}/")));
            let stride = inner.map(|(_, count)| *count).max().unwrap_or(1);
            let syntax = strings.iter().find(|(other, _)| other == pointer);
            repeat(
                value,
                (1..count).map(|copy| copy * stride),
                syntax.and_then(|it| grammar::separator(it.1)),
            );
        }
        Ok(shifted(&object, "", revision * 997 % 20_000))
    }
}

/// Encodes an object with at least this size: an annotation fills it, and then white space.
pub(super) fn padded(mut object: Value, bytes: usize) -> Vec<u8> {
    // The annotation's key needs room too.
    if let Some(missing) = bytes.checked_sub(object.to_string().len() + 32) {
        object["metadata"]["annotations"]["note"] =
            "a".repeat(missing.min(PADDING_BYTES_MAX)).into();
    }
    let mut body = object.to_string().into_bytes();
    body.resize(bytes.max(body.len()), b' ');
    body
}

fn repeat(value: &mut Value, shifts: impl Iterator<Item = usize>, separator: Option<&str>) {
    match value {
        Value::Array(items) => {
            let Some(last) = items.last().cloned() else {
                return;
            };
            items.extend(shifts.map(|by| shifted(&last, "", by)));
        }
        Value::Object(entries) => {
            let Some((key, last)) = entries
                .clone()
                .into_iter()
                .find(|(key, _)| key.contains("n0"))
            else {
                return;
            };
            entries.extend(shifts.map(|by| (shifted_text(&key, by), last.clone())));
        }
        Value::String(text) => {
            let copies: Vec<_> = [0]
                .into_iter()
                .chain(shifts)
                .map(|by| shifted_text(text, by))
                .collect();
            *text = copies.join(separator.unwrap_or_default());
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn nested_parts_grow_without_duplicates_up_to_the_size_limit() {
        let mut case = Case::new(
            "a",
            &json!({"spec": [{"names": ["n0"], "expression": "n0"}]}),
            Goal::Write,
        );
        case.counts = ["/spec", "/spec/0/names", "/spec/0/expression"]
            .map(|it| (it.to_owned(), 2))
            .into();
        let grown = json!([
            {"names": ["n0", "n1"], "expression": "n0 && n1"},
            {"names": ["n2", "n3"], "expression": "n2 && n3"},
        ]);
        assert_eq!(case.render(0).unwrap()["spec"], grown);
        assert_ne!(case.render(1).unwrap()["spec"], grown);
        case.counts.insert("/spec".to_owned(), GROWN_BYTES_MAX);
        let error = case.render(0).unwrap_err().to_string();
        assert!(error.contains("has more than"), "{error}");
    }

    #[test]
    fn an_ordinary_object_gets_the_size_of_the_worst() {
        for bytes in [30, 58, 1_000, PADDING_BYTES_MAX + 1_000] {
            let body = padded(json!({"metadata": {"name": "a"}}), bytes);
            assert_eq!(body.len(), bytes);
            assert_eq!(
                serde_json::from_slice::<Value>(&body).unwrap()["metadata"]["name"],
                "a"
            );
        }
    }
}
