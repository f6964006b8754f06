//! Packets that wait for a Service to wake, and the device at which those of the host do (ADR 353).

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::time::Duration;

use aya::maps::{MapData, RingBuf};
use etherparse::checksum::Sum16BitWords;
use rtnetlink::packet_core::{NLM_F_CREATE, NLM_F_EXCL};
use rtnetlink::packet_route::RouteNetlinkMessage::{DelLink, NewLink, NewRoute, SetLink};
use rtnetlink::{LinkUnspec, LinkVeth, RouteMessageBuilder};
use skep_abi::{
    CT_TICK_BITS, Ip, PROTO_TCP, SvcKey, TUNNEL_MAC, TcProgram, WAITING, WaitingHeader,
};
use skep_logic::{IpHeader, has_partial_checksum};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use crate::error::Context as _;
use crate::inspect::events::open_ring;
use crate::kernel::clock::{now_ns, ticks};
use crate::kernel::netlink::Netlink;
use crate::kernel::sys;
use crate::loader::attach::{ensure_wait_link, interface_index};
use crate::{Datapath, Error};

/// A veth pair. The route to the wait address leads into the first, and the second has the program.
const WAIT_DEVICES: [&str; 2] = ["skep-wait", "skep-wait-peer"];
/// Packets that one call returns.
const BATCH_MAX: usize = 256;

/// Reads the packets that wait. There must be only one reader.
pub struct WaitingPackets(AsyncFd<RingBuf<MapData>>);

/// A SYN or a datagram for a sleeping Service.
#[derive(Clone, Debug)]
pub struct WaitingPacket {
    /// Its source.
    pub client: SocketAddr,
    /// The address that the client has called.
    pub called: SocketAddr,
    /// The frontend at that address. In a port range, its port is the listed one.
    pub frontend: SvcKey,
    /// Id of the service.
    pub service: u32,
    /// Where it came from.
    pub sender: Sender,
    /// How long it was in the buffer.
    pub age: Duration,
    /// The interface at which it arrived.
    pub ifindex: u32,
    /// The frame; empty if it cannot be sent again.
    pub frame: Vec<u8>,
}

/// The sender of a [`WaitingPacket`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Sender {
    /// A process in the host network.
    Host,
    /// A local pod, by the hash of its namespace.
    Namespace(u32),
    /// Another host.
    Outside,
}

impl std::fmt::Debug for WaitingPackets {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("WaitingPackets").finish_non_exhaustive()
    }
}

impl WaitingPackets {
    /// Waits for packets. Canceling it loses none.
    ///
    /// # Errors
    /// The buffer cannot be polled.
    pub async fn next(&mut self) -> Result<Vec<WaitingPacket>, Error> {
        loop {
            let mut ready = self
                .0
                .readable_mut()
                .await
                .context(|| "poll for waiting packets".to_owned())?;
            let packets = std::iter::from_fn(|| decode(&ready.get_inner_mut().next()?));
            let packets: Vec<_> = packets.take(BATCH_MAX).collect();
            if !packets.is_empty() {
                return Ok(packets);
            }
            ready.clear_ready();
        }
    }
}

impl Datapath {
    /// Opens the buffer of waiting packets. Needs a Tokio runtime with I/O.
    ///
    /// # Errors
    /// The buffer cannot be mapped.
    pub fn waiting_packets(&self) -> Result<WaitingPackets, Error> {
        let ring = open_ring(&self.pins, &WAITING)?;
        // SAFETY: the ring owns its descriptor and keeps it until the registration is dropped.
        let ring = unsafe { AsyncFd::register_with_interest(ring, Interest::READABLE) };
        ring.map(WaitingPackets)
            .map_err(|error| error.into_parts().1)
            .context(|| "watch for waiting packets".to_owned())
    }

