//! Injects faults into a node's datapath, as other software or an operator with `bpftool` might.

use std::ffi::CString;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use skep_abi::{GENERATIONS, MapSpec};

const MAP_UPDATE: libc::c_int = 2;
const MAP_DELETE: libc::c_int = 3;
const PROG_LOAD: libc::c_int = 5;
const OBJ_GET: libc::c_int = 7;
const LINK_CREATE: libc::c_int = 28;
const LINK_DETACH: libc::c_int = 34;

const TCX_INGRESS: u64 = 46;
/// Before all others.
const BEFORE: u64 = 1 << 3;

/// Makes one call with `bpf_attr` as words of 64 bits.
fn bpf(command: libc::c_int, attr: &[u64]) -> io::Result<libc::c_int> {
    // SAFETY: the length is that of the slice, and pointers in it are valid during the call.
    let ret = unsafe { libc::syscall(libc::SYS_bpf, command, attr.as_ptr(), size_of_val(attr)) };
    if ret < 0 { Err(io::Error::last_os_error()) } else { Ok(ret as libc::c_int) }
}

fn owned(fd: libc::c_int) -> OwnedFd {
    // SAFETY: the kernel has just returned this descriptor.
    unsafe { OwnedFd::from_raw_fd(fd) }
}

fn open(path: &Path) -> io::Result<OwnedFd> {
    let path = CString::new(path.as_os_str().as_bytes())?;
    bpf(OBJ_GET, &[path.as_ptr() as u64, 0]).map(owned)
}

/// Writes an element of a pinned map.
///
/// # Errors
/// The kernel returns an error.
///
/// # Panics
/// Key or value have another size than those of the map.
pub fn write_element<K, V>(pin_dir: &Path, map: &MapSpec, key: &K, value: &V) -> io::Result<()> {
    assert!(size_of::<K>() == map.key_size as usize && size_of::<V>() == map.value_size as usize);
    let fd = open(&pin_dir.join("maps").join(map.name))?;
    let (key, value) = (std::ptr::from_ref(key) as u64, std::ptr::from_ref(value) as u64);
    bpf(MAP_UPDATE, &[fd.as_raw_fd() as u64, key, value, 0]).map(drop)
}

/// Deletes an element of a pinned map.
///
/// # Errors
/// There is none, or the kernel returns another error.
///
/// # Panics
/// The key has another size than those of the map.
pub fn delete_element<K>(pin_dir: &Path, map: &MapSpec, key: &K) -> io::Result<()> {
    assert!(size_of::<K>() == map.key_size as usize);
    let fd = open(&pin_dir.join("maps").join(map.name))?;
    bpf(MAP_DELETE, &[fd.as_raw_fd() as u64, std::ptr::from_ref(key) as u64, 0]).map(drop)
}

/// Ends all entries of the programs' flow caches, so that the next packet sees a change of the
/// routes, or of a map that was written here.
///
/// # Panics
/// The node has no such map.
pub fn flush_flow_caches(pin_dir: &Path) {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    let unused = NEXT.fetch_add(1, Ordering::Relaxed) << 20;
    write_element(pin_dir, &GENERATIONS, &0u32, &unused).expect("the map is pinned");
}

/// Detaches the program of a pinned link, for example `pod_7`.
///
/// # Errors
/// There is no such pinned link.
pub fn detach(pin_dir: &Path, link: &str) -> io::Result<()> {
    let fd = open(&pin_dir.join("links").join(link))?;
    bpf(LINK_DETACH, &[fd.as_raw_fd() as u64]).map(drop)
}

/// Attaches a third-party program, `firewall`, that drops every packet on an interface in the
/// calling thread's network namespace. Closing the returned descriptor detaches it.
///
/// # Errors
/// The kernel returns an error.
pub fn drop_all(ifindex: u32) -> io::Result<OwnedFd> {
    const SCHED_CLS: u64 = 3;
    /// `r0 = TC_ACT_SHOT; exit`
    const CODE: [u64; 2] = [0x0000_0002_0000_00b7, 0x95];
    let license = c"GPL";
    let name = u64::from_ne_bytes(*b"firewall");
    // Type and number of instructions; instructions; licence; log; kernel version and flags; name.
    let attr = [SCHED_CLS | 2 << 32, CODE.as_ptr() as u64, license.as_ptr() as u64, 0, 0, 0, name, 0];
    let program = owned(bpf(PROG_LOAD, &attr)?);
    let target = program.as_raw_fd() as u64 | u64::from(ifindex) << 32;
    bpf(LINK_CREATE, &[target, TCX_INGRESS | BEFORE << 32, 0, 0]).map(owned)
}

/// Attaches an XDP program that passes every packet on an interface in the calling thread's network
/// namespace. Closing the returned descriptor detaches it.
///
/// # Errors
/// The kernel returns an error.
pub fn xdp_pass_all(ifindex: u32) -> io::Result<OwnedFd> {
    const PROG_TYPE_XDP: u64 = 6;
    const ATTACH_XDP: u64 = 37;
    /// `r0 = XDP_PASS; exit`
    const CODE: [u64; 2] = [0x0000_0002_0000_00b7, 0x95];
    let attr = [PROG_TYPE_XDP | 2 << 32, CODE.as_ptr() as u64, c"GPL".as_ptr() as u64];
    let program = owned(bpf(PROG_LOAD, &attr)?);
    let target = program.as_raw_fd() as u64 | u64::from(ifindex) << 32;
    bpf(LINK_CREATE, &[target, ATTACH_XDP]).map(owned)
}

/// Attaches a third-party program, `proxy`, that allows every IPv4 `connect` in a cgroup. Closing
/// the returned descriptor detaches it.
///
/// # Errors
/// The kernel returns an error.
pub fn let_all_connect(cgroup: &Path) -> io::Result<OwnedFd> {
    const CGROUP_SOCK_ADDR: u64 = 18;
    const CONNECT4: u64 = 10;
    attach_idle(cgroup, CGROUP_SOCK_ADDR, CONNECT4)
}

/// As [`let_all_connect`], for the events of TCP sockets. It shows what the hook itself costs.
///
/// # Errors
/// The kernel returns an error.
pub fn ignore_sock_ops(cgroup: &Path) -> io::Result<OwnedFd> {
    const SOCK_OPS: u64 = 13;
    const CGROUP_SOCK_OPS: u64 = 3;
    attach_idle(cgroup, SOCK_OPS, CGROUP_SOCK_OPS)
}

/// Attaches a program of a type that does nothing.
fn attach_idle(cgroup: &Path, kind: u64, hook: u64) -> io::Result<OwnedFd> {
    /// `r0 = 1; exit`
    const CODE: [u64; 2] = [0x0000_0001_0000_00b7, 0x95];
    let license = c"GPL";
    let name = u64::from_ne_bytes(*b"proxy\0\0\0");
    // As for `drop_all`, and the hook that the program is for.
    let attr = [kind | 2 << 32, CODE.as_ptr() as u64, license.as_ptr() as u64, 0, 0, 0, name, 0, hook << 32];
    let (program, cgroup) = (owned(bpf(PROG_LOAD, &attr)?), File::open(cgroup)?);
    let target = program.as_raw_fd() as u64 | (cgroup.as_raw_fd() as u64) << 32;
    bpf(LINK_CREATE, &[target, hook]).map(owned)
}
