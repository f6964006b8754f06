//! Reads the packets that wait for a Service to wake (ADR 353).

use std::net::SocketAddr;
use std::time::Duration;

use aya::maps::{MapData, RingBuf};
use skep_abi::{CT_TICK_BITS, SVC, SvcKey, TcProgram, WaitingHeader};
use skep_logic::{Flow, IpHeader};
use tokio::io::unix::AsyncFd;

use crate::error::{Context as _, Error};
use crate::inspect::Inspector;
use crate::kernel::clock::{now_ns, ticks};

/// Packets that one call returns.
const BATCH_MAX: usize = 256;

/// Reads the packets that wait. There must be only one reader.
pub struct WaitingPackets(pub(crate) AsyncFd<RingBuf<MapData>>);

/// A SYN or a datagram for a sleeping Service, or the first data after a SYN cookie.
#[derive(Clone, Debug)]
pub struct WaitingPacket {
    /// Its source.
    pub client: SocketAddr,
    /// The address that the client has called.
    pub called: SocketAddr,
    /// The frontend at that address. Its port is the listed one, which may not be the called one.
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

impl WaitingPacket {
    /// Whether it is the first data of a connection whose handshake the node has answered.
    pub fn follows_cookie(&self) -> bool {
        let ip = IpHeader::parse(&self.frame).ok().flatten();
        ip.is_some_and(|ip| Flow::parse(&self.frame, &ip).is_midstream())
    }
}

impl Inspector {
    /// The active backends of a packet's frontend; `None` if the packet would wait again.
    ///
    /// # Errors
    /// The map cannot be read.
    pub fn backends_for(&self, packet: &WaitingPacket) -> Result<Option<u32>, Error> {
        let frontend = self.maps[SVC].get(&packet.frontend)?;
        let own = frontend.filter(|it| it.service == packet.service);
        Ok(own.map_or(Some(0), |it| (!it.makes_wait()).then_some(it.active)))
    }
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
            // The buffer is empty. After a full batch, it stays ready for the next call.
            ready.clear_ready();
        }
    }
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
