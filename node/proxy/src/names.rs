//! Resolves the authentication servers that are not named as Services.
//!
//! A tenant chooses these names and their addresses, and policies see the proxy as a node. So no
//! address is used that leads to a pod or a node, except that of the Ingresses themselves.

use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};
use ipnet::IpNet;
use parking_lot::{Mutex, RwLock};
use skep_fair::FairPool;

use crate::endpoints::Candidates;
use crate::protocol::ClusterAddress;

const ADDRESSES_MAX: usize = 16;
const NAME_TTL: Duration = Duration::from_secs(30);
const FAILED_NAME_TTL: Duration = Duration::from_secs(2);

/// The addresses of a name, each with whether this node has it.
type Found = Vec<(IpAddr, bool)>;

pub(crate) struct Names {
    cluster: RwLock<HashSet<ClusterAddress>>,
    /// Bounds the lookups, each of which blocks a thread.
    lookups: FairPool,
    /// By namespace and name, so that no namespace waits in the queue of another. A lookup outlives
    /// the requests that wait for it.
    known: Mutex<HashMap<[String; 2], (Instant, Shared<BoxFuture<'static, Found>>)>>,
}

impl Names {
    pub(crate) fn new() -> Self {
        Self {
            cluster: RwLock::default(),
            lookups: FairPool::new(skep_shares::PROXY_LOOKUPS),
            known: Mutex::default(),
        }
    }

    pub(crate) fn set(&self, address: ClusterAddress, is_used: bool) {
        let mut cluster = self.cluster.write();
        if is_used {
            cluster.insert(address)
        } else {
            cluster.remove(&address)
        };
    }

    /// The allowed addresses of a name.
    pub(crate) async fn resolve(&self, namespace: &str, name: &str, port: u16) -> Candidates {
        let key = [namespace, name.trim_matches(['[', ']'])].map(str::to_owned);
        let start = |key: &[String; 2]| {
            let task = tokio::spawn(look_up(self.lookups.clone(), key.clone()));
            (
                Instant::now(),
                task.map(Result::unwrap_or_default).boxed().shared(),
            )
        };

        let found = self
            .known
            .lock()
            .entry(key)
            .or_insert_with_key(start)
            .1
            .clone();
        let found = found.await;
        let all = found
            .iter()
            .map(|(ip, is_host_local)| (SocketAddr::new(*ip, port), *is_host_local));
        let allowed: Candidates = all
            .filter_map(|(to, is_host_local)| self.allows(to, is_host_local).then_some(to))
            .collect();
        if allowed.is_empty() && !found.is_empty() {
            skep_https::count_refusal("ingress lookups", "internal");
            tracing::debug!(
                namespace,
                name,
                port,
                "auth-url leads into the cluster; use NAME.NAMESPACE.svc"
            );
        }
        allowed
    }

    /// Removes the cached lookups that have expired.
    pub(crate) fn sweep(&self) {
        self.known.lock().retain(|_, (since, found)| {
            let found = found.clone().now_or_never();
            // A lookup in progress stays.
            found.is_none_or(|found| {
                let ttl = if found.is_empty() {
                    FAILED_NAME_TTL
                } else {
                    NAME_TTL
                };
                since.elapsed() < ttl
            })
        });
    }

