//! Eviction of translated flows.

use std::ffi::CString;
use std::io;
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use skep_abi::{NAT, NatKey};

const BPF_MAP_DELETE_ELEM: libc::c_int = 3;
const BPF_MAP_GET_NEXT_KEY: libc::c_int = 4;
const BPF_OBJ_GET: libc::c_int = 7;

/// `union bpf_attr` for `BPF_OBJ_GET`, and for commands on elements.
#[repr(C)]
#[derive(Default)]
struct Attr {
    /// The map's descriptor, for commands on elements.
    first: u64,
    key: u64,
    next: u64,
}

/// Deletes all translated flows of the node with these pins, as if the table had evicted them.
///
/// # Errors
/// The kernel returns an error.
pub fn forget_flows(pin_dir: &Path) -> io::Result<()> {
    let path = CString::new(pin_dir.join("maps").join(NAT.name).as_os_str().as_bytes())?;
    let fd = bpf(BPF_OBJ_GET, &Attr { first: path.as_ptr() as u64, ..Attr::default() })?;
    // SAFETY: the kernel has just returned this descriptor.
    let map = unsafe { OwnedFd::from_raw_fd(fd) };
    let (first, mut key) = (map.as_raw_fd() as u64, NatKey::default());
    let at = std::ptr::from_mut(&mut key) as u64;
    loop {
        match bpf(BPF_MAP_GET_NEXT_KEY, &Attr { first, key: 0, next: at }) {
            Err(error) if error.raw_os_error() == Some(libc::ENOENT) => {
                crate::flush_flow_caches(pin_dir);
                return Ok(());
            }
            found => found?,
        };
        match bpf(BPF_MAP_DELETE_ELEM, &Attr { first, key: at, next: 0 }) {
            // The entry may be gone already.
            Err(error) if error.raw_os_error() != Some(libc::ENOENT) => return Err(error),
            _ => {}
        }
    }
}

fn bpf(command: libc::c_int, attr: &Attr) -> io::Result<libc::c_int> {
    // SAFETY: the length is correct, and the pointers are valid during the call.
    let ret = unsafe { libc::syscall(libc::SYS_bpf, command, std::ptr::from_ref(attr), size_of::<Attr>()) };
    if ret < 0 { Err(io::Error::last_os_error()) } else { Ok(ret as libc::c_int) }
}
