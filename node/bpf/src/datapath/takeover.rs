//! Takes Services over from kube-proxy, and hands them back (ADR 349).
//!
//! Make one of these calls at a time, in the node's network namespace. `pods` are the paths of the
//! pods' network namespaces.

use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use skep_abi::{
    BACKENDS, Be16, CLAIM, Claim, ConfigFlags, ENDPOINTS, INHERITED, Inherited, Ip, NODE_ADDRS,
    NODE_OWN, NODE_POD, PARKING_PORT, POD_NETNS, PROTO_TCP, PROTO_UDP, PodNetns, SCOPE_EXTERNAL,
    SCOPE_INTERNAL, SVC, Svc, SvcKey, Tuple,
};
use skep_logic::{is_closed, is_hashed, is_tried_first};

use crate::datapath::{Datapath, bypass_flags};
use crate::error::{Context as _, Error};
use crate::inspect::Inspector;
use crate::inspect::sockets::{UdpSocketId, connected_udp};
use crate::kernel::clock::deadline_ns;
use crate::kernel::interface::interface_index;
use crate::kernel::mapped::MappedRows;
use crate::kernel::netfilter::{self, Flow};
use crate::kernel::stack::in_netns;
use crate::kernel::{ipvs, netlink, probe};
use crate::loader::attach;
use crate::maintenance::hand_back::outlasts_proxy;
use crate::maintenance::reconnect::reconnect_udp_sockets;

/// An idle UDP flow is taken from netfilter this long before it expires there.
const EXPIRY_MARGIN_S: u32 = 10;

const DNS_PORT: u16 = 53;

/// What a service proxy does with traffic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// The tables are filled, and programs report traffic without changing it (ADR 417).
    Observing,
    /// New connections are translated.
    Serving,
    /// Translated connections go on, and new ones are left to netfilter.
    Draining,
}

/// An address in a network namespace.
pub(super) struct Address {
    pub(super) ip: IpAddr,
    cookie: u64,
    pub(super) ifindex: u32,
    /// The other end of its interface, if that is a veth.
    peer: Option<u32>,
}

impl Datapath {
    /// The phase. It outlives the daemon.
    pub fn phase(&self) -> Phase {
        match self.state().config.flags & (ConfigFlags::DETACHED | ConfigFlags::DRAINING) {
            flags if flags.is_empty() => Phase::Serving,
            ConfigFlags::DRAINING => Phase::Draining,
            _ => Phase::Observing,
        }
    }

    /// Enters [`Phase::Serving`]. Flows that netfilter translates stay there. `per_packet` is as
    /// for [`Datapath::sync_per_packet_pods`].
    ///
    /// # Errors
    /// A program cannot be attached, or a map cannot be written.
    pub fn serve(&self, pods: &[PathBuf], per_packet: &HashSet<IpAddr>) -> Result<(), Error> {
        if !self
            .state()
            .config
            .flags
            .intersects(ConfigFlags::DETACHED | ConfigFlags::DRAINING | ConfigFlags::JOINING)
        {
            return Ok(());
        }

        // Nothing is translated until all programs are in place.
        self.set_flag(
            ConfigFlags::DRAINING | ConfigFlags::JOINING | ConfigFlags::INHERITS,
            true,
        )?;
        self.set_detached(false)?;
        self.repair_programs()?;
        self.sync_per_packet_pods(pods, per_packet)?;
        self.set_flag(bypass_flags(self.bypass()), true)?;
        self.inspect().inherit(pods)?;
        self.set_flag(ConfigFlags::DRAINING, false)?;

        // netfilter may have translated further flows since the first pass.
        self.finish_joining(pods)?;
        self.inspect().reconnect_to_services(pods)
    }

