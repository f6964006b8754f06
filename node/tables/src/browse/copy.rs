//! A copy of a node's maps, for a bug report. It has the layouts, so other versions can read it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use skep_abi::MAPS;

use super::{NotListed, RawMaps};
use crate::Field;

/// The text of one map's entries in a bug report. Further entries are counted and left out.
#[doc(alias = "limit")]
const COPY_BYTES_MAX: usize = 8 << 20;
/// The decoded size of one map of a bug report. The map browser refuses a larger one.
#[doc(alias = "limit")]
const DECODED_BYTES_MAX: usize = 128 << 20;
/// The fields of one map of a bug report. The map browser refuses a map with more.
#[doc(alias = "limit")]
const FIELDS_MAX: usize = 128;

/// All maps that can be listed, by name.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct MapCopies(pub(super) BTreeMap<String, MapCopy>);

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct MapCopy {
    pub(super) fields: Vec<Field>,
    /// A line for each entry, in hexadecimal, without trailing zero bytes.
    pub(super) entries: String,
    pub(super) omitted: usize,
}

impl MapCopies {
    /// Copies maps, one after the other.
    ///
    /// # Errors
    /// A map cannot be read.
    pub fn of(maps: &dyn RawMaps) -> Result<Self, NotListed> {
        let mut copies = Self::default();
        for spec in &MAPS {
            // The kernel cannot list ring buffers and socket storage.
            let Ok(fields) = maps.fields(spec.name) else {
                continue;
            };
            let mut copy = MapCopy {
                fields,
                ..MapCopy::default()
            };
            maps.visit(spec.name, &mut |entry| {
                if copy.entries.len() + 2 * entry.len() < COPY_BYTES_MAX {
                    copy.entries
                        .extend([encode(entry).trim_end_matches("00"), "\n"]);
                } else {
                    copy.omitted += 1;
                }
            })?;
            copies.0.insert(spec.name.to_owned(), copy);
        }
        Ok(copies)
    }

    /// A map that is within the limits, and the size of its entries.
    fn get(&self, map: &str) -> Result<(&MapCopy, usize), NotListed> {
        let copy = self
            .0
            .get(map)
            .ok_or_else(|| NotListed::new(map, "not in the archive"))?;
        // An archive is untrusted input, so its fields must be in order and must not overlap.
        let size = copy.fields.iter().map(Field::range).try_fold(0, |end, it| {
            (end <= it.start && !it.is_empty()).then_some(it.end)
        });

        let fits = |size: &usize| {
            size.saturating_mul(copy.entries.lines().count() + 1) <= DECODED_BYTES_MAX
        };
        let size = size.filter(|size| copy.fields.len() <= FIELDS_MAX && fits(size));
        Ok((
            copy,
            size.ok_or_else(|| NotListed::new(map, "invalid or too large in the archive"))?,
        ))
    }
}

impl RawMaps for MapCopies {
    fn fields(&self, map: &str) -> Result<Vec<Field>, NotListed> {
        Ok(self.get(map)?.0.fields.clone())
    }

    fn visit(&self, map: &str, each: &mut dyn FnMut(&[u8])) -> Result<usize, NotListed> {
        let (copy, size) = self.get(map)?;
        for line in copy.entries.lines() {
            let byte = |at: usize| u8::from_str_radix(line.get(at..at + 2)?, 16).ok();
            let entry: Option<Vec<u8>> = (0..line.len()).step_by(2).map(byte).collect();
            let mut entry =
                entry.ok_or_else(|| NotListed::new(map, "invalid entry in the archive"))?;
            entry.resize(size, 0);
            each(&entry);
        }
        Ok(copy.omitted)
    }
}

pub(super) fn encode(bytes: &[u8]) -> String {
    bytes
        .iter()
        .flat_map(|byte| [byte >> 4, byte & 15])
        .filter_map(|it| char::from_digit(it.into(), 16))
        .collect()
}
