//! The last changes of a slice, encoded once for all nodes (ADR 357).

use bytes::Bytes;
use prost::Message as _;
use skep_netstream::v1::{Entry, Patch};

/// Changes of one EndpointSlice that a server remembers, in at most half the slice's size. A node
/// that has missed more gets the whole slice.
#[doc(alias = "limit")]
const PATCHES_MAX: usize = 16;

/// An encoded entry whose patches come before its other fields. Each suffix that begins at a patch
/// is thus an entry too.
#[derive(Default)]
pub(super) struct Patches {
    bytes: Bytes,
    /// For each patch, the revision of its base, and its encoded length.
    bases: Vec<(u64, usize)>,
}

impl Patches {
    /// Adds the change from the entry `base`, which has existed since `revision`, to `next`. `None`
    /// if a patch would save little.
    pub(super) fn then(self, base: Bytes, revision: u64, next: Bytes) -> Option<Self> {
        let base = Entry::decode(base).ok()?.value?;
        let mut header = Entry::decode(next).ok()?;
        let value = header.value.take()?;
        let patch = Entry {
            patches: vec![Patch::between(&base, &value)],
            ..Entry::default()
        }
        .encode_to_vec();
        let room = (value.len() / 2).checked_sub(patch.len())?;
        let Self { bytes, mut bases } = self;
        let mut kept = &bytes[..bases.iter().map(|(_, len)| len).sum::<usize>()];
        while bases.len() >= PATCHES_MAX || kept.len() > room {
            kept = &kept[bases.remove(0).1..];
        }
        bases.push((revision, patch.len()));
        Some(Self {
            bytes: [kept, &patch, &header.encode_to_vec()].concat().into(),
            bases,
        })
    }

    /// The entry for a node that has all changes up to `revision`, if its version is remembered.
    pub(super) fn since(&self, revision: u64) -> Option<Bytes> {
        let first = self.bases.iter().rposition(|(base, _)| *base <= revision)?;
        Some(
            self.bytes.slice(
                self.bases[..first]
                    .iter()
                    .map(|(_, len)| len)
                    .sum::<usize>()..,
            ),
        )
    }
}
