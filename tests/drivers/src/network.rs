//! The machine's devices and addresses.

use std::io::Write as _;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use skep_testkit::Netns;

/// The node's NICs, in the order of `tests/vm/drivers.sh`. `peerN` is at the other end of the Nth.
const NICS: [&str; 4] = ["nic0", "nic1", "fixed-mtu", "unmergeable"];

/// A subnet on the node's `uplink` and the peer's `wire`, or on a VLAN of both.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Subnet {
    /// The VLAN id, or 0.
    vlan: u8,
}

pub(crate) const UNTAGGED: Subnet = Subnet { vlan: 0 };
pub(crate) const TAGGED: Subnet = Subnet { vlan: 7 };
/// A VLAN that is not among the node's external interfaces.
pub(crate) const UNSERVED: Subnet = Subnet { vlan: 8 };

/// The namespaces of the node and the peer.
pub(crate) struct Network {
    pub(crate) node: Netns,
    pub(crate) peer: Netns,
    /// The NIC that is named `uplink` now.
    renamed: Option<&'static str>,
}

impl Subnet {
    /// The addresses of the backend. These are IPv4 and IPv6, as all others.
    pub(crate) fn backend(self) -> [IpAddr; 2] {
        self.host(1)
    }

    pub(crate) fn node(self) -> [IpAddr; 2] {
        self.host(11)
    }

    /// The external IPs of the subnet's Services, which the peer routes to the node.
    pub(crate) fn frontend(self) -> [IpAddr; 2] {
        let host = self.vlan + 1;
        let v6 = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, host.into());
        [Ipv4Addr::new(198, 51, 100, host).into(), v6.into()]
    }

    /// The name of the subnet's interface on a trunk.
    pub(crate) fn interface(self, trunk: &str) -> String {
        match self.vlan {
            0 => trunk.to_owned(),
            vlan => format!("{trunk}.{vlan}"),
        }
    }

    fn host(self, host: u8) -> [IpAddr; 2] {
        let v6 = Ipv6Addr::new(0xfd00, self.vlan.into(), 0, 0, 0, 0, 0, host.into());
        [Ipv4Addr::new(10, self.vlan, 0, host).into(), v6.into()]
    }

    /// The commands that set up the subnet's interface with a host's addresses.
    fn set_up(self, trunk: &str, [v4, v6]: [IpAddr; 2]) -> String {
        let name = self.interface(trunk);
        let create = match self.vlan {
            0 => String::new(),
            vlan => format!("link add {name} link {trunk} type vlan id {vlan}"),
        };
        format!(
            "{create}; link set {name} up; \
             address add {v4}/24 dev {name}; address add {v6}/64 dev {name} nodad"
        )
    }
}

impl Network {
    /// Names the NICs, and gives one end of each cable to the peer.
    pub(crate) fn new() -> Result<Self> {
        let peer = Netns::create("peer")?;
        for (cable, nic) in NICS.iter().enumerate() {
            let [near, far] = [2 * cable, 2 * cable + 1];
            ip(&format!(
                "link set eth{near} name {nic}; link set eth{far} netns peer name peer{cable}"
            ))?;
        }
        ip("link set lo up")?;

        let sysctl = |path: &str, value| std::fs::write(format!("/proc/sys/net/{path}"), value);
        sysctl("ipv4/ip_forward", "1")?;
        sysctl("ipv6/conf/all/forwarding", "1")?;
        Ok(Self {
            node: Netns::existing("/proc/1/ns/net"),
            peer,
            renamed: None,
        })
    }

    /// Makes a NIC the node's `uplink`.
    pub(crate) fn use_nic(&mut self, nic: &'static str) -> Result<()> {
        let cable = NICS.iter().position(|it| *it == nic).context("no NIC")?;
        ip(&format!("link set {nic} name uplink"))?;
        self.renamed = Some(nic);
        self.peer_ip(&format!(
            "link add wire type bond mode active-backup; link set peer{cable} master wire"
        ))?;
        self.add(UNTAGGED)
    }

