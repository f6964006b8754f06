//! Reads BTF in host byte order, as the kernel's `Documentation/bpf/btf.rst` describes it.

use std::ffi::CStr;

pub(crate) const MAGIC: u16 = 0xeb9f;

/// `BTF_KIND_*`.
pub(crate) const INT: u32 = 1;
pub(crate) const ARRAY: u32 = 3;
pub(crate) const STRUCT: u32 = 4;
pub(crate) const UNION: u32 = 5;
pub(crate) const ENUM: u32 = 6;
const FUNC_PROTO: u32 = 13;
pub(crate) const VAR: u32 = 14;
const DATASEC: u32 = 15;
const DECL_TAG: u32 = 17;
const ENUM64: u32 = 19;

/// The types of an object or a kernel.
pub(crate) struct Btf<'a> {
    types: Vec<Type<'a>>,
    strings: &'a [u8],
}

/// A `btf_type`.
pub(crate) struct Type<'a> {
    pub(crate) kind: u32,
    pub(crate) name: &'a str,
    /// The size in bytes, or the id of the type that this one refers to.
    pub(crate) size_or_type: u32,
    data: &'a [u8],
}

impl<'a> Btf<'a> {
    /// `None` if the data is malformed, or has an unknown kind of type.
    pub(crate) fn parse(bytes: &'a [u8]) -> Option<Self> {
        bytes.strip_prefix(&MAGIC.to_ne_bytes())?;
        let header = |index| word(bytes, index).map(|value| value as usize);
        let section = |index| {
            bytes
                .get(header(1)? + header(index)?..)?
                .get(..header(index + 1)?)
        };

        let mut rest = section(2)?;
        let mut btf = Self {
            types: Vec::new(),
            strings: section(4)?,
        };
        while !rest.is_empty() {
            let info = word(rest, 1)?;
            let kind = info >> 24 & 0x1f;
            let count = (info & 0xffff) as usize;
            let words = match kind {
                INT | VAR | DECL_TAG => 1,
                ARRAY => 3,
                STRUCT | UNION | DATASEC | ENUM64 => 3 * count,
                ENUM | FUNC_PROTO => 2 * count,
                _ if kind < ENUM64 => 0,
                _ => return None,
            };
            let (data, next) = rest.get(12..)?.split_at_checked(4 * words)?;
            let name = btf.name(word(rest, 0)?)?;
            btf.types.push(Type {
                kind,
                name,
                size_or_type: word(rest, 2)?,
                data,
            });
            rest = next;
        }
        Some(btf)
    }

    pub(crate) fn get(&self, id: u32) -> Option<&Type<'a>> {
        self.types.get(id.checked_sub(1)? as usize)
    }

    pub(crate) fn find(&self, kind: u32, name: &str) -> Option<&Type<'a>> {
        self.types
            .iter()
            .find(|it| it.kind == kind && it.name == name)
    }

    /// The name, type id and bit offset of each member of a struct or union.
    pub(crate) fn members(&self, of: &Type<'a>) -> Vec<(&'a str, u32, u32)> {
        let member = |it| {
            Some((
                self.name(word(it, 0)?)?,
                word(it, 1)?,
                // The high byte may have the size of a bit field.
                word(it, 2)? & 0xff_ffff,
            ))
        };
        of.data.chunks(12).filter_map(member).collect()
    }

    pub(crate) fn name(&self, offset: u32) -> Option<&'a str> {
        CStr::from_bytes_until_nul(self.strings.get(offset as usize..)?)
            .ok()?
            .to_str()
            .ok()
    }
}

impl Type<'_> {
    /// One of the words that follow the `btf_type`.
    pub(crate) fn word(&self, index: usize) -> Option<u32> {
        word(self.data, index)
    }
}

fn word(bytes: &[u8], index: usize) -> Option<u32> {
    Some(u32::from_ne_bytes(*bytes.get(4 * index..)?.first_chunk()?))
}
