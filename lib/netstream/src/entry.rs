//! Keys and hashes of entries.

use bytes::Bytes;
use ring::digest::{Context, SHA256};
use skep_netmodel::ObjectName;

use crate::v1::{Entry, Kind};

/// The key of an entry. Keys sort by kind first, so that pods come before the policies that refer
/// to them.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key {
    /// A [`Kind`], possibly one of a newer version.
    pub kind: i32,
    /// The object.
    pub name: ObjectName,
}

impl Key {
    /// The key of an object.
    pub fn new(kind: Kind, name: ObjectName) -> Self {
        Self {
            kind: kind.into(),
            name,
        }
    }

    /// Whether all nodes get the entry.
    pub fn is_shared(&self) -> bool {
        self.kind < Kind::Pod.into()
    }

    /// The entry with this key. Without a value, it is a deletion.
    pub fn entry(&self, value: Option<Bytes>, revision: u64) -> Entry {
        let ObjectName { namespace, name } = self.name.clone();
        let parts = |value| {
            [
                &self.kind.to_be_bytes()[..],
                namespace.as_bytes(),
                name.as_bytes(),
                value,
            ]
            .join(&0)
        };
        let hash = value.as_deref().map_or(0, |value| hash(parts(value)));
        Entry {
            kind: self.kind,
            namespace,
            name,
            value,
            hash,
            revision,
            ..Entry::default()
        }
    }
}

/// The first 8 bytes of the SHA-256, big-endian. Names and values come from tenants, so a fast hash
/// would let them provoke collisions.
pub fn hash(bytes: impl AsRef<[u8]>) -> u64 {
    let mut context = Context::new(&SHA256);
    context.update(bytes.as_ref());
    context
        .finish()
        .as_ref()
        .first_chunk()
        .map_or(0, |first| u64::from_be_bytes(*first))
}
