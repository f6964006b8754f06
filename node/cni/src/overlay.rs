//! The tunnel device: one for each node, used for all other nodes.

use std::io;
use std::path::Path;

use crate::link::Links;
use crate::netns::Netns;

/// The name of the tunnel device.
pub const OVERLAY: &str = "skep-vxlan";

/// The bytes that the tunnel adds to a packet with an outer IPv4 header: IPv4, UDP, VXLAN and inner
/// Ethernet header.
pub const OVERHEAD_V4: u32 = 20 + 8 + 8 + 14;
/// The same for an outer IPv6 header.
pub const OVERHEAD_V6: u32 = 40 + 8 + 8 + 14;

/// Creates the tunnel device in the node's network namespace, or adopts it. Its packets leave
/// through `link`, and are `overhead` bytes longer than the packets inside.
///
/// # Errors
/// The kernel has no VXLAN, or another device has the name.
pub async fn ensure_overlay(netns: Option<&Path>, link: &str, port: u16, overhead: u32) -> io::Result<()> {
    let node = open(netns)?;
    let links = Links::connect(&node).await?;
    let below = links
        .get(link)
        .await?
        .ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, format!("interface {link} not found")))?;
    let mtu = below.mtu.saturating_sub(overhead);
    // The kernel cannot change the port of a device.
    if let Some(device) = links.get(OVERLAY).await?.filter(|device| device.port.is_some_and(|held| held != port)) {
        links.delete(device.index).await?;
    }
    if links.get(OVERLAY).await?.is_none() {
        links.add_overlay(OVERLAY, port, mtu).await?;
    }
    let device = links.get(OVERLAY).await?.ok_or(io::ErrorKind::NotFound)?;
    if device.mtu != mtu {
        links.set_mtu(device.index, mtu).await?;
    }
    node.run(|| crate::sysctl::prepare_overlay(OVERLAY)).await?;
    links.set_up(device.index).await
}

/// Removes the tunnel device. A missing device is not an error.
///
/// # Errors
/// A netlink request fails.
pub async fn remove_overlay(netns: Option<&Path>) -> io::Result<()> {
    let links = Links::connect(&open(netns)?).await?;
    match links.get(OVERLAY).await? {
        Some(device) => links.delete(device.index).await,
        None => Ok(()),
    }
}

fn open(netns: Option<&Path>) -> io::Result<Netns> {
    netns.map_or_else(Netns::current, Netns::open)
}
