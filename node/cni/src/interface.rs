//! Interfaces, addresses, routes and neighbors of one network namespace, through rtnetlink.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use futures::{Stream, StreamExt as _, TryStreamExt as _};
use ipnet::IpNet;
use rtnetlink::packet_core::{DefaultNla, NLM_F_ACK, NLM_F_CREATE, NLM_F_REQUEST};
use rtnetlink::packet_route::address::{
    AddressAttribute, AddressHeaderFlags, AddressMessage, AddressScope,
};
use rtnetlink::packet_route::link::{
    InfoData, InfoNetkit, InfoVeth, InfoVxlan, LinkAttribute, LinkFlags, LinkInfo, LinkLayerType,
    LinkMessage, NetkitMode,
};
use rtnetlink::packet_route::route::{RouteAddress, RouteAttribute, RouteMessage, RouteScope};
use rtnetlink::packet_route::rule::RuleMessage;
use rtnetlink::packet_route::tc::{TcAttribute, TcHandle, TcMessage, TcOption};
use rtnetlink::packet_route::{AddressFamily, RouteNetlinkMessage};
use rtnetlink::proto::Connection;
use rtnetlink::proto::NetlinkProtoError::MalformedMessage;
use rtnetlink::{
    Handle, LinkIfb, LinkNetkit, LinkUnspec, LinkVeth, LinkVxlan, NeighbourMessageBuilder,
    RouteMessageBuilder, TcMessageBuilder,
};
use tokio::task::JoinHandle;

use crate::mac::Mac;
use crate::netns::Netns;

const GSO_MAX_DEFAULT: u32 = 64 << 10;
const ETH_P_ALL: u16 = 3;
/// Starting pods interrupt dumps for as long as they add interfaces and addresses.
const DUMP_RETRIES: usize = 200;
const DUMP_RETRY_DELAY: Duration = Duration::from_millis(5);

/// A netlink socket in one network namespace, and the task that serves it.
#[derive(Debug)]
pub(crate) struct Interfaces {
    pub(crate) handle: Handle,
    connection: JoinHandle<()>,
}

/// The properties of a pod's new pair of interfaces.
pub(crate) struct Pair<'a> {
    pub(crate) host_ifname: &'a str,
    pub(crate) host_mac: Mac,
    pub(crate) pod_ifname: &'a str,
    pub(crate) pod_mac: Mac,
    pub(crate) pod_netns: &'a Netns,
    pub(crate) mtu: u32,
    pub(crate) gso: GsoMax,
}

/// The maximum GSO packet sizes of an interface, in bytes. More than 64 KiB is BIG
/// TCP.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct GsoMax {
    v4: u32,
    v6: u32,
}

impl GsoMax {
    /// The sizes that exceed the default.
    fn attributes(self) -> impl Iterator<Item = LinkAttribute> {
        let both = [
            (self.v6, LinkAttribute::GsoMaxSize(self.v6)),
            (self.v4, LinkAttribute::GsoIpv4MaxSize(self.v4)),
        ];
        both.into_iter()
            .filter(|(size, _)| *size > GSO_MAX_DEFAULT)
            .map(|(_, attribute)| attribute)
    }
}

/// An interface as the kernel reports it.
#[derive(Debug, Clone)]
pub(crate) struct Interface {
    pub(crate) index: u32,
    pub(crate) name: String,
    pub(crate) mtu: u32,
    pub(crate) gso: GsoMax,
    pub(crate) mac: Option<Mac>,
    /// Whether its packets have an Ethernet header, or no link-layer header at all.
    pub(crate) has_known_header: bool,
    /// The type, as `ip link add` names it.
    pub(crate) kind: Option<String>,
    /// The UDP port of a VXLAN device.
    pub(crate) port: Option<u16>,
    /// The index of its bridge or bond, if it is a port of one.
    pub(crate) controller: Option<u32>,
    /// Whether it is up, and not a port of a bridge or a bond.
    pub(crate) may_have_routes: bool,
    /// The index of a veth's other end, if that is in another network namespace.
    pub(crate) veth_peer: Option<u32>,
    /// Whether its root qdisc queues packets.
    pub(crate) has_queue: bool,
}

