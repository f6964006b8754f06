//! Injects faults into a node's datapath, as other software or an operator with `bpftool` might.

use std::ffi::CString;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use skep_abi::{Map, MapSpec, Sealed};

const MAP_LOOKUP: libc::c_int = 1;
const MAP_UPDATE: libc::c_int = 2;
const MAP_DELETE: libc::c_int = 3;
const MAP_NEXT_KEY: libc::c_int = 4;
const PROG_LOAD: libc::c_int = 5;
const OBJ_PIN: libc::c_int = 6;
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
    if ret < 0 {
        Err(io::Error::last_os_error())
    } else {
        Ok(ret as libc::c_int)
    }
}

fn owned(fd: libc::c_int) -> OwnedFd {
    // SAFETY: the kernel has just returned this descriptor.
    unsafe { OwnedFd::from_raw_fd(fd) }
}

fn open(path: &Path) -> io::Result<OwnedFd> {
    let path = CString::new(path.as_os_str().as_bytes())?;
    bpf(OBJ_GET, &[path.as_ptr() as u64, 0]).map(owned)
}

/// Reads all elements of a pinned hash map that does not change meanwhile.
///
/// # Errors
/// The kernel returns an error.
///
/// # Panics
/// The map's values are sealed.
pub fn read_elements<M: Map<Key: Default, Value: Default>>(
    pin_dir: &Path,
) -> io::Result<Vec<(M::Key, M::Value)>> {
    assert!(!M::SPEC.is_sealed);
    let map = open(&pin_dir.join("maps").join(M::SPEC.name))?;
    let fd = map.as_raw_fd() as u64;
    let mut elements: Vec<(M::Key, M::Value)> = Vec::new();
    loop {
        let last = elements.last().map(|(key, _)| std::ptr::from_ref(key));
        let last = last.map_or(0, |key| key as u64);
        let mut key = M::Key::default();
        match bpf(MAP_NEXT_KEY, &[fd, last, (&raw mut key) as u64]) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(elements),
            found => found?,
        };

        let mut value = M::Value::default();
        let attr = [fd, (&raw const key) as u64, (&raw mut value) as u64, 0];
        bpf(MAP_LOOKUP, &attr)?;
        elements.push((key, value));
    }
}

/// Writes an element of a pinned map.
///
/// # Errors
/// The kernel returns an error.
///
/// # Panics
/// Key or value have another size than those of the map.
pub fn write_element<K, V: Copy>(
    pin_dir: &Path,
    map: &MapSpec,
    key: &K,
    value: &V,
) -> io::Result<()> {
    let value = &Sealed {
        value: *value,
        seal: [0; 2],
    };
    let value_size = if map.is_sealed {
        size_of_val(value)
    } else {
        size_of::<V>()
    };
    assert!(size_of::<K>() == map.key_size as usize && value_size == map.value_size as usize);
    let fd = open(&pin_dir.join("maps").join(map.name))?;
    let key = std::ptr::from_ref(key) as u64;
    let value = std::ptr::from_ref(value) as u64;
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
    bpf(
        MAP_DELETE,
        &[fd.as_raw_fd() as u64, std::ptr::from_ref(key) as u64, 0],
    )
    .map(drop)
}

/// Returns a function that replaces each element of a small hash map with itself, a thousand times
/// and as fast as the kernel can.
///
/// # Panics
/// The map is not pinned, or is empty.
pub fn rewriter(pin_dir: &Path, map: &MapSpec) -> impl Fn() + use<> {
    const LOOKUP_BATCH: libc::c_long = 24;
    const UPDATE_BATCH: libc::c_int = 26;
    let fd = open(&pin_dir.join("maps").join(map.name)).expect("the map is pinned");
    let mut cursor = 0_u64;
    let [mut keys, mut values] =
        [map.key_size, map.value_size].map(|size| vec![0_u8; 256 * size as usize]);
    let target = (fd.as_raw_fd() as u64) << 32;
    let mut attr = [
        0,
        (&raw mut cursor) as u64,
        keys.as_mut_ptr() as u64,
        values.as_mut_ptr() as u64,
        target | 256,
    ];
    // SAFETY: the buffers have room for the count. The call fails at the map's end, and sets it.
    unsafe {
        libc::syscall(
            libc::SYS_bpf,
            LOOKUP_BATCH,
            attr.as_mut_ptr(),
            size_of_val(&attr),
        )
    };
    let count = attr[4] - target;
    assert!(count > 0, "{} is empty", map.name);
    let [keys, values] =
        [keys, values].map(|all| all[..all.len() / 256 * count as usize].repeat(1_000));
    move || {
        let attr = [
            0,
            0,
            keys.as_ptr() as u64,
            values.as_ptr() as u64,
            (fd.as_raw_fd() as u64) << 32 | (count * 1_000),
        ];
        bpf(UPDATE_BATCH, &attr).expect("the elements exist");
    }
}

