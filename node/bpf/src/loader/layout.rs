//! The fields of each map, from the BTF of the embedded object, and maps that have them (ADR 346).

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::LazyLock;

use object::{Object as _, ObjectSection as _};
use skep_abi::{MAPS, MapKind, MapSpec};
use skep_tables::{Field, FieldKind, flags_text};

use crate::kernel::btf::{self, Btf, Type};
use crate::kernel::sys;
use crate::loader::object::object_bytes;

/// `BTF_INT_SIGNED`, in the word that follows an integer type.
const SIGNED: u32 = 1 << 24;
/// Members of wrappers, which add nothing to a field's name.
const TRANSPARENT: [&str; 5] = ["__0", "value", "data", "status", "original"];

/// Encodes BTF.
struct Encoder {
    words: Vec<u32>,
    strings: Vec<u8>,
    types: u32,
}

/// The fields of a map's key and value, by offset. A ring buffer has none.
pub(crate) fn fields(spec: &MapSpec) -> Option<&'static [Field]> {
    static LAYOUTS: LazyLock<Option<BTreeMap<&str, Vec<Field>>>> = LazyLock::new(|| {
        let elf = object_bytes().ok()?;
        let file = object::File::parse(elf.as_slice()).ok()?;
        let btf = Btf::parse(file.section_by_name(".BTF")?.data().ok()?)?;
        Some(
            MAPS.iter()
                .filter_map(|spec| Some((spec.name, describe(&btf, spec)?)))
                .collect(),
        )
    });
    LAYOUTS.as_ref()?.get(spec.name).map(Vec::as_slice)
}

/// Creates a map with BTF, or without it if the kernel refuses that.
pub(crate) fn create_map(spec: &MapSpec, entries: u32) -> io::Result<OwnedFd> {
    let Some(fields) = fields(spec) else {
        return sys::map_create(spec, entries, None);
    };
    let (bytes, ids) = Encoder::encode(spec, fields);
    sys::btf_load(&bytes)
        .and_then(|btf| sys::map_create(spec, entries, Some((btf.as_fd(), ids))))
        .or_else(|error| {
            let map = sys::map_create(spec, entries, None)?;
            tracing::warn!(
                %error,
                map = spec.name,
                "kernel refused the map's BTF; bpftool shows no field names"
            );
            Ok(map)
        })
}

fn describe(btf: &Btf<'_>, spec: &MapSpec) -> Option<Vec<Field>> {
    if spec.kind == MapKind::RingBuf {
        return None;
    }

    let part = |is_key| Field::word("", is_key, if is_key { 0 } else { spec.key_size });
    let declared = |member, is_key| {
        let definition = btf.get(btf.find(btf::VAR, spec.name)?.size_or_type)?;
        let (_, pointer, _) = btf
            .members(definition)
            .into_iter()
            .find(|(name, ..)| *name == member)?;
        flatten(btf, btf.get(btf.get(pointer)?.size_or_type)?, part(is_key))
    };

    let mut fields = [declared("key", true)?, declared("value", false)?].concat();
    fields.sort_by_key(|field| field.offset);
    for field in fields.iter_mut().filter(|field| field.name.is_empty()) {
        field.name = plain_name(spec, field).to_owned();
    }
    Some(fields)
}

/// The name of a key or value that is no struct.
fn plain_name(spec: &MapSpec, field: &Field) -> &'static str {
    match field.kind {
        FieldKind::Address => "addr",
        _ if field.is_key => spec.key_name,
        _ => spec.value_name,
    }
}

