//! Generates values from schemas, and changes objects.

use std::net::{Ipv4Addr, Ipv6Addr};

use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, IteratorRandom as _};
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Map, Value, json};

use crate::schema::{Kind, Schemas};
use crate::{grammar, words};

/// Size limit for an object's grown lists and strings: a little less than the API accepts.
pub(crate) const GROWN_BYTES_MAX: usize = 1 << 20;
/// Below this depth, generated objects have only their required fields.
const OPTIONAL_DEPTH_MAX: usize = 4;
/// The fields of `metadata` that users set.
const METADATA: [&str; 4] = ["labels", "annotations", "finalizers", "ownerReferences"];

pub(crate) struct Generator<'a> {
    schemas: &'a Schemas,
    pub(crate) random: StdRng,
}

impl<'a> Generator<'a> {
    pub(crate) fn new(schemas: &'a Schemas, seed: u64) -> Self {
        Self {
            schemas,
            random: StdRng::seed_from_u64(seed),
        }
    }

    pub(crate) fn pick<T: Copy>(&mut self, items: &[T]) -> T {
        *items
            .choose(&mut self.random)
            .expect("the lists of choices are not empty")
    }

    /// One of the kind's seeds, or an object with its required fields.
    pub(crate) fn seed(&mut self, kind: &'a Kind) -> Value {
        kind.seeds
            .choose(&mut self.random)
            .cloned()
            .unwrap_or_else(|| self.value(&kind.schema, "", 0))
    }

    /// Sets, replaces or removes a field at a random place.
    pub(crate) fn mutate(&mut self, schema: &'a Value, field: &str, value: &mut Value) {
        let (name, resolved) = self.schemas.resolve(schema);
        match value {
            Value::Object(fields) => {
                let is_existing = self
                    .random
                    .random_bool(if field.is_empty() { 0.9 } else { 0.6 });
                // Metadata is the same for all kinds, so it gets few of the changes.
                let is_wanted = |key: &&String| is_settable(name, field, key) && *key != "metadata";
                let existing = fields.keys().filter(is_wanted).choose(&mut self.random);
                let existing = existing.filter(|_| is_existing).cloned();
                let Some(key) = existing.or_else(|| self.key(name, resolved, field)) else {
                    return *value = self.value(schema, field, 0);
                };
                let child = resolved["properties"]
                    .get(&key)
                    .unwrap_or(&resolved["additionalProperties"]);
                match fields.get_mut(&key) {
                    Some(_) if self.random.random_bool(0.03) => drop(fields.shift_remove(&key)),
                    Some(value) => self.mutate(child, &key, value),
                    None => drop(fields.insert(key.clone(), self.value(child, &key, 0))),
                }
            }
            Value::Array(items) => match items.iter_mut().choose(&mut self.random) {
                Some(item) if self.random.random_bool(0.85) => {
                    self.mutate(&resolved["items"], field, item);
                }
                _ => items.push(self.value(&resolved["items"], field, 0)),
            },
            _ => *value = self.value(schema, field, 0),
        }
    }

    /// Replaces a string of a known syntax, or sets annotations that Skep reads.
    pub(crate) fn mutate_text(&mut self, kind: &Kind, object: &mut Value) {
        let strings = grammar::strings(object);
        let chosen = strings
            .choose(&mut self.random)
            .filter(|_| self.random.random_bool(0.5));
        match chosen.and_then(|(pointer, syntax)| Some((object.pointer_mut(pointer)?, syntax))) {
            Some((value, syntax)) => *value = grammar::generate(syntax, &mut self.random).into(),
            None => grammar::annotate(&kind.name, object, &mut self.random),
        }
    }

    /// Makes up to three lists, maps or strings of an object large, since sizes do most harm where
    /// they multiply.
    pub(crate) fn grow(&mut self, object: &mut Value) {
        let mut lists = Vec::new();
        let mut strings = Vec::new();
        find_growing(object, "", &mut lists, &mut strings);
        let count = self.random.random_range(1..=3);
        for _ in 0..count {
            let places = if lists.is_empty() || self.random.random_bool(0.25) {
                &strings
            } else {
                &lists
            };
            let Some(pointer) = places.choose(&mut self.random) else {
                continue;
            };
            let Some(value) = object.pointer_mut(pointer) else {
                continue;
            };
            let bytes = self.size(GROWN_BYTES_MAX / count);
            let copies = |item: &Value| 1..=bytes / (item.to_string().len() + 8);
            match value {
                Value::Array(items) => {
                    let Some(last) = items.last().cloned() else {
                        continue;
                    };
                    items.extend(copies(&last).map(|by| shifted(&last, "", by)));
                }
                Value::Object(entries) => {
                    let Some((key, last)) = entries.iter().find(|(key, _)| key.contains("n0"))
                    else {
                        continue;
                    };
                    let key = key.clone();
                    let last = last.clone();
                    entries.extend(
                        copies(&json!([key, last]))
                            .map(|by| (shifted_text(&key, by), last.clone())),
                    );
                }
                _ => {
                    let [before, middle, after] = self.pick(words::repeated(
                        pointer.rsplit('/').next().unwrap_or_default(),
                    ));
                    let times = bytes / (before.len() + after.len());
                    *value = [&before.repeat(times), middle, &after.repeat(times)]
                        .concat()
                        .into();
                }
            }
        }
    }

