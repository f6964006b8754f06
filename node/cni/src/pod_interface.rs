//! A pod's pair of interfaces: its name on the node, the setup of the pod's end, and the check of
//! both against a lease.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;

use crate::bandwidth::Bandwidth;
use crate::interface::Interfaces;
use crate::lease::{Attachment, AttachmentKey};
use crate::mac::Mac;
use crate::netns::Netns;
use crate::sysctl;

/// The gateways of every pod's default routes. No host has these addresses: each pod has a
/// permanent neighbor entry for them.
const GATEWAY_V4: IpAddr = IpAddr::V4(Ipv4Addr::new(169, 254, 1, 1));
const GATEWAY_V6: IpAddr = IpAddr::V6(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1));
/// The prefix of the names of pod interfaces on the node.
pub const HOST_PREFIX: &str = "skp";

/// Why an attachment does not pass CHECK. The message is all that the runtime gets, so it includes
/// the cause.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Mismatch {
    #[error(transparent)]
    Netlink(#[from] io::Error),
    #[error("interface {0} does not exist")]
    NoHostEnd(String),
    #[error("{}: {error}", path.display())]
    Namespace { path: PathBuf, error: io::Error },
    #[error("{0} does not exist")]
    NoPodEnd(String),
    #[error("{ifname} has another MAC address: {mac:?}")]
    OtherMac { ifname: String, mac: Option<Mac> },
    #[error("{ifname} does not have the address {address}")]
    NoAddress { ifname: String, address: IpAddr },
}

/// Compares an attachment with the kernel's state. `host` is a socket in the node's namespace.
pub(crate) async fn verify(host: &Interfaces, lease: &Attachment) -> Result<(), Mismatch> {
    // An interface that was created again has the same name, but another index.
    let host_end = host.get(&lease.host_ifname).await?;
    if host_end.is_none_or(|interface| interface.index != lease.host_ifindex) {
        return Err(Mismatch::NoHostEnd(lease.host_ifname.clone()));
    }

    let netns = Netns::open(&lease.netns).map_err(|error| Mismatch::Namespace {
        path: lease.netns.clone(),
        error,
    })?;
    let inside = Interfaces::connect(&netns).await?;
    let ifname = lease.ifname.clone();
    let Some(pod_end) = inside.get(&ifname).await? else {
        return Err(Mismatch::NoPodEnd(ifname));
    };
    if pod_end.mac != Some(lease.pod_mac) {
        return Err(Mismatch::OtherMac {
            ifname,
            mac: pod_end.mac,
        });
    }

    let addresses = inside.addresses(pod_end.index).await?;
    match lease
        .addresses
        .iter()
        .find(|address| !addresses.contains(address))
    {
        Some(&address) => Err(Mismatch::NoAddress { ifname, address }),
        None => Ok(()),
    }
}

/// The gateway of a pod's default route, for the family of `address`.
pub(crate) const fn gateway(address: IpAddr) -> IpAddr {
    if address.is_ipv4() {
        GATEWAY_V4
    } else {
        GATEWAY_V6
    }
}

/// Sets up loopback, addresses, neighbors, default routes and bandwidth limits inside the pod.
pub(crate) async fn attach_pod_end(
    attachment: &Attachment,
    netns: &Netns,
    bandwidth: Bandwidth,
) -> io::Result<()> {
    let name = attachment.ifname.clone();
    let v6 = attachment.addresses.iter().any(IpAddr::is_ipv6);
    netns
        .run(move || sysctl::prepare_pod_interface(&name, v6))
        .await?;

    let inside = Interfaces::connect(netns).await?;
    if let Some(loopback) = inside.get("lo").await? {
        inside.set_up(loopback.index).await?;
    }
    let interface = inside.require(&attachment.ifname).await?;
    inside.set_up(interface.index).await?;

    // The gateway is outside the pod's /32 or /128, so it needs an on-link route before the default
    // route can use it.
    for &address in &attachment.addresses {
        let gateway = gateway(address);
        inside.add_address(interface.index, address).await?;
        inside
            .add_neighbor(interface.index, gateway, attachment.host_mac)
            .await?;
        inside
            .add_host_route(gateway, interface.index, None)
            .await?;
        inside.add_default_route(gateway, interface.index).await?;
    }

    let limited = bandwidth.apply(&inside, interface.index).await;
    limited.map_err(|error| io::Error::new(error.kind(), format!("bandwidth limit: {error}")))
}

/// A name of 14 bytes for an attachment: a prefix and the upper 44 bits of a 64-bit FNV-1a hash of
/// its key.
pub(crate) fn host_ifname(key: &AttachmentKey) -> String {
    let bytes = key
        .container_id
        .bytes()
        .chain([0])
        .chain(key.ifname.bytes());
    let hash = bytes.fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    });
    format!("{HOST_PREFIX}{:011x}", hash >> 20)
}

/// Removes the interfaces of all pods, without a daemon.
///
/// # Errors
/// A netlink request fails.
pub async fn remove_pod_interfaces() -> io::Result<()> {
    let interfaces = Interfaces::connect(&Netns::current()?).await?;
    for interface in interfaces.list().await? {
        if interface.name.starts_with(HOST_PREFIX) {
            interfaces.delete(interface.index).await?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interface_names_are_stable_and_short() {
        let key = |container_id: &str| AttachmentKey {
            container_id: container_id.to_owned(),
            ifname: "eth0".to_owned(),
        };
        let name = host_ifname(&key("a"));
        assert_eq!(name.len(), 14);
        assert_eq!(name, host_ifname(&key("a")));
        assert_ne!(name, host_ifname(&key("b")));
    }
}
