//! Packets that wait for a Service to wake, and the device for the host's own (ADR 353).

use std::io;
use std::net::IpAddr;
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::time::Duration;

use etherparse::checksum::Sum16BitWords;
use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL};
use rtnetlink::packet_route::RouteNetlinkMessage::{DelLink, NewLink, NewRoute, SetLink};
use rtnetlink::{LinkUnspec, LinkVeth, RouteMessageBuilder};
use skep_abi::{ConfigFlags, HOLDS, Ip, PROTO_TCP, TUNNEL_MAC, WAITING, hold_row};
use skep_logic::{IpHeader, has_partial_checksum};

use crate::datapath::Datapath;
use crate::error::{Context as _, Error};
use crate::inspect::waiting::{WaitingPacket, WaitingPackets};
use crate::kernel::clock::deadline_ns;
use crate::kernel::interface::interface_index;
use crate::kernel::netlink::RouteNetlink;
use crate::kernel::ring::watch_ring;
use crate::kernel::sys;
use crate::loader::attach::{WAIT_DEVICES, ensure_wait_link, wait_interface};

impl Datapath {
    /// Opens the buffer of waiting packets. Needs a Tokio runtime with I/O.
    ///
    /// # Errors
    /// The buffer cannot be mapped.
    pub fn waiting_packets(&self) -> Result<WaitingPackets, Error> {
        watch_ring(&self.pins, &WAITING).map(WaitingPackets)
    }

    /// Makes the new TCP connections to a service wait for `lease`, even if it has backends. Those
    /// that [`Datapath::resend`] sends go on. `None` ends the hold.
    ///
    /// # Errors
    /// The map cannot be written.
    pub fn hold(&self, service: u32, lease: Option<Duration>) -> Result<(), Error> {
        self.inspect().maps[HOLDS].put(&hold_row(service), &lease.map_or(0, deadline_ns))
    }

    /// Sets whether any Service answers empty connections, so that the programs look for their SYN
    /// cookies.
    ///
    /// # Errors
    /// The map cannot be written.
    pub fn set_answers_empty(&self, on: bool) -> Result<(), Error> {
        self.set_flag(ConfigFlags::ANSWERS_EMPTY, on)
    }

    /// Lets a packet arrive at its interface again, where all checks apply to it. If it would still
    /// wait and `is_last` is set, it is refused. Call it in the node's network namespace.
    ///
    /// # Errors
    /// The packet has no frame, or its interface is gone.
    pub fn resend(&self, packet: WaitingPacket, is_last: bool) -> Result<(), Error> {
        let mut frame = packet.frame;
        complete_checksum(&mut frame);
        self.receive(frame, packet.ifindex, is_last)
            .context(|| format!("resend a packet from {}", packet.client))
    }

    /// Lets a frame arrive at an interface. With `is_last`, it does not wait for a Service.
    pub(super) fn receive(
        &self,
        mut frame: Vec<u8>,
        ifindex: u32,
        is_last: bool,
    ) -> io::Result<()> {
        let mut context = sys::RunContext::default();
        context[sys::SKB_MARK] = is_last.into();
        context[sys::SKB_IFINDEX] = ifindex;
        let programs = Arc::clone(&self.state().programs);
        match sys::test_run(programs.get("wait_resend").as_fd(), &mut frame, &context, 1)? {
            (0, _) => Ok(()),
            _ => Err(io::ErrorKind::NetworkDown.into()),
        }
    }

    /// Creates or repairs the device and the routes for the host's waiting connections. Call it in
    /// the node's network namespace.
    ///
    /// # Errors
    /// A netlink request fails, or the kernel rejects the program.
    pub fn ensure_wait_device(&self) -> Result<(), Error> {
        let [near, far] = WAIT_DEVICES;
        ensure_pair().context(|| format!("set up interface {near}"))?;
        let state = self.state();
        let ifindex = interface_index(near)?;
        ensure_wait_link(&self.pins, &state.programs, interface_index(far)?)?;
        let mut own = [state.config.node_v4, state.config.node_v6]
            .into_iter()
            .filter(|own| !own.is_none());
        drop(state);
        own.try_for_each(|own| ensure_route(own, ifindex))
            .context(|| format!("add a route to interface {near}"))
    }

    /// Repairs the wait device, if the node has one.
    ///
    /// # Errors
    /// As for [`Datapath::ensure_wait_device`].
    pub fn repair_wait_device(&self) -> Result<(), Error> {
        wait_interface().map_or(Ok(()), |_| self.ensure_wait_device())
    }
}

/// Removes what [`Datapath::ensure_wait_device`] has created, if anything.
///
/// # Errors
/// A netlink request fails.
pub fn remove_wait_device() -> Result<(), Error> {
    let Ok(ifindex) = interface_index(WAIT_DEVICES[0]) else {
        return Ok(());
    };
    let removed = RouteNetlink::open()
        .and_then(|mut it| it.call(DelLink(LinkUnspec::new_with_ifindex(ifindex).build()), 0));
    removed
        .map(drop)
        .context(|| format!("remove interface {}", WAIT_DEVICES[0]))
}

fn ensure_pair() -> io::Result<()> {
    let mut netlink = RouteNetlink::open()?;
    let [near, far] = WAIT_DEVICES;
    created(netlink.call(
        NewLink(LinkVeth::new(near, far).build()),
        NLM_F_CREATE | NLM_F_EXCL,
    ))?;

    for name in WAIT_DEVICES {
        // Without ARP, frames are addressed to the sender's own MAC address. The route to the
        // backend has the effective MTU.
        let interface = LinkUnspec::new_with_name(name)
            .address(TUNNEL_MAC.to_vec())
            .mtu(u16::MAX.into())
            .arp(false);
        netlink.call(SetLink(interface.up().build()), 0)?;
    }
    Ok(())
}

fn ensure_route(own: Ip, ifindex: u32) -> io::Result<()> {
    let route = RouteMessageBuilder::<IpAddr>::new_static()
        .destination_prefix(
            own.wait_address().into(),
            if own.is_v4() { 32 } else { 128 },
        )
        .pref_source(own.into());
    created(RouteNetlink::open()?.call(
        NewRoute(route.output_interface(ifindex).build()),
        NLM_F_CREATE | NLM_F_EXCL,
    ))
}

/// Ignores the error that an object exists already.
fn created<T>(reply: io::Result<T>) -> io::Result<()> {
    reply.map(drop).or_else(|error| {
        if error.kind() == io::ErrorKind::AlreadyExists {
            Ok(())
        } else {
            Err(error)
        }
    })
}

/// Completes a checksum that the sender has offloaded. Other checksums stay, even wrong ones.
fn complete_checksum(frame: &mut [u8]) -> Option<()> {
    let ip = IpHeader::parse(frame)
        .ok()?
        .filter(|ip| has_partial_checksum(&*frame, ip))?;
    let segment = frame
        .get_mut(ip.l4..)?
        .get_mut(..usize::from(ip.payload_len))?;
    let sum = Sum16BitWords::new()
        .add_slice(segment)
        .to_ones_complement_with_no_zero();
    // The checksum's offset in a TCP or UDP header.
    let at = if ip.proto == PROTO_TCP { 16 } else { 6 };
    segment
        .get_mut(at..at + 2)?
        .copy_from_slice(&sum.to_ne_bytes());
    Some(())
}