impl Interfaces {
    /// Opens a socket in `netns`. The socket stays in that namespace, whichever thread uses it.
    pub(crate) async fn connect(netns: &Netns) -> io::Result<Self> {
        let (connection, handle, _messages) = netns.run(rtnetlink::new_connection).await?;
        Ok(Interfaces {
            handle,
            connection: tokio::spawn(serve(connection)),
        })
    }

    /// Creates both ends of a veth or netkit pair in one request, the pod's end directly in its
    /// namespace. Neither end can be up before both exist.
    ///
    /// # Errors
    /// [`io::ErrorKind::Unsupported`] if the kernel lacks that type.
    pub(crate) async fn add_pair(&self, pair: &Pair<'_>, is_netkit: bool) -> io::Result<()> {
        let end = |mac: Mac| {
            [
                LinkAttribute::Address(mac.0.to_vec()),
                LinkAttribute::Mtu(pair.mtu),
            ]
        };
        let mut pod_end = rtnetlink::LinkMessageBuilder::<LinkUnspec>::new()
            .name(pair.pod_ifname)
            .setns_by_fd(pair.pod_netns.raw_fd())
            .build();
        pod_end
            .attributes
            .extend(end(pair.pod_mac).into_iter().chain(pair.gso.attributes()));

        let mut message = if is_netkit {
            let data = InfoData::Netkit(vec![
                InfoNetkit::Mode(NetkitMode::L2),
                InfoNetkit::Peer(pod_end),
            ]);
            LinkNetkit::new(pair.host_ifname, pair.pod_ifname, NetkitMode::L2)
                .set_info_data(data)
                .build()
        } else {
            LinkVeth::new(pair.host_ifname, pair.pod_ifname)
                .set_info_data(InfoData::Veth(vec![InfoVeth::Peer(pod_end)]))
                .build()
        };
        message
            .attributes
            .extend(end(pair.host_mac).into_iter().chain(pair.gso.attributes()));
        self.handle
            .link()
            .add(message)
            .execute()
            .await
            .map_err(into_io)
    }

    pub(crate) async fn set_up(&self, index: u32) -> io::Result<()> {
        let message = LinkUnspec::new_with_ifindex(index).up().build();
        self.handle
            .link()
            .change(message)
            .execute()
            .await
            .map_err(into_io)
    }