    /// Makes a bond of the first two NICs the node's `uplink`. The peer has a bond of that mode.
    pub(crate) fn use_bond(&self, options: &str) -> Result<()> {
        let bond = |name: &str, port: &str| {
            format!(
                "link add {name} type bond miimon 100 {options}; \
                 link set {port}0 master {name}; link set {port}1 master {name}"
            )
        };
        ip(&bond("uplink", "nic"))?;
        self.peer_ip(&bond("wire", "peer"))?;
        self.add(UNTAGGED)
    }

    /// Makes a veth the node's `uplink`.
    pub(crate) fn use_veth(&self) -> Result<()> {
        ip("link add uplink type veth peer name wire netns peer")?;
        self.add(UNTAGGED)
    }

    /// Adds a subnet at both ends.
    pub(crate) fn add(&self, subnet: Subnet) -> Result<()> {
        ip(&subnet.set_up("uplink", subnet.node()))?;
        self.peer_ip(&subnet.set_up("wire", subnet.backend()))?;

        // Only these routes choose the client's addresses, so the backend answers from its own.
        let wire = subnet.interface("wire");
        let [client_v4, client_v6] = subnet.host(2);
        let [frontend_v4, frontend_v6] = subnet.frontend();
        let [node_v4, node_v6] = subnet.node();
        self.peer_ip(&format!(
            "address add {client_v4}/24 dev {wire}; \
             address add {client_v6}/64 dev {wire} nodad preferred_lft 0; \
             route add {frontend_v4} via {node_v4} src {client_v4}; \
             route add {frontend_v6} via {node_v6} src {client_v6}"
        ))
    }

    /// Sets the MTU of these subnets' interfaces at both ends.
    pub(crate) fn set_mtu(&self, subnets: &[Subnet], mtu: u16) -> Result<()> {
        let commands = |trunk| {
            let set = |it: &Subnet| format!("link set {} mtu {mtu};", it.interface(trunk));
            subnets.iter().map(set).collect::<String>()
        };
        self.peer_ip(&commands("wire"))?;
        ip(&commands("uplink"))
    }

    /// Removes `uplink` and `wire`, with all that is stacked on them.
    pub(crate) fn reset(&mut self) -> Result<()> {
        match self.renamed.take() {
            Some(nic) => {
                // Not every test adds the VLANs.
                for subnet in [TAGGED, UNSERVED] {
                    let _absent = ip(&format!("link del {}", subnet.interface("uplink")));
                }
                ip(&format!(
                    "link set uplink down; address flush dev uplink; \
                     link set uplink mtu 1500 name {nic}"
                ))?;
            }
            None => ip("link del uplink")?,
        }
        // A veth has taken its peer with it.
        let _absent = self.peer_ip("link del wire");
        Ok(())
    }

    /// As [`ip`], in the peer.
    pub(crate) fn peer_ip(&self, commands: &str) -> Result<()> {
        self.peer.enter(|| ip(commands))?
    }
}

/// Runs commands of `ip`, separated by semicolons, in one process.
pub(crate) fn ip(commands: &str) -> Result<()> {
    let mut child = Command::new("ip")
        .args(["-batch", "-"])
        .stdin(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
    let mut input = child.stdin.take().context("no pipe")?;
    writeln!(input, "{}", commands.replace(';', "\n"))?;
    drop(input);

    let output = child.wait_with_output()?;
    let error = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "ip {commands}: {error}");
    Ok(())
}

/// A number of one of the node's devices, such as `mtu` or `statistics/rx_packets`.
pub(crate) fn read_number(device: &str, file: &str) -> Result<u64> {
    let text = std::fs::read_to_string(format!("/sys/class/net/{device}/{file}"))?;
    Ok(text.trim().parse()?)
}
