//! Watches the node's interfaces, and what the datapath must know of its routes.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv6Addr};
use std::path::Path;

use futures::{FutureExt as _, StreamExt as _};
use ipnet::IpNet;
use rtnetlink::MulticastGroup;
use rtnetlink::packet_core::{NetlinkMessage, NetlinkPayload};
use rtnetlink::packet_route::RouteNetlinkMessage::{
    self, DelAddress, DelLink, DelRoute, NewAddress, NewLink, NewRoute,
};
use rtnetlink::packet_route::address::AddressScope;
use rtnetlink::packet_route::link::LinkAttribute;
use skep_netmodel::RouteMtu;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::custom_routing::Routing;
use crate::interface::{Interface, Interfaces, serve};
use crate::netns::Netns;
use crate::pod_interface::HOST_PREFIX;
use crate::route_mtu::{may_change_mtus, observe_route_mtus};

/// Netlink groups to subscribe to.
const EVENTS: [MulticastGroup; 7] = [
    MulticastGroup::Link,
    MulticastGroup::Ipv4Ifaddr,
    MulticastGroup::Ipv6Ifaddr,
    MulticastGroup::Ipv4Route,
    MulticastGroup::Ipv6Route,
    MulticastGroup::Ipv4Rule,
    MulticastGroup::Ipv6Rule,
];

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
    /// Whether it is one end of a veth or netkit pair.
    pub is_veth: bool,
    /// Whether it was found by Skep, and is not among the configured interfaces.
    pub is_secondary: bool,
    /// Whether it is a bridge whose ports are all veths.
    pub has_containers: bool,
}

/// Any interface of the node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Device {
    /// The index.
    pub index: u32,
    /// The name.
    pub name: String,
    /// The global addresses, each with the length of its network's prefix.
    pub addresses: Vec<IpNet>,
    /// The UDP port, if it is a VXLAN device.
    pub vxlan_port: Option<u16>,
}

/// Watches interfaces and routes. Two tasks: one receives the kernel's events, the other reads the
/// interfaces and routes after an event.
#[derive(Debug)]
pub struct Uplinks {
    uplinks: watch::Receiver<Vec<Uplink>>,
    devices: watch::Receiver<Vec<Device>>,
    route_mtus: watch::Receiver<Vec<RouteMtu>>,
    custom_routing: watch::Receiver<bool>,
    uniform_routing: watch::Receiver<bool>,
    device_changes: watch::Receiver<()>,
    tasks: [JoinHandle<()>; 2],
}

