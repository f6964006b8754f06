//! Lists the attached programs, and runs them on test packets.

use std::io;
use std::os::fd::{AsFd as _, BorrowedFd};
use std::time::Duration;

use crate::error::{Context as _, Error};

use crate::inspect::Inspector;
use crate::kernel::sys::{self, TCX_EGRESS, TCX_INGRESS};
use crate::loader::attach::{
    AT_NETKIT, LINK_CGROUP, LINK_CLSACT, LINK_NETKIT, LINK_TCX, LINK_XDP, find, link_info,
};

/// An attached program.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProgramRow {
    /// The name.
    pub name: String,
    /// The id in the kernel.
    pub id: u32,
    /// `cgroup connect4`, `tcx ingress` and the like.
    pub attach: String,
    /// Interface index, for tcx and XDP programs.
    pub ifindex: Option<u32>,
    /// Cgroup id, for cgroup programs.
    pub cgroup_id: Option<u64>,
    /// Instructions that the verifier processed.
    pub verified_insns: u32,
    /// Bytes of machine code.
    pub jited_bytes: u32,
    /// Number of runs, if the kernel counts them (`kernel.bpf_stats_enabled`).
    pub run_count: u64,
    /// Time of all runs, in nanoseconds.
    pub run_time_ns: u64,
}

impl Inspector {
    /// The attached programs, by the names of their pins.
    ///
    /// # Errors
    /// A pin cannot be read.
    pub fn programs(&self) -> Result<Vec<ProgramRow>, Error> {
        let mut rows = Vec::new();
        for name in self.pins.links()? {
            let path = self.pins.link(&name);
            let what = || format!("inspect {}", path.display());

            // The link may have been removed since the pins were listed.
            let Some(link) = link_info(&path).context(what)? else {
                continue;
            };
            rows.extend(
                program_info(link.prog_id)
                    .context(what)?
                    .map(|program| program_row(&name, &link, &program)),
            );
        }
        Ok(rows)
    }

    /// The attached programs, with run counts and run time over an interval. Enabling the kernel's
    /// stats costs about 30 ns per run.
    ///
    /// # Errors
    /// As for [`Inspector::programs`].
    pub fn sample_programs(&self, interval: Duration) -> Result<Vec<ProgramRow>, Error> {
        sample_programs(interval, || self.programs())
    }

    /// Runs the program of a pinned link, for example `pod_7`, on an Ethernet frame. The frame
    /// comes from the interface `ifindex` in the calling thread's network namespace. Maps and
    /// counters change as with any packet, but nothing is sent. Returns the verdict of the program,
    /// and `packet` is the result.
    ///
    /// # Errors
    /// There is no such pinned link, or the frame is too short.
    pub fn test_run(&self, link: &str, packet: &mut Vec<u8>, ifindex: u32) -> Result<i32, Error> {
        self.time_run(link, packet, ifindex, 1)
            .map(|(verdict, _)| verdict)
    }

    /// As [`Inspector::test_run`], repeated on the resulting packet. Also returns the time of one
    /// run.
    ///
    /// # Errors
    /// As for [`Inspector::test_run`].
    pub fn time_run(
        &self,
        link: &str,
        packet: &mut Vec<u8>,
        ifindex: u32,
        times: u32,
    ) -> Result<(i32, Duration), Error> {
        let path = self.pins.link(link);
        let what = || format!("run {}", path.display());
        let missing = || io::Error::from(io::ErrorKind::NotFound);
        let info = link_info(&path)
            .and_then(|link| link.ok_or_else(missing))
            .context(what)?;
        let program = sys::program_by_id(info.prog_id).context(what)?;

        let context = if info.kind == LINK_XDP {
            xdp_context(packet, ifindex)
        } else {
            let mut context = sys::RunContext::default();
            context[sys::SKB_IFINDEX] = ifindex;
            context
        };
        sys::test_run(program.as_fd(), packet, &context, times).context(what)
    }
}

/// The programs that `list` returns, with their runs during an interval.
pub(crate) fn sample_programs(
    interval: Duration,
    list: impl Fn() -> Result<Vec<ProgramRow>, Error>,
) -> Result<Vec<ProgramRow>, Error> {
    let _counting = sys::enable_stats().context(|| "enable eBPF run time stats".to_owned())?;
    let before = list()?;
    std::thread::sleep(interval);
    let mut rows = list()?;
    for row in &mut rows {
        if let Some(previous) = before.iter().find(|it| it.id == row.id) {
            row.run_count -= previous.run_count.min(row.run_count);
            row.run_time_ns -= previous.run_time_ns.min(row.run_time_ns);
        }
    }
    Ok(rows)
}

/// The context of a frame at the device `ifindex`.
pub(crate) fn xdp_context(packet: &[u8], ifindex: u32) -> sys::RunContext {
    let mut context = sys::RunContext::default();
    context[sys::XDP_DATA_END] = packet.len() as u32;
    context[sys::XDP_INGRESS_IFINDEX] = ifindex;
    context
}

/// The program of a link that has no pin.
pub(crate) fn describe_link(link: BorrowedFd<'_>, hook: &str) -> io::Result<Option<ProgramRow>> {
    let link: sys::LinkInfo = sys::info(link)?;
    Ok(program_info(link.prog_id)?.map(|program| ProgramRow {
        attach: hook.to_owned(),
        ..program_row("", &link, &program)
    }))
}

/// `None` if the program was detached just now.
pub(crate) fn program_info(id: u32) -> io::Result<Option<sys::ProgInfo>> {
    match sys::program_by_id(id) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        opened => sys::info(opened?.as_fd()).map(Some),
    }
}

fn program_row(pin: &str, link: &sys::LinkInfo, info: &sys::ProgInfo) -> ProgramRow {
    let name = info
        .name
        .split(|&byte| byte == 0)
        .next()
        .unwrap_or_default();
    let (attach, ifindex, cgroup_id) = match link.kind {
        LINK_CGROUP => (
            format!("cgroup {}", pin.trim_start_matches("cgroup_")),
            None,
            Some(link.target),
        ),
        LINK_TCX | LINK_CLSACT => {
            let direction = match (link.target >> 32) as u32 {
                TCX_INGRESS => "ingress",
                TCX_EGRESS => "egress",
                _ => "unknown",
            };
            let hook = if link.kind == LINK_TCX {
                "tcx"
            } else {
                "clsact"
            };
            (
                format!("{hook} {direction}"),
                Some(link.target as u32),
                None,
            )
        }

        // The link has the index of the pod's side, and the pin's name that of the host's.
        LINK_NETKIT => (
            "netkit peer".to_owned(),
            find(&AT_NETKIT, pin).map(|(ifindex, ..)| ifindex),
            None,
        ),
        LINK_XDP => ("xdp".to_owned(), Some(link.target as u32), None),
        kind => (format!("link type {kind}"), None, None),
    };

    ProgramRow {
        name: String::from_utf8_lossy(name).into_owned(),
        id: info.id,
        attach,
        ifindex,
        cgroup_id,
        verified_insns: info.verified_insns,
        jited_bytes: info.jited_len,
        run_count: info.run_count,
        run_time_ns: info.run_time_ns,
    }
}