    /// How many flows [`Datapath::serve`] could not inherit now, not counting DNS queries.
    ///
    /// # Errors
    /// Flows cannot be listed.
    pub fn excess_inherited(&self, pods: &[PathBuf]) -> Result<usize, Error> {
        let entries = self.inspect().to_inherit(&cookies(pods)?)?;
        let needed = entries
            .iter()
            .filter(|(_, _, risk)| *risk == Risk::Always)
            .filter(|(key, ..)| key.proto != PROTO_UDP || key.dst_port.get() != DNS_PORT)
            .count();
        Ok(needed.saturating_sub(self.inspect().maps[INHERITED].capacity()? as usize))
    }

    /// Enters [`Phase::Draining`], unless the datapath only observes.
    ///
    /// # Errors
    /// The map cannot be written.
    pub fn drain(&self) -> Result<(), Error> {
        self.set_flag(ConfigFlags::DRAINING, true)
    }

    /// Keeps the programs from beginning a drain by themselves within `duration`. They do so only
    /// beside a kube-proxy: one that runs now, or that later opens its `healthz_port`.
    ///
    /// # Errors
    /// A map cannot be read or written.
    pub fn renew_claim(
        &self,
        duration: Duration,
        healthz_port: u16,
        has_kube_proxy: bool,
    ) -> Result<(), Error> {
        let kernel = self.inspect();
        let claim = Claim {
            until_ns: deadline_ns(duration),
            healthz_port: healthz_port.into(),
            has_kube_proxy: has_kube_proxy.into(),
        };
        kernel.maps[CLAIM].put(&0, &claim)?;

        // The claim has expired while this daemon was starting, or stopped.
        if kernel.config()?.flags.contains(ConfigFlags::DRAINING) {
            self.drain()?;
        }
        Ok(())
    }

    /// See [`Inspector::dependent_flows`].
    ///
    /// # Errors
    /// Connections or sockets cannot be listed.
    pub fn dependent_flows(&self, pods: &[PathBuf]) -> Result<usize, Error> {
        if self.phase() == Phase::Observing {
            return Ok(0);
        }
        self.inspect().dependent_flows(pods)
    }

    /// Enters [`Phase::Observing`]. Connected UDP sockets get their Service's address back.
    ///
    /// # Errors
    /// A program cannot be detached, or a map cannot be written.
    pub fn detach(&self, pods: &[PathBuf]) -> Result<(), Error> {
        let kernel = self.inspect();
        if self.phase() != Phase::Observing {
            self.drain()?;
            reconnect_udp_sockets(&kernel.translated_udp(pods, |_| true)?)?;
        }
        self.set_detached(true)?;
        kernel.detach_proxy_programs()
    }

    /// Forgets the flows of netfilter that have ended, and the UDP flows whose backend is gone.
    /// Renews the others.
    ///
    /// # Errors
    /// Flows cannot be listed, or the map cannot be written.
    pub fn prune_inherited(&self, pods: &[PathBuf]) -> Result<(), Error> {
        // During a migration, the tables of Services are incomplete.
        if !self.state().config.flags.contains(ConfigFlags::INHERITS) || self.pins.has_former() {
            return Ok(());
        }

        let kernel = self.inspect();
        let table = &kernel.maps[INHERITED];
        let current = table.dump()?;

        // Without the flag, programs skip the lookup.
        if current.is_empty() {
            return self.set_flag(ConfigFlags::INHERITS, false);
        }

        let live = if self.phase() == Phase::Serving {
            kernel.netfilter_tuples()?
        } else {
            HashMap::new()
        };
        let mut gone = Vec::new();
        let mut renewed = Vec::new();
        for (key, Inherited { src, expires_ns }) in current {
            match live.get(&Tuple { src, ..key }) {
                None => gone.push(key),
                Some(need) if need.expires_ns > expires_ns => renewed.push((key, need.entry(src))),
                Some(_) => {}
            }
        }
        table.put_all(&renewed)?;
        table.delete_all(&gone)?;

        if gone.iter().any(|key| key.proto == PROTO_UDP) {
            kernel.reconnect_to_services(pods)
        } else {
            Ok(())
        }
    }

