//! Drops the proxy's privileges: its user, its view of the file system, and its system calls.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt as _, chown, chroot};
use std::path::Path;

use nix::libc;
use nix::unistd::{Gid, Uid, setgroups, setresgid, setresuid};
use seccompiler::{
    BackendError, BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition,
    SeccompFilter, SeccompRule,
};

/// The proxy's user and group ID. Neither distributions nor systemd assign it.
pub const USER: u32 = 61_000;
/// The only two directories that the proxy can write, in its root directory.
pub(crate) const LOG_DIR: &str = "log";
pub(crate) const BODY_DIR: &str = "bodies";
/// The C library resolves the names of authentication servers and trace collectors with these.
const RESOLVER_FILES: [&str; 2] = ["etc/hosts", "etc/resolv.conf"];

/// The system calls that are allowed with any arguments.
#[rustfmt::skip]
const ALLOWED: &[libc::c_long] = &[
    // Sockets and pipes
    libc::SYS_read, libc::SYS_readv, libc::SYS_write, libc::SYS_writev, libc::SYS_close, libc::SYS_fcntl,
    libc::SYS_recvfrom, libc::SYS_recvmsg, libc::SYS_sendto, libc::SYS_sendmsg, libc::SYS_sendmmsg,
    libc::SYS_accept4, libc::SYS_bind, libc::SYS_listen, libc::SYS_connect, libc::SYS_shutdown,
    libc::SYS_getsockname, libc::SYS_getpeername, libc::SYS_getsockopt, libc::SYS_setsockopt,
    libc::SYS_epoll_ctl, libc::SYS_epoll_pwait, libc::SYS_ppoll,
    // Memory, threads and time
    libc::SYS_mmap, libc::SYS_munmap, libc::SYS_mremap, libc::SYS_mprotect, libc::SYS_madvise, libc::SYS_brk,
    libc::SYS_futex, libc::SYS_rseq, libc::SYS_set_robust_list, libc::SYS_sched_yield, libc::SYS_sched_getaffinity,
    libc::SYS_getcpu, libc::SYS_getpid, libc::SYS_gettid, libc::SYS_tgkill, libc::SYS_exit, libc::SYS_exit_group,
    libc::SYS_sigaltstack, libc::SYS_rt_sigaction, libc::SYS_rt_sigprocmask, libc::SYS_rt_sigreturn,
    libc::SYS_restart_syscall, libc::SYS_clock_gettime, libc::SYS_gettimeofday, libc::SYS_clock_nanosleep,
    libc::SYS_nanosleep, libc::SYS_getrandom, libc::SYS_uname,
    // The access log and the resolver's files
    libc::SYS_openat, libc::SYS_lseek, libc::SYS_fstat, libc::SYS_newfstatat, libc::SYS_statx, libc::SYS_getdents64,
    libc::SYS_renameat2, libc::SYS_unlinkat,
    // Buffered bodies
    libc::SYS_pread64, libc::SYS_pwrite64, libc::SYS_statfs, libc::SYS_getcwd,
];
#[cfg(target_arch = "x86_64")]
const ALLOWED_ON_ARCH: &[libc::c_long] = &[
    libc::SYS_epoll_wait,
    libc::SYS_poll,
    libc::SYS_rename,
    libc::SYS_renameat,
    libc::SYS_unlink,
];
/// `renameat`, for which the `libc` crate has no constant there.
#[cfg(not(target_arch = "x86_64"))]
const ALLOWED_ON_ARCH: &[libc::c_long] = &[38];

/// Confines all threads permanently. `root` becomes the root directory.
///
/// # Errors
/// The caller is not root, `root` is not writable, or the kernel lacks seccomp.
pub(crate) fn confine(root: &Path) -> io::Result<()> {
    for dir in ["", "etc", LOG_DIR, BODY_DIR] {
        fs::create_dir_all(root.join(dir))?;
        fs::set_permissions(root.join(dir), Permissions::from_mode(0o755))?;
    }

    for dir in [LOG_DIR, BODY_DIR] {
        chown(root.join(dir), Some(USER), Some(USER))?;
    }
    for file in RESOLVER_FILES {
        // A file that the host lacks becomes an empty one.
        let content = fs::read(Path::new("/").join(file)).unwrap_or_default();
        fs::write(root.join(file), content)?;
        fs::set_permissions(root.join(file), Permissions::from_mode(0o644))?;
    }

    chroot(root)?;
    std::env::set_current_dir("/")?;

    // The user changes last, because changing the groups requires root.
    let user = Uid::from_raw(USER);
    let group = Gid::from_raw(USER);
    setgroups(&[])?;
    setresgid(group, group, group)?;
    setresuid(user, user, user)?;

    // Also sets no_new_privs.
    seccompiler::apply_filter_all_threads(&filter().map_err(io::Error::other)?)
        .map_err(io::Error::other)
}

/// The seccomp filter. Other calls fail with ENOSYS, on which libraries fall back to older ones.
fn filter() -> Result<BpfProgram, BackendError> {
    let rule = |argument, operator, value: u32| {
        SeccompRule::new(vec![SeccompCondition::new(
            argument,
            SeccompCmpArgLen::Dword,
            operator,
            value.into(),
        )?])
    };

    let one_of = |argument, values: &[u32]| -> Result<Vec<_>, _> {
        values
            .iter()
            .map(|value| rule(argument, SeccompCmpOp::Eq, *value))
            .collect()
    };

    let is_zero =
        |argument| SeccompCondition::new(argument, SeccompCmpArgLen::Dword, SeccompCmpOp::Eq, 0);
    let mut rules: BTreeMap<_, _> = ALLOWED
        .iter()
        .chain(ALLOWED_ON_ARCH)
        .map(|call| (*call, Vec::new()))
        .collect();
    let thread = libc::CLONE_THREAD.cast_unsigned();
    rules.extend([
        // Abstract Unix sockets are outside the file system, and some belong to root's daemons.
        (
            libc::SYS_socket,
            one_of(0, &[libc::AF_INET, libc::AF_INET6].map(i32::cast_unsigned))?,
        ),
        (
            libc::SYS_ioctl,
            one_of(1, &[libc::FIONBIO as u32, libc::FIONREAD as u32])?,
        ),
        (
            libc::SYS_prctl,
            one_of(0, &[libc::PR_SET_NAME.cast_unsigned()])?,
        ),
        // Only for the calling thread.
        (
            libc::SYS_setpriority,
            vec![SeccompRule::new(vec![is_zero(0)?, is_zero(1)?])?],
        ),
        // Threads, but no processes.
        (
            libc::SYS_clone,
            vec![rule(0, SeccompCmpOp::MaskedEq(thread.into()), thread)?],
        ),
    ]);
    let refuse = SeccompAction::Errno(libc::ENOSYS.cast_unsigned());
    SeccompFilter::new(
        rules,
        refuse,
        SeccompAction::Allow,
        std::env::consts::ARCH.try_into()?,
    )?
    .try_into()
}