impl Uplinks {
    /// Watches the interfaces with these names, and all others through which pods may reach other
    /// hosts. The default for `netns` is the network namespace of the calling thread.
    ///
    /// # Errors
    /// A netlink request fails.
    pub async fn watch(netns: Option<&Path>, names: Vec<String>) -> io::Result<Self> {
        let node = netns.map_or_else(Netns::current, Netns::open)?;
        // Events have their own socket. Replies are matched by sequence number, and events carry
        // numbers that other processes chose.
        let (connection, _, mut events) = node
            .run(|| rtnetlink::new_multicast_connection(&EVENTS))
            .await?;
        let reader = tokio::spawn(serve(connection));
        let interfaces = Interfaces::connect(&node).await?;

        let mut ignored = BTreeSet::new();
        let (sender, uplinks) = watch::channel(observe(&interfaces, &names, &mut ignored).await?);
        let (devices_sender, devices) = watch::channel(observe_devices(&interfaces).await?);
        let mut routing = Routing::observe(&interfaces).await?;
        let (routing_sender, custom_routing) = watch::channel(routing.is_custom);
        let (uniform_sender, uniform_routing) = watch::channel(routing.is_uniform());
        let (mtu_sender, route_mtus) = watch::channel(observe_route_mtus(&interfaces).await?);
        let (device_sender, device_changes) = watch::channel(());

        let observer = tokio::spawn(async move {
            // A flag stays set after a failed read, so that the next event repeats it.
            let mut interfaces_changed = false;
            let mut devices_changed = false;
            let mut mtus_changed = false;
            let mut routing_changed = false;
            while let Some(first) = events.next().await {
                // One read covers all pending events, and those that the kernel dropped.
                for (event, _) in
                    std::iter::successors(Some(first), |_| events.next().now_or_never().flatten())
                        .flatten()
                {
                    if may_change_devices(&event) {
                        device_sender.send_replace(());
                    }
                    interfaces_changed |= may_change_uplinks(&event);
                    mtus_changed |= may_change_mtus(&event, !mtu_sender.borrow().is_empty());
                    routing_changed |= routing.is_outdated_by(&event);
                }

                devices_changed |= interfaces_changed;
                let observation = observe_devices(&interfaces);
                publish(&devices_sender, &mut devices_changed, observation).await;
                publish(
                    &sender,
                    &mut interfaces_changed,
                    observe(&interfaces, &names, &mut ignored),
                )
                .await;
                publish(
                    &mtu_sender,
                    &mut mtus_changed,
                    observe_route_mtus(&interfaces),
                )
                .await;
                let is_custom = async {
                    routing = Routing::observe(&interfaces).await?;
                    Ok(routing.is_custom)
                };
                publish(&routing_sender, &mut routing_changed, is_custom).await;
                let is_uniform = routing.is_uniform() && !routing_changed;
                uniform_sender.send_if_modified(|it| std::mem::replace(it, is_uniform) != *it);
            }
            tracing::error!("netlink event stream ended; interface changes are no longer tracked");
        });
        Ok(Uplinks {
            uplinks,
            devices,
            route_mtus,
            custom_routing,
            uniform_routing,
            device_changes,
            tasks: [reader, observer],
        })
    }

    /// The existing interfaces, now and after every change, in the order of the given names. The
    /// secondary ones follow.
    #[must_use]
    pub fn subscribe(&self) -> watch::Receiver<Vec<Uplink>> {
        self.uplinks.clone()
    }

    /// All interfaces but those of Skep's own pods and tunnels, now and after every change.
    #[must_use]
    pub fn devices(&self) -> watch::Receiver<Vec<Device>> {
        self.devices.clone()
    }

    /// The IPv6 routes of any interface that have an MTU or override one that has, now and after
    /// every change.
    #[must_use]
    pub fn route_mtus(&self) -> watch::Receiver<Vec<RouteMtu>> {
        self.route_mtus.clone()
    }

    /// Whether the node has routing rules, or routes that override those to pods, now and after
    /// every change.
    #[must_use]
    pub fn custom_routing(&self) -> watch::Receiver<bool> {
        self.custom_routing.clone()
    }

    /// Whether all flows to a destination are known to have the same next hop, now and after every
    /// change. Rules and multipath routes end that.
    #[must_use]
    pub fn uniform_routing(&self) -> watch::Receiver<bool> {
        self.uniform_routing.clone()
    }

    /// Changes when any device but Skep's own does, as by a new MTU or a bond's failover.
    #[must_use]
    pub fn device_changes(&self) -> watch::Receiver<()> {
        self.device_changes.clone()
    }
}

impl Drop for Uplinks {
    fn drop(&mut self) {
        self.tasks.iter().for_each(JoinHandle::abort);
    }
}

/// Reads the state again if it is outdated, and sends it if it has changed.
async fn publish<T: PartialEq>(
    sender: &watch::Sender<T>,
    is_outdated: &mut bool,
    observation: impl Future<Output = io::Result<T>>,
) {
    if !*is_outdated {
        return;
    }
    match skep_supervisor::catch_future(observation)
        .await
        .map_err(io::Error::other)
        .flatten()
    {
        Ok(now) => {
            *is_outdated = false;
            sender.send_if_modified(|it| std::mem::replace(it, now) != *it);
        }
        Err(error) => {
            tracing::warn!(
                %error,
                "failed to list interfaces or routes; retrying at the next event"
            );
        }
    }
}

