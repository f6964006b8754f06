//! tc filters, for kernels before 6.6, which have no tcx.
//!
//! A filter cannot be pinned. In place of its link, the pin directory has a symbolic
//! link whose text describes it.

use std::os::fd::{AsRawFd as _, BorrowedFd};
use std::path::Path;
use std::{fs, io};

use netlink_packet_core::NLM_F_CREATE;
use parking_lot::Mutex;
use rtnetlink::packet_route::RouteNetlinkMessage::{DelFilter, GetFilter, NewFilter, NewQdisc};
use rtnetlink::packet_route::tc::{
    TcAttribute, TcBpfFlags, TcFilterBpfOption, TcHandle, TcMessage, TcOption,
};

use super::netlink::RouteNetlink;

/// Tells Skep's filters from others with the same priority.
const HANDLE: u32 = 0x736b;

/// The filters of the network namespace that this was opened in.
#[derive(Debug)]
pub(crate) struct Clsact(Mutex<RouteNetlink>);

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
        let numbers = text
            .to_str()?
            .strip_prefix("clsact:")?
            .split(':')
            .map(|number| number.parse().ok());
        let [ifindex, is_ingress, priority, prog_id] =
            numbers.collect::<Option<Vec<u32>>>()?.try_into().ok()?;
        Some(Self {
            ifindex,
            is_ingress: is_ingress == 1,
            priority,
            prog_id,
        })
    }

    pub(crate) fn write(self, path: &Path) -> io::Result<()> {
        let Self {
            ifindex,
            is_ingress,
            priority,
            prog_id,
        } = self;

        // There may be no such file. Any other error also fails the next call.
        let _ = fs::remove_file(path);
        std::os::unix::fs::symlink(
            format!(
                "clsact:{ifindex}:{}:{priority}:{prog_id}",
                u8::from(is_ingress)
            ),
            path,
        )
    }

    fn request(self) -> TcMessage {
        let mut request = message(self.ifindex, parent(self.is_ingress));
        request.header.handle = HANDLE.into();
        // The priority is in the high half, and the protocol in the low half.
        request.header.info = self.priority << 16 | u32::from((libc::ETH_P_ALL as u16).to_be());
        request.attributes.push(TcAttribute::Kind("bpf".to_owned()));
        request
    }
}

impl Clsact {
    pub(crate) fn open() -> io::Result<Self> {
        RouteNetlink::open().map(Mutex::new).map(Self)
    }

    /// Adds the qdisc, unless the interface has it. Fails with `EINVAL` if the interface has the
    /// older `ingress` qdisc, which would accept an egress filter and run it on incoming packets.
    pub(crate) fn ensure_qdisc(&self, ifindex: u32) -> io::Result<()> {
        let mut request = message(ifindex, TcHandle::CLSACT);
        request.header.handle = TcHandle::new(TcHandle::CLSACT.major, 0);
        request
            .attributes
            .push(TcAttribute::Kind("clsact".to_owned()));
        self.0
            .lock()
            .call(NewQdisc(request), NLM_F_CREATE)
            .map(drop)
    }

    /// Adds a filter, or replaces its program atomically.
    pub(crate) fn attach(&self, filter: Filter, program: BorrowedFd<'_>) -> io::Result<()> {
        let program = TcFilterBpfOption::ProgFd(program.as_raw_fd().cast_unsigned());
        let options =
            [program, TcFilterBpfOption::Flags(TcBpfFlags::DirectAction)].map(TcOption::Bpf);
        let mut request = filter.request();
        request
            .attributes
            .push(TcAttribute::Options(options.into()));
        self.0
            .lock()
            .call(NewFilter(request), NLM_F_CREATE)
            .map(drop)
    }

    /// Removes a filter, if it still exists. The qdisc stays, because others may use it.
    pub(crate) fn detach(&self, filter: Filter) -> io::Result<()> {
        let delete = || self.0.lock().call(DelFilter(filter.request()), 0);
        match self
            .has(filter)
            .and_then(|has| has.then(delete).transpose())
        {
            // A filter is gone with its interface or qdisc.
            Err(error) if !matches!(error.raw_os_error(), Some(libc::ENODEV | libc::ENOENT)) => {
                Err(error)
            }
            _ => Ok(()),
        }
    }

    pub(crate) fn has(&self, filter: Filter) -> io::Result<bool> {
        Ok(self
            .programs(filter.ifindex, filter.is_ingress)?
            .contains(&filter.prog_id))
    }

    /// Ids of the programs of an interface's filters, in execution order.
    pub(crate) fn programs(&self, ifindex: u32, is_ingress: bool) -> io::Result<Vec<u32>> {
        let mut ids = Vec::new();
        self.0
            .lock()
            .dump(GetFilter(message(ifindex, parent(is_ingress))), |reply| {
                if let NewFilter(filter) = reply {
                    ids.extend(filter.attributes.iter().find_map(program_id));
                }
            })?;
        Ok(ids)
    }
}

fn program_id(attribute: &TcAttribute) -> Option<u32> {
    let TcAttribute::Options(options) = attribute else {
        return None;
    };
    options.iter().find_map(|option| match option {
        TcOption::Bpf(TcFilterBpfOption::ProgId(id)) => Some(*id),
        _ => None,
    })
}

const fn parent(is_ingress: bool) -> TcHandle {
    let minor = if is_ingress {
        TcHandle::MIN_INGRESS
    } else {
        TcHandle::MIN_EGRESS
    };
    TcHandle::new(TcHandle::CLSACT.major, minor)
}

fn message(ifindex: u32, parent: TcHandle) -> TcMessage {
    let mut message = TcMessage::with_index(ifindex.cast_signed());
    message.header.parent = parent;
    message
}
