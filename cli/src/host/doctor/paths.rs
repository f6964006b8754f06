//! The probe of each path, and the causes of its failure, from the most specific to the least.

use std::fs;
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::sync::OnceLock;

use anyhow::{Context as _, Result, anyhow, ensure};
use hickory_proto::rr::RecordType;
use ipnet::IpNet;
use skep_inspect::v1;
use skep_noded::{Encryption, Options};

use super::probe::{self, Echo, Pod};
use super::{Check, Datapath, Diagnosis};
use crate::host::machine::Node;
use crate::host::{Machine, firewall};
use crate::{describe, uplink};

/// Packet sizes to try if full-size packets are lost, in bytes: the usual MTUs of Ethernet and of
/// tunnels, and IPv6's minimum.
const SIZES: [usize; 6] = [8950, 1500, 1450, 1400, 1350, 1280];
const SMALL: usize = 100;
const DNS_PORT: u16 = 53;
const USE_VXLAN: &str = "set node.routing to vxlan on all nodes, and run `skep restart`";

pub(super) type Probe<'a> = Box<dyn FnOnce() -> Check + Send + 'a>;

/// The state that the probes share.
pub(super) struct ProbeContext<'a> {
    machine: &'a Machine,
    options: &'a Options,
    datapath: &'a Datapath,
    pods: &'a [Pod; 2],
    /// The API server's version, if the node reaches it. `None` if they are one process.
    api: Option<Result<String>>,
    firewall: OnceLock<Option<Diagnosis>>,
}

impl<'a> ProbeContext<'a> {
    pub(super) fn new(
        machine: &'a Machine,
        node: &'a Node,
        datapath: &'a Datapath,
        pods: &'a [Pod; 2],
        api: Option<Result<String>>,
    ) -> Self {
        ProbeContext {
            machine,
            options: &node.options,
            datapath,
            pods,
            api,
            firewall: OnceLock::new(),
        }
    }