/// The fields of a type that has the name and the offset of `at`.
fn flatten<'a>(btf: &Btf<'a>, of: &Type<'a>, at: Field) -> Option<Vec<Field>> {
    let below = |name: &str, offset: u32| {
        let path = [at.name.as_str(), name]
            .into_iter()
            .filter(|it| !it.is_empty() && !TRANSPARENT.contains(it));
        Field::word(
            &path.collect::<Vec<_>>().join("_"),
            at.is_key,
            at.offset + offset,
        )
    };

    let kind = match (of.kind, of.name) {
        (btf::INT, _) if of.word(0)? & SIGNED != 0 => FieldKind::Signed,
        (btf::INT | btf::ENUM, _) => FieldKind::Unsigned,
        (btf::STRUCT, "Ip") => FieldKind::Address,
        (btf::STRUCT, "Be16") => FieldKind::Port,
        (btf::STRUCT, "CtState") => FieldKind::CtState,
        (btf::STRUCT, "CtKind") => FieldKind::CtKind,
        (btf::STRUCT, name) if flags_text(name, 0).is_some() => {
            return Some(vec![Field {
                width: of.size_or_type as u8,
                flags: name.to_owned(),
                ..at
            }]);
        }
        // A name is a length of two bytes, followed by its text.
        (btf::STRUCT, "Name") => {
            let text = Field {
                kind: FieldKind::Text,
                width: 1,
                count: of.size_or_type - 2,
                ..below("text", 2)
            };
            return Some(vec![
                Field {
                    width: 2,
                    ..below("len", 0)
                },
                text,
            ]);
        }
        (btf::STRUCT, _) => {
            let members = btf.members(of).into_iter();
            let members =
                members.map(|(name, id, bit)| flatten(btf, btf.get(id)?, below(name, bit / 8)));
            return Some(members.collect::<Option<Vec<_>>>()?.concat());
        }

        // Fields must not overlap, so the first member stands for the union, under its own name.
        (btf::UNION, _) => {
            let (name, id, _) = btf.members(of).into_iter().next()?;
            let first = Field::word(name, at.is_key, at.offset);
            return flatten(btf, btf.get(id)?, first);
        }
        (btf::ARRAY, _) => {
            let element = btf.get(of.word(0)?)?;
            let len = of.word(2)?;
            // An array of plain elements is one field. An array of structs has fields for each
            // element.
            if let [only] = flatten(btf, element, at.clone())?.as_slice() {
                return Some(vec![Field {
                    count: only.count * len,
                    ..only.clone()
                }]);
            }
            let elements = (0..len).map(|at| {
                flatten(
                    btf,
                    element,
                    below(&format!("n{at}"), at * element.size_or_type),
                )
            });
            return Some(elements.collect::<Option<Vec<_>>>()?.concat());
        }
        _ => return None,
    };

    Some(vec![Field {
        kind,
        width: of.size_or_type as u8,
        ..at
    }])
}

impl Encoder {
    /// The id of the first type, which is that of all indexes.
    const INDEX: u32 = 1;

    /// Returns the BTF, and the type ids of the key and the value.
    fn encode(spec: &MapSpec, fields: &[Field]) -> (Vec<u8>, [u32; 2]) {
        const VERSION: u8 = 1;
        const HEADER_LEN: u32 = 24;
        let mut to = Self {
            words: Vec::new(),
            strings: vec![0],
            types: 0,
        };

        to.add("u32", btf::INT, 4, &[32]);
        let (key, value) = fields.split_at(fields.partition_point(|field| field.is_key));
        // The kernel requires an integer as the key of an array.
        let key = if spec.kind.is_array() {
            Self::INDEX
        } else {
            to.add_struct("key", key, 0, spec.key_size)
        };

        let value = to.add_struct("value", value, spec.key_size, spec.value_size);
        let types_len = 4 * to.words.len() as u32;
        let header = [HEADER_LEN, 0, types_len, types_len, to.strings.len() as u32];
        let words = header
            .into_iter()
            .chain(to.words)
            .flat_map(u32::to_ne_bytes);
        (
            btf::MAGIC
                .to_ne_bytes()
                .into_iter()
                .chain([VERSION, 0])
                .chain(words)
                .chain(to.strings)
                .collect(),
            [key, value],
        )
    }

