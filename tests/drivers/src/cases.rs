//! The tests.

use std::os::fd::IntoRawFd as _;

use anyhow::{Context as _, Result, ensure};
use skep_bpf::Metric;
use skep_netns::{Offload, POD_PORT, Server, set_offload, xdp_pass_all};

use crate::daemon::{Daemon, Flags};
use crate::network::{Network, Subnet, TAGGED, UNSERVED, UNTAGGED, ip, read_number};
use crate::traffic::{Hook, check_balanced, connect, echo, echo_once, is_echoed, send_through};

type Case = fn(&mut Machine) -> Result<()>;

/// All tests. They are sorted by the daemon's flags, so that it is rarely restarted.
pub(crate) const CASES: [(&str, Case); 11] = [
    ("nic_with_vlans", nic_with_vlans),
    ("bond_failover", bond_failover),
    ("bond_lacp", bond_lacp),
    ("bond_of_another_mode", bond_of_another_mode),
    ("jumbo_frames_on_a_nic", jumbo_frames_on_a_nic),
    ("jumbo_frames_on_a_bond", jumbo_frames_on_a_bond),
    ("vlan_offload", vlan_offload),
    ("forwarding_nothing", forwarding_nothing),
    (
        "jumbo_frames_without_a_daemon",
        jumbo_frames_without_a_daemon,
    ),
    ("auto_follows_the_services", auto_follows_the_services),
    ("defaults_leave_virtio_alone", defaults_leave_virtio_alone),
];

const BOTH: [Subnet; 2] = [UNTAGGED, TAGGED];
const STANDARD: u16 = 1_500;
const JUMBO: u16 = 9_000;
/// The largest MTU at which virtio-net keeps its program without multi-buffer support.
const ONE_PAGE: u16 = 3_490;

/// The node and its peer.
pub(crate) struct Machine {
    network: Network,
    daemon: Option<Daemon>,
    /// Whether virtio-net passes jumbo frames to XDP, as since Linux 6.3.
    has_multi_buffer: bool,
    _backend: Server,
}

impl Machine {
    pub(crate) fn new() -> Result<Self> {
        let network = Network::new()?;
        let release = std::fs::read_to_string("/proc/sys/kernel/osrelease")?;
        let version: Vec<u32> = release.split('.').take(2).flat_map(str::parse).collect();
        Ok(Self {
            _backend: Server::start_dual(&network.peer, "backend", POD_PORT),
            network,
            daemon: None,
            has_multi_buffer: version.as_slice() >= [6, 3].as_slice(),
        })
    }

    /// Removes a test's devices, and waits until the daemon has noticed.
    pub(crate) fn reset(&mut self) -> Result<()> {
        self.network.reset()?;
        let daemon = self.daemon()?;
        daemon.await_status("no devices", |status| Ok(status.devices.is_empty()))?;
        daemon.take_events();
        Ok(())
    }

    /// Starts a daemon, unless one with these flags is running.
    fn run(&mut self, flags: Flags) -> Result<()> {
        if self.daemon.as_ref().is_none_or(|it| it.flags != flags) {
            self.daemon = None;
            self.daemon = Some(Daemon::start(flags)?);
        }
        Ok(())
    }

    fn daemon(&self) -> Result<&Daemon> {
        self.daemon.as_ref().context("no daemon is running")
    }

    fn check(&self, subnets: &[Subnet], len: u16, hook: Hook) -> Result<()> {
        let daemon = self.daemon()?;
        subnets
            .iter()
            .try_for_each(|subnet| check_balanced(&self.network, daemon, (*subnet, len), hook))
    }

    /// Checks that the Node has got an Event with this text.
    fn check_event(&self, text: &str) -> Result<()> {
        let events = self.daemon()?.take_events();
        ensure!(events.iter().any(|it| it.contains(text)), "{events:?}");
        Ok(())
    }

