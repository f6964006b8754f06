//! Names of ids. The daemon writes them for `skep net` and for the next daemon. Programs do not
//! read them.

use crate::map::maps;
use crate::plain::layout;

maps! {
    mod name;

    /// Names of ids, for `skep net`.
    NAMES: Hash<NameKey, Name> by Daemon {
        entries: 32_768,
        grows: true,
        kept_or_else: Some("services and pods get new ids"),
    }
}

/// Kind of [`NameKey::kind`]: a service port, `namespace/name` or `namespace/name:port`.
pub const NAME_SERVICE: u32 = 1;
/// Kind of [`NameKey::kind`]: an endpoint's pod, `namespace/name`.
pub const NAME_ENDPOINT: u32 = 2;
/// Kind of [`NameKey::kind`]: a node of the cluster, by its name.
pub const NAME_NODE: u32 = 4;

/// Kind of [`NameKey::kind`]: an id of the policy tables, as `pods …`, `namespace …`, `block …` or
/// `policy …`.
pub const NAME_POLICY: u32 = 3;

/// Kind of [`NameKey::kind`]: the last id that was allocated, in decimal. [`NameKey::id`] is the
/// kind of those ids, [`NAME_SERVICE`] or [`NAME_POLICY`] (ADR 366).
pub const NAME_LAST_ID: u32 = 5;

/// Maximum name length in bytes. Longer names are truncated.
pub const NAME_LEN_MAX: usize = 254;

/// Key of `NAMES`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NameKey {
    /// `NAME_*` kind.
    pub kind: u32,
    /// Id within its kind.
    pub id: u32,
}

/// Value of `NAMES`.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Name {
    len: u16,
    bytes: [u8; NAME_LEN_MAX],
}

impl Name {
    /// Truncates text that is too long at a character boundary.
    pub fn new(text: &str) -> Self {
        let len = text.floor_char_boundary(NAME_LEN_MAX);
        let mut bytes = [0; NAME_LEN_MAX];
        bytes[..len].copy_from_slice(&text.as_bytes()[..len]);
        Self {
            len: len as u16,
            bytes,
        }
    }

    /// The text; empty if it is not UTF-8.
    pub fn as_str(&self) -> &str {
        // The value comes from a map, and may have any length.
        let len = (self.len as usize).min(NAME_LEN_MAX);
        core::str::from_utf8(&self.bytes[..len]).unwrap_or_default()
    }
}

impl Default for Name {
    fn default() -> Self {
        Self {
            len: 0,
            bytes: [0; NAME_LEN_MAX],
        }
    }
}

layout! {
    NameKey = 8,
    Name = 256,
}
