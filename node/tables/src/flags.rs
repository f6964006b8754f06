//! The flags in maps, by name.

use std::fmt::Display;

use skep_abi::{
    Backend, BackendFlags, ConfigFlags, CtEntryFlags, CtPeerFlags, CtStatusFlags, EndpointFlags,
    FlowVerdict, RemoteFlags, SvcFlags,
};
use skep_netmodel::BackendState;

use crate::balancing::decode_row;

/// The text of a value of the type that has this name in `skep-abi`. `None` if the type has no
/// flags.
pub fn flags_text(type_name: &str, bits: u64) -> Option<String> {
    let word = bits as u32;
    let byte = bits as u8;
    Some(match type_name {
        "BackendFlags" => backend_state(BackendFlags::from_bits_retain(byte)),
        "ConfigFlags" => names(ConfigFlags::from_bits_retain(word)),
        "CtEntryFlags" => names(CtEntryFlags::from_bits_retain(byte)),
        "CtPeerFlags" => names(CtPeerFlags::from_bits_retain(byte)),
        "CtStatusFlags" => names(CtStatusFlags::from_bits_retain(byte)),
        "EndpointFlags" => names(EndpointFlags::from_bits_retain(word)),
        "FlowVerdict" | "WatchedVerdicts" => names(FlowVerdict::from_bits_retain(byte)),
        "RemoteFlags" => names(RemoteFlags::from_bits_retain(word)),
        "SvcFlags" => names(SvcFlags::from_bits_retain(word)),
        _ => return None,
    })
}

/// The flags as in `PODS|TUNNEL`, or `none`. Bits without a name follow in hexadecimal.
pub(crate) fn names(flags: impl Display) -> String {
    let text = flags.to_string().replace(' ', "");
    if text.is_empty() {
        "none".to_owned()
    } else {
        text
    }
}

/// A backend's flags in the words of `skep net service get`.
fn backend_state(flags: BackendFlags) -> String {
    let backend = decode_row(&Backend {
        flags,
        ..Backend::default()
    });

    let state = match backend.state {
        BackendState::Active => "active".to_owned(),
        BackendState::Standby => "standby".to_owned(),
        BackendState::Ejected(reason) => format!("ejected ({})", reason.name()),
        BackendState::Terminating => "terminating".to_owned(),
    };
    match backend.tier {
        Some(tier) => format!("{state}, tier {}", tier.name()),
        None => state,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_same_bits_have_the_names_of_their_type() {
        for (type_name, bits, expected) in [
            ("BackendFlags", 0, "active"),
            ("BackendFlags", 0x1, "terminating"),
            ("BackendFlags", 0x2, "ejected (refused)"),
            ("BackendFlags", 0x30, "standby, tier node"),
            ("SvcFlags", 0, "none"),
            ("SvcFlags", 0x2, "EXTERNAL"),
            ("RemoteFlags", 0x5, "PODS|TUNNEL"),
            ("RemoteFlags", 0x101, "PODS|0x100"),
        ] {
            assert_eq!(flags_text(type_name, bits).as_deref(), Some(expected));
        }
        assert_eq!(flags_text("Svc", 0), None);
    }
}