    /// Whether a destination is outside the cluster, or one of its public Ingresses.
    fn allows(&self, to: SocketAddr, is_host_local: bool) -> bool {
        let cluster = self.cluster.read();
        let is_in = |kind: fn(IpNet) -> ClusterAddress| {
            std::iter::successors(Some(IpNet::from(to.ip())), IpNet::supernet)
                .any(|it| cluster.contains(&kind(it)))
        };
        let is_node_port = cluster.contains(&ClusterAddress::NodePort(to.port()))
            && (is_private(to.ip()) || is_in(ClusterAddress::NodeSubnet));
        let is_inside = is_host_local || is_node_port || is_in(ClusterAddress::Range);
        is_remote(to.ip()) && (!is_inside || cluster.contains(&ClusterAddress::Ingress(to)))
    }
}

async fn look_up(pool: FairPool, [namespace, name]: [String; 2]) -> Found {
    let Ok(_permit) = pool.acquire(&namespace).await else {
        skep_https::count_refusal("ingress lookups", "full");
        return Found::new();
    };
    let found = tokio::net::lookup_host((name, 0))
        .await
        .into_iter()
        .flatten()
        .take(ADDRESSES_MAX);
    found
        .map(|address| address.ip().to_canonical())
        .map(|ip| (ip, is_host_local(ip)))
        .collect()
}

/// Whether this node has an address: the kernel then picks it as the source too. Sends nothing.
fn is_host_local(ip: IpAddr) -> bool {
    let any: IpAddr = if ip.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };
    let Ok(socket) = UdpSocket::bind((any, 0)) else {
        // Fail closed: an address that cannot be checked is not used.
        return true;
    };
    socket
        .connect((ip, 9))
        .and_then(|()| socket.local_addr())
        .is_ok_and(|source| source.ip() == ip)
}

/// Whether an address is private according to RFC 1918, RFC 6598 or RFC 4193.
fn is_private(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => {
            address.is_private() || matches!(address.octets(), [100, 64..128, ..])
        }
        IpAddr::V6(address) => address.is_unique_local(),
    }
}

/// Whether an address is routable unicast. A tenant must not reach the node's local servers or a
/// cloud's metadata, as with an EndpointSlice.
fn is_remote(address: IpAddr) -> bool {
    let is_link_local = match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    };
    !is_link_local && !address.is_loopback() && !address.is_unspecified() && !address.is_multicast()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_the_ingresses_and_addresses_outside_the_cluster_are_used() {
        let names = Names::new();
        let range = |text: &str| ClusterAddress::Range(text.parse().unwrap());
        let ingress = ClusterAddress::Ingress("203.0.113.200:443".parse().unwrap());
        let ranges = ["203.0.113.0/25", "203.0.113.200/32", "2001:db8::/64"].map(range);
        ranges
            .into_iter()
            .chain([ingress, ClusterAddress::NodePort(30_080)])
            .for_each(|it| names.set(it, true));
        names.set(
            ClusterAddress::NodeSubnet("203.0.113.0/24".parse().unwrap()),
            true,
        );
        for (name, port, allowed) in [
            ("203.0.113.127", 80, 0),
            ("[::ffff:203.0.113.127]", 80, 0),
            ("[2001:db8::1]", 80, 0),
            ("203.0.113.128", 80, 1),
            ("203.0.113.128", 30_080, 0),
            ("198.51.100.77", 30_080, 1),
            ("[2001:db8:1::77]", 30_080, 1),
            ("10.77.77.77", 30_080, 0),
            ("100.77.77.77", 30_080, 0),
            ("[fd77::77]", 30_080, 0),
            ("[fd77::77]", 30_081, 1),
            ("203.0.113.200", 443, 1),
            ("203.0.113.200", 80, 0),
        ] {
            assert_eq!(
                names.resolve("a", name, port).await.len(),
                allowed,
                "{name}:{port}"
            );
        }
        names.set(ranges[0], false);
        assert_eq!(names.resolve("a", "203.0.113.127", 80).await.len(), 1);
        assert!(is_host_local(Ipv4Addr::LOCALHOST.into()));
    }

    #[tokio::test]
    async fn a_namespace_does_not_wait_for_the_lookups_of_another() {
        let names = Names::new();
        let _held = futures::future::join_all(
            (0..skep_shares::PROXY_LOOKUPS.owner_permits).map(|_| names.lookups.acquire("a")),
        )
        .await;
        assert!(
            names
                .resolve("a", "203.0.113.128", 80)
                .now_or_never()
                .is_none()
        );
        assert_eq!(names.resolve("b", "203.0.113.128", 80).await.len(), 1);
        assert!(
            names
                .resolve("a", "203.0.113.128", 80)
                .now_or_never()
                .is_none()
        );
    }
}
