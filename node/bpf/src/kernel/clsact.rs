//! tc filters, for kernels before 6.6, which have no tcx.
//!
//! A filter is no object that can be pinned. In place of its link, the pin directory has a symbolic
//! link whose text describes it.

use std::os::fd::{AsRawFd as _, BorrowedFd, OwnedFd};
use std::path::Path;
use std::sync::{Mutex, PoisonError};
use std::{fs, io};

use crate::kernel::netlink::{
    ACK, DUMP, Messages, NLMSG_DONE, NLMSG_ERROR, attribute, error_of, find_attribute, message, open, receive, send,
};

const NEW_QDISC: u16 = 36;
const NEW_FILTER: u16 = 44;
const DELETE_FILTER: u16 = 45;
const GET_FILTER: u16 = 46;
const CREATE: u16 = 0x400;
/// `tcmsg`
const HEADER_LEN: usize = 20;
// `TCA_*` and `TCA_BPF_*`
const KIND: u16 = 1;
const OPTIONS: u16 = 2;
const BPF_FD: u16 = 6;
const BPF_FLAGS: u16 = 8;
const BPF_ID: u16 = 11;
const DIRECT_ACTION: u32 = 1;
/// Tells Skep's filters from others with the same priority.
const HANDLE: u32 = 0x736b;

/// A netlink socket. It acts in the network namespace that it was opened in, from any thread.
#[derive(Debug)]
pub(crate) struct Clsact(Mutex<OwnedFd>);

/// A filter of Skep.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Filter {
    pub(crate) ifindex: u32,
    pub(crate) is_ingress: bool,
    /// Lower ones run first.
    pub(crate) priority: u32,
    pub(crate) prog_id: u32,
}

impl Filter {
    /// The filter that a pin describes; `None` for the pin of a bpf link.
    pub(crate) fn read(path: &Path) -> Option<Self> {
        let text = fs::read_link(path).ok()?;
        let numbers = text.to_str()?.strip_prefix("clsact:")?.split(':').map(|number| number.parse().ok());
        let [ifindex, is_ingress, priority, prog_id] = numbers.collect::<Option<Vec<u32>>>()?.try_into().ok()?;
        Some(Self { ifindex, is_ingress: is_ingress == 1, priority, prog_id })
    }

    pub(crate) fn write(self, path: &Path) -> io::Result<()> {
        let Self { ifindex, is_ingress, priority, prog_id } = self;
        // If this fails for another reason than that there is none, so does the next call.
        let _ = fs::remove_file(path);
        std::os::unix::fs::symlink(format!("clsact:{ifindex}:{}:{priority}:{prog_id}", u8::from(is_ingress)), path)
    }

    fn request(self) -> Vec<u8> {
        let info = self.priority << 16 | u32::from((libc::ETH_P_ALL as u16).to_be());
        [header(self.ifindex, HANDLE, parent(self.is_ingress), info), attribute(KIND, b"bpf\0")].concat()
    }
}

impl Clsact {
    pub(crate) fn open() -> io::Result<Self> {
        open(libc::NETLINK_ROUTE).map(Mutex::new).map(Self)
    }

    /// Adds the qdisc, unless the interface has it. Fails with `EINVAL` if the interface has the
    /// older `ingress` qdisc, which would accept an egress filter and run it on incoming packets.
    pub(crate) fn ensure_qdisc(&self, ifindex: u32) -> io::Result<()> {
        let request = [header(ifindex, 0xffff_0000, 0xffff_fff1, 0), attribute(KIND, b"clsact\0\0")].concat();
        self.call(NEW_QDISC, CREATE | ACK, &request).map(drop)
    }

    /// Adds a filter, or replaces its program atomically.
    pub(crate) fn attach(&self, filter: Filter, program: BorrowedFd<'_>) -> io::Result<()> {
        let options =
            [attribute(BPF_FD, &program.as_raw_fd().to_ne_bytes()), attribute(BPF_FLAGS, &DIRECT_ACTION.to_ne_bytes())];
        self.call(NEW_FILTER, CREATE | ACK, &[filter.request(), attribute(OPTIONS, &options.concat())].concat())
            .map(drop)
    }

    /// Removes a filter, if it still exists. The qdisc stays, because others may use it.
    pub(crate) fn detach(&self, filter: Filter) -> io::Result<()> {
        match self.has(filter).and_then(|has| has.then(|| self.call(DELETE_FILTER, ACK, &filter.request())).transpose())
        {
            Err(error) if !matches!(error.raw_os_error(), Some(libc::ENODEV | libc::ENOENT)) => Err(error),
            _ => Ok(()),
        }
    }

    pub(crate) fn has(&self, filter: Filter) -> io::Result<bool> {
        Ok(self.programs(filter.ifindex, filter.is_ingress)?.contains(&filter.prog_id))
    }

    /// Ids of the programs of an interface's filters, in execution order.
    pub(crate) fn programs(&self, ifindex: u32, is_ingress: bool) -> io::Result<Vec<u32>> {
        self.call(GET_FILTER, DUMP, &header(ifindex, 0, parent(is_ingress), 0))
    }

    /// Sends a request, and returns the program ids in its replies.
    fn call(&self, kind: u16, flags: u16, payload: &[u8]) -> io::Result<Vec<u32>> {
        let netlink = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        send(&netlink, &message(kind, flags, payload))?;
        let (mut ids, mut buffer) = (Vec::new(), vec![0; 65_536]);
        loop {
            let len = receive(&netlink, &mut buffer)?;
            for (kind, payload) in Messages(&buffer[..len]) {
                match kind {
                    NLMSG_ERROR if error_of(payload).raw_os_error() != Some(0) => return Err(error_of(payload)),
                    NLMSG_ERROR | NLMSG_DONE => return Ok(ids),
                    _ => ids.extend(program_id(payload)),
                }
            }
        }
    }
}

fn program_id(filter: &[u8]) -> Option<u32> {
    let attributes = filter.get(HEADER_LEN..).filter(|all| find_attribute(all, KIND) == Some(b"bpf\0"))?;
    Some(u32::from_ne_bytes(*[OPTIONS, BPF_ID].into_iter().try_fold(attributes, find_attribute)?.first_chunk()?))
}

const fn parent(is_ingress: bool) -> u32 {
    if is_ingress { 0xffff_fff2 } else { 0xffff_fff3 }
}

fn header(ifindex: u32, handle: u32, parent: u32, info: u32) -> Vec<u8> {
    [0, ifindex, handle, parent, info].map(u32::to_ne_bytes).concat()
}
