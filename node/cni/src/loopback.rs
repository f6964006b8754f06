//! Addresses that the node has on its loopback, for servers that only this node and its pods reach.

use std::io;
use std::net::IpAddr;

use crate::interface::Interfaces;
use crate::netns::Netns;

const LOOPBACK: &str = "lo";

/// Adds an address to the loopback of the thread's network namespace. An existing one stays.
///
/// # Errors
/// A netlink request fails.
pub async fn add_loopback_address(address: IpAddr) -> io::Result<()> {
    let interfaces = Interfaces::connect(&Netns::current()?).await?;
    let loopback = interfaces.require(LOOPBACK).await?;
    interfaces.add_host_address(loopback.index, address).await
}

/// Removes an address from the loopback. A missing one is not an error.
///
/// # Errors
/// A netlink request fails.
pub async fn remove_loopback_address(address: IpAddr) -> io::Result<()> {
    let interfaces = Interfaces::connect(&Netns::current()?).await?;
    let loopback = interfaces.require(LOOPBACK).await?;
    interfaces.remove_address(loopback.index, address).await
}