    /// Checks that jumbo frames arrive at `devices`, whose MTU was raised under the program.
    fn check_jumbo_frames(&self, devices: &[&str]) -> Result<()> {
        let (state, hook) = if self.has_multi_buffer {
            ("attached", Hook::Xdp)
        } else {
            ("not attached: the driver would drop jumbo", Hook::Tc)
        };
        for device in devices {
            self.daemon()?.await_state(device, state)?;
        }

        for device in devices.iter().chain(&["uplink"]) {
            ensure!(
                read_number(device, "mtu")? == u64::from(JUMBO),
                "MTU of {device}"
            );
        }
        self.check(&[UNTAGGED], JUMBO, hook)
    }
}

fn nic_with_vlans(machine: &mut Machine) -> Result<()> {
    machine.run(Flags::Native)?;
    machine.network.use_nic("nic0")?;
    machine.network.add(UNSERVED)?;
    machine.network.add(TAGGED)?;
    let daemon = machine.daemon()?;
    daemon.await_active_ports(TAGGED, &["uplink"])?;
    machine.check(&BOTH, STANDARD, Hook::Xdp)?;

    // A known flow arrives in a VLAN that the node does not serve. That interface counts only what
    // XDP has passed on.
    let [frontend, _] = UNTAGGED.frontend();
    let socket = connect(&machine.network, frontend);
    echo_once(&socket, STANDARD)?;
    let [gateway, _] = UNSERVED.node();
    let detour = format!("route replace {frontend} via {gateway}");
    machine.network.peer_ip(&detour)?;
    send_through(&machine.network, &socket, "uplink.8")?;

    ensure!(daemon.take_events().is_empty(), "no action is needed");
    Ok(())
}

fn bond_failover(machine: &mut Machine) -> Result<()> {
    machine.run(Flags::Native)?;
    let network = &machine.network;
    let daemon = machine.daemon()?;
    network.use_bond("mode active-backup")?;
    network.add(TAGGED)?;
    network.peer_ip("link set wire type bond active_slave peer0")?;
    ip("link set uplink type bond active_slave nic0")?;
    daemon.await_active_ports(TAGGED, &["nic0"])?;
    daemon.await_state("nic1", "attached, but idle")?;
    machine.check(&BOTH, STANDARD, Hook::Xdp)?;

    // The peer still sends to the former port, as a switch does until it has learned the new one.
    let sockets = BOTH.map(|subnet| connect(network, subnet.frontend()[0]));
    sockets.iter().try_for_each(|it| echo_once(it, STANDARD))?;
    ip("link set uplink type bond active_slave nic1")?;
    daemon.await_active_ports(TAGGED, &["nic1"])?;
    let before = daemon.counter(Metric::XdpForward)?;
    for socket in &sockets {
        send_through(network, socket, "nic0")?;
    }
    let forwarded = daemon.counter(Metric::XdpForward)? - before;
    ensure!(forwarded == 0, "{forwarded} forwarded from a backup port");

    network.peer_ip("link set wire type bond active_slave peer1")?;
    sockets.iter().try_for_each(|it| echo_once(it, STANDARD))?;
    machine.check(&BOTH, STANDARD, Hook::Xdp)?;

    // The bond fails over by itself, and the program leaves a port that leaves the bond.
    ip("link set nic1 down")?;
    network.peer_ip("link set peer1 down")?;
    daemon.await_active_ports(TAGGED, &["nic0"])?;
    ip("link set nic1 nomaster")?;
    daemon.await_status("one port", |status| Ok(status.devices.len() == 1))?;
    // A device has room for only one program.
    drop(xdp_pass_all(read_number("nic1", "ifindex")?.try_into()?)?);
    machine.check(&[UNTAGGED], STANDARD, Hook::Xdp)
}

fn bond_lacp(machine: &mut Machine) -> Result<()> {
    machine.run(Flags::Native)?;
    let options = "mode 802.3ad lacp_rate fast xmit_hash_policy layer3+4";
    machine.network.use_bond(options)?;
    machine.network.add(TAGGED)?;
    let daemon = machine.daemon()?;
    daemon.await_active_ports(TAGGED, &["nic0", "nic1"])?;
    machine.check(&BOTH, STANDARD, Hook::Xdp)
}

