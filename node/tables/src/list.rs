//! The entries of any map as text, for `skep net map get` and `skep net map events`.

use skep_abi::{Map, MapSpec};

use crate::browse::{NotListed, RawMaps, constant_name};
use crate::field::Field;
use crate::service_map::SERVICE_MAPS;
use crate::show::{MapEntry, Show};

/// A map's name, and the function that turns a key and its value into text.
type Prose = (&'static str, fn(&[u8]) -> Option<MapEntry>);

/// Maps whose keys and values have a [`Show`] of their own. This is optional: any other map shows
/// the names and values of its fields.
const IN_PROSE: &[Prose] = &[
    prose::<skep_abi::ACTIVITY>(),
    prose::<skep_abi::AFFINITY>(),
    prose::<skep_abi::ANNOUNCED>(),
    prose::<skep_abi::BACKENDS>(),
    prose::<skep_abi::BLOCKS>(),
    prose::<skep_abi::CONNECTIONS>(),
    prose::<skep_abi::CONNTRACK>(),
    prose::<skep_abi::CT_BUCKETS>(),
    prose::<skep_abi::DOMAINS>(),
    prose::<skep_abi::EGRESS>(),
    prose::<skep_abi::ENDPOINTS>(),
    prose::<skep_abi::FRAGMENTS>(),
    prose::<skep_abi::IDENTITIES>(),
    prose::<skep_abi::INTERFACES>(),
    prose::<skep_abi::IPCACHE>(),
    prose::<skep_abi::MAGLEV>(),
    prose::<skep_abi::NAMES>(),
    prose::<skep_abi::POD_NETNS>(),
    prose::<skep_abi::POLICY>(),
    prose::<skep_abi::POLICY_STATE>(),
    prose::<skep_abi::POLICY_VERSION>(),
    prose::<skep_abi::RESOLVED>(),
    prose::<skep_abi::ROUND_ROBIN>(),
    prose::<skep_abi::ROUTE_MTU>(),
    prose::<skep_abi::SVC>(),
    prose::<skep_abi::TRAFFIC>(),
    prose::<skep_abi::UDP_ORIGIN>(),
];

/// The entries of a map. Those of an array are in the order of its rows, and others are sorted.
///
/// # Errors
/// The map cannot be listed.
pub fn list_entries(maps: &dyn RawMaps, spec: &MapSpec) -> Result<Vec<MapEntry>, NotListed> {
    let fields = maps.fields(spec.name)?;
    let prose = IN_PROSE.iter().find(|(name, _)| *name == spec.name);
    let service_map = SERVICE_MAPS.iter().find(|map| map.spec() == spec);

    let mut entries = Vec::new();
    maps.visit(spec.name, &mut |entry| {
        entries.extend(match (prose, service_map) {
            (Some((_, show)), _) => show(entry),
            (None, Some(map)) => map.show(entry),
            (None, None) => Some(MapEntry {
                map: spec.name,
                key: fields_text(spec, fields.iter().filter(|field| field.is_key), entry),
                value: fields_text(spec, fields.iter().filter(|field| !field.is_key), entry),
            }),
        });
    })?;

    if !spec.kind.is_array() {
        entries.sort_unstable_by(|a, b| a.key.cmp(&b.key));
    }
    Ok(entries)
}

const fn prose<M: Map<Key: Show, Value: Show>>() -> Prose {
    (M::SPEC.name, MapEntry::decode::<M>)
}

fn fields_text<'a>(
    spec: &MapSpec,
    fields: impl Iterator<Item = &'a Field>,
    entry: &[u8],
) -> String {
    let text = |field: &Field| {
        let name = constant_name(spec.name, field.noun(), field.number(entry));
        let value = name.map_or_else(|| field.text(entry), str::to_owned);
        format!("{}={value}", field.name)
    };
    let texts: Vec<String> = fields
        .filter(|field| field.has_meaning())
        .map(text)
        .collect();
    texts.join(" ")
}
