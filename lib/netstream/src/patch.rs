//! The difference between two values of an entry (ADR 357).

use std::collections::HashMap;

use prost::decode_length_delimiter;

use crate::entry::Key;
use crate::v1::{Entry, Patch, Piece};

/// Above the size of any stored object. A patch can repeat its base.
const VALUE_BYTES_MAX: usize = 16 << 20;

impl Patch {
    /// The patch from one protobuf message to another. It has the top-level fields that are new,
    /// such as the endpoints of a slice, and refers to the others.
    pub fn between(base: &[u8], value: &[u8]) -> Self {
        let offsets: HashMap<&[u8], u32> = fields(base).collect();
        let mut pieces = Vec::new();
        let mut last = Piece::default();
        let mut literal = Vec::new();
        for (field, _) in fields(value) {
            if literal.is_empty() && base[(last.offset + last.len) as usize..].starts_with(field) {
                last.len += field.len() as u32;
            } else if let Some(&offset) = offsets.get(field) {
                pieces.push(Piece {
                    literal: std::mem::take(&mut literal).into(),
                    ..last
                });
                (last.offset, last.len) = (offset, field.len() as u32);
            } else {
                literal.extend_from_slice(field);
            }
        }
        pieces.push(Piece {
            literal: literal.into(),
            ..last
        });
        Self { pieces }
    }

    fn apply(&self, base: &[u8]) -> Option<Vec<u8>> {
        self.pieces
            .iter()
            .try_fold(Vec::with_capacity(base.len()), |mut value, piece| {
                value.extend_from_slice(
                    base.get(piece.offset as usize..)?
                        .get(..piece.len as usize)?,
                );
                value.extend_from_slice(&piece.literal);
                (value.len() <= VALUE_BYTES_MAX).then_some(value)
            })
    }
}

/// The entry with a value instead of its patches. `None` if they were made for another base.
pub(crate) fn expand(key: &Key, entry: &Entry, base: Entry) -> Option<Entry> {
    let value = entry.patches.iter().try_fold(base.value?, |value, patch| {
        patch.apply(&value).map(Into::into)
    })?;
    let whole = Entry {
        trigger_time_us: entry.trigger_time_us,
        ..key.entry(Some(value), entry.revision)
    };
    (whole.hash == entry.hash).then_some(whole)
}

/// The encoded fields of a message, with their offsets. Anything unexpected is one last field.
fn fields(message: &[u8]) -> impl Iterator<Item = (&[u8], u32)> {
    let mut rest = message;
    std::iter::from_fn(move || {
        let offset = (message.len() - rest.len()) as u32;
        let (field, after) = rest.split_at(rest.len() - skip_field(rest).map_or(0, <[u8]>::len));
        rest = after;
        (!field.is_empty()).then_some((field, offset))
    })
}

fn skip_field(mut rest: &[u8]) -> Option<&[u8]> {
    const VARINT: usize = 0;
    const LENGTH_DELIMITED: usize = 2;
    let tag = decode_length_delimiter(&mut rest).ok()?;
    let number = decode_length_delimiter(&mut rest).ok()?;
    match tag & 7 {
        VARINT => Some(rest),
        LENGTH_DELIMITED => rest.get(number..),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use skep_netmodel::ObjectName;

    use super::*;
    use crate::v1::Kind;

    #[test]
    fn any_value_is_restored_from_any_base() {
        let parts: [&[u8]; 5] = [b"", b"\x2a\x01a", b"\x2a\x02bc", b"\x10\x01", b"\x2a\x7f"];
        let all =
            || (0..125).map(|number| [1, 5, 25].map(|digit| parts[number / digit % 5]).concat());
        for (base, value) in all().flat_map(|base| all().map(move |value| (base.clone(), value))) {
            assert_eq!(
                Patch::between(&base, &value).apply(&base),
                Some(value),
                "{base:?}"
            );
        }
    }

    #[test]
    fn a_patch_for_another_base_is_refused() {
        let key = Key::new(Kind::Slice, ObjectName::new("a", "web"));
        let entry = |value: &'static [u8]| key.entry(Some(value.into()), 1);
        let base = b"\x2a\x01a\x2a\x01b";
        let value = b"\x2a\x01a\x2a\x01c";
        let patched = Entry {
            value: None,
            patches: vec![Patch::between(base, value)],
            ..entry(value)
        };
        assert_eq!(expand(&key, &patched, entry(base)), Some(entry(value)));
        assert_eq!(expand(&key, &patched, entry(b"\x2a\x01x")), None);
        assert_eq!(expand(&key, &patched, entry(b"")), None);
    }
}