    /// Translates the packets of the pods with these addresses at their veths, instead of their
    /// sockets. Returns the addresses that are on no veth of a pod.
    ///
    /// Once the node has a wait device, the veths of all pods get the programs, since connections
    /// to sleeping Services wait there (ADR 413).
    ///
    /// # Errors
    /// A program cannot be attached, or a map cannot be written.
    pub fn sync_per_packet_pods(
        &self,
        pods: &[PathBuf],
        wanted: &HashSet<IpAddr>,
    ) -> Result<Vec<IpAddr>, Error> {
        // These pods have their programs already.
        if self.is_chained() {
            return self.sync_per_packet_endpoints(wanted).map(|()| Vec::new());
        }
        if self.phase() == Phase::Observing {
            return Ok(Vec::new());
        }

        let mut veths = HashMap::new();
        let mut missing = wanted.clone();
        let mut hooked = HashSet::new();
        let hooks_all = attach::wait_interface().is_some();
        let own = probe::netns_cookie()?;

        // Entering each pod's namespace is only worth it if a pod is wanted.
        let pods = if wanted.is_empty() && !hooks_all {
            &[]
        } else {
            pods
        };
        for Address {
            ip,
            cookie,
            ifindex,
            peer,
        } in in_all_netns(pods, addresses)?
        {
            // A pod with NET_ADMIN can have a veth that does not end on the node.
            let is_here = |peer: &u32| netlink::veth_peer(*peer) == Some(ifindex);
            let is_wanted = wanted.contains(&ip);
            let peer = peer.filter(|_| cookie != own && (is_wanted || hooks_all));
            let Some(ifindex) = peer.filter(is_here) else {
                continue;
            };
            hooked.insert(ifindex);
            if is_wanted {
                veths.insert(cookie, ifindex);
                missing.remove(&ip);
            }
        }

        let table = &self.inspect().maps[POD_NETNS];
        table.retain(|cookie| veths.contains_key(cookie))?;
        attach::retain_foreign_pods(&self.pins, |ifindex| hooked.contains(&ifindex))?;
        for ifindex in hooked {
            let programs = Arc::clone(&self.state().programs);
            let attached = attach::ensure_foreign_pod(&self.pins, &programs, ifindex);
            // A pod that has just ended must not keep the others waiting.
            if netlink::veth_peer(ifindex).is_some() {
                attached?;
            }
        }
        for (cookie, ifindex) in veths {
            table.put(
                &cookie,
                &PodNetns {
                    endpoint: ifindex,
                    is_per_packet: 1,
                },
            )?;
        }
        Ok(missing.into_iter().collect())
    }

    fn set_detached(&self, is_detached: bool) -> Result<(), Error> {
        self.attach_points.is_detached.store(is_detached, Relaxed);
        self.set_flag(ConfigFlags::DETACHED, is_detached)?;
        self.sync_observer(&mut self.state())
    }
}

/// When the programs would disturb a flow of netfilter that `INHERITED` lacks.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Risk {
    Always,
    /// Only if the quiet ports towards its backend get scarce (ADR 374), or if a client of IPVS
    /// uses its port again.
    UnderPressure,
}

/// Why, and for how long, a tuple must be in `INHERITED`.
#[derive(Clone, Copy)]
struct Need {
    risk: Risk,
    /// See [`Inherited::expires_ns`].
    expires_ns: u64,
}

impl Need {
    /// Until the daemon sees that the flow has ended.
    const fn lasting(risk: Risk) -> Self {
        Self {
            risk,
            expires_ns: 0,
        }
    }

    const fn entry(self, src: Ip) -> Inherited {
        Inherited {
            src,
            expires_ns: self.expires_ns,
        }
    }
}