fn may_change_devices(event: &NetlinkMessage<RouteNetlinkMessage>) -> bool {
    let is_about_other = matches!(
        &event.payload,
        NetlinkPayload::InnerMessage(message) if !matches!(message, NewLink(_) | DelLink(_))
    );
    !is_about_other && may_change_uplinks(event)
}

/// Most events are about pods, and cause no work.
fn may_change_uplinks(event: &NetlinkMessage<RouteNetlinkMessage>) -> bool {
    let NetlinkPayload::InnerMessage(message) = &event.payload else {
        // Events were lost.
        return true;
    };
    match message {
        NewLink(interface) | DelLink(interface) => !interface
            .attributes
            .iter()
            .any(|one| matches!(one, LinkAttribute::IfName(name) if is_internal(name))),
        // Link-local addresses are not served.
        NewAddress(address) | DelAddress(address) => address.header.scope != AddressScope::Link,
        // Default routes, and the two /1 routes with which VPNs override them.
        NewRoute(route) | DelRoute(route) => route.header.destination_prefix_length <= 1,
        _ => true,
    }
}

/// Whether an interface is the loopback, a pod's, or one of Skep's tunnels.
fn is_internal(name: &str) -> bool {
    name == "lo" || name.starts_with(HOST_PREFIX) || name.starts_with("skep-")
}

async fn observe_devices(interfaces: &Interfaces) -> io::Result<Vec<Device>> {
    let mut addresses = interfaces.global_networks().await?;
    let mut all = interfaces.list().await?;
    // Loopback may have global addresses too.
    all.retain(|interface| interface.name == "lo" || !is_internal(&interface.name));

    let device = |interface: Interface| Device {
        index: interface.index,
        addresses: addresses.remove(&interface.index).unwrap_or_default(),
        name: interface.name,
        vxlan_port: interface.port,
    };
    Ok(all.into_iter().map(device).collect())
}

/// Lists the named interfaces, then the secondary ones. `ignored` has the interfaces that were
/// already warned about.
async fn observe(
    interfaces: &Interfaces,
    names: &[String],
    ignored: &mut BTreeSet<u32>,
) -> io::Result<Vec<Uplink>> {
    let mut all = Vec::new();
    for name in names {
        // This also finds an interface by its alternative name.
        if let Some(mut interface) = interfaces.get(name).await? {
            interface.name.clone_from(name);
            all.push((interface, false));
        }
    }

    let mut others = interfaces.list().await?;
    // Bridges with a port other than a veth lead to other hosts.
    let shared: BTreeSet<_> = others
        .iter()
        .filter(|port| port.kind.as_deref() != Some("veth"))
        .filter_map(|port| port.controller)
        .collect();
    others.retain(|interface| {
        !is_internal(&interface.name) && all.iter().all(|(named, _)| named.index != interface.index)
    });
    all.extend(others.into_iter().map(|interface| (interface, true)));
    ignored.retain(|index| all.iter().any(|(interface, _)| interface.index == *index));

    let mut uplinks = Vec::new();
    for (interface, is_secondary) in all {
        let Interface {
            name,
            index,
            may_have_routes,
            has_known_header,
            kind,
            ..
        } = interface;
        let addresses = interfaces.global_addresses(index).await?;
        // No packet of a pod can leave through this interface.
        if is_secondary && addresses.is_empty() && !(may_have_routes && has_known_header) {
            continue;
        }
        if has_known_header {
            let gateway_v6 = interfaces.gateway_v6(index).await?;
            let is_veth = matches!(kind.as_deref(), Some("veth" | "netkit"));
            let is_bridge = kind.as_deref() == Some("bridge");
            let has_containers = is_bridge && !shared.contains(&index);
            uplinks.push(Uplink {
                name,
                index,
                addresses,
                gateway_v6,
                is_veth,
                is_secondary,
                has_containers,
            });
        } else if ignored.insert(index) {
            tracing::warn!(
                name,
                "unsupported interface type; it has no node ports, and pods are not masqueraded \
                 there"
            );
        }
    }
    Ok(uplinks)
}