    /// A JSON patch that copies a field into itself, so that the result is far deeper or larger
    /// than the patch.
    pub(crate) fn self_copies(&mut self) -> Value {
        let mut patch = vec![json!({"op": "add", "path": "/data", "value": {"a": {}}})];
        let deepens = self.random.random_bool(0.5);
        for step in 0..self.random.random_range(1..=if deepens { 18 } else { 40 }) {
            let below = if deepens {
                "/a".repeat(1 << step)
            } else {
                format!("/{step}")
            };
            patch.push(json!({"op": "copy", "from": "/data", "path": format!("/data{below}")}));
        }
        patch.into()
    }

    /// Up to `most`: close to it, or of any order of magnitude.
    fn size(&mut self, most: usize) -> usize {
        let most = if self.random.random_bool(0.3) {
            most
        } else {
            most >> self.random.random_range(0..12)
        };
        self.random.random_range(most / 2..=most)
    }

    /// A field that an object of this schema may have.
    fn key(&mut self, name: &str, schema: &Value, field: &str) -> Option<String> {
        if schema["additionalProperties"].is_object() {
            return Some(self.pick(words::keys(field)).to_owned());
        }
        let keys = schema["properties"].as_object()?.keys();
        keys.filter(|key| is_settable(name, field, key))
            .choose(&mut self.random)
            .cloned()
    }

    fn value(&mut self, schema: &'a Value, field: &str, depth: usize) -> Value {
        let (name, resolved) = self.schemas.resolve(schema);
        let choices = schema["enum"].as_array().or(resolved["enum"].as_array());
        if let Some(choice) = choices.and_then(|choices| choices.choose(&mut self.random)) {
            return choice.clone();
        }
        match (
            name,
            resolved["type"].as_str().unwrap_or_default(),
            resolved["format"].as_str().unwrap_or_default(),
        ) {
            ("Quantity", ..) => self.pick(words::QUANTITIES).into(),
            ("IntOrString", ..) if self.random.random_bool(0.5) => {
                self.pick(words::PERCENTAGES).into()
            }
            (_, "integer", "int64") => self.pick(words::INT64).into(),
            ("IntOrString", ..) | (_, "integer" | "number", _) => self.pick(words::INT32).into(),
            (_, "boolean", _) => self.random.random_bool(0.5).into(),
            (_, "string", "date-time") => self.pick(words::TIMES).into(),
            (_, "string", "byte") => self.pick(&["", "AA==", "/////w=="]).into(),
            (_, "string", _) if self.random.random_bool(0.05) => {
                "a".repeat(self.pick(&[15, 63, 253, 254])).into()
            }
            (_, "string", _) => self.pick(words::strings(field)).into(),
            (_, "array", _) if self.random.random_bool(0.1) => json!([]),
            (_, "array", _) => json!([self.value(&resolved["items"], field, depth + 1)]),
            _ if resolved["properties"].is_object()
                || resolved["additionalProperties"].is_object() =>
            {
                self.object(name, resolved, field, depth)
            }
            // Any JSON, also close to the limits of nesting.
            _ => (0..self.pick(&[1, 2, 60, 100, 120, 126]))
                .fold(json!(1), |inner, _| json!({"a": inner})),
        }
    }

