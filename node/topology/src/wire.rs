//! A cable to a node, in place of its switch: it delivers frames as a NIC does, times the node's
//! work on them, and returns the frames that the node sends (ADR 380).
//!
//! ```text
//!   UDP socket ── feed ══ feed-peer ── XDP_REDIRECT ──▶ port ══ the node's interface
//!                                   packet socket ◀────┘
//! ```
//!
//! Each segment of one UDP datagram carries a frame. An XDP program strips the outer headers and
//! redirects the frame, so the node gets all frames in one NAPI poll, without socket buffers. That
//! poll follows the one of `feed-peer` on the same CPU, and `napi_poll` marks the end of both.

use std::io;
use std::net::{Ipv4Addr, UdpSocket};
use std::os::fd::{AsFd, AsRawFd as _, OwnedFd};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use nix::errno::Errno;
use nix::net::if_::if_nametoindex;
use nix::sys::socket::sockopt::{RcvBufForce, UdpGsoSegment};
use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, setsockopt, socket,
};
use skep_guard::Netns;

use crate::host::write_sysctl;
use crate::offload::{Offload, set_offload};
use crate::program::{Instruction, Words, attach_tracepoint, attach_xdp};
use crate::switch::INTERFACE;

const FEED: &str = "feed";
const FEED_PEER: &str = "feed-peer";
const FEED_TARGET: Ipv4Addr = Ipv4Addr::new(169, 254, 0, 2);
/// The Ethernet, IPv4 and UDP headers around a frame.
const OUTER_LEN: i32 = 42;
/// `struct virtio_net_hdr`, which precedes each received frame, and its flag for partial checksums.
const VNET_HEADER_LEN: usize = 10;
const NEEDS_CHECKSUM: u8 = 1;
const PACKET_VNET_HDR: libc::c_int = 15;
/// Room for a merged frame.
const FRAME_LEN_MAX: usize = 1 << 17;
const RECEIVE_BUFFER_BYTES: usize = 8 << 20;
/// A frame that every host ignores: it has no addresses and no type.
const NOTHING: [u8; 60] = [0; 60];
const POLL_TIMEOUT: Duration = Duration::from_secs(30);

/// The words of the clock: the CPU that has redirected frames, and the number of polls since.
const CPU: usize = 0;
const POLLS: usize = 1;
/// When the last poll ended and when the one before it did, in nanoseconds.
const ENDED: usize = 2;
const BEGAN: usize = 3;
/// The number of frames of the last poll.
const WORK: usize = 4;
const CLOCK_WORDS: usize = 5;
/// The clock stops after the polls of `feed-peer` and of the node.
const POLLS_TIMED: u64 = 2;

/// Helpers.
const KTIME_GET_NS: i32 = 5;
const GET_SMP_PROCESSOR_ID: i32 = 8;
const REDIRECT: i32 = 23;
const XDP_ADJUST_HEAD: i32 = 44;

/// The far end of a node's interface. The thread that uses it must stay on one CPU.
pub struct Wire {
    sender: UdpSocket,
    receiver: OwnedFd,
    clock: Words<CLOCK_WORDS>,
    buffer: Vec<u8>,
    _links: [OwnedFd; 2],
}

/// A frame that the node has sent.
pub struct Received<'a> {
    /// The frame, from its Ethernet header on. It may be several merged segments.
    pub frame: &'a [u8],
    /// Whether the node has left the transport checksum to its device.
    pub is_partial: bool,
}

impl Wire {
    /// Takes a node's port from its switch. A switch can have one wire.
    ///
    /// # Errors
    /// The host does not support it.
    pub fn replace_port(switch: &Netns, port: &str, node: &Netns) -> Result<Self> {
        switch.ip(&["link", "set", port, "nomaster"])?;
        // This also gives a veth the NAPI queue that takes redirected frames.
        set_offload(node, INTERFACE, Offload::Gro, true);

        switch.ip(&["link", "add", FEED, "type", "veth", "peer", FEED_PEER])?;
        // Each packet on this link would be taken for a frame.
        write_sysctl(switch, &format!("net/ipv6/conf/{FEED}/disable_ipv6"), "1")?;
        for line in [
            format!("address add 169.254.0.1/30 dev {FEED}"),
            format!("link set {FEED} up"),
            format!("link set {FEED_PEER} up"),
            format!("neighbor add {FEED_TARGET} lladdr 02:00:00:00:00:01 dev {FEED}"),
        ] {
            switch.ip(&line.split(' ').collect::<Vec<_>>())?;
        }

        switch.enter(|| {
            let port = if_nametoindex(port)?;
            let clock = Words::new()?;
            let links = [
                attach_xdp(&redirect(&clock, port), if_nametoindex(FEED_PEER)?)
                    .context("attach the program that redirects frames")?,
                attach_tracepoint(&time_polls(&clock), c"napi_poll")
                    .context("attach to the tracepoint napi_poll")?,
            ];
            let sender = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
            sender.connect((FEED_TARGET, 9))?;
            Ok(Self {
                sender,
                receiver: listen(port).context("open a packet socket")?,
                clock,
                buffer: vec![0; FRAME_LEN_MAX],
                _links: links,
            })
        })?
    }

