//! `skep net capture`: writes the packets of a pod or a Service as pcapng.

use std::io;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context as _, Result, bail, ensure};
use skep_abi::SNAP_LEN_MAX;

use crate::query::context::Context;
use crate::transport::maps::Capture;
use crate::transport::source::Source;

/// Where to write packets, and how many.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skep net capture --service default/web --file web.pcapng
  skep net capture --pod default/web-0 --port 53 --count 100 | tshark -r - -T fields -e frame.comment
  ssh root@worker-2 skep net capture --pod default/web-0 | wireshark -k -i -")]
pub(crate) struct CaptureArgs {
    /// The pcapng file to write [default: standard output].
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Stop after this many packets [default: when interrupted].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
    /// Bytes to keep of each packet.
    #[arg(long, value_name = "BYTES", default_value_t = SNAP_LEN_MAX as u32,
        value_parser = clap::value_parser!(u32).range(64..=SNAP_LEN_MAX as i64))]
    snaplen: u32,
}

/// Captures until a signal, the count, or the end of the pipe.
///
/// # Errors
/// The node is not this machine's, has no such pod or Service, or has another capture.
pub(crate) async fn run(cx: &Context, args: &CaptureArgs) -> Result<ExitCode> {
    let open_maps = cx.open_maps.context(
        "this plugin cannot capture packets: run `skep net capture` on the node, e.g. through ssh \
         or kubectl exec",
    )?;
    let source = cx.source().await?;
    let filter = cx.out.filter();
    let given = [
        filter.pod.is_some(),
        filter.service.is_some(),
        filter.address.is_some(),
    ];
    ensure!(
        given.into_iter().filter(|it| *it).count() == 1,
        "pass one of --pod, --service and --address"
    );
    let maps = match source {
        Source::Remote(_) => {
            bail!("--node cannot capture packets: run this command on the node, e.g. through ssh")
        }
        Source::Archive(_) => bail!("an archive has no packets: omit --from"),
        Source::Pins(maps) => maps,
        Source::Daemon(_) => open_maps(&source.status().await?.node)?,
    };

    let wanted = Capture {
        pod: filter.pod.clone(),
        service: filter.service.clone(),
        address: filter.address,
        port: filter.port,
        file: args.file.clone(),
        count: args.count,
        snaplen: args.snaplen,
    };
    // A reader such as `tshark -c` that closes the pipe has ended the capture normally.
    let is_closed = |error: &io::Error| error.kind() == io::ErrorKind::BrokenPipe;
    match maps.capture(&wanted).await {
        Err(error) if !error.root_cause().downcast_ref().is_some_and(is_closed) => Err(error),
        _ => Ok(ExitCode::SUCCESS),
    }
}