impl Inspector {
    /// The flows that [`Datapath::detach`] would break or move to another backend. A translated TCP
    /// socket needs no program, an unconnected UDP socket has no end, and any backend can answer a
    /// DNS query, so none of these is counted.
    ///
    /// # Errors
    /// Connections or sockets cannot be listed.
    pub fn dependent_flows(&self, pods: &[PathBuf]) -> Result<usize, Error> {
        let has_state = |port: Be16| port.get() != DNS_PORT && port != PARKING_PORT;
        let mut flows = self.translated_udp(pods, has_state)?.len();
        let config = self.config()?;
        self.visit_connections(|row, _, _| {
            let is_stateless = row.original.proto == PROTO_UDP && !has_state(row.original.dst_port);
            flows += usize::from(
                !is_closed(row.status.state) && !is_stateless && !outlasts_proxy(&config, row),
            );
        })?;
        Ok(flows)
    }

    /// Detaches all programs and removes all connections, except those of chained pods.
    pub(crate) fn detach_proxy_programs(&self) -> Result<(), Error> {
        attach::proxy_links(&self.pins)?
            .iter()
            .try_for_each(|name| attach::detach(&self.pins, name))?;

        let config = self.config()?;
        let mut kept = HashSet::new();
        self.visit_connections(|row, entry, _| {
            kept.extend(outlasts_proxy(&config, row).then_some(entry.row));
        })?;
        let mut connections = self.connections()?;
        connections.retain(|it| !kept.contains(&it.entry.row));
        self.delete_connections(&connections).map(drop)
    }

    /// The node's addresses that have node ports.
    ///
    /// # Errors
    /// The map cannot be read.
    pub fn node_port_addresses(&self) -> Result<Vec<IpAddr>, Error> {
        let rows = self.maps[NODE_ADDRS].dump()?.into_iter();
        let own = rows.filter(|(_, kind)| *kind == NODE_OWN);
        Ok(own.map(|(address, _)| address.into()).collect())
    }

    /// Whether a TCP address is a cluster IP, and so unreachable without a service proxy.
    pub fn is_cluster_ip(&self, address: SocketAddr) -> bool {
        let frontends = self.frontends_at(SvcKey {
            addr: address.ip().into(),
            port: Be16::new(address.port()),
            proto: PROTO_TCP,
            scope: 0,
        });
        frontends.iter().any(|it| it.flags.is_cluster_ip())
    }

    fn to_inherit(
        &self,
        cookies: &HashMap<Ip, u64>,
    ) -> Result<Vec<(Tuple, Inherited, Risk)>, Error> {
        let mut entries = Vec::new();
        for (tuple, need) in self.netfilter_tuples()? {
            let entry = need.entry(tuple.src);
            let netns = cookies.get(&tuple.src).filter(|_| tuple.proto == PROTO_UDP);
            // Socket hooks do not know the source address yet, so they look up the namespace.
            if let Some(cookie) = netns {
                let src = Ip::of_cookie(*cookie);
                entries.push((Tuple { src, ..tuple }, entry, need.risk));
            }
            entries.push((tuple, entry, need.risk));
        }
        Ok(entries)
    }

    pub(super) fn inherit(&self, pods: &[PathBuf]) -> Result<(), Error> {
        let mut entries = self.to_inherit(&cookies(pods)?)?;
        // If the map fills, the last entries are lost. Most UDP flows are finished DNS queries.
        entries.sort_by_key(|(key, _, risk)| {
            (
                *risk,
                key.proto == PROTO_UDP,
                key.dst_port.get() == DNS_PORT,
            )
        });
        let entries: Vec<_> = entries
            .into_iter()
            .map(|(key, entry, _)| (key, entry))
            .collect();
        match self.maps[INHERITED].put_all(&entries) {
            Err(Error::Full(full)) => {
                tracing::warn!(
                    full.capacity,
                    "map INHERITED is full; some of kube-proxy's flows may break"
                );
                Ok(())
            }
            written => written,
        }
    }

