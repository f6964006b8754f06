//! Watches the node's external interfaces.

use std::io;
use std::net::{IpAddr, Ipv6Addr};
use std::path::Path;

use futures::{FutureExt as _, StreamExt as _};
use rtnetlink::MulticastGroup;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::link::Links;
use crate::netns::Netns;

/// Netlink groups to subscribe to: links, IPv4 and IPv6 addresses, and IPv6 routes.
const EVENTS: [MulticastGroup; 4] =
    [MulticastGroup::Link, MulticastGroup::Ipv4Ifaddr, MulticastGroup::Ipv6Ifaddr, MulticastGroup::Ipv6Route];

/// An existing external interface.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Uplink {
    /// The name.
    pub name: String,
    /// The index. An interface that was created again has a new index.
    pub index: u32,
    /// The global addresses, the oldest of each family first.
    pub addresses: Vec<IpAddr>,
    /// Next hop of its IPv6 default route.
    pub gateway_v6: Option<Ipv6Addr>,
    /// Whether it is one end of a veth pair.
    pub is_veth: bool,
}

/// Watches interfaces by name. Two tasks: one receives the kernel's events, the other reads the
/// interfaces after an event.
#[derive(Debug)]
pub struct Uplinks {
    seen: watch::Receiver<Vec<Uplink>>,
    tasks: [JoinHandle<()>; 2],
}

impl Uplinks {
    /// Watches the interfaces with these names, now and in the future, in `netns`. The default is
    /// the network namespace of the calling thread.
    ///
    /// # Errors
    /// A netlink request fails.
    pub async fn watch(netns: Option<&Path>, names: Vec<String>) -> io::Result<Self> {
        let node = netns.map_or_else(Netns::current, Netns::open)?;
        // Events have their own socket. Replies are matched by sequence number, and events carry
        // numbers that other processes chose.
        let (connection, _, mut events) = node.run(|| rtnetlink::new_multicast_connection(&EVENTS)).await?;
        let reader = tokio::spawn(connection);
        let links = Links::connect(&node).await?;
        let (sender, seen) = watch::channel(observe(&links, &names).await?);
        let observer = tokio::spawn(async move {
            while events.next().await.is_some() {
                // One read covers all pending events, and those that the kernel dropped.
                while let Some(Some(_)) = events.next().now_or_never() {}
                let observed = skep_supervisor::catch_future(observe(&links, &names)).await;
                match observed.unwrap_or_else(|panic| Err(io::Error::other(panic))) {
                    Ok(now) => {
                        sender.send_if_modified(|held| {
                            let changed = *held != now;
                            *held = now;
                            changed
                        });
                    }
                    Err(error) => {
                        tracing::warn!(%error, "failed to list interfaces; retrying at the next event");
                    }
                }
            }
            tracing::error!("netlink event stream ended; interface changes are no longer tracked");
        });
        Ok(Uplinks { seen, tasks: [reader, observer] })
    }

    /// The existing interfaces, now and after every change, in the order of the given names.
    #[must_use]
    pub fn subscribe(&self) -> watch::Receiver<Vec<Uplink>> {
        self.seen.clone()
    }
}

impl Drop for Uplinks {
    fn drop(&mut self) {
        self.tasks.iter().for_each(JoinHandle::abort);
    }
}

async fn observe(links: &Links, names: &[String]) -> io::Result<Vec<Uplink>> {
    let mut uplinks = Vec::new();
    for name in names {
        let Some(link) = links.get(name).await? else { continue };
        if !link.is_ethernet {
            tracing::warn!(name, "ignoring interface without Ethernet headers");
            continue;
        }
        let addresses = links.addresses_beyond(link.index).await?;
        let gateway_v6 = links.gateway_v6(link.index).await?;
        uplinks.push(Uplink { name: name.clone(), index: link.index, addresses, gateway_v6, is_veth: link.is_veth });
    }
    Ok(uplinks)
}
