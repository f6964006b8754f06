//! Writes the packets of a pod or a Service as pcapng.

use std::borrow::Cow;
use std::fs::{File, Permissions};
use std::io;
use std::io::{BufWriter, IsTerminal as _, Write};
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::time::{Duration, Instant, UNIX_EPOCH};

use anyhow::{Context as _, Result, bail, ensure};
use pcap_file::DataLink;
use pcap_file::pcapng::PcapNgWriter;
use pcap_file::pcapng::blocks::enhanced_packet::{EnhancedPacketBlock, EnhancedPacketOption};
use pcap_file::pcapng::blocks::interface_description::{
    InterfaceDescriptionBlock, InterfaceDescriptionOption,
};
use pcap_file::pcapng::blocks::opt_common::CommonOption;
use skep_net::{Capture, is_service};
use skep_observe::{CapturedPacket, Inspector};
use tokio::signal::unix::{SignalKind, signal};

/// The kernel's buffer holds some 650 full packets, so this keeps up with 65,000 a second.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How soon a new backend or pod address is captured.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);

pub(super) async fn run(kernel: &Inspector, wanted: &Capture) -> Result<()> {
    let found = ends(kernel, wanted)?;
    if let Some(pod) = wanted.pod.as_ref().filter(|_| found.is_empty()) {
        bail!(
            "this node has no pod {pod} with an address of its own: see `skep net endpoint list`, or use --address"
        );
    }

    ensure!(
        !found.is_empty(),
        "this node has no Service {}",
        wanted.service.as_deref().unwrap_or_default()
    );
    let mut capture = kernel.capture(wanted.snaplen, wanted.port)?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut out = Pcapng {
        writer: PcapNgWriter::new(output(wanted)?)?,
        interfaces: Vec::new(),
        snaplen: wanted.snaplen,
    };

    capture.renew(&found)?;
    eprintln!("Capturing. Press Ctrl-C to stop.");
    let mut count = 0;
    let mut renewed = Instant::now();
    let count_max = wanted.count.unwrap_or(u64::MAX);
    let mut is_last = false;

    while count < count_max && !is_last {
        is_last = tokio::select! {
            _ = interrupt.recv() => true,
            _ = terminate.recv() => true,
            () = tokio::time::sleep(POLL_INTERVAL) => false,
        };
        // Under a flood, the buffer is never empty.
        let began = Instant::now();
        while count < count_max
            && began.elapsed() < REFRESH_INTERVAL
            && let Some(packet) = capture.next_packet()
        {
            out.write(kernel, packet)?;
            count = count.saturating_add(1);
        }
        out.writer.get_mut().flush().context("write the capture")?;
        if renewed.elapsed() >= REFRESH_INTERVAL {
            renewed = Instant::now();
            capture.renew(&ends(kernel, wanted)?)?;
        }
    }

    eprintln!(
        "{count} packets captured, {} lost because the buffer was full.",
        capture.lost()
    );
    Ok(())
}

/// The addresses and ports to capture; port 0 is any. The packets of a socket that was translated
/// in `connect()` only have the backend's address, so a Service includes its backends.
fn ends(kernel: &Inspector, wanted: &Capture) -> Result<Vec<SocketAddr>> {
    let any_port = |address: IpAddr| SocketAddr::new(address, 0);
    let mut ends: Vec<SocketAddr> = wanted.address.map(any_port).into_iter().collect();
    if let Some(pod) = &wanted.pod {
        ends.extend(
            kernel
                .endpoints()?
                .iter()
                .filter(|row| row.pod == *pod)
                .map(|row| any_port(row.address)),
        );
    }

    if let Some(service) = &wanted.service {
        let own = kernel.node_addresses()?;
        for row in kernel
            .services()?
            .iter()
            .filter(|row| is_service(&row.name, service))
        {
            ends.extend(row.frontend_ends(&own));
            ends.extend(row.backend_ends());
        }
    }
    Ok(ends)
}

fn output(wanted: &Capture) -> Result<BufWriter<Box<dyn Write>>> {
    let Some(path) = &wanted.file else {
        ensure!(
            !io::stdout().is_terminal(),
            "pcapng is binary: pass --file, or pipe it to tshark or wireshark"
        );
        return Ok(BufWriter::new(Box::new(io::stdout())));
    };

    // Packets may contain secrets.
    let file = File::options()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(path)
        .and_then(|file| {
            // `mode` applies only to a new file. A device or a FIFO keeps its permissions.
            if file.metadata()?.is_file() {
                file.set_permissions(Permissions::from_mode(0o600))?;
            }
            Ok(file)
        });
    Ok(BufWriter::new(Box::new(
        file.with_context(|| format!("create {}", path.display()))?,
    )))
}

struct Pcapng {
    writer: PcapNgWriter<BufWriter<Box<dyn Write>>>,
    /// The index of each interface that the file has, by its number in the file.
    interfaces: Vec<u32>,
    snaplen: u32,
}

impl Pcapng {
    fn write(&mut self, kernel: &Inspector, packet: CapturedPacket) -> Result<()> {
        let CapturedPacket {
            time,
            ifindex,
            len,
            frame,
            comment,
        } = packet;
        let known = self.interfaces.iter().position(|known| *known == ifindex);
        let interface_id = u32::try_from(known.unwrap_or(self.interfaces.len()))?;

        // pcapng requires an interface's description before its first packet.
        if known.is_none() {
            let pod = kernel
                .endpoints()?
                .into_iter()
                .find(|row| row.ifindex == ifindex);
            let name = pod.map_or_else(|| format!("ifindex {ifindex}"), |row| row.pod);
            let options = vec![InterfaceDescriptionOption::IfName(name.into())];
            let block = InterfaceDescriptionBlock {
                linktype: DataLink::ETHERNET,
                snaplen: self.snaplen,
                options,
            };
            self.writer
                .write_pcapng_block(block)
                .context("write the capture")?;
            self.interfaces.push(ifindex);
        }

        let options = vec![EnhancedPacketOption::Common(CommonOption::Comment(
            comment.into(),
        ))];
        let timestamp = time.duration_since(UNIX_EPOCH).unwrap_or_default();
        let data = Cow::Owned(frame);
        let block = EnhancedPacketBlock {
            interface_id,
            timestamp,
            original_len: len,
            data,
            options,
        };

        self.writer
            .write_pcapng_block(block)
            .map(drop)
            .context("write the capture")
    }
}
