//! Checks the host before a daemon changes anything. Each error is one line that says what to do.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use skep_cri::Cgroups;

const BINARIES: [&str; 3] = ["containerd", "containerd-shim-runc-v2", "runc"];
const BINARY_DIRS: [&str; 6] = [
    "/usr/local/sbin",
    "/usr/local/bin",
    "/usr/sbin",
    "/usr/bin",
    "/sbin",
    "/bin",
];

/// # Errors
/// The first missing requirement.
pub(crate) fn check(has_own_runtime: bool) -> Result<Cgroups> {
    check_kernel_and_user()?;
    let cgroups = Cgroups::detect()?;
    for binary in BINARIES.into_iter().filter(|_| has_own_runtime) {
        ensure!(
            is_installed(binary),
            "{binary} is not installed: apt-get install containerd runc"
        );
    }
    Ok(cgroups)
}

/// The requirements of the datapath alone.
///
/// # Errors
/// The first missing requirement.
pub(crate) fn check_kernel_and_user() -> Result<()> {
    ensure!(
        nix::unistd::geteuid().is_root(),
        "a node needs root: run this with sudo"
    );
    check_bpffs()?;
    Ok(skep_bpf::probe_kernel()?)
}

/// Checks only that the kernel supports it. The datapath mounts it if necessary.
fn check_bpffs() -> Result<()> {
    let known = std::fs::read_to_string("/proc/filesystems").context("read /proc/filesystems")?;
    ensure!(
        known
            .lines()
            .any(|line| line.split_whitespace().next_back() == Some("bpf")),
        "the kernel has no BPF file system: it needs CONFIG_BPF_SYSCALL=y"
    );
    ensure!(
        Path::new("/sys/fs/bpf").is_dir(),
        "/sys/fs/bpf does not exist: mount -t sysfs sysfs /sys"
    );
    Ok(())
}

/// Whether a binary is on the PATH or in one of the usual directories.
pub(crate) fn is_installed(binary: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let dirs = std::env::split_paths(&path).chain(BINARY_DIRS.iter().map(Into::into));
    dirs.into_iter().any(|dir| dir.join(binary).is_file())
}
