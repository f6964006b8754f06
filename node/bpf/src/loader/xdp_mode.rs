//! The settings that say where XDP is used.

use std::fmt;
use std::str::FromStr;

/// The drivers at which [`Xdp::Auto`] attaches by default. They run the program before they
/// allocate a socket buffer, keep GRO for the packets that it passes on, and refuse an MTU that
/// they cannot serve with it.
pub const XDP_DRIVERS: [&str; 5] = ["i40e", "ice", "ixgbe", "mlx4_en", "mlx5_core"];

/// Whether XDP forwards the packets of external clients to other hosts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Xdp {
    /// XDP in the listed drivers, while the node balances for other hosts and has no tunnel.
    #[default]
    Auto,
    /// XDP in every driver that can serve the device with it. On a veth, packets arrive only if the
    /// peer has a program too.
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