    /// The tuples of netfilter's flows to Services that the programs might take for their own.
    fn netfilter_tuples(&self) -> Result<HashMap<Tuple, Need>, Error> {
        let config = self.config()?;
        let bypasses_all = config.flags.contains(ConfigFlags::BYPASS_ALL);
        let snat_ports = config.nat_port_min..=config.nat_port_max;
        let rows = MappedRows::open(&self.pins, &BACKENDS, false)?;
        let mut tuples = HashMap::new();
        let mut frontends = HashMap::new();
        let visited = netfilter::visit_translated(|flow| {
            let Flow {
                original,
                reply,
                expires_s,
            } = flow;
            let key = SvcKey {
                addr: original.dst,
                port: original.dst_port,
                proto: original.proto,
                scope: 0,
            };
            let frontends = frontends
                .entry(key)
                .or_insert_with(|| self.frontends_at(key));
            let has_backend = |frontend: &Svc| {
                let end = frontend.base + frontend.active + frontend.terminating;
                let mut backends = (frontend.base..end).filter_map(|row| rows.get(row));
                backends.any(|backend| (backend.addr, backend.port) == (reply.src, reply.src_port))
            };

            let (is_needed, expires_ns) = if original.proto == PROTO_UDP {
                // A flow whose backend is gone is left to the programs, which choose another.
                let is_needed = expires_s > EXPIRY_MARGIN_S && frontends.iter().any(has_backend);
                let timeout = Duration::from_secs(expires_s.into());
                (is_needed, deadline_ns(timeout))
            } else {
                // Programs only pick up an open connection if a hash gives them its backend.
                (frontends.iter().any(|it| is_hashed(it, false)), 0)
            };
            if is_needed {
                let risk = Risk::Always;
                tuples.insert(original, Need { risk, expires_ns });
            }

            // The replies look like packets between two pods.
            if bypasses_all && reply.dst == original.src {
                tuples.extend(address_pairs(&reply));
            }

            // netfilter has masqueraded the flow to a port that programs could allocate too.
            if reply.dst != original.src && snat_ports.contains(&reply.dst_port.get()) {
                let risk = if is_tried_first(&config, reply.dst_port.get()) {
                    Risk::Always
                } else {
                    Risk::UnderPressure
                };
                tuples.insert(reply, Need::lasting(risk));
            }
        });

        // Towards a local backend, a flow keeps its client's address, and may keep its port.
        if ipvs::Interface::exists() {
            let local: HashMap<Ip, u32> = self.maps[NODE_ADDRS].dump()?.into_iter().collect();
            let is_endpoint = |address| matches!(self.maps[ENDPOINTS].get(&address), Ok(Some(_)));
            let reserve = |reply: Tuple| {
                if bypasses_all && (is_endpoint(reply.src) || is_endpoint(reply.dst)) {
                    tuples.extend(address_pairs(&reply));
                }
                if matches!(local.get(&reply.src), Some(&(NODE_OWN | NODE_POD))) {
                    tuples
                        .entry(reply)
                        .or_insert(Need::lasting(Risk::UnderPressure));
                }
            };
            ipvs::visit_replies(reserve).context(|| "list the connections of IPVS".to_owned())?;
        }

        match visited {
            // A kernel without connection tracking has no flows of kube-proxy.
            Err(error) if netfilter::is_unsupported(&error) => Ok(tuples),
            visited => visited
                .map(|()| tuples)
                .context(|| "list netfilter's connections".to_owned()),
        }
    }

    /// The frontends of both scopes at an address, or at its port of the node.
    pub(crate) fn frontends_at(&self, key: SvcKey) -> Vec<Svc> {
        let scopes =
            |addr| [SCOPE_EXTERNAL, SCOPE_INTERNAL].map(|scope| SvcKey { addr, scope, ..key });
        let keys = [key.addr, key.addr.any()].into_iter().flat_map(scopes);
        keys.filter_map(|key| self.maps[SVC].get(&key).ok()?)
            .collect()
    }

