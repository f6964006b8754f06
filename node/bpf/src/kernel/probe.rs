//! Host feature checks, before anything is created.

use std::io;
use std::net::{Ipv4Addr, UdpSocket};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use aya::programs::ProgramType;
use aya::sys::{BpfHelper, is_helper_supported};
use nix::sys::statfs::{BPF_FS_MAGIC, CGROUP2_SUPER_MAGIC, statfs};

use crate::error::{Context as _, Error};
use crate::kernel::sys::{self, TCX_INGRESS};

/// Every network namespace has the loopback interface, with this index.
const LOOPBACK_IFINDEX: u32 = 1;

/// The newest helper that the programs of each type call, and those that a kernel option adds.
const HELPERS: [(&str, ProgramType, BpfHelper); 4] = [
    (
        "bpf_skb_get_xfrm_state in tc programs (CONFIG_XFRM)",
        ProgramType::SchedClassifier,
        BpfHelper::BPF_FUNC_skb_get_xfrm_state,
    ),
    (
        "bpf_loop in tc programs",
        ProgramType::SchedClassifier,
        BpfHelper::BPF_FUNC_loop,
    ),
    (
        "bpf_xdp_load_bytes in XDP programs",
        ProgramType::Xdp,
        BpfHelper::BPF_FUNC_xdp_load_bytes,
    ),
    (
        "bpf_set_retval in socket programs",
        ProgramType::CgroupSockAddr,
        BpfHelper::BPF_FUNC_set_retval,
    ),
];

/// Probes the kernel for the features that the programs need. Its version is no guide, because
/// distributions backport features, and build kernels without them. Needs root.
///
/// # Errors
/// [`Error::KernelLacks`] with the first missing feature.
pub fn probe_kernel() -> Result<(), Error> {
    let lacks = |feature| {
        let uname =
            nix::sys::utsname::uname().context(|| "read the kernel's release".to_owned())?;
        Err(Error::KernelLacks {
            release: uname.release().to_string_lossy().into_owned(),
            feature,
        })
    };

    if sys::programs_at(LOOPBACK_IFINDEX, TCX_INGRESS)
        .is_err_and(|error| error.raw_os_error() == Some(libc::ENOSYS))
    {
        return lacks("bpf(2)");
    }

    // If a probe itself fails, loading the programs gives the better error.
    let missing = HELPERS
        .iter()
        .find(|(_, kind, helper)| matches!(is_helper_supported(*kind, *helper), Ok(false)));
    missing.map_or(Ok(()), |(feature, ..)| lacks(feature))
}

/// Whether the kernel has tcx, which came with Linux 6.6.
pub(crate) fn has_tcx() -> bool {
    sys::programs_at(LOOPBACK_IFINDEX, TCX_INGRESS).is_ok()
}

/// Whether `bpf_fib_lookup` takes the last next hop of an IPv4 multipath route for every source
/// address that is not the host's own. Only a route could show that, so the version decides.
pub(crate) fn has_multipath_bug() -> bool {
    nix::sys::utsname::uname().is_ok_and(|uname| {
        let release = uname.release().to_string_lossy();
        release.starts_with("6.16.") || release.starts_with("6.17.")
    })
}

/// Checks user, kernel and cgroup hierarchy.
pub(crate) fn probe_host(cgroup: &Path) -> Result<(), Error> {
    if !nix::unistd::geteuid().is_root() {
        return Err(Error::NotRoot);
    }
    probe_kernel()?;
    match statfs(cgroup) {
        Ok(stat) if stat.filesystem_type() == CGROUP2_SUPER_MAGIC => Ok(()),
        _ => Err(Error::NoCgroup2 {
            path: cgroup.to_owned(),
        }),
    }
}

/// Whether a directory is in a bpf file system.
pub(crate) fn is_bpffs(path: &Path) -> bool {
    statfs(path).is_ok_and(|stat| stat.filesystem_type() == BPF_FS_MAGIC)
}

/// The cookie of the calling thread's network namespace.
pub(crate) fn netns_cookie() -> Result<u64, Error> {
    const SO_NETNS_COOKIE: i32 = 71;
    let what = || "read the network namespace's cookie".to_owned();
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).context(what)?;
    socket_option(&socket, SO_NETNS_COOKIE).context(what)
}

/// The id by which programs know a cgroup2 directory.
pub(crate) fn cgroup_id(cgroup: &Path) -> Result<u64, Error> {
    Ok(cgroup
        .metadata()
        .context(|| format!("inspect {}", cgroup.display()))?
        .ino())
}

/// The first and last port that the kernel gives to sockets of the calling thread.
pub(crate) fn ephemeral_ports() -> Result<[u32; 2], Error> {
    const PATH: &str = "/proc/sys/net/ipv4/ip_local_port_range";
    let text = std::fs::read_to_string(PATH).context(|| format!("read {PATH}"))?;
    let mut ports = text.split_whitespace().flat_map(str::parse);
    Ok(std::array::from_fn(|_| ports.next().unwrap_or(0)))
}

/// A 64-bit option at the socket level.
pub(crate) fn socket_option(socket: &UdpSocket, name: i32) -> io::Result<u64> {
    let mut value = 0u64;
    let mut len = size_of::<u64>() as libc::socklen_t;

    // SAFETY: the buffer has 8 bytes and lives until the call returns.
    let ret = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            name,
            (&raw mut value).cast(),
            &raw mut len,
        )
    };

    if ret == 0 {
        Ok(value)
    } else {
        Err(io::Error::last_os_error())
    }
}
