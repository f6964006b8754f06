//! The traffic that fills the maps which programs and the DNS server write.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::ops::Range;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use skep_bpf::Wrapping;
use skep_testkit::Netns;

use super::Node;
use super::objects::PORTS;
use super::outside::OUTSIDE;
use crate::connections::hooked;
use crate::workload::PORT;

/// More than a map that evicts has entries.
const FLOWS: u8 = 100;
/// The size of the DNS server's cache of external names.
const DNS_CACHE_LEN: u32 = 10_000;
const DNS: &str = "10.96.0.10:53";

impl Node<'_> {
    /// Fills the maps with an entry for each Service, backend or rule. Connections must still work.
    pub(super) fn fill_stats(&self) -> Result<()> {
        let targets = self.run.eventually("the Services' backends", || {
            let all = [self.frontends("churn/round-robin")?, self.frontends("churn/least-connections")?].concat();
            ensure!(all.len() == 2 * PORTS.len(), "{all:?}");
            Ok(all)
        })?;
        let (client, server) = (self.pod("echo-1")?, self.pod_ip("pod-1")?);
        let connect_all = || targets.iter().try_for_each(|target| TcpStream::connect(target).map(drop));
        let load = || {
            hooked(self.name, || Ok(client.enter(connect_all)??))?;
            send(&client, Ipv4Addr::UNSPECIFIED, PORTS.map(|port| (server, port).into()), 1)
        };
        self.fills(&["CONNECTIONS", "TURNS", "SVC_STATS", "POLICY_HITS"], load)?;
        let counters = [self.age(Wrapping::Turns)?, self.age(Wrapping::LatencyBuckets)?];
        load()?;
        counters.iter().try_for_each(|counter| self.wraps(counter))
    }

    /// Overflows the LRU maps.
    pub(super) fn fill_caches(&self, round: u8) -> Result<()> {
        let (sticky, any) = (self.frontends("churn/sticky")?, Ipv4Addr::UNSPECIFIED);
        let [first, second, node_port, _] = sticky[..].try_into().context("the frontends of sticky")?;
        let mut clients = (0..=u8::MAX).map(|host| Ipv4Addr::new(198, 19, round, host)).cycle();
        self.evicts("AFFINITY", || {
            clients.by_ref().take(FLOWS.into()).try_for_each(|from| send(&self.outside.netns, from, [node_port], 1))
        })?;
        let (host, client, server) = (self.host(), self.pod("echo-1")?, self.pod_ip("pod-1")?);
        let sockets = || (0..FLOWS).try_for_each(|_| send(&host, any, [first, second], 1));
        self.evicts("UDP_ORIGIN", || hooked(self.name, sockets))?;
        self.evicts("FRAGMENTS", || send(&client, any, (0..FLOWS).map(|_| (server, PORT).into()), 2_000))?;
        let mut denied = (10_000..u16::MAX).map(|port| SocketAddr::new(server, port));
        self.evicts("RECENT", || send(&client, any, denied.by_ref().take(FLOWS.into()), 1))
    }

    /// Opens connections beside the idle ones, until the node refuses one.
    pub(super) fn fill_connections(&self) -> Result<()> {
        let node_port = self.frontends("default/echo-1")?.pop().context("no node port")?;
        for (resource, reason, client, target) in [
            ("snat_ports", "nat_ports", &self.pod("echo-1")?, (OUTSIDE, PORT).into()),
            ("CONNTRACK", "table_full", &self.outside.netns, node_port),
        ] {
            let (before, mut open) = (self.drops(reason)?, Vec::new());
            self.observe(resource, || {
                client.enter(|| open.extend((0..512).map_while(|_| connect(target).ok())))?;
                // One owner gets six sevenths of the connection table.
                Ok(!open.is_empty() && self.drops(reason)? > before && self.pressure(resource)? > 0.8)
            })?;
        }
        Ok(())
    }

    /// Overflows `RESOLVED` and the cache of external names.
    pub(super) fn fill_dns(&self, round: u8) -> Result<()> {
        let socket = self.pod("pod-1")?.enter(|| UdpSocket::bind("0.0.0.0:0"))??;
        socket.set_read_timeout(Some(Duration::from_secs(10)))?;
        let mut last = u32::from(round) << 24;
        let mut new_names = |count: u32| {
            last += count;
            last - count..last
        };
        self.evicts("RESOLVED", || resolve(&socket, "allowed", new_names(FLOWS.into())))?;
        ensure!(self.kernel()?.resolved()?.iter().any(|row| row.ttl_s > 7_000), "--fqdn-min-ttl has no effect");
        let misses_repeats = |names: Range<u32>| {
            resolve(&socket, "unknown", names.clone())?;
            let before = self.outside.queries();
            resolve(&socket, "unknown", names).map(|()| self.outside.queries() > before)
        };
        if round == 0 {
            ensure!(!misses_repeats(new_names(200))?, "the DNS cache loses answers although it has room");
            resolve(&socket, "unknown", new_names(DNS_CACHE_LEN))?;
        }
        self.observe("DNS cache", || misses_repeats(new_names(200)))
    }
}

/// Connects with a single SYN.
pub(super) fn connect(target: SocketAddr) -> io::Result<TcpStream> {
    TcpStream::connect_timeout(&target, Duration::from_millis(500))
}

/// Sends a datagram to each target, from one new socket.
fn send(netns: &Netns, from: Ipv4Addr, targets: impl IntoIterator<Item = SocketAddr>, len: usize) -> Result<()> {
    let socket = netns.enter(|| UdpSocket::bind((from, 0)))??;
    Ok(targets.into_iter().try_for_each(|target| socket.send_to(&vec![b'x'; len], target).map(drop))?)
}

/// Resolves `NUMBER.DOMAIN.test` for each number. The domain has seven letters.
fn resolve(socket: &UdpSocket, domain: &str, numbers: Range<u32>) -> Result<()> {
    let mut answer = [0; 512];
    for number in numbers {
        let query = format!("id\x01\0\0\x01\0\0\0\0\0\0\x08{number:08x}\x07{domain}\x04test\0\0\x01\0\x01");
        socket.send_to(query.as_bytes(), DNS)?;
        socket.recv(&mut answer).context("wait for a DNS answer")?;
        ensure!(answer[6..8] == [0, 1], "no address for {number:08x}.{domain}.test");
    }
    Ok(())
}
