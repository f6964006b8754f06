//! Modes of the XDP program.
//!
//! Generic XDP is never used. It copies every packet and runs before GRO, which slowed a stream of
//! 1,500-byte packets from 5.7 to 2.8 Gbit/s.

use std::fmt;
use std::str::FromStr;

/// Whether XDP forwards packets of known flows to other hosts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Xdp {
    /// XDP if the driver supports it, otherwise tc. Always tc with a tunnel, and on a veth, where
    /// XDP would disable the peer's offloads.
    #[default]
    Auto,
    /// XDP in the driver. On a veth, packets arrive only if the peer has GRO enabled.
    Native,
    /// Only tc.
    Off,
}

/// A text that names no [`Xdp`] mode.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid XDP mode {0:?}: expected auto, native or off")]
pub struct InvalidXdp(String);

const NAMES: [(Xdp, &str); 3] = [
    (Xdp::Auto, "auto"),
    (Xdp::Native, "native"),
    (Xdp::Off, "off"),
];

impl fmt::Display for Xdp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        NAMES
            .iter()
            .filter(|(xdp, _)| xdp == self)
            .try_for_each(|(_, name)| f.write_str(name))
    }
}

impl FromStr for Xdp {
    type Err = InvalidXdp;

    fn from_str(text: &str) -> Result<Self, InvalidXdp> {
        let found = NAMES.iter().find(|(_, name)| *name == text);
        found
            .map(|(xdp, _)| *xdp)
            .ok_or_else(|| InvalidXdp(text.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modes_are_read_as_they_are_written() {
        for (xdp, name) in NAMES {
            assert_eq!((xdp.to_string().as_str(), name.parse()), (name, Ok(xdp)));
        }
        assert!(
            "drv"
                .parse::<Xdp>()
                .is_err_and(|error| error.to_string().contains("native"))
        );
    }
}
