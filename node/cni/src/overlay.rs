//! The tunnel device: one for each node, used for all other nodes.

use std::io;
use std::path::Path;

use crate::interface::Interfaces;
use crate::mtu::Mtu;
use crate::netns::Netns;

/// The name of the tunnel device.
pub const OVERLAY: &str = "skep-vxlan";

/// The bytes that the tunnel adds to a packet with an outer IPv4 header: IPv4, UDP, VXLAN and inner
/// Ethernet header.
pub const OVERHEAD_V4: u32 = 20 + 8 + 8 + 14;
/// The same for an outer IPv6 header.
pub const OVERHEAD_V6: u32 = 40 + 8 + 8 + 14;

/// Creates the tunnel device in the node's network namespace, or adopts it. Its packets leave
/// through `interface`.
///
/// # Errors
/// The kernel has no VXLAN, or another device has the name.
pub async fn ensure_overlay(
    netns: Option<&Path>,
    interface: &str,
    port: u16,
    mtu: Mtu,
) -> io::Result<()> {
    let node = open(netns)?;
    let interfaces = Interfaces::connect(&node).await?;
    let uplink = interfaces.get(interface).await?.ok_or_else(|| {
        io::Error::new(
            io::ErrorKind::NotFound,
            format!("interface {interface} not found"),
        )
    })?;
    let mtu = mtu.behind(uplink.mtu);

    // The kernel cannot change the port of a device.
    if let Some(device) = interfaces
        .get(OVERLAY)
        .await?
        .filter(|device| device.port.is_some_and(|it| it != port))
    {
        interfaces.delete(device.index).await?;
    }
    if interfaces.get(OVERLAY).await?.is_none() {
        interfaces.add_overlay(OVERLAY, port, mtu).await?;
    }

    let device = interfaces.require(OVERLAY).await?;
    if device.mtu != mtu {
        interfaces.set_mtu(device.index, mtu).await?;
    }
    node.run(|| crate::sysctl::prepare_overlay(OVERLAY)).await?;
    interfaces.set_up(device.index).await
}

/// Removes the tunnel device. A missing device is not an error.
///
/// # Errors
/// A netlink request fails.
pub async fn remove_overlay(netns: Option<&Path>) -> io::Result<()> {
    let interfaces = Interfaces::connect(&open(netns)?).await?;
    match interfaces.get(OVERLAY).await? {
        Some(device) => interfaces.delete(device.index).await,
        None => Ok(()),
    }
}

fn open(netns: Option<&Path>) -> io::Result<Netns> {
    netns.map_or_else(Netns::current, Netns::open)
}