    fn add_struct(&mut self, name: &str, fields: &[Field], start: u32, size: u32) -> u32 {
        let member = |it: &Field| {
            [
                self.add_name(&it.name),
                self.add_field(it),
                8 * (it.offset - start),
            ]
        };
        let members: Vec<u32> = fields.iter().flat_map(member).collect();
        self.add(name, btf::STRUCT, size, &members)
    }

    fn add_field(&mut self, field: &Field) -> u32 {
        let width = u32::from(field.width);
        let bytes = field.range().len() as u32;
        let (name, width, sign) = match field.kind {
            // BTF has no byte order, so a port would show as another number.
            FieldKind::Address | FieldKind::Port => ("u8".to_owned(), 1, 0),
            // bpftool prints an array of this name as a string.
            FieldKind::Text => ("char".to_owned(), 1, 0),
            FieldKind::Signed => (format!("s{}", 8 * width), width, SIGNED),
            _ => (format!("u{}", 8 * width), width, 0),
        };

        let element = self.add(&name, btf::INT, width, &[sign | (8 * width)]);
        if bytes == width {
            element
        } else {
            self.add("", btf::ARRAY, 0, &[element, Self::INDEX, bytes / width])
        }
    }

    /// Returns the type's id.
    fn add(&mut self, name: &str, kind: u32, size: u32, data: &[u32]) -> u32 {
        let name = if name.is_empty() {
            0
        } else {
            self.add_name(name)
        };
        let members = if kind == btf::STRUCT {
            data.len() as u32 / 3
        } else {
            0
        };
        self.words
            .extend([name, kind << 24 | members, size].iter().chain(data));
        self.types += 1;
        self.types
    }

    fn add_name(&mut self, name: &str) -> u32 {
        let offset = self.strings.len() as u32;
        self.strings.extend(name.bytes().chain([0]));
        offset
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use object::{ObjectSymbol as _, SymbolKind};

    use super::*;

    /// Scratch space and caches of the programs. They are not pinned, end with their programs, and
    /// are no part of the ABI.
    const PRIVATE: &[&str] = &[
        "CONTEXT",
        "DROPPED",
        "DROP_RATES",
        "FORWARDED",
        "FRAGMENT_QUEUE",
        "HANDOVERS",
        "HOPS",
        "OBSERVED",
        "OPENING",
        "SCRATCH",
        "UDP_TRACES",
        "WAITING_RATES",
        "XDP_INTERFACE",
        "XDP_NEIGHBORS",
    ];

    #[test]
    fn the_object_has_exactly_the_declared_maps() {
        let elf = object_bytes().unwrap();
        let file = object::File::parse(elf.as_slice()).unwrap();
        let is_map = |symbol: &object::Symbol<'_, '_>| {
            let section = symbol
                .section_index()
                .map(|index| file.section_by_index(index).unwrap());
            symbol.kind() == SymbolKind::Data
                && section.is_some_and(|section| matches!(section.name(), Ok(".maps" | "maps")))
        };
        let defined: BTreeSet<&str> = file
            .symbols()
            .filter(is_map)
            .map(|symbol| symbol.name().unwrap())
            .filter(|name| !PRIVATE.contains(name))
            .collect();
        assert_eq!(defined, MAPS.iter().map(|spec| spec.name).collect());
    }

    #[test]
    fn each_byte_of_each_map_is_in_one_field() {
        for spec in MAPS.iter().filter(|spec| spec.kind != MapKind::RingBuf) {
            let mut ranges = fields(spec).expect(spec.name).iter().map(Field::range);
            let end = ranges.try_fold(0, |end, range| (range.start == end).then_some(range.end));
            assert_eq!(
                end,
                Some((spec.key_size + spec.value_size) as usize),
                "{}",
                spec.name
            );
        }
    }

    #[test]
    fn all_flags_have_names() {
        for spec in MAPS.iter().filter(|spec| spec.kind != MapKind::RingBuf) {
            for field in fields(spec).unwrap() {
                let is_raw = field.noun() == "flags" && field.flags.is_empty();
                assert!(!is_raw, "{} of {}", field.name, spec.name);
            }
        }
    }
}