    /// The interface with this name, if there is one.
    pub(crate) async fn get(&self, name: &str) -> io::Result<Option<Interface>> {
        let mut found = std::pin::pin!(self.handle.link().dump().match_name(name).execute());
        match found.try_next().await.map_err(into_io) {
            Ok(message) => Ok(message.as_ref().map(decode_interface)),
            Err(error) if error.raw_os_error() == Some(nix::libc::ENODEV) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// The interface with this name, which must exist.
    pub(crate) async fn require(&self, name: &str) -> io::Result<Interface> {
        let interface = self.get(name).await?;
        interface.ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    pub(crate) async fn list(&self) -> io::Result<Vec<Interface>> {
        let links = dump(|| self.handle.link().dump().execute()).await?;
        Ok(links.iter().map(decode_interface).collect())
    }

    /// Removes the interface. A missing interface is not an error.
    pub(crate) async fn delete(&self, index: u32) -> io::Result<()> {
        match self
            .handle
            .link()
            .del_ifindex(index)
            .execute()
            .await
            .map_err(into_io)
        {
            Err(error) if error.raw_os_error() == Some(nix::libc::ENODEV) => Ok(()),
            other => other,
        }
    }

    /// Adds an address as a /32 or /128.
    pub(crate) async fn add_address(&self, index: u32, address: IpAddr) -> io::Result<()> {
        self.add_with_scope(index, address, AddressScope::Universe)
            .await
    }

    /// Adds an address with host scope, which is never the source of packets to other hosts.
    pub(crate) async fn add_host_address(&self, index: u32, address: IpAddr) -> io::Result<()> {
        self.add_with_scope(index, address, AddressScope::Host)
            .await
    }

    /// Duplicate address detection is off, since no other host can have the address. With it, no
    /// socket could use the address at first.
    async fn add_with_scope(
        &self,
        index: u32,
        address: IpAddr,
        scope: AddressScope,
    ) -> io::Result<()> {
        let mut request =
            self.handle
                .address()
                .replace_ip(index, address, host_prefix_len(address));
        let header = &mut request.message_mut().header;
        header.scope = scope;
        if address.is_ipv6() {
            header.flags |= AddressHeaderFlags::NoDad;
        }
        request.execute().await.map_err(into_io)
    }

    /// Removes an address. A missing one is not an error.
    pub(crate) async fn remove_address(&self, index: u32, address: IpAddr) -> io::Result<()> {
        let current = self.address_messages(index).await?;
        match current
            .into_iter()
            .find(|message| own_address(message) == Some(address))
        {
            Some(message) => self
                .handle
                .address()
                .del(message)
                .execute()
                .await
                .map_err(into_io),
            None => Ok(()),
        }
    }

    /// The addresses of an interface.
    pub(crate) async fn addresses(&self, index: u32) -> io::Result<Vec<IpAddr>> {
        Ok(self
            .address_messages(index)
            .await?
            .iter()
            .filter_map(own_address)
            .collect())
    }

    /// The interface's global addresses, except tentative ones. Each family is sorted from the
    /// oldest to the newest, then the deprecated and secondary addresses.
    pub(crate) async fn global_addresses(&self, index: u32) -> io::Result<Vec<IpAddr>> {
        const UNUSABLE: AddressHeaderFlags =
            AddressHeaderFlags::Tentative.union(AddressHeaderFlags::DadFailed);
        const NOT_PREFERRED: AddressHeaderFlags =
            AddressHeaderFlags::Deprecated.union(AddressHeaderFlags::Secondary);
        let mut found: Vec<(bool, IpAddr)> = Vec::new();
        for message in self.address_messages(index).await? {
            let header = &message.header;
            if matches!(header.scope, AddressScope::Universe | AddressScope::Site)
                && !header.flags.intersects(UNUSABLE)
            {
                found.extend(
                    own_address(&message).map(|ip| (header.flags.intersects(NOT_PREFERRED), ip)),
                );
            }
        }

        // The kernel lists the newest IPv6 address first.
        let (v4, v6): (Vec<_>, Vec<_>) = found.into_iter().partition(|(_, ip)| ip.is_ipv4());
        let mut found: Vec<_> = v4.into_iter().chain(v6.into_iter().rev()).collect();
        found.sort_by_key(|(is_not_preferred, _)| *is_not_preferred);
        Ok(found.into_iter().map(|(_, ip)| ip).collect())
    }

    /// The global addresses of all interfaces by index, each with its prefix length.
    pub(crate) async fn global_networks(&self) -> io::Result<HashMap<u32, Vec<IpNet>>> {
        let messages = dump(|| self.handle.address().dump().execute()).await?;

        let mut found: HashMap<_, Vec<_>> = HashMap::new();
        for message in messages {
            let header = &message.header;
            if matches!(header.scope, AddressScope::Universe | AddressScope::Site) {
                let network = |ip| IpNet::new(ip, header.prefix_len).ok();
                let networks = found.entry(header.index).or_default();
                networks.extend(own_address(&message).and_then(network));
            }
        }
        Ok(found)
    }

    async fn address_messages(&self, index: u32) -> io::Result<Vec<AddressMessage>> {
        dump(|| self.handle.address().dump().match_ifindex(index).execute()).await
    }

    /// Adds an on-link host route. `source` is the node's preferred source address.
    pub(crate) async fn add_host_route(
        &self,
        to: IpAddr,
        index: u32,
        source: Option<IpAddr>,
    ) -> io::Result<()> {
        let route = route_to(to, host_prefix_len(to))
            .output_interface(index)
            .scope(RouteScope::Link);
        let route = match source {
            Some(source) => route.pref_source(source),
            None => route,
        };
        self.replace_route(route.build()).await
    }

    pub(crate) async fn add_default_route(&self, via: IpAddr, index: u32) -> io::Result<()> {
        let any = match via {
            IpAddr::V4(_) => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
            IpAddr::V6(_) => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
        };
        let route = route_to(any, 0).gateway(via).output_interface(index);
        self.replace_route(route.build()).await
    }

    pub(crate) async fn replace_route(&self, route: RouteMessage) -> io::Result<()> {
        self.handle
            .route()
            .replace(route)
            .execute()
            .await
            .map_err(into_io)
    }

    /// Removes a route. A missing route is not an error.
    pub(crate) async fn remove_route(&self, route: RouteMessage) -> io::Result<()> {
        match self
            .handle
            .route()
            .del(route)
            .execute()
            .await
            .map_err(into_io)
        {
            Err(error) if error.raw_os_error() == Some(nix::libc::ESRCH) => Ok(()),
            other => other,
        }
    }

    /// All routes of both families.
    pub(crate) async fn routes(&self) -> io::Result<Vec<RouteMessage>> {
        let mut routes = self.routes_of(AddressFamily::Inet).await?;
        routes.extend(self.routes_v6().await?);
        Ok(routes)
    }

    /// The IPv6 routes of all tables. A host without IPv6 may return those of other families.
    pub(crate) async fn routes_v6(&self) -> io::Result<Vec<RouteMessage>> {
        self.routes_of(AddressFamily::Inet6).await
    }

    async fn routes_of(&self, family: AddressFamily) -> io::Result<Vec<RouteMessage>> {
        dump(|| self.handle.route().dump().match_family(family).execute()).await
    }

    /// The routing rules of a family.
    pub(crate) async fn rules(&self, family: AddressFamily) -> io::Result<Vec<RuleMessage>> {
        dump(|| self.handle.rule().dump().match_family(family).execute()).await
    }

    /// Creates a VXLAN device in external mode: each packet's metadata selects its tunnel. Learning
    /// and ARP are off.
    pub(crate) async fn add_overlay(&self, name: &str, port: u16, mtu: u32) -> io::Result<()> {
        let interface = LinkVxlan::new(name, 0)
            .collect_metadata(true)
            .learning(false)
            .port(port)
            .mtu(mtu)
            .arp(false);
        self.handle
            .link()
            .add(interface.build())
            .execute()
            .await
            .map_err(into_io)
    }

    /// Creates an IFB device that is up, in place of any with this name. Returns its index.
    pub(crate) async fn replace_ifb(&self, name: &str) -> io::Result<u32> {
        if let Some(earlier) = self.get(name).await? {
            self.delete(earlier.index).await?;
        }
        self.handle
            .link()
            .add(LinkIfb::new(name).up().build())
            .execute()
            .await
            .map_err(into_io)?;
        Ok(self.require(name).await?.index)
    }

    /// Passes all packets that an interface receives through the queue of an IFB device.
    pub(crate) async fn redirect_ingress(&self, index: u32, ifb: u32) -> io::Result<()> {
        const INGRESS_QDISC: u32 = 0xffff_0000;
        let device = TcMessageBuilder::with_dev(index).map_err(into_io)?;
        let qdisc = self
            .handle
            .qdisc()
            .add(device.clone().ingress_qdisc().build());
        qdisc.execute().await.map_err(into_io)?;
        self.add_redirect(device.parent(INGRESS_QDISC), ifb).await
    }

    async fn add_redirect(&self, filter: TcMessageBuilder, to: u32) -> io::Result<()> {
        let filter = filter.protocol(ETH_P_ALL).redirect(to).build();
        let request = self.handle.traffic_filter().add(filter);
        request.execute().await.map_err(into_io)
    }

    /// The interface with an index, if there is one.
    pub(crate) async fn by_index(&self, index: u32) -> io::Result<Option<Interface>> {
        let mut replies = self.handle.link().dump().match_ifindex(index).execute();
        match replies.try_next().await.map_err(into_io) {
            Err(error) if error.raw_os_error() == Some(nix::libc::ENODEV) => Ok(None),
            found => Ok(found?.as_ref().map(decode_interface)),
        }
    }

    /// The interface by which the host would send to an address, if it has a route.
    pub(crate) async fn route_to_address(&self, to: IpAddr) -> io::Result<Option<Interface>> {
        let query =
            RouteMessageBuilder::<IpAddr>::new().destination_prefix(to, host_prefix_len(to));
        let lookup = self.handle.route().lookup(query.build()).map_err(into_io)?;
        let Ok(Some(route)) = lookup.execute().try_next().await else {
            return Ok(None);
        };
        for attribute in route.attributes {
            if let RouteAttribute::Oif(index) = attribute {
                return self.by_index(index).await;
            }
        }
        Ok(None)
    }

    /// Replaces the qdisc of [`Interfaces::redirect_ingress`] by `clsact`, if the interface has it.
    /// The redirect then comes after Skep's filters, because no filter runs after it.
    pub(crate) async fn move_to_clsact(&self, index: u32, ifb: u32) -> io::Result<()> {
        const PRIORITY: u16 = 100;
        let device = TcMessageBuilder::with_dev(index).map_err(into_io)?;
        let index = index.cast_signed();
        let kind = |name: &str| TcAttribute::Kind(name.to_owned());
        let qdiscs = dump(|| self.handle.qdisc().dump().execute()).await?;
        let is_ingress =
            |it: &TcMessage| it.header.index == index && it.attributes.contains(&kind("ingress"));
        let Some(ingress) = qdiscs.into_iter().find(is_ingress) else {
            return Ok(());
        };

        // Both kinds have the same handle and parent.
        let mut qdisc = TcMessage::with_index(index);
        qdisc.header.handle = ingress.header.handle;
        qdisc.header.parent = ingress.header.parent;
        let removal = self.handle.qdisc().del(qdisc.clone());
        removal.execute().await.map_err(into_io)?;
        qdisc.attributes.push(kind("clsact"));
        self.add_qdisc(qdisc).await?;

        self.add_redirect(device.parent_ingress().priority(PRIORITY), ifb)
            .await
    }

    /// Adds a root qdisc of the kind `tbf`, see tc-tbf(8). Its queue holds two bursts.
    pub(crate) async fn add_token_bucket(
        &self,
        index: u32,
        bytes_per_s: u64,
        burst_bytes: u32,
    ) -> io::Result<()> {
        const TCA_TBF_PARMS: u16 = 1;
        const TCA_TBF_RATE64: u16 = 4;
        const TCA_TBF_BURST: u16 = 6;
        const TC_LINKLAYER_ETHERNET: u8 = 1;
        // `struct tc_tbf_qopt`: two `tc_ratespec` of 12 bytes, then `limit`, `buffer` and `mtu`.
        let mut parameters = vec![0; 36];
        parameters[1] = TC_LINKLAYER_ETHERNET;
        // The rate has only 32 bits here. `TCA_TBF_RATE64` has the whole value.
        parameters[8..12]
            .copy_from_slice(&u32::try_from(bytes_per_s).unwrap_or(u32::MAX).to_ne_bytes());
        parameters[24..28].copy_from_slice(&burst_bytes.saturating_mul(2).to_ne_bytes());

        let options = [
            (TCA_TBF_PARMS, parameters),
            (TCA_TBF_RATE64, bytes_per_s.to_ne_bytes().to_vec()),
            (TCA_TBF_BURST, burst_bytes.to_ne_bytes().to_vec()),
        ];
        let options = options.map(|(kind, value)| TcOption::Other(DefaultNla::new(kind, value)));

        let mut qdisc = TcMessage::with_index(index.cast_signed());
        qdisc.header.parent = TcHandle::ROOT;
        qdisc.attributes = vec![
            TcAttribute::Kind("tbf".to_owned()),
            TcAttribute::Options(options.into()),
        ];
        self.add_qdisc(qdisc).await
    }

    /// Adds a qdisc, or changes the one of its kind that is there.
    async fn add_qdisc(&self, qdisc: TcMessage) -> io::Result<()> {
        let request = self.handle.qdisc().add(qdisc);
        let request = request.set_flags(NLM_F_REQUEST | NLM_F_ACK | NLM_F_CREATE);
        request.execute().await.map_err(into_io)
    }

    pub(crate) async fn set_mtu(&self, index: u32, mtu: u32) -> io::Result<()> {
        let message = LinkUnspec::new_with_ifindex(index).mtu(mtu).build();
        self.handle
            .link()
            .change(message)
            .execute()
            .await
            .map_err(into_io)
    }

    /// Sets the MTU and the GSO sizes of an end of a pod's pair.
    pub(crate) async fn resize(&self, index: u32, mtu: u32, gso: GsoMax) -> io::Result<()> {
        let mut message = LinkUnspec::new_with_ifindex(index).mtu(mtu).build();
        // Unlike a new interface, this one may have larger sizes that must be reset.
        let [v6, v4] = [gso.v6, gso.v4].map(|size| size.max(GSO_MAX_DEFAULT));
        message.attributes.extend([
            LinkAttribute::GsoMaxSize(v6),
            LinkAttribute::GsoIpv4MaxSize(v4),
        ]);
        self.handle
            .link()
            .change(message)
            .execute()
            .await
            .map_err(into_io)
    }

    /// Adds a permanent neighbor entry.
    pub(crate) async fn add_neighbor(
        &self,
        index: u32,
        address: IpAddr,
        mac: Mac,
    ) -> io::Result<()> {
        let entry = NeighbourMessageBuilder::new()
            .ifindex(index)
            .destination(address)
            .link_layer_address(&mac.0);
        self.handle
            .neighbour()
            .replace(entry.build())
            .execute()
            .await
            .map_err(into_io)
    }

    /// Next hop of an interface's IPv6 default route, also if another interface's has a lower
    /// metric.
    pub(crate) async fn gateway_v6(&self, index: u32) -> io::Result<Option<Ipv6Addr>> {
        // Given an interface and no source address, the kernel returns only that interface's
        // routes.
        let query =
            RouteMessageBuilder::<Ipv6Addr>::new().destination_prefix(Ipv6Addr::UNSPECIFIED, 128);
        let query = query.output_interface(index).build();
        let lookup = self.handle.route().lookup(query).map_err(into_io)?;
        let mut found = std::pin::pin!(lookup.execute());
        let route = match found.try_next().await {
            Ok(route) => route,
            // There is none, or the host has no IPv6.
            Err(rtnetlink::Error::NetlinkError(_)) => None,
            Err(error) => return Err(into_io(error)),
        };
        Ok(route.and_then(|route| {
            route
                .attributes
                .into_iter()
                .find_map(|attribute| match attribute {
                    RouteAttribute::Gateway(RouteAddress::Inet6(gateway)) => Some(gateway),
                    _ => None,
                })
        }))
    }

    /// The default route's interface.
    pub(crate) async fn uplink(&self) -> io::Result<Option<Interface>> {
        let routes = self.routes_of(AddressFamily::Inet).await?;
        let default = routes
            .iter()
            .find(|route| route.header.destination_prefix_length == 0);
        let index = default.and_then(|route| {
            route
                .attributes
                .iter()
                .find_map(|attribute| match attribute {
                    RouteAttribute::Oif(index) => Some(*index),
                    _ => None,
                })
        });
        let Some(index) = index else { return Ok(None) };
        Ok(self
            .list()
            .await?
            .into_iter()
            .find(|interface| interface.index == index))
    }
}

impl Drop for Interfaces {
    fn drop(&mut self) {
        self.connection.abort();
    }
}

/// A unicast route to a prefix, in the main table.
pub(crate) fn route_to(to: IpAddr, len: u8) -> RouteMessageBuilder<IpAddr> {
    RouteMessageBuilder::<IpAddr>::new_static().destination_prefix(to, len)
}

/// Runs a netlink connection until it ends. Its requests and events then fail too.
pub(crate) async fn serve(connection: Connection<RouteNetlinkMessage>) {
    if let Err(error) = connection.await {
        tracing::warn!(%error, "netlink connection failed");
    }
}

/// Collects a dump. Skips the objects that cannot be decoded, as other programs add any kind.
async fn dump<T, S>(request: impl Fn() -> S) -> io::Result<Vec<T>>
where
    S: Stream<Item = Result<T, rtnetlink::Error>>,
{
    use rtnetlink::Error::{IncompleteDump, NetlinkError, NetlinkProtoError};

    let is_decoded = |reply: &Result<T, _>| {
        std::future::ready(!matches!(
            reply,
            Err(NetlinkProtoError(MalformedMessage { .. }))
        ))
    };
    // A change interrupts a dump, and the socket is then busy until the rest of that has arrived.
    let is_transient = |error: &rtnetlink::Error| match error {
        NetlinkError(message) => message.to_io().kind() == io::ErrorKind::ResourceBusy,
        other => matches!(other, IncompleteDump),
    };

    let mut retries = 0..DUMP_RETRIES;
    loop {
        match request().filter(is_decoded).try_collect().await {
            Err(error) if is_transient(&error) && retries.next().is_some() => {
                tokio::time::sleep(DUMP_RETRY_DELAY).await;
            }
            collected => return collected.map_err(into_io),
        }
    }
}

/// The prefix length of a single address.
pub(crate) const fn host_prefix_len(address: IpAddr) -> u8 {
    if address.is_ipv4() { 32 } else { 128 }
}

/// The interface's own address. On a point-to-point link, `Address` holds the peer's.
fn own_address(message: &AddressMessage) -> Option<IpAddr> {
    let local = message
        .attributes
        .iter()
        .find_map(|attribute| match attribute {
            AddressAttribute::Local(ip) => Some(*ip),
            _ => None,
        });
    let address = || {
        message
            .attributes
            .iter()
            .find_map(|attribute| match attribute {
                AddressAttribute::Address(ip) => Some(*ip),
                _ => None,
            })
    };
    local.or_else(address)
}

fn decode_interface(message: &LinkMessage) -> Interface {
    let kind = message
        .attributes
        .iter()
        .find_map(|attribute| match attribute {
            LinkAttribute::LinkInfo(infos) => infos.iter().find_map(|info| match info {
                LinkInfo::Kind(kind) => Some(kind.to_string()),
                _ => None,
            }),
            _ => None,
        });
    // Packets keep outer headers at other tunnels, such as those of IPsec and of multipoint GRE.
    let has_known_header = match kind.as_deref() {
        Some("ipip" | "sit" | "ip6tnl") => true,
        Some("gre") => message.header.flags.contains(LinkFlags::PointToPoint),
        Some("xfrm" | "ifb") => false,
        _ => matches!(
            message.header.link_layer_type,
            LinkLayerType::Ether | LinkLayerType::None
        ),
    };

    let index = message.header.index;
    let mut interface = Interface {
        index,
        name: String::new(),
        mtu: 0,
        gso: GsoMax::default(),
        mac: None,
        has_known_header,
        kind,
        port: None,
        controller: None,
        may_have_routes: message.header.flags.contains(LinkFlags::Up),
        veth_peer: None,
        has_queue: false,
    };
    let is_elsewhere = |it: &LinkAttribute| matches!(it, LinkAttribute::LinkNetNsId(_));
    let has_peer =
        interface.kind.as_deref() == Some("veth") && message.attributes.iter().any(is_elsewhere);
    for attribute in &message.attributes {
        match attribute {
            LinkAttribute::IfName(name) => interface.name.clone_from(name),
            LinkAttribute::LinkInfo(infos) => interface.port = infos.iter().find_map(vxlan_port),
            LinkAttribute::Mtu(mtu) => interface.mtu = *mtu,
            LinkAttribute::Link(index) if has_peer => interface.veth_peer = Some(*index),
            LinkAttribute::Qdisc(kind) => interface.has_queue = kind != "noqueue",
            LinkAttribute::GsoMaxSize(size) => interface.gso.v6 = *size,
            LinkAttribute::GsoIpv4MaxSize(size) => interface.gso.v4 = *size,
            LinkAttribute::Controller(index) => {
                interface.controller = Some(*index);
                interface.may_have_routes = false;
            }
            LinkAttribute::Address(bytes) => {
                interface.mac = bytes.as_slice().try_into().ok().map(Mac);
            }
            _ => {}
        }
    }
    interface
}

fn vxlan_port(info: &LinkInfo) -> Option<u16> {
    let LinkInfo::Data(InfoData::Vxlan(fields)) = info else {
        return None;
    };
    fields.iter().find_map(|field| match field {
        InfoVxlan::Port(port) => Some(*port),
        _ => None,
    })
}

pub(crate) fn into_io(error: rtnetlink::Error) -> io::Error {
    match error {
        rtnetlink::Error::NetlinkError(message) => message.to_io(),
        other => io::Error::other(other),
    }
}