    /// Delivers fewer than 64 frames of one length, and returns how long the node took for them:
    /// XDP, GRO, tc, netfilter and transmission. It is `None` if another poll came in between.
    ///
    /// # Errors
    /// The frames cannot be sent, or no poll takes them.
    pub fn send(&self, frames: &[u8], frame_len: usize) -> Result<Option<Duration>> {
        let mut waiting = [0; CLOCK_WORDS];
        waiting[CPU] = u64::MAX;
        self.clock.write(waiting)?;
        setsockopt(&self.sender, UdpGsoSegment, &i32::try_from(frame_len)?)?;
        self.sender.send(frames).context("send frames")?;

        // The polls usually run within that call, but the kernel may leave them to ksoftirqd.
        let began = Instant::now();
        loop {
            let clock = self.clock.read()?;
            if clock[POLLS] == POLLS_TIMED {
                let is_whole = clock[WORK] == (frames.len() / frame_len) as u64;
                let took = clock[ENDED].saturating_sub(clock[BEGAN]);
                return Ok(is_whole.then_some(Duration::from_nanos(took)));
            }
            ensure!(began.elapsed() < POLL_TIMEOUT, "the node got no frames");
            std::thread::yield_now();
        }
    }

    /// Waits until [`Wire::receive`] has all that the node sent for earlier frames. A CPU runs its
    /// polls in order, so one more frame is enough.
    ///
    /// # Errors
    /// As for [`Wire::send`].
    pub fn flush(&self) -> Result<()> {
        self.send(&NOTHING, NOTHING.len()).map(drop)
    }

    /// The next frame that the node has sent; `None` if there is none now.
    ///
    /// # Errors
    /// The socket returns an error.
    pub fn receive(&mut self) -> Result<Option<Received<'_>>> {
        let fd = self.receiver.as_raw_fd();
        match recv(fd, &mut self.buffer, MsgFlags::MSG_DONTWAIT) {
            Ok(len) => Ok(Some(Received {
                frame: self.buffer.get(VNET_HEADER_LEN..len).unwrap_or_default(),
                is_partial: self.buffer[0] & NEEDS_CHECKSUM != 0,
            })),
            Err(Errno::EAGAIN) => Ok(None),
            Err(error) => Err(error).context("receive a frame"),
        }
    }
}

/// The XDP program that unwraps a frame, starts the clock, and sends the frame to a port.
fn redirect(clock: &Words<CLOCK_WORDS>, port: u32) -> Vec<Instruction> {
    let [address, address_rest] = clock.address(6);
    vec![
        Instruction::set(2, OUTER_LEN),
        Instruction::call(XDP_ADJUST_HEAD),
        address,
        address_rest,
        Instruction::call(GET_SMP_PROCESSOR_ID),
        Instruction::store(6, CPU, 0),
        Instruction::set(1, port.cast_signed()),
        Instruction::set(2, 0),
        Instruction::call(REDIRECT),
        Instruction::EXIT,
    ]
}

/// The program for `napi_poll(napi, work, budget)` that records the next polls of the clock's CPU.
fn time_polls(clock: &Words<CLOCK_WORDS>) -> Vec<Instruction> {
    let [address, address_rest] = clock.address(6);
    vec![
        Instruction::load(7, 1, 1),
        address,
        address_rest,
        Instruction::call(GET_SMP_PROCESSOR_ID),
        Instruction::load(1, 6, CPU),
        // Both jumps are to the last two instructions.
        Instruction::skip_unless_same(0, 1, 9),
        Instruction::load(8, 6, POLLS),
        Instruction::skip_unless_below(8, POLLS_TIMED as i32, 7),
        Instruction::load(1, 6, ENDED),
        Instruction::store(6, BEGAN, 1),
        Instruction::call(KTIME_GET_NS),
        Instruction::store(6, ENDED, 0),
        Instruction::store(6, WORK, 7),
        Instruction::add(8, 1),
        Instruction::store(6, POLLS, 8),
        Instruction::set(0, 0),
        Instruction::EXIT,
    ]
}

/// A socket for all frames of an interface, each with a `struct virtio_net_hdr` before it.
fn listen(ifindex: u32) -> io::Result<OwnedFd> {
    // Without a protocol, it receives nothing until it is bound.
    let socket = socket(
        AddressFamily::Packet,
        SockType::Raw,
        SockFlag::SOCK_CLOEXEC,
        None::<SockProtocol>,
    )?;
    setsockopt(&socket, RcvBufForce, &RECEIVE_BUFFER_BYTES)?;
    enable_vnet_header(&socket)?;

    let address = libc::sockaddr_ll {
        sll_family: libc::AF_PACKET as u16,
        sll_protocol: (libc::ETH_P_ALL as u16).to_be(),
        sll_ifindex: ifindex.cast_signed(),
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 0,
        sll_addr: [0; 8],
    };
    let len = size_of_val(&address) as libc::socklen_t;
    // SAFETY: the pointer and the length are those of the address.
    Errno::result(unsafe { libc::bind(socket.as_raw_fd(), (&raw const address).cast(), len) })?;
    Ok(socket)
}

fn enable_vnet_header(socket: impl AsFd) -> nix::Result<()> {
    let on: libc::c_int = 1;
    // SAFETY: the pointer and the length are those of the value.
    let result = unsafe {
        libc::setsockopt(
            socket.as_fd().as_raw_fd(),
            libc::SOL_PACKET,
            PACKET_VNET_HDR,
            (&raw const on).cast(),
            size_of_val(&on) as libc::socklen_t,
        )
    };
    Errno::result(result).map(drop)
}
