//! The programs that report traffic while kube-proxy serves the node (ADR 417). The daemon holds
//! their links, so they end with it.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _, OwnedFd};
use std::path::Path;

use crate::error::{Context as _, Error};
use crate::kernel::drop_reasons::DROP_REASONS;
use crate::kernel::sys;
use crate::loader::attach::SOCK_OPS;
use crate::loader::load::{PACKET_OBSERVER, Programs, SOCKET_OBSERVER};

/// The links of the programs.
#[derive(Debug)]
pub(crate) struct Observer {
    pub(crate) sockets: OwnedFd,
    /// Or why this kernel cannot trace netfilter's connections.
    pub(crate) packets: io::Result<OwnedFd>,
}

impl Observer {
    /// Attaches the programs, that of sockets at `cgroup`.
    pub(crate) fn attach(programs: &Programs, cgroup: &Path) -> Result<Self, Error> {
        let what = || format!("attach {SOCKET_OBSERVER} to {}", cgroup.display());
        let dir = File::open(cgroup).context(what)?;
        let program = programs.get(SOCKET_OBSERVER).as_fd();
        let sockets = sys::link_create(program, dir.as_raw_fd() as u32, SOCK_OPS, 0);
        Ok(Self {
            sockets: sockets.context(what)?,
            packets: trace_packets(programs),
        })
    }
}

fn trace_packets(programs: &Programs) -> io::Result<OwnedFd> {
    let known = DROP_REASONS.as_ref().map_err(io::Error::other)?;
    if known.skb_nfct.is_none() {
        return Err(io::Error::other("the kernel's BTF has no struct nf_conn"));
    }
    let program = programs
        .find(PACKET_OBSERVER)
        .ok_or_else(|| io::Error::other("the kernel does not allow tracing"))?;
    sys::raw_tracepoint_open(program.as_fd(), None)
}
