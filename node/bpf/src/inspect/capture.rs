//! Packet capture in the tc programs. It needs only the pinned maps, not the daemon.

use std::collections::HashSet;
use std::fs::File;
use std::mem::offset_of;
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::time::SystemTime;

use aya::maps::{MapData, RingBuf};
use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};
use skep_abi::{
    Be16, CAPTURE, CAPTURE_FILTER, Capture, Metric, PACKETS, PacketHeader, SNAP_LEN_MAX, Stage,
    SvcKey, TcProgram,
};

use crate::error::{Context as _, Error};
use crate::inspect::Inspector;
use crate::inspect::events::event_time;
use crate::kernel::clock::now_ns;
use crate::kernel::mapped::MappedRows;
use crate::kernel::ring::open_ring;
use crate::kernel::table::Table;

/// How long programs go on capturing after the last [`PacketCapture::renew`].
const LEASE_NS: u64 = 10_000_000_000;

/// The node's capture. It ends on drop.
pub struct PacketCapture {
    settings: MappedRows<Capture>,
    filter: Table<SvcKey, u32>,
    ring: RingBuf<MapData>,
    _lock: Flock<File>,
}

/// A packet at one program.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CapturedPacket {
    /// When the program began.
    pub time: SystemTime,
    /// The interface at which the program ran.
    pub ifindex: u32,
    /// The length of the whole frame in bytes. Segments that are still one buffer count as one.
    pub len: u32,
    /// The start of the frame, from its Ethernet header.
    pub frame: Vec<u8>,
    /// The program, the stage and the verdict, e.g. `host_ingress, after translation: redirected
    /// (node_port_forward)`.
    pub comment: String,
}

impl Inspector {
    /// Prepares a capture of up to `snap_len` bytes of each packet. With a `port`, one end must
    /// have it. Programs begin with the first [`PacketCapture::renew`].
    ///
    /// # Errors
    /// [`Error::CaptureBusy`] if the node has another capture, or a map cannot be opened.
    pub fn capture(&self, snap_len: u32, port: Option<u16>) -> Result<PacketCapture, Error> {
        // The daemon holds the lock of the parent directory.
        let dir = self.pins.dir().join("maps");
        let what = || format!("lock {}", dir.display());
        let lock = match Flock::lock(
            File::open(&dir).context(what)?,
            FlockArg::LockExclusiveNonblock,
        ) {
            Err((_, Errno::EWOULDBLOCK)) => return Err(Error::CaptureBusy),
            locked => locked
                .map_err(|(_, errno)| std::io::Error::from(errno))
                .context(what)?,
        };

        let mut settings = MappedRows::open(&self.pins, &CAPTURE, true)?;
        let snap_len = snap_len.clamp(1, SNAP_LEN_MAX as u32);
        let port = Be16::new(port.unwrap_or(0));
        settings.store(
            0,
            &[Capture {
                snap_len,
                port,
                ..Capture::default()
            }],
        );

        let mut ring = open_ring(&self.pins, &PACKETS)?;
        // A capture that was killed may have left packets.
        while ring.next().is_some() {}
        let filter = Table::open(&self.pins, CAPTURE_FILTER)?;
        Ok(PacketCapture {
            settings,
            filter,
            ring,
            _lock: lock,
        })
    }
}

impl PacketCapture {
    /// Captures packets from and to these ends for the next ten seconds. Port 0 is any port.
    ///
    /// # Errors
    /// There are more ends than the map holds.
    pub fn renew(&self, ends: &[SocketAddr]) -> Result<(), Error> {
        let key = |end: &SocketAddr| SvcKey {
            port: Be16::new(end.port()),
            ..SvcKey::address(end.ip().into())
        };
        let wanted: HashSet<SvcKey> = ends.iter().map(key).collect();
        self.filter.retain(|key| wanted.contains(key))?;
        self.filter
            .put_all(&wanted.into_iter().map(|key| (key, 0)).collect::<Vec<_>>())?;
        self.set_end(now_ns().saturating_add(LEASE_NS));
        Ok(())
    }

    /// The next packet, if there is one. Programs do not wake the reader.
    pub fn next_packet(&mut self) -> Option<CapturedPacket> {
        let item = self.ring.next()?;
        let frame = item.get(size_of::<PacketHeader>()..)?.to_vec();

        // SAFETY: the length was checked, and any bytes are a valid header.
        let header = unsafe { item.as_ptr().cast::<PacketHeader>().read_unaligned() };
        let PacketHeader {
            time_ns,
            ifindex,
            len,
            ..
        } = header;

        Some(CapturedPacket {
            time: event_time(time_ns),
            ifindex,
            len,
            frame,
            comment: comment(&header),
        })
    }

    /// The number of packets that did not fit into the kernel's buffer.
    pub fn lost(&self) -> u64 {
        self.settings
            .word(0, offset_of!(Capture, lost))
            .load(Ordering::Relaxed)
    }

    fn set_end(&self, until_ns: u64) {
        self.settings
            .word(0, offset_of!(Capture, until_ns))
            .store(until_ns, Ordering::Release);
    }
}

impl Drop for PacketCapture {
    fn drop(&mut self) {
        // Leftover entries would count toward the pressure metrics of these maps.
        let _cleared_by_next_capture = self.renew(&[]);
        self.set_end(0);
        while self.ring.next().is_some() {}
    }
}

impl std::fmt::Debug for PacketCapture {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PacketCapture").finish_non_exhaustive()
    }
}

fn comment(header: &PacketHeader) -> String {
    let program = TcProgram::NAMES
        .get(usize::from(header.program))
        .unwrap_or(&"unknown program");
    let stage = match header.stage {
        stage if stage == Stage::Before as u8 => ", before translation",
        stage if stage == Stage::After as u8 => ", after translation",
        _ => "",
    };

    let name = |number: u8| {
        Metric::ALL
            .into_iter()
            .find(|metric| *metric as u32 == u32::from(number))
    };
    let counted: Vec<Metric> = header
        .counted
        .to_be_bytes()
        .into_iter()
        .filter_map(name)
        .collect();
    // The values of `tcx_action_base`.
    let verdict = match header.verdict {
        _ if counted.contains(&Metric::Rejected) => "rejected",
        2 => "dropped",
        7 => "redirected",
        _ => "passed",
    };

    let names: Vec<_> = counted.iter().map(|metric| metric.name()).collect();
    let reasons = if names.is_empty() {
        String::new()
    } else {
        format!(" ({})", names.join(", "))
    };
    format!("{program}{stage}: {verdict}{reasons}")
}
