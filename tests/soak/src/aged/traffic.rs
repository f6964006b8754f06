//! The traffic that fills the maps which programs and the DNS server write.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::ops::Range;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use skep_bpf::Wrapping;
use skep_testkit::Netns;

use super::Node;
use super::objects::{PORTS, sleeper};
use super::outside::OUTSIDE;
use crate::connections::hooked;
use crate::workload::{PORT, apply, kubectl};

/// More than a map that evicts has entries.
const FLOWS: u8 = 100;
/// More fragments than the node can hold without eviction.
const FRAGMENTS: u16 = 1_000;
/// The size of the DNS server's cache of external names.
const DNS_CACHE_LEN: u32 = 4_096;
/// The same for its answers about the cluster.
const ANSWER_CACHE_LEN: u32 = 4_096;
const DNS: &str = "10.96.0.10:53";

impl Node<'_> {
    /// Floods a sleeping Service with denied datagrams, wakes it, and lets it sleep again.
    pub(super) fn sleep_and_wake(&self) -> Result<()> {
        let call = |line: &str| {
            kubectl(
                self.run,
                &Vec::from_iter(line.split(' ').chain(["--namespace=churn"])),
            )
        };
        let wait = |what: &str| {
            self.run
                .eventually(what, || call(&format!("wait --timeout=20s --for={what}")))
        };
        apply(self.run, &sleeper(self.name))?;
        wait("condition=Asleep service/sleeper")?;
        let ip: IpAddr = call("get service sleeper -o jsonpath={.spec.clusterIP}")?.parse()?;
        let client = self.pod("echo-1")?;
        let before = self.drops("wait_full")?;
        self.observe("waiting packets", || {
            send(
                &client,
                Ipv4Addr::UNSPECIFIED,
                std::iter::repeat_n(SocketAddr::new(ip, 2), 1_000),
                1_000,
            )?;
            Ok(self.drops("wait_full")? > before)
        })?;
        client.enter(|| {
            TcpStream::connect_timeout(&SocketAddr::new(ip, 1), Duration::from_mins(1))
        })??;
        wait("condition=Asleep service/sleeper")?;
        self.delete("deployments,services,networkpolicies")?;
        wait("delete pods --all").map(drop)
    }

    /// Fills the maps with an entry for each Service, backend or rule. Connections must still work.
    pub(super) fn fill_stats(&self) -> Result<()> {
        let targets = self.run.eventually("the Services' backends", || {
            let all = [
                self.frontends("churn/round-robin")?,
                self.frontends("churn/least-connections")?,
            ]
            .concat();
            ensure!(all.len() == 2 * PORTS.len(), "{all:?}");
            Ok(all)
        })?;
        let client = self.pod("echo-1")?;
        let server = self.pod_ip("pod-1")?;
        let connect_all = || {
            targets
                .iter()
                .try_for_each(|target| TcpStream::connect(target).map(drop))
        };
        let load = || {
            hooked(self.name, || Ok(client.enter(connect_all)??))?;
            send(
                &client,
                Ipv4Addr::UNSPECIFIED,
                PORTS.map(|port| (server, port).into()),
                1,
            )
        };
        self.fills(
            &["CONNECTIONS", "ROUND_ROBIN", "SVC_STATS", "POLICY_HITS"],
            load,
        )?;
        let counters = [
            self.age(Wrapping::RoundRobin)?,
            self.age(Wrapping::LatencyBuckets)?,
        ];
        load()?;
        counters.iter().try_for_each(|counter| self.wraps(counter))
    }

    /// Overflows the LRU maps.
    pub(super) fn fill_caches(&self, round: u8) -> Result<()> {
        let sticky = self.frontends("churn/sticky")?;
        let any = Ipv4Addr::UNSPECIFIED;
        let [first, second, node_port, _] =
            sticky[..].try_into().context("the frontends of sticky")?;
        let mut clients = (0..=u8::MAX)
            .map(|host| Ipv4Addr::new(198, 19, round, host))
            .cycle();
        self.evicts("AFFINITY", || {
            clients
                .by_ref()
                .take(FLOWS.into())
                .try_for_each(|from| send(&self.outside.netns, from, [node_port], 1))
        })?;
        let host = self.host();
        let client = self.pod("echo-1")?;
        let server = self.pod_ip("pod-1")?;
        let sockets = || (0..FLOWS).try_for_each(|_| send(&host, any, [first, second], 1));
        self.evicts("UDP_ORIGIN", || hooked(self.name, sockets))?;
        self.evicts("FRAGMENTS", || {
            send(
                &client,
                any,
                (0..FLOWS).map(|_| (server, PORT).into()),
                2_000,
            )
        })?;
        let mut denied = (10_000..u16::MAX).map(|port| SocketAddr::new(server, port));
        self.evicts("RECENT", || {
            send(&client, any, denied.by_ref().take(FLOWS.into()), 1)
        })
    }

    /// Opens connections beside the idle ones, until the node refuses one.
    pub(super) fn fill_connections(&self) -> Result<()> {
        let node_port = self
            .frontends("default/echo-1")?
            .pop()
            .context("no node port")?;
        for (resource, reason, client, target) in [
            (
                "snat_ports",
                "nat_ports",
                &self.pod("echo-1")?,
                (OUTSIDE, PORT).into(),
            ),
            ("CONNTRACK", "table_full", &self.outside.netns, node_port),
        ] {
            let before = self.drops(reason)?;
            let mut open = Vec::new();
            self.observe(resource, || {
                client.enter(|| open.extend((0..512).map_while(|_| connect(target).ok())))?;
                // One owner gets 82 % of the connection table.
                Ok(!open.is_empty()
                    && self.drops(reason)? > before
                    && self.pressure(resource)? > 0.8)
            })?;
        }
        Ok(())
    }

    /// Overflows `RESOLVED` and the cache of external names.
    pub(super) fn fill_dns(&self, round: u8) -> Result<()> {
        let socket = self
            .pod("pod-1")?
            .enter(|| UdpSocket::bind("0.0.0.0:0"))??;
        socket.set_read_timeout(Some(Duration::from_secs(10)))?;
        let mut last = u32::from(round) << 24;
        let mut new_names = |count: u32| {
            last += count;
            last - count..last
        };
        self.evicts("RESOLVED", || {
            resolve(&socket, "allowed", new_names(FLOWS.into()))
        })?;
        ensure!(
            self.kernel()?
                .resolved()?
                .iter()
                .any(|row| row.ttl_s > 7_000),
            "--fqdn-min-ttl has no effect"
        );
        let misses_repeats = |names: Range<u32>| {
            resolve(&socket, "unknown", names.clone())?;
            let before = self.outside.queries();
            resolve(&socket, "unknown", names).map(|()| self.outside.queries() > before)
        };
        if round == 0 {
            ensure!(
                !misses_repeats(new_names(200))?,
                "the DNS cache loses answers although it has room"
            );
        }
        resolve(&socket, "unknown", new_names(DNS_CACHE_LEN))?;
        self.observe("dns_external", || {
            Ok(self.pressure("dns_external")? >= 1.0 && misses_repeats(new_names(200))?)
        })?;
        // Each spelling is cached on its own, and these are a quarter more than fit.
        let spelling = |number: u32| {
            let letter = |(at, letter): (usize, char)| {
                if u64::from(number) >> at & 1 == 0 {
                    letter
                } else {
                    letter.to_ascii_uppercase()
                }
            };
            "\x0akubernetes\x07default\x03svc\x07cluster\x05local"
                .char_indices()
                .map(letter)
                .collect::<String>()
        };
        let names: BTreeSet<String> = (0..5 * ANSWER_CACHE_LEN).map(spelling).collect();
        let ask = |count| {
            names
                .iter()
                .take(count)
                .try_for_each(|name| query(&socket, name))
        };
        self.fills(&["dns_cluster"], || ask(ANSWER_CACHE_LEN as usize))?;
        ask(names.len())
    }

    /// Overflows the maps of a capture, and the table of fragments that wait for their first.
    pub(super) fn fill_buffers(&self) -> Result<()> {
        let kernel = self.kernel()?;
        let host = self.host();
        let target = SocketAddr::new(OUTSIDE.into(), 9);
        let capture = kernel.capture(1_500, None)?;
        let ends: Vec<_> = (0..=self.size("CAPTURE_FILTER")? as u16)
            .map(|port| (OUTSIDE, port).into())
            .collect();
        self.observe("CAPTURE_FILTER", || {
            Ok(capture.renew(&ends).is_err() && self.pressure("CAPTURE_FILTER")? >= 1.0)
        })?;
        self.observe("PACKETS", || {
            capture.renew(&[target])?;
            send(
                &host,
                Ipv4Addr::UNSPECIFIED,
                std::iter::repeat_n(target, 1_000),
                1_400,
            )?;
            Ok(capture.lost() > 0 && self.pressure("PACKETS")? > 0.99)
        })?;
        let IpAddr::V4(own) = self.address else {
            bail!("the node has no IPv4 address")
        };
        let holds_all = || {
            let ifindex = nix::net::if_::if_nametoindex("eth0")?;
            let before = self.drops("fragment_held")?;
            for [high, low] in (0..FRAGMENTS).map(u16::to_be_bytes) {
                let header = [8, 0, 0x45, 0, 0, 28, high, low, 0, 1, 64, 17, 0, 0];
                let mut frame = [
                    &[0; 12][..],
                    &header,
                    &OUTSIDE.octets(),
                    &own.octets(),
                    &[0; 8],
                ]
                .concat();
                kernel.test_run(&format!("host_ingress_{ifindex}"), &mut frame, ifindex)?;
            }
            anyhow::Ok(self.drops("fragment_held")? >= before + u64::from(FRAGMENTS))
        };
        self.observe("FRAGMENT_QUEUE", || {
            Ok(host.enter(holds_all)?? && self.pressure("FRAGMENT_QUEUE")? > 0.0)
        })
    }
}

