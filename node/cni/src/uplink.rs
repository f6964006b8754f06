//! Watches the node's external interfaces, and the MTUs of its IPv6 routes.

use std::io;
use std::net::{IpAddr, Ipv6Addr};
use std::path::Path;

use futures::{FutureExt as _, StreamExt as _};
use rtnetlink::MulticastGroup;
use skep_netmodel::RouteMtu;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::link::Links;
use crate::netns::Netns;
use crate::route_mtu::{may_add_mtu, observe_route_mtus};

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
/// interfaces and routes after an event.
#[derive(Debug)]
pub struct Uplinks {
    seen: watch::Receiver<Vec<Uplink>>,
    route_mtus: watch::Receiver<Vec<RouteMtu>>,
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
        let (mtu_sender, route_mtus) = watch::channel(observe_route_mtus(&links).await?);
        let observer = tokio::spawn(async move {
            // Routes can be many, so they are only read while one may have an MTU.
            let mut may_have_mtu = !mtu_sender.borrow().is_empty();
            while let Some((event, _)) = events.next().await {
                may_have_mtu |= may_add_mtu(&event);
                // One read covers all pending events, and those that the kernel dropped.
                while let Some(Some((event, _))) = events.next().now_or_never() {
                    may_have_mtu |= may_add_mtu(&event);
                }
                if let Err(error) = publish(&sender, observe(&links, &names)).await {
                    tracing::warn!(%error, "failed to list interfaces; retrying at the next event");
                }
                if may_have_mtu {
                    match publish(&mtu_sender, observe_route_mtus(&links)).await {
                        Ok(()) => may_have_mtu = !mtu_sender.borrow().is_empty(),
                        Err(error) => tracing::warn!(%error, "failed to list routes; retrying at the next event"),
                    }
                }
            }
            tracing::error!("netlink event stream ended; interface changes are no longer tracked");
        });
        Ok(Uplinks { seen, route_mtus, tasks: [reader, observer] })
    }

    /// The existing interfaces, now and after every change, in the order of the given names.
    #[must_use]
    pub fn subscribe(&self) -> watch::Receiver<Vec<Uplink>> {
        self.seen.clone()
    }

    /// The IPv6 routes of any interface that have an MTU or override one that has, now and after
    /// every change.
    #[must_use]
    pub fn route_mtus(&self) -> watch::Receiver<Vec<RouteMtu>> {
        self.route_mtus.clone()
    }
}

impl Drop for Uplinks {
    fn drop(&mut self) {
        self.tasks.iter().for_each(JoinHandle::abort);
    }
}

/// Sends an observation, if it differs from the last one.
async fn publish<T: PartialEq>(
    sender: &watch::Sender<T>,
    observation: impl Future<Output = io::Result<T>>,
) -> io::Result<()> {
    let now = skep_supervisor::catch_future(observation).await.map_err(io::Error::other)??;
    sender.send_if_modified(|held| {
        let changed = *held != now;
        *held = now;
        changed
    });
    Ok(())
}

async fn observe(links: &Links, names: &[String]) -> io::Result<Vec<Uplink>> {
    let mut uplinks = Vec::new();
    for name in names {
        let Some(link) = links.get(name).await? else { continue };
        if !link.has_known_header {
            tracing::warn!(name, "ignoring interface: only Ethernet, WireGuard and tun interfaces are supported");
            continue;
        }
        let addresses = links.addresses_beyond(link.index).await?;
        let gateway_v6 = links.gateway_v6(link.index).await?;
        uplinks.push(Uplink { name: name.clone(), index: link.index, addresses, gateway_v6, is_veth: link.is_veth });
    }
    Ok(uplinks)
}