fn bond_of_another_mode(machine: &mut Machine) -> Result<()> {
    machine.run(Flags::Native)?;
    machine.network.use_bond("mode balance-tlb")?;
    let daemon = machine.daemon()?;
    daemon.await_state("uplink", "not attached: bond mode balance-tlb")?;
    machine.check_event("XDPNotAttached: XDP on uplink is not attached: bond mode")?;
    machine.check(&[UNTAGGED], STANDARD, Hook::Tc)
}

fn jumbo_frames_on_a_nic(machine: &mut Machine) -> Result<()> {
    machine.run(Flags::Native)?;
    machine.network.use_nic("nic0")?;
    machine.network.add(TAGGED)?;
    machine.daemon()?.await_active_ports(TAGGED, &["uplink"])?;
    machine.network.set_mtu(&BOTH, ONE_PAGE)?;
    machine.check(&BOTH, ONE_PAGE, Hook::Xdp)?;

    machine.network.set_mtu(&[UNTAGGED], JUMBO)?;
    machine.check_jumbo_frames(&["uplink"])?;
    if !machine.has_multi_buffer {
        machine.check_event("XDPNotAttached: XDP on uplink is not attached: the driver would")?;
    }

    machine.network.set_mtu(&[UNTAGGED], STANDARD)?;
    machine.daemon()?.await_state("uplink", "attached")?;
    machine.check(&[UNTAGGED], STANDARD, Hook::Xdp)
}

fn jumbo_frames_on_a_bond(machine: &mut Machine) -> Result<()> {
    machine.run(Flags::Native)?;
    machine.network.use_bond("mode balance-xor")?;
    let ports = ["nic0", "nic1"];
    machine.daemon()?.await_active_ports(UNTAGGED, &ports)?;
    machine.network.set_mtu(&[UNTAGGED], JUMBO)?;
    machine.check_jumbo_frames(&ports)
}

/// virtio-net has no VLAN offloads, but a veth does.
fn vlan_offload(machine: &mut Machine) -> Result<()> {
    machine.run(Flags::Native)?;
    let network = &machine.network;
    let daemon = machine.daemon()?;
    use_wired_veth(network)?;
    daemon.await_state("uplink", "attached")?;

    network.add(TAGGED)?;
    daemon.await_state("uplink", "not attached: VLAN receive offload")?;
    machine.check_event("rxvlan off")?;
    machine.check(&BOTH, STANDARD, Hook::Tc)?;

    set_offload(&network.peer, "wire", Offload::Vlan, false);
    set_offload(&network.node, "uplink", Offload::Vlan, false);
    daemon.await_active_ports(TAGGED, &["uplink"])?;
    machine.check(&BOTH, STANDARD, Hook::Xdp)
}

/// Without mergeable buffers, virtio-net accepts a program and never runs it.
fn forwarding_nothing(machine: &mut Machine) -> Result<()> {
    machine.run(Flags::Native)?;
    ip("link set unmergeable mtu 1500")?;
    machine.network.use_nic("unmergeable")?;
    machine.daemon()?.await_state("uplink", "attached")?;
    machine.check(&[UNTAGGED], STANDARD, Hook::Tc)?;
    await_forwarding(machine, "attached, but forwarding nothing: the clients'")?;
    machine.reset()?;

    // XDP cannot update the partial checksums that a veth's peer leaves.
    use_wired_veth(&machine.network)?;
    machine.daemon()?.await_state("uplink", "attached")?;
    machine.check(&[UNTAGGED], STANDARD, Hook::Xdp)?;
    await_forwarding(machine, "forwarding")?;
    set_offload(&machine.network.peer, "wire", Offload::Checksums, true);
    await_forwarding(machine, "attached, but forwarding nothing: it leaves")?;
    machine.check_event("XDPNotForwarding")
}

