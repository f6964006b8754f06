//! `facts.tsv`. The rules are those of `k8s.io/kube-openapi/pkg/generators`.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result};

use super::go::{self, Api, Field};

const HEADER: &str = "\
# Written by ./x tables, from the markers and tags of Kubernetes' Go types.
# A line is a type, with `atomic` if it is replaced whole. Below it is a line for each field: its
# name, then list=TYPE[:KEYS], map=TYPE, patch=STRATEGY[:KEY], default=JSON and enum=A|B. A required
# scalar has its zero as the default, unless it has default=none.
";

pub(super) fn table(api: &Api, structs: &BTreeSet<&str>) -> Result<String> {
    let mut types = BTreeMap::new();
    for path in with_schema(api, structs) {
        let mut lines = BTreeMap::new();
        for field in properties(api, path) {
            let facts =
                facts(api, path, field).with_context(|| format!("{path}.{}", field.name))?;
            if !facts.is_empty() {
                lines.insert(
                    &field.name,
                    format!("\t{}\t{}\n", field.name, facts.join("\t")),
                );
            }
        }
        let atomic = if api.types[path].markers.get("structType") == Some("atomic") {
            "\tatomic"
        } else {
            ""
        };
        if !atomic.is_empty() || !lines.is_empty() {
            let name = path.replacen("k8s.io", "io.k8s", 1).replace('/', ".");
            types.insert(
                name.clone(),
                format!("{name}{atomic}\n{}", String::from_iter(lines.into_values())),
            );
        }
    }
    Ok(HEADER.to_owned() + &String::from_iter(types.into_values()))
}

/// Leaves out the unions, and the structs that are only inlined.
fn with_schema<'a>(api: &Api, structs: &BTreeSet<&'a str>) -> Vec<&'a str> {
    let fields = structs
        .iter()
        .flat_map(|path| &api.types[*path].fields)
        .filter(|field| !field.name.is_empty());
    let named: BTreeSet<&str> = fields.map(|field| api.resolve(&field.of).element).collect();
    let paths = structs
        .iter()
        .copied()
        .filter(|path| api.types[*path].has_type_meta || named.contains(path));
    paths
        .filter(|path| !path.contains(".JSONSchemaPropsOr"))
        .collect()
}

/// The fields of a struct's JSON object.
fn properties<'a>(api: &'a Api, path: &str) -> Vec<&'a Field> {
    let flatten = |field: &'a Field| {
        if field.name.is_empty() {
            properties(api, &field.of.path)
        } else {
            vec![field]
        }
    };
    api.types[path].fields.iter().flat_map(flatten).collect()
}

fn facts(api: &Api, parent: &str, field: &Field) -> Result<Vec<String>> {
    let markers = &field.markers;
    let keyed = |kind: &str, keys: &str| {
        let kind = markers.get(kind)?;
        let keys = markers.all(keys).join(",");
        Some(if keys.is_empty() {
            kind.to_owned()
        } else {
            format!("{kind}:{keys}")
        })
    };
    let facts = [
        ("list", keyed("listType", "listMapKey")),
        (
            "map",
            markers
                .get("mapType")
                .or(markers.get("structType"))
                .map(str::to_owned),
        ),
        ("patch", keyed("patchStrategy", "patchMergeKey")),
        ("default", default(api, parent, field)?),
        ("enum", values(api, field).transpose()?),
    ];
    Ok(facts
        .into_iter()
        .filter_map(|(fact, value)| Some(format!("{fact}={}", value?)))
        .collect())
}

/// The default, where it is not the one that the reader of the table assumes.
fn default(api: &Api, parent: &str, field: &Field) -> Result<Option<String>> {
    let has = |marker| field.markers.get(marker).is_some();
    if let Some(value) = field.markers.get("default") {
        let Some(name) = value.strip_prefix("ref(") else {
            return Ok(Some(value.to_owned()));
        };
        let path = format!("{}.{}", go::split(parent).0, name.trim_end_matches(')'));
        return Ok(Some(format!("\"{}\"", api.string(&path)?)));
    }
    let of = api.resolve(&field.of);
    let zero = match go::scalar(of.element).filter(|_| of.containers.is_empty()) {
        Some("string") => "\"\"",
        Some("int" | "double") => "0",
        Some("bool") => "false",
        _ => return Ok(None),
    };
    let is_required = has("required") || !(has("optional") || field.omits_empty);
    let is_always_written = !field.of.is_pointer && !field.omits_empty;
    Ok(match (is_required, is_always_written) {
        (true, false) => Some("none".to_owned()),
        (false, true) => Some(zero.to_owned()),
        _ => None,
    })
}

/// The values of an enum are the constants of its type. The table has no column for the values of
/// a map.
fn values(api: &Api, field: &Field) -> Option<Result<String>> {
    let of = Some(api.resolve(&field.of)).filter(|of| !of.containers.contains(&"map"))?;
    let (path, _) = of
        .through
        .into_iter()
        .find(|(_, of)| of.markers.get("enum").is_some())?;
    let constants = api.constants.iter().filter(|(_, (of, _))| of == path);
    let values: Result<BTreeSet<&str>> = constants
        .map(|(constant, _)| api.string(constant))
        .collect();
    Some(values.map(|values| Vec::from_iter(values).join("|")))
}