    fn object(&mut self, name: &str, schema: &'a Value, field: &str, depth: usize) -> Value {
        let required = schema["required"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(Value::as_str);
        let mut keys: Vec<String> = required.map(str::to_owned).collect();
        // Most items are invalid without a name, also where the schema does not say so.
        keys.extend(
            schema["properties"]
                .get("name")
                .filter(|_| name != "ObjectMeta")
                .map(|_| "name".to_owned()),
        );
        for _ in 0..if depth < OPTIONAL_DEPTH_MAX {
            self.pick(&[0, 1, 1, 1, 2])
        } else {
            0
        } {
            keys.extend(self.key(name, schema, field));
        }
        let child = |key: &str| {
            schema["properties"]
                .get(key)
                .unwrap_or(&schema["additionalProperties"])
        };
        let fields = keys
            .into_iter()
            .map(|key| (self.value(child(&key), &key, depth + 1), key));
        fields
            .map(|(value, key)| (key, value))
            .collect::<Map<_, _>>()
            .into()
    }
}

/// Replaces `$NAMESPACE` and `$NAME` in all strings.
pub(crate) fn fill_in(value: &mut Value, namespace: &str, name: &str) {
    match value {
        Value::String(text) if text.contains("$NAME") => {
            *text = text.replace("$NAMESPACE", namespace).replace("$NAME", name);
        }
        Value::Array(items) => items
            .iter_mut()
            .for_each(|item| fill_in(item, namespace, name)),
        Value::Object(fields) => fields
            .values_mut()
            .for_each(|value| fill_in(value, namespace, name)),
        _ => {}
    }
}

/// Whether to change `key` in an object of type `name`, which is the value of `field`.
fn is_settable(name: &str, field: &str, key: &str) -> bool {
    match (name, field) {
        ("ObjectMeta", _) | (_, "metadata") => METADATA.contains(&key),
        (_, "") => !["apiVersion", "kind", "status"].contains(&key),
        _ => true,
    }
}

/// Collects the JSON pointers of the lists and maps, and of the strings.
pub(crate) fn find_growing(
    value: &Value,
    pointer: &str,
    lists: &mut Vec<String>,
    strings: &mut Vec<String>,
) {
    match value {
        Value::Array(items) => {
            lists.push(pointer.to_owned());
            if let Some(last) = items.last() {
                find_growing(
                    last,
                    &format!("{pointer}/{}", items.len() - 1),
                    lists,
                    strings,
                );
            }
        }
        Value::Object(fields) => {
            lists.extend(
                fields
                    .keys()
                    .any(|key| key.contains("n0"))
                    .then(|| pointer.to_owned()),
            );
            for (key, value) in fields {
                find_growing(
                    value,
                    &format!("{pointer}/{}", key.replace('/', "~1")),
                    lists,
                    strings,
                );
            }
        }
        Value::String(_) => strings.push(pointer.to_owned()),
        _ => {}
    }
}

/// A copy whose ports, addresses and numbers after an `n` are higher by `by`.
pub(crate) fn shifted(value: &Value, field: &str, by: usize) -> Value {
    match value {
        // The fixture has only one port.
        _ if field.starts_with("backendRef") => value.clone(),
        Value::Number(port) if field.to_ascii_lowercase().ends_with("port") => {
            (port.as_u64().unwrap_or(0).saturating_add(by as u64) % 65_535)
                .max(1)
                .into()
        }
        Value::String(text) => shifted_text(text, by).into(),
        Value::Array(items) => items.iter().map(|item| shifted(item, field, by)).collect(),
        Value::Object(fields) => fields
            .iter()
            .map(|(key, value)| (key.clone(), shifted(value, key, by)))
            .collect(),
        other => other.clone(),
    }
}

pub(crate) fn shifted_text(text: &str, by: usize) -> String {
    let (address, length) = text.split_at(text.find('/').unwrap_or(text.len()));
    // A wider range stays, so that its exceptions remain inside it.
    if let (Ok(address), "" | "/32") = (address.parse::<Ipv4Addr>(), length) {
        // The address stays in its /16, away from the cluster's own addresses.
        let bits = address.to_bits();
        return format!(
            "{}{length}",
            Ipv4Addr::from_bits(bits & !0xffff | bits.wrapping_add(by as u32) & 0xffff)
        );
    }
    if let (Ok(address), "" | "/128") = (address.parse::<Ipv6Addr>(), length) {
        return format!(
            "{}{length}",
            Ipv6Addr::from_bits(address.to_bits().wrapping_add(by as u128))
        );
    }
    let shift = |part: &str| {
        let (digits, rest) = part.split_at(
            part.find(|next: char| !next.is_ascii_digit())
                .unwrap_or(part.len()),
        );
        digits.parse::<u32>().map_or_else(
            |_| part.to_owned(),
            |number| format!("{}{rest}", number as usize + by),
        )
    };
    let mut parts = text.split('n');
    parts
        .next()
        .map(str::to_owned)
        .into_iter()
        .chain(parts.map(shift))
        .collect::<Vec<_>>()
        .join("n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_of_an_item_differ_and_keep_their_references() {
        let item = json!({
            "name": "n1",
            "value": "$(n0) main:1",
            "port": 80,
            "weight": 80,
            "ips": ["198.19.255.255/32"],
        });
        let copy = json!({
            "name": "n3",
            "value": "$(n2) main:1",
            "port": 82,
            "weight": 80,
            "ips": ["198.19.0.1/32"],
        });
        assert_eq!(shifted(&item, "", 2), copy);
    }
}
