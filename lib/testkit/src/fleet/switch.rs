//! The network that connects the nodes: a bridge in its own namespace, with one port for each node
//! and one for a host outside the cluster.

use anyhow::{Context, Result, ensure};

use super::record::{Family, Record, netns_name, rack_netns_name, subnet_addresses};
use crate::Netns;

/// The name of a node's interface on this network.
pub(super) const INTERFACE: &str = "eth0";
const BRIDGE: &str = "br0";
const OUTSIDE_PORT: &str = "out0";
/// The interface of a rack's router that leads to its host.
const RACK_INTERFACE: &str = "rack0";
/// The host number of each subnet's default gateway. On the bridge, that is the host outside the
/// cluster.
const GATEWAY: u8 = 254;
const FORWARDING: [&str; 2] = [
    "/proc/sys/net/ipv4/ip_forward",
    "/proc/sys/net/ipv6/conf/all/forwarding",
];
/// The nftables table on the bridge that blocks traffic between nodes.
const TABLE: &str =
    "add table bridge skep; add chain bridge skep cuts { type filter hook forward priority 0; }";

pub(super) struct Switch {
    netns: Netns,
    outside: Netns,
}

impl Switch {
    pub(super) fn new(cluster: &str) -> Self {
        let netns = |suffix: &str| Netns::existing(&format!("skep-{cluster}-{suffix}"));
        Self {
            netns: netns("sw"),
            outside: netns("out"),
        }
    }

    pub(super) fn into_outside(self) -> Netns {
        self.outside
    }

    /// Creates the bridge and all namespaces.
    pub(super) fn create(&self, record: &Record) -> Result<()> {
        Netns::make(self.netns.name())?;
        Netns::make(self.outside.name())?;
        self.netns.ip(&["link", "add", BRIDGE, "type", "bridge"])?;
        self.netns.ip(&["link", "set", BRIDGE, "up"])?;
        let family = record.options.family;
        let subnet = record.options.subnet();
        let hosts = record.hosts();
        self.plug(&self.outside, OUTSIDE_PORT)?;
        configure(&self.outside, INTERFACE, (subnet, GATEWAY), family)?;
        for (name, number) in hosts.iter().zip(1..) {
            Netns::make(&netns_name(name))?;
            let host = Netns::existing(&netns_name(name));
            if !record.options.racks {
                self.plug(&host, &port(number))?;
                configure(&host, INTERFACE, (subnet, number), family)?;
                route(&host, None, (subnet, GATEWAY), family)?;
                continue;
            }
            Netns::make(&rack_netns_name(name))?;
            let router = Netns::existing(&rack_netns_name(name));
            router.enter(|| {
                FORWARDING
                    .iter()
                    .try_for_each(|path| std::fs::write(path, "1"))
            })??;
            self.plug(&router, &port(number))?;
            configure(&router, INTERFACE, (0, number), family)?;
            let mut others = (1..).take(hosts.len()).filter(|other| *other != number);
            others.try_for_each(|other| route(&router, Some(other), (0, other), family))?;
            host.ip(&[
                "link",
                "add",
                INTERFACE,
                "type",
                "veth",
                "peer",
                "name",
                RACK_INTERFACE,
                "netns",
                router.name(),
            ])?;
            configure(&router, RACK_INTERFACE, (number, GATEWAY), family)?;
            configure(&host, INTERFACE, (number, 1), family)?;
            route(&host, None, (number, GATEWAY), family)?;
        }
        self.nft(TABLE)
    }

    fn plug(&self, host: &Netns, port: &str) -> Result<()> {
        host.ip(&[
            "link",
            "add",
            INTERFACE,
            "type",
            "veth",
            "peer",
            "name",
            port,
            "netns",
            self.netns.name(),
        ])?;
        self.netns
            .ip(&["link", "set", port, "master", BRIDGE, "up"])
    }

    /// Moves all ports to another cluster's bridge.
    pub(super) fn move_ports(&self, record: &Record, to: &Self) -> Result<()> {
        let hosts = (1..).take(record.hosts().len()).map(port);
        for port in hosts.chain([OUTSIDE_PORT.to_owned()]) {
            let name = format!("peer-{port}");
            let renamed = ["netns", to.netns.name(), "name", &name];
            self.netns
                .ip(&[&["link", "set", &port], &renamed[..]].concat())?;
            to.netns
                .ip(&["link", "set", &name, "master", BRIDGE, "up"])?;
        }
        Ok(())
    }

    pub(super) fn cut(&self, a: u8, b: u8) -> Result<()> {
        for (from, to) in [(a, b), (b, a)] {
            let from = port(from);
            let to = port(to);
            self.nft(&format!(
                "add rule bridge skep cuts iifname {from} oifname {to} drop"
            ))?;
        }
        Ok(())
    }

    pub(super) fn isolate(&self, number: u8) -> Result<()> {
        let rule = |side| {
            self.nft(&format!(
                "add rule bridge skep cuts {side} {} drop",
                port(number)
            ))
        };
        ["iifname", "oifname"].into_iter().try_for_each(rule)
    }

    pub(super) fn drop_if(&self, condition: &str) -> Result<()> {
        self.nft(&format!("add rule bridge skep cuts {condition} drop"))
    }

    pub(super) fn heal(&self) -> Result<()> {
        self.nft("flush chain bridge skep cuts")
    }

    fn nft(&self, rules: &str) -> Result<()> {
        let output = self
            .netns
            .command("nft")?
            .arg(rules)
            .output()
            .context("run nft (install nftables)")?;
        ensure!(
            output.status.success(),
            "nft {rules}: {}",
            String::from_utf8_lossy(&output.stderr).trim()
        );
        Ok(())
    }

    pub(super) fn remove(&self) -> Result<()> {
        Netns::remove_stale(self.netns.name())?;
        Netns::remove_stale(self.outside.name())
    }
}

fn port(number: u8) -> String {
    format!("node{number}")
}

/// Gives an interface its addresses, and sets it up.
fn configure(
    netns: &Netns,
    interface: &str,
    (subnet, host): (u8, u8),
    family: Family,
) -> Result<()> {
    let (v4, v6) = subnet_addresses(subnet, host);
    if family.has_v4() {
        netns.ip(&["addr", "add", &format!("{v4}/24"), "dev", interface])?;
    }
    if family.has_v6() {
        netns.ip(&[
            "addr",
            "add",
            &format!("{v6}/64"),
            "dev",
            interface,
            "nodad",
        ])?;
    }
    netns.ip(&["link", "set", interface, "up"])
}

/// Adds the routes to a subnet, or the default routes.
fn route(netns: &Netns, to: Option<u8>, (subnet, gateway): (u8, u8), family: Family) -> Result<()> {
    let to = to.map(|to| subnet_addresses(to, 0));
    let via = subnet_addresses(subnet, gateway);
    let (v4, v6) = to
        .map(|(v4, v6)| (format!("{v4}/24"), format!("{v6}/64")))
        .unzip();
    if family.has_v4() {
        netns.ip(&[
            "route",
            "add",
            v4.as_deref().unwrap_or("default"),
            "via",
            &via.0.to_string(),
        ])?;
    }
    if family.has_v6() {
        netns.ip(&[
            "-6",
            "route",
            "add",
            v6.as_deref().unwrap_or("default"),
            "via",
            &via.1.to_string(),
        ])?;
    }
    Ok(())
}