/// Deletes all tracked connections.
///
/// # Errors
/// The node has no connection table.
pub fn forget_flows(pin_dir: &Path) -> Result<usize, skep_bpf::Error> {
    let kernel = skep_bpf::Inspector::open(pin_dir)?;
    kernel.delete_connections(&kernel.connections()?)
}

/// Detaches the program of a pinned link, for example `pod_7`.
///
/// # Errors
/// There is no such pinned link.
pub fn detach(pin_dir: &Path, link: &str) -> io::Result<()> {
    let path = pin_dir.join("links").join(link);
    if let Ok(filter) = std::fs::read_link(&path) {
        let numbers: Vec<u32> = filter
            .to_string_lossy()
            .split(':')
            .flat_map(str::parse)
            .collect();
        let direction = if numbers[1] == 1 { "ingress" } else { "egress" };
        return tc_filter(
            "del",
            numbers[0],
            &format!("{direction} pref {}", numbers[2]),
        );
    }
    let fd = open(&path)?;
    bpf(LINK_DETACH, &[fd.as_raw_fd() as u64]).map(drop)
}

/// Runs `tc filter` in the calling thread's network namespace, for kernels without tcx.
fn tc_filter(verb: &str, ifindex: u32, words: &str) -> io::Result<()> {
    let name = nix::net::if_::if_indextoname(ifindex)?;
    let mut tc = std::process::Command::new("tc");
    tc.args(["filter", verb, "dev", &name.to_string_lossy()])
        .args(words.split_whitespace());
    skep_testkit::cluster::read(&mut tc)
        .map(drop)
        .map_err(io::Error::other)
}

/// Attaches a third-party program, `firewall`, that drops every packet on an interface in the
/// calling thread's network namespace. The returned function detaches it there.
///
/// # Errors
/// The kernel returns an error.
pub fn drop_all(ifindex: u32) -> io::Result<impl FnOnce() -> io::Result<()>> {
    const SCHED_CLS: u64 = 3;
    /// `r0 = TC_ACT_SHOT; exit`
    const CODE: [u64; 2] = [0x0000_0002_0000_00b7, 0x95];
    let license = c"GPL";
    let name = u64::from_ne_bytes(*b"firewall");
    // Type and number of instructions; instructions; licence; log; kernel version and flags; name.
    let attr = [
        SCHED_CLS | 2 << 32,
        CODE.as_ptr() as u64,
        license.as_ptr() as u64,
        0,
        0,
        0,
        name,
        0,
    ];
    let program = owned(bpf(PROG_LOAD, &attr)?);
    let target = program.as_raw_fd() as u64 | u64::from(ifindex) << 32;
    let link = bpf(LINK_CREATE, &[target, TCX_INGRESS | BEFORE << 32, 0, 0]).map(owned);
    if link.is_err() {
        let path = format!("/sys/fs/bpf/firewall-{}", std::process::id());
        bpf(
            OBJ_PIN,
            &[
                CString::new(&*path)?.as_ptr() as u64,
                program.as_raw_fd() as u64,
            ],
        )?;
        tc_filter(
            "add",
            ifindex,
            &format!("ingress pref 1 bpf da pinned {path}"),
        )
        .and(std::fs::remove_file(&path))?;
    }
    Ok(move || {
        link.map(drop)
            .or_else(|_| tc_filter("del", ifindex, "ingress pref 1"))
    })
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

/// Attaches a program of a type that does nothing.
fn attach_idle(cgroup: &Path, kind: u64, hook: u64) -> io::Result<OwnedFd> {
    /// `r0 = 1; exit`
    const CODE: [u64; 2] = [0x0000_0001_0000_00b7, 0x95];
    let license = c"GPL";
    let name = u64::from_ne_bytes(*b"proxy\0\0\0");
    // As for `drop_all`, and the hook that the program is for.
    let attr = [
        kind | 2 << 32,
        CODE.as_ptr() as u64,
        license.as_ptr() as u64,
        0,
        0,
        0,
        name,
        0,
        hook << 32,
    ];
    let program = owned(bpf(PROG_LOAD, &attr)?);
    let cgroup = File::open(cgroup)?;
    let target = program.as_raw_fd() as u64 | (cgroup.as_raw_fd() as u64) << 32;
    bpf(LINK_CREATE, &[target, hook]).map(owned)
}
