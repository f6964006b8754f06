//! Errors of the datapath.

use std::io;
use std::path::PathBuf;

/// An error of the datapath.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The caller may not load programs.
    #[error("the datapath needs root: CAP_BPF, CAP_NET_ADMIN and CAP_SYS_ADMIN")]
    NotRoot,
    /// The kernel lacks what the programs need.
    #[error("kernel {found} is too old: tcx needs 6.6 or later")]
    KernelTooOld {
        /// Release of the running kernel.
        found: String,
    },
    /// The cgroup directory is not in a cgroup2 hierarchy.
    #[error("{} is not in a cgroup2 hierarchy: mount cgroup2 and give the node a directory there", path.display())]
    NoCgroup2 {
        /// The directory.
        path: PathBuf,
    },
    /// The pin directory is not in a bpffs.
    #[error("{} is not in a bpf file system: mount one at /sys/fs/bpf", path.display())]
    NoBpffs {
        /// The directory.
        path: PathBuf,
    },
    /// Another daemon holds the pin directory.
    #[error("another daemon serves the datapath in {}", path.display())]
    Busy {
        /// The pin directory.
        path: PathBuf,
    },
    /// A link does not exist.
    #[error("no link {name} in this network namespace")]
    NoLink {
        /// Its name.
        name: String,
    },
    /// A pinned map has another layout than this version needs.
    #[error("pinned map {} has {what} {found}, this version needs {expected}: another version of the daemon serves the node", path.display())]
    Incompatible {
        /// Path of the pin.
        path: PathBuf,
        /// The property that differs.
        what: &'static str,
        /// Its value for the pinned map.
        found: u32,
        /// The expected value.
        expected: u32,
    },
    /// An embedded object cannot be loaded.
    #[error("cannot load eBPF object {object}")]
    Object {
        /// Name of the object.
        object: &'static str,
        /// The cause.
        #[source]
        source: Box<aya::EbpfError>,
    },
    /// The kernel refuses a program.
    #[error("kernel refused eBPF program {program}")]
    Program {
        /// Name of the program.
        program: &'static str,
        /// The cause, with the verifier's log.
        #[source]
        source: Box<aya::programs::ProgramError>,
    },
    /// A table is full and cannot grow.
    #[error("a table is too small")]
    Full(#[from] skep_tables::Full),
    /// Another reader follows the debug lines.
    #[error("another reader follows the debug lines")]
    DebugBusy,
    /// The log of the programs cannot be read.
    #[error("cannot read the programs' debug lines")]
    DebugLog(#[source] Box<aya_log::Error>),
    /// A link's driver refuses the XDP program.
    #[error(
        "cannot attach the XDP program to link {ifindex}: its driver may not support XDP, another program may be attached (see `ip link`), its MTU may be too large, or LRO may be on"
    )]
    Xdp {
        /// The link's index.
        ifindex: u32,
        /// The errno.
        #[source]
        source: io::Error,
    },
    /// The caller is in another network namespace than the node.
    #[error("this needs the node's network namespace: ask the daemon, or run it there with `nsenter --net=…`")]
    OtherNetns,
    /// A system call failed.
    #[error("cannot {what}")]
    Sys {
        /// The operation.
        what: String,
        /// The errno.
        #[source]
        source: io::Error,
    },
}

/// Adds the operation to the error of a system call.
pub(crate) trait Context<T> {
    fn context(self, what: impl FnOnce() -> String) -> Result<T, Error>;
}

impl<T, E: Into<io::Error>> Context<T> for Result<T, E> {
    fn context(self, what: impl FnOnce() -> String) -> Result<T, Error> {
        self.map_err(|source| Error::Sys { what: what(), source: source.into() })
    }
}
