//! The fields of a map's keys and values, and their text.

use std::ops::Range;

use serde::{Deserialize, Serialize};
use skep_abi::{CtKind, CtState, Ip, PolicyRule, TIER_DEFAULT};

use crate::decode::protocol;
use crate::flags::flags_text;
use crate::policy_rows::{action_text, direction_text};

/// Elements of an array in its text. A longer array shows only those that are not 0, by index.
const ELEMENTS_SHOWN: usize = 16;

/// A number, an address, or an array of either.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Field {
    /// Its path in `skep-abi`, joined by `_`.
    pub name: String,
    /// The meaning of its bytes.
    pub kind: FieldKind,
    /// Whether it is part of the key.
    pub is_key: bool,
    /// Position in the entry, where the value follows the key.
    pub offset: u32,
    /// Bytes of one element.
    pub width: u8,
    /// Number of elements.
    pub count: u32,
    /// For flags, the name of their type in `skep-abi`; otherwise empty.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub flags: String,
}

/// The meaning of a [`Field`]'s bytes. Numbers are little-endian, as are all supported CPUs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FieldKind {
    /// A signed number.
    Signed,
    /// An [`Ip`].
    Address,
    /// A port in network order.
    Port,
    /// UTF-8, padded with zeros.
    Text,
    /// A [`CtState`].
    CtState,
    /// A [`CtKind`].
    CtKind,
    /// An unsigned number, or a kind of a later version.
    #[serde(other)]
    Unsigned,
}

impl Field {
    /// An unsigned number of 32 bits.
    pub fn word(name: &str, is_key: bool, offset: u32) -> Self {
        Self {
            name: name.to_owned(),
            kind: FieldKind::Unsigned,
            is_key,
            offset,
            width: 4,
            count: 1,
            flags: String::new(),
        }
    }

    /// Its bytes in an entry.
    pub fn range(&self) -> Range<usize> {
        self.offset as usize..self.offset as usize + usize::from(self.width) * self.count as usize
    }

    /// Whether it must not leave the node. With the seed, a pod could evict the flows of others.
    pub fn is_secret(&self) -> bool {
        matches!(self.name.as_str(), "seed" | "secret")
    }

    /// The last word of the name, which says what it holds.
    pub fn noun(&self) -> &str {
        self.name.rsplit('_').next().unwrap_or_default()
    }

    /// Whether it is neither padding nor a seal.
    pub(crate) fn has_meaning(&self) -> bool {
        !matches!(self.noun(), "pad" | "seal")
    }

    pub(crate) fn bytes<'a>(&self, entry: &'a [u8]) -> &'a [u8] {
        entry.get(self.range()).unwrap_or_default()
    }

    pub(crate) fn number(&self, entry: &[u8]) -> u32 {
        number(self.bytes(entry)) as u32
    }

    pub(crate) fn text(&self, entry: &[u8]) -> String {
        let bytes = self.bytes(entry);
        let elements = bytes.chunks(self.width.max(1).into());
        if self.is_secret() {
            "hidden".to_owned()
        } else if self.kind == FieldKind::Text {
            String::from_utf8_lossy(bytes.split(|byte| *byte == 0).next().unwrap_or_default())
                .into_owned()
        } else if self.count == 1 {
            self.element(bytes)
        } else if elements.len() <= ELEMENTS_SHOWN {
            let separator = if self.noun() == "mac" { ":" } else { "," };
            elements
                .map(|it| self.element(it))
                .collect::<Vec<_>>()
                .join(separator)
        } else {
            let mut used = elements
                .enumerate()
                .filter(|(_, it)| it.iter().any(|byte| *byte != 0));
            let shown = used
                .by_ref()
                .take(ELEMENTS_SHOWN)
                .map(|(index, it)| format!("[{index}]={}", self.element(it)));
            let text = shown.collect::<Vec<_>>().join(",");
            if used.next().is_some() {
                text + ",…"
            } else {
                text
            }
        }
    }

    fn element(&self, bytes: &[u8]) -> String {
        let value = number(bytes);
        if let Some(text) = flags_text(&self.flags, value) {
            return text;
        }

        match (self.kind, self.noun()) {
            (FieldKind::Address, _) => Ip(bytes.try_into().unwrap_or_default()).to_string(),
            (FieldKind::Port, _) => (value as u16).swap_bytes().to_string(),
            (FieldKind::CtState, _) => CtState(value as u8).name().to_owned(),
            (FieldKind::CtKind, _) => CtKind(value as u8).name().to_owned(),
            (FieldKind::Signed, _) => {
                // The shifts extend the sign.
                let unused = 64 - 8 * bytes.len().clamp(1, 8);
                ((value << unused).cast_signed() >> unused).to_string()
            }
            (_, "proto") if value == 0 => "any".to_owned(),
            (_, "proto") => protocol(value as u8),
            (_, "direction") => direction_text(value as u8).to_owned(),
            (_, "precedence") if value != 0 => precedence_text(value),
            // A connection's verdict is mixed with the policy's generation.
            (_, "flags" | "seal" | "verdict") => format!("{value:#x}"),
            (_, "mac") => format!("{value:02x}"),
            _ => value.to_string(),
        }
    }
}

/// The low two bits are the action, the next 16 the inverted index of the rule, and the top four
/// the tier.
fn precedence_text(value: u64) -> String {
    let tier = (value >> 28) as u8;
    let rule = PolicyRule::new(0, 0, 0, !((value >> 2) as u16), value as u8 & 3);
    if tier == TIER_DEFAULT {
        format!("{} by default", action_text(rule))
    } else {
        format!("{} by rule {}", action_text(rule), rule.index())
    }
}

fn number(bytes: &[u8]) -> u64 {
    bytes
        .iter()
        .take(8)
        .rfold(0, |sum, byte| sum << 8 | u64::from(*byte))
}
