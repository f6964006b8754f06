//! Generates annotations, regular expressions and CEL from `grammar.yaml`.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, IteratorRandom as _};
use serde::Deserialize;
use serde_json::Value;

/// Below this depth, a rule expands to its first alternative.
const DEPTH_MAX: usize = 8;
pub(crate) const REGEX: &str = "<regex>";

static GRAMMAR: LazyLock<Grammar> = LazyLock::new(|| {
    serde_saphyr::from_str(include_str!("grammar.yaml")).expect("the tests parse grammar.yaml")
});

#[derive(Deserialize)]
struct Grammar {
    rules: BTreeMap<String, Vec<String>>,
    separators: BTreeMap<String, String>,
    annotations: Vec<Annotations>,
}

#[derive(Deserialize)]
struct Annotations {
    kinds: Vec<String>,
    prefix: String,
    /// The syntax of each value, by the key without the prefix.
    groups: Vec<BTreeMap<String, String>>,
}

/// A random string of a syntax such as `on|<number>`.
pub(crate) fn generate(syntax: &str, random: &mut StdRng) -> String {
    expand(
        syntax.split('|').choose(random).unwrap_or_default(),
        0,
        random,
    )
}

/// Sets a random group of the annotations that Skep reads on this kind, if there are any.
pub(crate) fn annotate(kind: &str, object: &mut Value, random: &mut StdRng) {
    let known = GRAMMAR
        .annotations
        .iter()
        .filter(|known| known.kinds.iter().any(|name| name == kind));
    let groups = known.flat_map(|known| known.groups.iter().map(|group| (&known.prefix, group)));
    let Some((prefix, group)) = groups.choose(random) else {
        return;
    };
    for (name, syntax) in group {
        object["metadata"]["annotations"][format!("{prefix}{name}")] =
            generate(syntax, random).into();
    }
}

/// The JSON pointer and the syntax of each string that has a known syntax.
pub(crate) fn strings(value: &Value) -> Vec<(String, &'static str)> {
    let below = |key: String, child| {
        strings(child)
            .into_iter()
            .map(move |(rest, it)| (format!("/{key}{rest}"), it))
    };
    let mut found = Vec::new();
    for (index, item) in value.as_array().into_iter().flatten().enumerate() {
        found.extend(below(index.to_string(), item));
    }
    for (key, child) in value.as_object().into_iter().flatten() {
        let escaped = key.replace('/', "~1");
        found.extend(
            syntax(value, key)
                .filter(|_| child.is_string())
                .map(|it| (format!("/{escaped}"), it)),
        );
        found.extend(below(escaped, child));
    }
    found
}

/// The text that joins two strings of a syntax into a longer one.
pub(crate) fn separator(syntax: &str) -> Option<&'static str> {
    GRAMMAR
        .separators
        .get(syntax.trim_matches(['<', '>']))
        .map(String::as_str)
}

fn syntax(parent: &Value, key: &str) -> Option<&'static str> {
    match key {
        "expression" => Some("<cel>"),
        "path" if parent["pathType"] == "ImplementationSpecific" => Some(REGEX),
        "value" | "service" | "method" if parent["type"] == "RegularExpression" => Some(REGEX),
        _ => GRAMMAR.annotations.iter().find_map(|known| {
            let name = key.strip_prefix(&known.prefix)?;
            known
                .groups
                .iter()
                .find_map(|group| group.get(name))
                .map(String::as_str)
        }),
    }
}

fn expand(template: &str, depth: usize, random: &mut StdRng) -> String {
    let mut parts = template.split('<');
    let mut text = parts.next().unwrap_or_default().to_owned();
    for (rule, rest) in parts.filter_map(|part| part.split_once('>')) {
        let alternatives = &GRAMMAR.rules[rule];
        let chosen = alternatives
            .choose(random)
            .filter(|_| depth < DEPTH_MAX)
            .unwrap_or(&alternatives[0]);
        text.extend([&expand(chosen, depth + 1, random), rest]);
    }
    text
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use rand::SeedableRng as _;

    use super::*;

    /// The string literals of the Rust files below a path that consist of lower-case names.
    fn literals(path: &Path) -> Vec<String> {
        if path.is_dir() {
            return path
                .read_dir()
                .unwrap()
                .flat_map(|entry| literals(&entry.unwrap().path()))
                .collect();
        }
        if path.extension().is_none_or(|extension| extension != "rs") {
            return Vec::new();
        }
        let is_name = |text: &&str| {
            text.chars()
                .all(|c| matches!(c, 'a'..='z' | '0'..='9' | '-' | '.' | '/'))
        };
        std::fs::read_to_string(path)
            .unwrap()
            .split('"')
            .filter(is_name)
            .map(str::to_owned)
            .collect()
    }

    #[test]
    fn the_annotations_in_the_source_code_are_generated() {
        let read = |path| {
            literals(
                &Path::new(env!("CARGO_MANIFEST_DIR"))
                    .join("../..")
                    .join(path),
            )
        };
        let mut keys = ["control", "lib", "node"].map(read).concat();
        keys.retain(|key| key.contains(".skep.io/") && !key.ends_with('/'));
        let values = [
            "auth-file",
            "auth-map",
            "content-length",
            "transfer-encoding",
        ];
        for (prefix, file) in [
            (
                "nginx.ingress.kubernetes.io/",
                "lib/ingress-annotations/src/nginx.rs",
            ),
            ("ingress.skep.io/", "lib/ingress-annotations/src/own.rs"),
        ] {
            let names = read(file)
                .into_iter()
                .filter(|name| name.contains('-') && !values.contains(&name.as_str()));
            keys.extend(names.map(|name| format!("{prefix}{name}")));
        }
        assert!(keys.len() > 80, "found only {keys:?}");
        keys.retain(|key| syntax(&Value::Null, key).is_none());
        assert!(keys.is_empty(), "add {keys:?} to grammar.yaml");
    }

    #[test]
    fn every_rule_is_defined_and_ends() {
        let values = GRAMMAR
            .annotations
            .iter()
            .flat_map(|known| &known.groups)
            .flat_map(BTreeMap::values);
        for template in GRAMMAR.rules.values().flatten().chain(values) {
            assert!(
                !expand(template, DEPTH_MAX, &mut StdRng::seed_from_u64(0)).contains(['<', '>']),
                "{template}"
            );
        }
    }
}
