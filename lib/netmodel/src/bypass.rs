//! The setting for the fast path of another CNI plugin's pods (ADR 405).

use std::fmt;
use std::str::FromStr;

/// The packets of chained pods that skip the host stack, and so netfilter.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Bypass {
    /// None.
    #[default]
    Off,
    /// Those of a flow that the host has forwarded unchanged within the last second.
    Established,
    /// Also all packets between pods.
    All,
}

/// A text that names no [`Bypass`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid bypass {0:?}: expected none, established or all")]
pub struct InvalidBypass(String);

/// YAML 1.1 would read `off` as a boolean.
const NAMES: [(Bypass, &str); 3] = [
    (Bypass::Off, "none"),
    (Bypass::Established, "established"),
    (Bypass::All, "all"),
];

impl fmt::Display for Bypass {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        NAMES
            .iter()
            .filter(|(bypass, _)| bypass == self)
            .try_for_each(|(_, name)| f.write_str(name))
    }
}

impl FromStr for Bypass {
    type Err = InvalidBypass;

    fn from_str(text: &str) -> Result<Self, InvalidBypass> {
        let found = NAMES.iter().find(|(_, name)| *name == text);
        found
            .map(|(bypass, _)| *bypass)
            .ok_or_else(|| InvalidBypass(text.to_owned()))
    }
}
