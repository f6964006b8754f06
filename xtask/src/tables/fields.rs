//! `fields.tsv`, in the format that `control/protobuf/src/lib.rs` describes.
//!
//! The numbers are those of the `protobuf` struct tags, as in upstream's `go-to-protobuf`.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, bail};

use super::go::{self, Api, Field};
use super::{META, UNVERSIONED};

pub(super) fn table(api: &Api, kinds: &BTreeSet<&str>, structs: &BTreeSet<&str>) -> Result<String> {
    let mut messages = BTreeMap::new();
    for path in structs {
        let mut lines = BTreeMap::new();
        for field in &api.types[*path].fields {
            let (number, line) =
                line(api, field).with_context(|| format!("{path}.{}", field.name))?;
            lines.insert(number, line);
        }
        let name = message(api, path)?;
        let class = match (kinds.contains(path), name.contains(".JSONSchemaPropsOr")) {
            (true, _) => "\tkind",
            (_, true) => "\tunion",
            _ => "",
        };
        messages.insert(
            name.clone(),
            format!("{name}{class}\n{}", String::from_iter(lines.into_values())),
        );
    }
    Ok(messages.into_values().collect())
}

fn line(api: &Api, field: &Field) -> Result<(u32, String)> {
    let number = field.number.context("no protobuf tag")?;
    let of = api.resolve(&field.of);
    let is_wrapped = of
        .through
        .iter()
        .any(|(_, named)| named.markers.get("protobuf.nullable").is_some());
    let (name, shape) = match (of.containers.as_slice(), is_wrapped) {
        ([], _) if field.name.is_empty() => ("-", "inline"),
        ([], _) => (&*field.name, "one"),
        ([container], false) => (&*field.name, *container),
        (["list"], true) => (&*field.name, "items"),
        (["map", "list"], true) => (&*field.name, "lists"),
        (containers, _) => bail!("unsupported shape {containers:?}"),
    };
    let element = go::scalar(of.element)
        .map_or_else(|| message(api, of.element), |name| Ok(name.to_owned()))?;
    let unset = unset(field, shape, &element);
    Ok((
        number,
        format!("\t{name}\t{number}\t{shape}\t{element}{unset}\n"),
    ))
}

/// The last column: what `encoding/json` writes for the field's zero value.
fn unset(field: &Field, shape: &str, element: &str) -> &'static str {
    let is_value = shape == "one" && !field.of.is_pointer;
    let is_plain = ["string", "int", "bool", "double", "bytes"].contains(&element);
    let marshals_as_null = ["time", "microtime", "json", "bytes"].contains(&element);
    // `omitempty` has no effect on a struct.
    let is_omitted = field.omits_zero || (field.omits_empty && (is_plain || !is_value));

    match (is_omitted, is_value) {
        _ if shape == "inline" => "",
        (true, true) if is_plain => "\tomitzero",
        (true, _) => "",
        (false, true) if !marshals_as_null => "\tzero",
        (false, _) => "\tnull",
    }
}

/// The name of a struct's message: its API version and its name.
fn message(api: &Api, path: &str) -> Result<String> {
    let (package, name) = go::split(path);
    let group = api.string(&format!("{package}.GroupName"))?;
    let version = package.rsplit('/').next().unwrap_or_default();
    let is_core = group.is_empty() || (package == META && UNVERSIONED.contains(&name));
    Ok(if is_core {
        format!("{version}.{name}")
    } else {
        format!("{group}/{version}.{name}")
    })
}