    /// Gives a backend to the connected UDP sockets that have no flow in netfilter.
    fn reconnect_to_services(&self, pods: &[PathBuf]) -> Result<(), Error> {
        reconnect_udp_sockets(&in_all_netns(pods, || {
            self.stale_udp_sockets(&HashSet::new())
        })?)?;
        self.leave_ipvs_addresses()
    }

    /// The UDP sockets that are parked or connected to a backend, at a wanted port. `sock_diag`
    /// shows no storage for UDP, so this includes those that have chosen the backend themselves.
    pub(crate) fn translated_udp(
        &self,
        pods: &[PathBuf],
        is_wanted: impl Fn(Be16) -> bool,
    ) -> Result<Vec<UdpSocketId>, Error> {
        let rows = MappedRows::open(&self.pins, &BACKENDS, false)?
            .load(u32::MAX)
            .into_iter();
        let mut peers: HashSet<_> = rows
            .filter(|it| it.proto == PROTO_UDP)
            .map(|it| (it.addr, it.port))
            .collect();
        let config = self.config()?;
        peers.extend([config.node_v4, config.node_v6].map(|node| (node, PARKING_PORT)));
        let sockets = in_all_netns(pods, || {
            connected_udp().context(|| "list UDP sockets".to_owned())
        })?;

        Ok(sockets
            .into_iter()
            .filter(|(_, peer)| peers.contains(peer) && is_wanted(peer.1))
            .map(|(socket, _)| socket)
            .collect())
    }
}

/// The entries that keep all packets between a flow's two addresses from the full bypass. A new
/// connection may get the same ports, and only netfilter can then tell the two apart.
fn address_pairs(flow: &Tuple) -> [(Tuple, Need); 2] {
    [*flow, flow.reversed()].map(|tuple| (tuple.address_pair(), Need::lasting(Risk::Always)))
}

/// The network namespaces that have each address: none if the calling thread's has it, and
/// otherwise those among `pods`. A pod with `NET_ADMIN` can give itself the address of another.
///
/// # Errors
/// Addresses cannot be listed.
pub fn find_namespaces(pods: &[PathBuf]) -> Result<HashMap<IpAddr, Vec<PathBuf>>, Error> {
    let mut found = HashMap::<_, Vec<_>>::new();
    for path in pods {
        for address in in_netns(path, addresses).transpose()?.into_iter().flatten() {
            found.entry(address.ip).or_default().push(path.clone());
        }
    }
    found.extend(addresses()?.into_iter().map(|own| (own.ip, Vec::new())));
    Ok(found)
}

/// Lists something in the calling thread's network namespace, and in the pods' that still exist.
fn in_all_netns<T: Send>(
    pods: &[PathBuf],
    list: impl Fn() -> Result<Vec<T>, Error> + Sync,
) -> Result<Vec<T>, Error> {
    let mut all = list()?;
    for listed in pods.iter().filter_map(|netns| in_netns(netns, &list)) {
        all.extend(listed?);
    }
    Ok(all)
}

fn cookies(pods: &[PathBuf]) -> Result<HashMap<Ip, u64>, Error> {
    // The last pair wins, so the node's own namespace gets addresses that several have.
    Ok(in_all_netns(pods, addresses)?
        .into_iter()
        .rev()
        .map(|it| (it.ip.into(), it.cookie))
        .collect())
}

pub(super) fn addresses() -> Result<Vec<Address>, Error> {
    let cookie = probe::netns_cookie()?;
    let decode = |it: nix::ifaddrs::InterfaceAddress| {
        let address = it.address?;
        let ifindex = interface_index(&it.interface_name).ok()?;
        let v4 = address.as_sockaddr_in().map(|v4| IpAddr::from(v4.ip()));
        let ip = v4.or_else(|| Some(address.as_sockaddr_in6()?.ip().into()))?;
        Some(Address {
            ip,
            cookie,
            ifindex,
            peer: netlink::veth_peer(ifindex),
        })
    };

    Ok(nix::ifaddrs::getifaddrs()
        .context(|| "list addresses".to_owned())?
        .filter_map(decode)
        .collect())
}