fn jumbo_frames_without_a_daemon(machine: &mut Machine) -> Result<()> {
    machine.run(Flags::Native)?;
    machine.network.use_nic("nic0")?;
    machine.network.add(TAGGED)?;
    machine.daemon()?.await_active_ports(TAGGED, &["uplink"])?;
    machine.check(&[UNTAGGED], STANDARD, Hook::Xdp)?;

    machine.daemon = None;
    machine.network.set_mtu(&BOTH, JUMBO)?;
    if !machine.has_multi_buffer {
        let is_lost = !is_echoed(&machine.network, UNTAGGED.frontend()[0], JUMBO)?;
        ensure!(is_lost, "this kernel's driver no longer drops jumbo frames");
    }

    // The new daemon can neither replace the program, nor simply detach it.
    machine.run(Flags::AutoWithVirtio)?;
    machine.check_jumbo_frames(&["uplink"])?;
    ensure!(
        read_number("uplink.7", "mtu")? == u64::from(JUMBO),
        "VLAN's MTU"
    );
    if machine.has_multi_buffer {
        return Ok(());
    }

    // `auto` does not take that risk.
    machine.check(&[TAGGED], JUMBO, Hook::Tc)?;
    machine.network.set_mtu(&[UNTAGGED], STANDARD)?;
    let state = "not attached: the driver would drop jumbo frames if the MTU were raised";
    machine.daemon()?.await_state("uplink", state)
}

fn auto_follows_the_services(machine: &mut Machine) -> Result<()> {
    machine.run(Flags::AutoWithVirtio)?;
    machine.network.use_nic("fixed-mtu")?;
    let daemon = machine.daemon()?;
    daemon.await_state("uplink", "attached")?;

    daemon.remove_services()?;
    daemon.await_state("uplink", "not attached: no Service")?;
    daemon.add_services()?;
    daemon.await_state("uplink", "attached")?;
    machine.check(&[UNTAGGED], STANDARD, Hook::Xdp)?;

    ensure!(daemon.take_events().is_empty(), "no action is needed");
    Ok(())
}

/// Any program would turn large receive off. Earlier versions attached one by default.
fn defaults_leave_virtio_alone(machine: &mut Machine) -> Result<()> {
    machine.run(Flags::AutoWithVirtio)?;
    machine.network.use_nic("fixed-mtu")?;
    machine.daemon()?.await_state("uplink", "attached")?;
    machine.check(&[UNTAGGED], STANDARD, Hook::Xdp)?;
    let socket = connect(&machine.network, UNTAGGED.frontend()[0]);
    echo_once(&socket, STANDARD)?;

    machine.run(Flags::Default)?;
    let state = "not attached: the driver is not in --xdp-drivers";
    machine.daemon()?.await_state("uplink", state)?;
    echo_once(&socket, STANDARD)?;
    machine.check(&[UNTAGGED], STANDARD, Hook::Tc)?;

    // A device has room for only one program.
    let ifindex = read_number("uplink", "ifindex")?.try_into()?;
    Ok(xdp_pass_all(ifindex).map(drop)?)
}

/// A veth that behaves as a NIC: its peer computes checksums, and receives what XDP sends.
fn use_wired_veth(network: &Network) -> Result<()> {
    network.use_veth()?;
    set_offload(&network.peer, "wire", Offload::Checksums, false);
    let attach = || -> Result<_> { Ok(xdp_pass_all(nix::net::if_::if_nametoindex("wire")?)?) };
    // The program stays until its interface is deleted.
    let _link = network.peer.enter(attach)??.into_raw_fd();
    Ok(())
}

/// Sends traffic until `skep net status` says this about it.
fn await_forwarding(machine: &Machine, text: &str) -> Result<()> {
    machine.daemon()?.await_status(text, |status| {
        echo(&machine.network, UNTAGGED.frontend()[0], 100, 200)?;
        Ok(status.forwarding.starts_with(text))
    })
}