/// Connects with a single SYN.
pub(super) fn connect(target: SocketAddr) -> io::Result<TcpStream> {
    TcpStream::connect_timeout(&target, Duration::from_millis(500))
}

/// Sends a datagram to each target, from one new socket.
fn send(
    netns: &Netns,
    from: Ipv4Addr,
    targets: impl IntoIterator<Item = SocketAddr>,
    len: usize,
) -> Result<()> {
    let socket = netns.enter(|| UdpSocket::bind((from, 0)))??;
    Ok(targets
        .into_iter()
        .try_for_each(|target| socket.send_to(&vec![b'x'; len], target).map(drop))?)
}

/// Resolves `NUMBER.DOMAIN.test` for each number. The domain has seven letters.
fn resolve(socket: &UdpSocket, domain: &str, mut numbers: Range<u32>) -> Result<()> {
    numbers.try_for_each(|number| query(socket, &format!("\x08{number:08x}\x07{domain}\x04test")))
}

/// Expects one address for a name in wire format.
fn query(socket: &UdpSocket, name: &str) -> Result<()> {
    let mut answer = [0; 512];
    socket.send_to(
        format!("id\x01\0\0\x01\0\0\0\0\0\0{name}\0\0\x01\0\x01").as_bytes(),
        DNS,
    )?;
    socket.recv(&mut answer).context("wait for a DNS answer")?;
    ensure!(answer[6..8] == [0, 1], "no address for {name:?}");
    Ok(())
}