    pub(super) fn local(&self) -> Vec<Probe<'_>> {
        let mut probes: Vec<Probe<'_>> = Vec::new();
        for &address in &self.pods[1].addresses {
            probes.push(Box::new(move || {
                self.between(
                    "pod to pod",
                    Some(&self.pods[0]),
                    Some(&self.pods[1]),
                    address,
                )
            }));
            probes.push(Box::new(move || {
                self.between("node to pod", None, Some(&self.pods[1]), address)
            }));
        }
        for &address in self
            .options
            .node_ips
            .iter()
            .filter(|address| self.has_family(**address))
        {
            probes.push(Box::new(move || {
                self.between("pod to node", Some(&self.pods[0]), None, address)
            }));
        }
        for &address in &self.options.dns.cluster_dns {
            probes.push(Box::new(move || self.dns(address)));
        }
        probes.push(Box::new(|| self.api()));
        probes.push(Box::new(|| self.service()));
        probes
    }

    pub(super) fn remote<'p>(
        &'p self,
        peers: &[&'p v1::Remote],
        outside: Option<SocketAddr>,
    ) -> Vec<Probe<'p>> {
        let mut probes: Vec<Probe<'_>> = vec![Box::new(move || self.outside(outside))];
        probes.extend(
            peers
                .iter()
                .map(|&peer| Box::new(move || self.peer(peer)) as Probe<'_>),
        );
        let mut nodes = peers.to_vec();
        nodes.dedup_by_key(|peer| &peer.node);
        probes.extend(
            nodes
                .into_iter()
                .map(|peer| Box::new(move || self.node_port(peer)) as Probe<'_>),
        );
        probes.push(Box::new(|| self.settings()));
        probes
    }

    /// A connection between two pods, or between a pod and the node, which is `None`.
    fn between(
        &self,
        path: &str,
        client: Option<&Pod>,
        server: Option<&Pod>,
        address: IpAddr,
    ) -> Check {
        let outcome = || {
            let listener = run_in(server, || Ok(TcpListener::bind((address, 0))?))?;
            let to = listener.local_addr()?;
            probe::exchange(
                &listener,
                run_in(client, || probe::connect(to))?,
                self.pods[0].mtu * 2,
            )?;
            anyhow::Ok(address.to_string())
        };
        let is_filtered = client.is_none() || server.is_none();
        Check::new(path, outcome().context(address), || {
            let firewall = is_filtered.then(|| self.firewall()).flatten();
            self.drift().or(firewall).unwrap_or_else(|| {
                if is_filtered {
                    unknown_filter()
                } else {
                    unknown_drop()
                }
            })
        })
    }

    fn dns(&self, server: IpAddr) -> Check {
        let name = format!(
            "kubernetes.default.svc.{}.",
            self.options.dns.cluster_domain
        );
        let kind = if self.api_service().is_some_and(|service| service.is_ipv6()) {
            RecordType::AAAA
        } else {
            RecordType::A
        };
        let outcome = self.pods[0].run(|| {
            let response = probe::query((server, DNS_PORT).into(), &name, kind)?;
            ensure!(
                !response.answers.is_empty(),
                "no address for {name}: {}",
                response.metadata.response_code
            );
            Ok(format!("{server} resolves {name}"))
        });
        Check::new("pod to DNS", outcome.context(server), || {
            self.drift().or_else(|| self.firewall()).unwrap_or_else(|| {
                match self.options.dns.serve_dns {
                    false => Diagnosis::new(
                        "the cluster's DNS add-on does not answer",
                        "kubectl --namespace kube-system get pods",
                    ),
                    true if !uplink::is_own(server) => Diagnosis::new(
                        format!("the DNS server's address {server} was removed from the node"),
                        "skep restart",
                    ),
                    true if probe::query((server, DNS_PORT).into(), &name, kind).is_ok() => {
                        unknown_filter()
                    }
                    true => Diagnosis::new("the node's DNS server does not answer", "skep restart"),
                }
            })
        })
    }

    fn api(&self) -> Check {
        const PATH: &str = "node to API server";
        let Some(api) = &self.api else {
            return Check::skipped(PATH, "they are one process");
        };
        let outcome = api
            .as_ref()
            .cloned()
            .map_err(|error| anyhow!(describe(error)));
        Check::new(PATH, outcome, no_api)
    }

    fn service(&self) -> Check {
        const PATH: &str = "pod to Service";
        let Some(service) = self.api_service() else {
            return Check::skipped(PATH, "the node has no Service CIDR");
        };
        let outcome = self.pods[0]
            .run(|| probe::connect(service))
            .map(|_| format!("default/kubernetes at {service}"));
        Check::new(PATH, outcome.context(service), || {
            let firewall = || self.machine.server.as_ref().and_then(|_| self.firewall());
            let api = || matches!(self.api, Some(Err(_))).then(no_api);
            self.drift()
                .or_else(api)
                .or_else(firewall)
                .or_else(|| self.forwarding())
                .unwrap_or_else(|| {
                    Diagnosis::new(
                        "the node reaches the API server, but its pods do not",
                        "skep doctor, on this node and on the servers",
                    )
                })
        })
    }

    fn outside(&self, target: Option<SocketAddr>) -> Check {
        const PATH: &str = "pod to outside";
        let Some(to) = target.or_else(|| self.upstream_dns()) else {
            return Check::skipped(
                PATH,
                "the node has no DNS server on another host: pass --outside",
            );
        };
        let send = || match target {
            Some(_) => probe::connect(to).map(drop),
            None => probe::query(to, ".", RecordType::SOA).map(drop),
        };
        let outcome = self.pods[0].run(send).map(|()| to.to_string());
        if outcome.is_err() && target.is_none() && send().is_err() {
            return Check::skipped(
                PATH,
                format!(
                    "the node's DNS server {to} does not answer the node either: pass --outside"
                ),
            );
        }
        Check::new(PATH, outcome.context(to), || {
            if send().is_err() {
                Diagnosis::new(
                    format!("the node itself does not reach {to}"),
                    format!("ip route get {}", to.ip()),
                )
            } else if let Some(prefix) = self
                .options
                .network
                .masquerade_except
                .iter()
                .find(|prefix| prefix.contains(&to.ip()))
            {
                let cause = format!(
                    "packets to {prefix} are not masqueraded, and that network has no route back to pods"
                );
                Diagnosis::new(
                    cause,
                    format!("remove {prefix} from node.masquerade-except, and run `skep restart`"),
                )
            } else {
                self.drift()
                    .or_else(|| self.forwarding())
                    .unwrap_or_else(unknown_drop)
            }
        })
    }

    /// The path to another node's pods, with full-size packets.
    fn peer(&self, peer: &v1::Remote) -> Check {
        let path = format!("pod to pods of {}", peer.node);
        let Some(to) = peer
            .prefix
            .parse::<IpNet>()
            .ok()
            .map(|prefix| prefix.network())
            .filter(|to| self.has_family(*to))
        else {
            return Check::skipped(
                path,
                format!("this node has no pod CIDR of the family of {}", peer.prefix),
            );
        };
        let send = |len| self.pods[0].run(|| probe::echo(to, len));
        let is_peer = |from: IpAddr| {
            self.datapath
                .remotes
                .iter()
                .any(|one| one.node == peer.node && one.prefix.parse() == Ok(IpNet::from(from)))
        };
        let arrives = |len| matches!(send(len), Ok(Echo::Unreachable(from)) if is_peer(from));
        let mtu = self.pods[0].mtu;
        let mut path_mtu = None;
        let outcome = send(mtu).and_then(|echo| match echo {
            Echo::Unreachable(from) if is_peer(from) => Ok(format!("{}, {mtu} bytes", peer.prefix)),
            Echo::Unreachable(from) => Err(anyhow!("{from} has no route")),
            Echo::TooBig(from, len) => {
                path_mtu = Some(len);
                Err(anyhow!("{from} forwards only {len} of {mtu} bytes"))
            }
            Echo::None => Err(anyhow!("no response to {mtu} bytes")),
        });
        Check::new(path, outcome.with_context(|| peer.prefix.clone()), || {
            if path_mtu.is_none() && !arrives(SMALL) {
                return self.no_peer(peer);
            }
            let sizes = || {
                [mtu]
                    .into_iter()
                    .chain(SIZES.into_iter().filter(|len| *len < mtu))
            };
            match path_mtu.or_else(|| sizes().find(|len| arrives(*len))) {
                Some(len) if (1280..mtu).contains(&len) => self.small_mtu(peer, len),
                _ => Diagnosis::new(
                    format!(
                        "the path to {} loses packets, or its MTU is below 1280",
                        peer.node
                    ),
                    format!("tracepath {}", peer.address),
                ),
            }
        })
    }

    fn small_mtu(&self, peer: &v1::Remote, len: usize) -> Diagnosis {
        let interface = self
            .options
            .interfaces
            .first()
            .map_or("INTERFACE", String::as_str);
        let overhead = if peer.tunnel {
            self.options.network_options().overhead() as usize
        } else {
            0
        };
        Diagnosis::new(
            format!(
                "the MTU is too large: of pods' {} bytes, the path to {} carries {len}",
                self.pods[0].mtu, peer.node
            ),
            format!(
                "ip link set {interface} mtu {} && skep restart, on all nodes",
                len + overhead
            ),
        )
    }

    fn no_peer(&self, peer: &v1::Remote) -> Diagnosis {
        let v1::Remote { node, address, .. } = peer;
        let is_up = || {
            address.parse().is_ok_and(|address| {
                probe::answers(SocketAddr::new(address, self.options.kubelet_port))
            })
        };
        let own = || {
            self.drift()
                .or_else(|| self.forwarding())
                .or_else(|| self.firewall().filter(|_| peer.tunnel))
        };
        own().unwrap_or_else(|| {
            if self
                .datapath
                .routes
                .iter()
                .all(|route| route.prefix != peer.prefix)
            {
                Diagnosis::new(
                    format!(
                        "no route to the pods of {node}: {address} is not on this node's layer 2 \
                         network"
                    ),
                    format!(
                        "have the nodes announce their pod CIDRs to the routers by BGP, or \
                         {USE_VXLAN}"
                    ),
                )
            } else if !is_up() {
                Diagnosis::new(
                    format!(
                        "{node} does not answer at {address}: it is down, or its firewall is \
                         closed"
                    ),
                    format!("skep status, on {node}"),
                )
            } else if peer.tunnel && self.options.network.encryption != Encryption::None {
                Diagnosis::new(
                    format!(
                        "{node} answers, but not through WireGuard: it has no key, or its UDP \
                         ports are blocked"
                    ),
                    format!(
                        "skep net node encryption; skep firewall open, on {node}; allow \
                         51871-51874/udp between the nodes"
                    ),
                )
            } else if peer.tunnel {
                let port = self.options.network.tunnel_port;
                let cause = format!(
                    "{node} answers, but not through the tunnel: {port}/udp is blocked on the way"
                );
                Diagnosis::new(
                    cause,
                    format!("skep firewall open, on {node}; allow {port}/udp between the nodes"),
                )
            } else {
                let cause = format!(
                    "{node} answers, but not packets with pod addresses: it or the network \
                     between drops them"
                );
                Diagnosis::new(
                    cause,
                    format!("skep doctor, on {node}; if it finds nothing, {USE_VXLAN}"),
                )
            }
        })
    }

    /// A connection from this host, which enters the other node like any client's.
    fn node_port(&self, peer: &v1::Remote) -> Check {
        let path = format!("outside to {}", peer.node);
        let Ok(address) = peer.address.parse::<IpAddr>() else {
            return Check::skipped(path, "the node has no address");
        };
        let is_open = |one: &&v1::Service| {
            let is_of_family = one
                .address
                .parse::<IpAddr>()
                .is_ok_and(|any| any.is_ipv4() == address.is_ipv4());
            one.kind == "NodePort" && one.protocol == "TCP" && one.active > 0 && is_of_family
        };
        // A Service with the traffic policy Local has a frontend for each scope.
        let is_everywhere = |one: &&v1::Service| {
            self.datapath
                .services
                .iter()
                .filter(|other| other.port == one.port && other.address == one.address)
                .count()
                == 1
        };
        let Some(service) = self
            .datapath
            .services
            .iter()
            .filter(is_open)
            .find(is_everywhere)
        else {
            return Check::skipped(path, "no Service has a TCP node port with a ready endpoint");
        };
        let to = SocketAddr::new(address, service.port as u16);
        // This node translates node ports only at its own addresses.
        let outcome = probe::connect(to).map(|_| format!("{} at {to}", service.name));
        Check::new(path, outcome.context(to), || {
            if !probe::answers(SocketAddr::new(address, self.options.kubelet_port)) {
                return self.no_peer(peer);
            }
            let cause = format!(
                "{} answers, but not on the node port of {}: it or a NetworkPolicy drops the connection",
                peer.node, service.name
            );
            Diagnosis::new(cause, format!("skep doctor, on {}", peer.node))
        })
    }

    /// Faults that may break other traffic than the probes'.
    fn settings(&self) -> Check {
        match self
            .drift()
            .or_else(|| self.forwarding())
            .or_else(|| self.firewall())
        {
            Some(found) => Check::failed("node settings", &anyhow!(found.cause.clone()), found),
            None => Check::new(
                "node settings",
                Ok("programs, maps, sysctls and firewall".to_owned()),
                unknown_drop,
            ),
        }
    }

    fn drift(&self) -> Option<Diagnosis> {
        // Other programs on our interfaces are no fault by themselves.
        let first = self
            .datapath
            .differences
            .iter()
            .find(|one| one.table != "PROGRAMS" || !one.desired.is_empty())?;
        let cause = format!(
            "the kernel differs from the desired state: {} {}",
            first.table, first.key
        );
        Some(Diagnosis::new(cause, "skep net verify --repair"))
    }

    fn forwarding(&self) -> Option<Diagnosis> {
        let interfaces = self
            .options
            .interfaces
            .iter()
            .map(|interface| (format!("ipv4/conf/{interface}/forwarding"), "1"));
        let ipv6 = self.pods[0]
            .addresses
            .iter()
            .any(IpAddr::is_ipv6)
            .then_some(("ipv6/conf/all/forwarding", "1"));
        let all = [("ipv4/ip_forward", "1"), ("ipv4/conf/all/rp_filter", "0")]
            .into_iter()
            .chain(ipv6);
        all.map(|(name, wanted)| (name.to_owned(), wanted))
            .chain(interfaces)
            .find_map(|(name, wanted)| {
                let value = fs::read_to_string(format!("/proc/sys/net/{name}")).ok()?;
                // Loose reverse path filtering passes asymmetric routes.
                (![wanted, "2"].contains(&value.trim())).then(|| {
                    Diagnosis::new(
                        format!("the sysctl net/{name} was changed to {}", value.trim()),
                        format!("sysctl -w net/{name}={wanted}"),
                    )
                })
            })
    }

    fn firewall(&self) -> Option<Diagnosis> {
        let observe = || match firewall::closed(self.machine) {
            Ok(Some(name)) => Some(Diagnosis::new(
                format!("{name} lacks the cluster's rules"),
                "skep firewall open",
            )),
            _ => firewall::iptables_fix()
                .map(|fix| Diagnosis::new("iptables drops packets from pods", fix)),
        };
        self.firewall.get_or_init(observe).clone()
    }

    fn has_family(&self, address: IpAddr) -> bool {
        self.pods[0]
            .addresses
            .iter()
            .any(|own| own.is_ipv4() == address.is_ipv4())
    }

    /// The first address of the first Service CIDR.
    fn api_service(&self) -> Option<SocketAddr> {
        let range = self.options.service_cidrs.first()?;
        Some(
            (
                range.hosts().find(|address| *address != range.network())?,
                443,
            )
                .into(),
        )
    }

    fn upstream_dns(&self) -> Option<SocketAddr> {
        let text = fs::read_to_string(self.options.dns.resolv_conf()).ok()?;
        let mut servers = skep_resolvconf::ResolvConf::parse(&text)
            .addresses()
            .into_iter();
        let is_outside = |server: &IpAddr| {
            !server.is_loopback() && !uplink::is_own(*server) && self.has_family(*server)
        };
        Some((servers.find(is_outside)?, DNS_PORT).into())
    }
}

fn run_in<T: Send>(pod: Option<&Pod>, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    match pod {
        Some(pod) => pod.run(work),
        None => work(),
    }
}

fn no_api() -> Diagnosis {
    Diagnosis::new(
        "the API server is down, or its firewall is closed",
        "skep status, then skep firewall open, on the servers",
    )
}

fn unknown_filter() -> Diagnosis {
    Diagnosis::new(
        "a firewall rule drops traffic between pods and the node",
        "look for the rule in `nft list ruleset` and `iptables-save`",
    )
}

fn unknown_drop() -> Diagnosis {
    Diagnosis::new(
        "unknown",
        "run `skep net flows --verdict dropped` and `skep net verify` while you repeat this command",
    )
}
