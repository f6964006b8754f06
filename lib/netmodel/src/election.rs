//! The Leases by which nodes elect the holder of an address (ADR 276, 408).

use std::net::IpAddr;

/// Their namespace.
pub const NAMESPACE: &str = "kube-node-lease";
/// Their only label, with an empty value. Nodes watch no Lease without it.
pub const LABEL: &str = "skep.io/address-election";
/// Their only annotation: an address of each of the holder's pod CIDRs, separated by commas.
pub const VIA: &str = "skep.io/via";
/// The name prefix of an address's Lease.
pub const ADDRESS_PREFIX: &str = "address.skep.io.";
/// The name prefix of a holder's heartbeat, before the name of its node.
pub const HEARTBEAT_PREFIX: &str = "heartbeat.skep.io.";

/// The name of an address's Lease. IPv6 addresses are written in full, because a name cannot
/// contain colons or end in a dash.
pub fn lease_name(address: IpAddr) -> String {
    match address {
        IpAddr::V4(address) => format!("{ADDRESS_PREFIX}{address}"),
        IpAddr::V6(address) => {
            let parts = address.segments().map(|part| format!("{part:x}"));
            format!("{ADDRESS_PREFIX}{}", parts.join("-"))
        }
    }
}

/// The inverse of [`lease_name`]. `None` for another spelling, so that an address has one Lease.
pub fn lease_address(name: &str) -> Option<IpAddr> {
    let text = name.strip_prefix(ADDRESS_PREFIX)?.replace('-', ":");
    let address = text.parse().ok()?;
    (lease_name(address) == name).then_some(address)
}