    /// Lets a packet arrive at its interface again, where all checks apply to it. If it would still
    /// wait and `is_last` is set, it is refused. Call it in the node's network namespace.
    ///
    /// # Errors
    /// The packet has no frame, or its interface is gone.
    pub fn resend(&self, packet: WaitingPacket, is_last: bool) -> Result<(), Error> {
        let mut frame = packet.frame;
        let mut context = sys::RunContext::default();
        complete_checksum(&mut frame);
        // `mark` and `ifindex`.
        (context[2], context[10]) = (is_last.into(), packet.ifindex);
        let programs = Arc::clone(&self.state().programs);
        sys::test_run(programs.get("wait_resend").as_fd(), &mut frame, &context, 1)
            .and_then(|(code, _)| {
                if code == 0 {
                    Ok(())
                } else {
                    Err(io::ErrorKind::NetworkDown.into())
                }
            })
            .context(|| format!("resend a packet from {}", packet.client))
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

/// The interface for `host_wait`, in the calling thread's network namespace.
pub(crate) fn wait_interface() -> Option<u32> {
    interface_index(WAIT_DEVICES[1]).ok()
}

/// Removes what [`Datapath::ensure_wait_device`] has created, if anything.
///
/// # Errors
/// A netlink request fails.
pub fn remove_wait_device() -> Result<(), Error> {
    let Ok(ifindex) = interface_index(WAIT_DEVICES[0]) else {
        return Ok(());
    };
    let removed = Netlink::route()
        .and_then(|mut it| it.call(DelLink(LinkUnspec::new_with_index(ifindex).build()), 0));
    removed
        .map(drop)
        .context(|| format!("remove interface {}", WAIT_DEVICES[0]))
}

fn ensure_pair() -> io::Result<()> {
    let mut netlink = Netlink::route()?;
    let [near, far] = WAIT_DEVICES;
    created(netlink.call(
        NewLink(LinkVeth::new(near, far).build()),
        NLM_F_CREATE | NLM_F_EXCL,
    ))?;
    for name in WAIT_DEVICES {
        // Without ARP, frames are addressed to the sender's own MAC address. The route to the
        // backend has the MTU that counts.
        let interface = LinkUnspec::new_with_name(name)
            .address(TUNNEL_MAC.to_vec())
            .mtu(u16::MAX.into())
            .arp(false);
        netlink.call(SetLink(interface.up().build()), 0)?;
    }
    Ok(())
}

fn ensure_route(own: Ip, ifindex: u32) -> io::Result<()> {
    let route = RouteMessageBuilder::<IpAddr>::new()
        .destination_prefix(
            own.wait_address().into(),
            if own.is_v4() { 32 } else { 128 },
        )
        .and_then(|route| route.pref_source(own.into()))
        .map_err(io::Error::other)?;
    created(Netlink::route()?.call(
        NewRoute(route.output_interface(ifindex).build()),
        NLM_F_CREATE | NLM_F_EXCL,
    ))
}

fn created<T>(reply: io::Result<T>) -> io::Result<()> {
    reply.map(drop).or_else(|error| {
        if error.kind() == io::ErrorKind::AlreadyExists {
            Ok(())
        } else {
            Err(error)
        }
    })
}

fn decode(record: &[u8]) -> Option<WaitingPacket> {
    let (header, frame) = record.split_at_checked(size_of::<WaitingHeader>())?;
    // SAFETY: the length was checked, and any bytes are a valid value.
    let header = unsafe { header.as_ptr().cast::<WaitingHeader>().read_unaligned() };
    let WaitingHeader {
        tuple,
        frontend,
        service,
        ifindex,
        program,
        namespace,
        tick,
    } = header;
    Some(WaitingPacket {
        client: SocketAddr::new(tuple.src.into(), tuple.src_port.get()),
        called: SocketAddr::new(tuple.dst.into(), tuple.dst_port.get()),
        frontend,
        service,
        sender: match program {
            _ if program == TcProgram::HostWait as u32 => Sender::Host,
            _ if program == TcProgram::PodEgress as u32 => Sender::Namespace(namespace),
            _ => Sender::Outside,
        },
        // Only whole ticks have certainly passed.
        age: Duration::from_nanos(
            u64::from(ticks(now_ns()).saturating_sub(tick).saturating_sub(1)) << CT_TICK_BITS,
        ),
        ifindex,
        frame: frame.to_vec(),
    })
}

/// Does what the sender has left to a device. Any other checksum stays, also a wrong one.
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
    let at = if ip.proto == PROTO_TCP { 16 } else { 6 };
    segment
        .get_mut(at..at + 2)?
        .copy_from_slice(&sum.to_ne_bytes());
    Some(())
}
