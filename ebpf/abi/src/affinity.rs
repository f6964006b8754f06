//! Session affinity: the last backend of each client.

use crate::map::maps;
use crate::plain::layout;
use crate::{Be16, Ip, Sealed};

maps! {
    mod affinity;

    /// Backends by client, for services with session affinity.
    AFFINITY: LruHash<AffinityKey, Sealed<Affinity>> by Programs {
        entries: 32_768,
        kept_or_else: Some("clients may get another backend"),
    }
}

/// Key of `AFFINITY`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AffinityKey {
    /// The client's IP address or, inside the cluster, its netns cookie ([`Ip::of_cookie`]).
    pub client: Ip,
    /// The frontend's [`crate::Svc::affinity_id`].
    pub service: u32,
}

/// Value of `AFFINITY`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Affinity {
    /// Time of the last connection, in nanoseconds of the monotonic clock (`bpf_ktime_get_ns`).
    pub used_ns: u64,
    /// The backend's address.
    pub addr: Ip,
    /// The backend's port.
    pub port: Be16,
    /// Zero.
    pub pad: [u8; 2],
    /// The row of the backend.
    pub row: u32,
}

layout! {
    AffinityKey = 20,
    Affinity = 32,
}
