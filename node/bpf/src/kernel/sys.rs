//! bpf(2) calls that aya lacks: batch operations, link updates and object info.

use std::collections::BTreeSet;
use std::ffi::{CStr, CString};
use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _, BorrowedFd, FromRawFd as _, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::time::Duration;

use skep_abi::{F_MMAPABLE, MapSpec};

const MAP_CREATE: i32 = 0;
const MAP_LOOKUP_ELEM: i32 = 1;
const MAP_UPDATE_ELEM: i32 = 2;
const MAP_DELETE_ELEM: i32 = 3;
const MAP_GET_NEXT_KEY: i32 = 4;
const OBJ_PIN: i32 = 6;
const OBJ_GET: i32 = 7;
const PROG_TEST_RUN: i32 = 10;
const PROG_GET_FD_BY_ID: i32 = 13;
const OBJ_GET_INFO_BY_FD: i32 = 15;
const PROG_QUERY: i32 = 16;
const BTF_LOAD: i32 = 18;
const RAW_TRACEPOINT_OPEN: i32 = 17;
const MAP_LOOKUP_BATCH: i32 = 24;
const MAP_UPDATE_BATCH: i32 = 26;
const MAP_DELETE_BATCH: i32 = 27;
const LINK_CREATE: i32 = 28;
const LINK_UPDATE: i32 = 29;
const ENABLE_STATS: i32 = 32;
const LINK_DETACH: i32 = 34;

/// `BPF_TCX_INGRESS`
pub(crate) const TCX_INGRESS: u32 = 46;
/// `BPF_TCX_EGRESS`
pub(crate) const TCX_EGRESS: u32 = 47;

/// `bpf_attr` for one element.
#[repr(C)]
struct Element {
    map_fd: u32,
    pad: u32,
    key: u64,
    value: u64,
    flags: u64,
}

/// `bpf_attr` for several elements.
#[repr(C)]
struct Batch {
    in_batch: u64,
    out_batch: u64,
    keys: u64,
    values: u64,
    count: u32,
    map_fd: u32,
    elem_flags: u64,
    flags: u64,
}

/// `bpf_attr` for a pin.
#[repr(C)]
struct Object {
    path: u64,
    fd: u32,
    flags: u32,
}

/// `bpf_attr` for information about a descriptor.
#[repr(C)]
struct Info {
    fd: u32,
    len: u32,
    info: u64,
}

/// The first fields of `bpf_map_info`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct MapInfo {
    pub(crate) kind: u32,
    pub(crate) id: u32,
    pub(crate) key_size: u32,
    pub(crate) value_size: u32,
    pub(crate) max_entries: u32,
    pub(crate) flags: u32,
}

/// The first fields of `bpf_link_info`, for a cgroup, tcx or XDP link.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LinkInfo {
    pub(crate) kind: u32,
    pub(crate) id: u32,
    pub(crate) prog_id: u32,
    pub(crate) pad: u32,
    /// Cgroup id, or interface index (low half) and attach type (high half).
    pub(crate) target: u64,
    pub(crate) attach_type: u32,
    pub(crate) pad2: u32,
}

/// `bpf_prog_info` up to the number of verified instructions.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ProgInfo {
    pub(crate) kind: u32,
    pub(crate) id: u32,
    pub(crate) tag: [u8; 8],
    pub(crate) jited_len: u32,
    pub(crate) xlated_len: u32,
    unused: [u64; 5],
    pub(crate) name: [u8; 16],
    unused2: [u64; 14],
    pub(crate) run_time_ns: u64,
    pub(crate) run_count: u64,
    recursion_misses: u64,
    pub(crate) verified_insns: u32,
    pad: u32,
}

const _: () = assert!(size_of::<ProgInfo>() == 224);

/// Makes one call. All attribute structs here are `repr(C)` and have no implicit padding.
fn bpf<A>(command: i32, attr: &mut A) -> io::Result<i32> {
    // SAFETY: `attr` is a valid prefix of `bpf_attr` with the given size, borrowed exclusively.
    // Pointers in it are from slices and structs that outlive the call.
    let ret = unsafe {
        libc::syscall(
            libc::SYS_bpf,
            command,
            std::ptr::from_mut(attr),
            size_of::<A>(),
        )
    };

    if ret < 0 {
        Err(io::Error::last_os_error())
    } else {
        Ok(ret as i32)
    }
}

fn owned(fd: i32) -> OwnedFd {
    // SAFETY: the kernel has just returned this descriptor, and nothing else owns it.
    unsafe { OwnedFd::from_raw_fd(fd) }
}

fn raw(fd: BorrowedFd<'_>) -> u32 {
    fd.as_raw_fd() as u32
}

/// Loads BTF.
pub(crate) fn btf_load(btf: &[u8]) -> io::Result<OwnedFd> {
    #[repr(C)]
    struct Load {
        btf: u64,
        log: u64,
        btf_size: u32,
        log_size: u32,
    }

    bpf(
        BTF_LOAD,
        &mut Load {
            btf: btf.as_ptr() as u64,
            log: 0,
            btf_size: btf.len() as u32,
            log_size: 0,
        },
    )
    .map(owned)
}

/// Creates a map. `btf` comes with the type ids of the key and the value.
pub(crate) fn map_create(
    spec: &MapSpec,
    entries: u32,
    btf: Option<(BorrowedFd<'_>, [u32; 2])>,
) -> io::Result<OwnedFd> {
    #[repr(C)]
    struct Create {
        kind: u32,
        key_size: u32,
        value_size: u32,
        max_entries: u32,
        flags: u32,
        inner: u32,
        numa_node: u32,
        name: [u8; 16],
        ifindex: u32,
        btf_fd: u32,
        btf_ids: [u32; 2],
    }

    let (btf_fd, btf_ids) = btf.map(|(fd, ids)| (raw(fd), ids)).unwrap_or_default();
    let mut name = [0; 16];
    // The kernel takes 15 bytes and a final zero.
    name.iter_mut()
        .zip(spec.name.bytes().take(15))
        .for_each(|(to, from)| *to = from);
    let mut attr = Create {
        kind: spec.kind as u32,
        key_size: spec.key_size,
        value_size: spec.value_size,
        max_entries: entries,
        flags: spec.flags,
        inner: 0,
        numa_node: 0,
        name,
        ifindex: 0,
        btf_fd,
        btf_ids,
    };
    bpf(MAP_CREATE, &mut attr).map(owned)
}

/// Reads one value into a buffer of its size; `false` if the key does not exist.
pub(crate) fn lookup<K: ?Sized>(
    map: BorrowedFd<'_>,
    key: &K,
    value: &mut [u8],
) -> io::Result<bool> {
    let mut attr = element(map, key, value.as_mut_ptr() as u64);
    absent_is_false(bpf(MAP_LOOKUP_ELEM, &mut attr))
}

/// Writes one element.
pub(crate) fn update<K, V: ?Sized>(map: BorrowedFd<'_>, key: &K, value: &V) -> io::Result<()> {
    let mut attr = element(map, key, std::ptr::from_ref(value).cast::<u8>() as u64);
    bpf(MAP_UPDATE_ELEM, &mut attr).map(drop)
}

/// Adds one element, as bytes, if its key does not exist.
pub(crate) fn add(map: BorrowedFd<'_>, key: &[u8], value: &[u8]) -> io::Result<()> {
    const NO_EXIST: u64 = 1;
    let key = key.as_ptr() as u64;
    let value = value.as_ptr() as u64;
    match bpf(
        MAP_UPDATE_ELEM,
        &mut Element {
            map_fd: raw(map),
            pad: 0,
            key,
            value,
            flags: NO_EXIST,
        },
    ) {
        Err(error) if error.raw_os_error() != Some(libc::EEXIST) => Err(error),
        _ => Ok(()),
    }
}

/// Deletes one element; `false` if it does not exist.
pub(crate) fn delete<K: ?Sized>(map: BorrowedFd<'_>, key: &K) -> io::Result<bool> {
    let mut attr = element(map, key, 0);
    absent_is_false(bpf(MAP_DELETE_ELEM, &mut attr))
}

fn element<K: ?Sized>(map: BorrowedFd<'_>, key: &K, value: u64) -> Element {
    Element {
        map_fd: raw(map),
        pad: 0,
        key: std::ptr::from_ref(key).cast::<u8>() as u64,
        value,
        flags: 0,
    }
}

fn absent_is_false(result: io::Result<i32>) -> io::Result<bool> {
    match result {
        Ok(_) => Ok(true),
        Err(error) if error.raw_os_error() == Some(libc::ENOENT) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Position of a batched lookup. A hash writes a word, and a trie its last key.
pub(crate) type Cursor = [u8; 64];

/// Reads elements into `keys` and `values`. Returns how many, and whether they are the last. `cpus`
/// is the number of possible CPUs for a per-CPU map, and otherwise 1.
pub(crate) fn lookup_batch<K, V>(
    map: BorrowedFd<'_>,
    cursor: &mut Option<Cursor>,
    keys: &mut [K],
    values: &mut [V],
    cpus: usize,
) -> io::Result<(usize, bool)> {
    assert_eq!(keys.len() * cpus, values.len(), "one value per key and CPU");
    next_batch(
        map,
        cursor,
        keys.len() as u32,
        [keys.as_mut_ptr() as u64, values.as_mut_ptr() as u64],
    )
}

/// Reads a whole hash of any layout: all keys, and all values.
pub(crate) fn dump(map: BorrowedFd<'_>, info: &MapInfo) -> io::Result<(Vec<u8>, Vec<u8>)> {
    let bytes = |each: u32, count: u32| each as usize * count as usize;
    let mut keys = vec![0u8; bytes(info.key_size, info.max_entries)];
    let mut values = vec![0u8; bytes(info.value_size, info.max_entries)];
    let buffers = [keys.as_mut_ptr() as u64, values.as_mut_ptr() as u64];
    let (count, _) = next_batch(map, &mut None, info.max_entries, buffers)?;
    keys.truncate(bytes(info.key_size, count as u32));
    values.truncate(bytes(info.value_size, count as u32));
    Ok((keys, values))
}

/// Passes each key and value of a map of any layout to `each`, in constant memory. `value_len` must
/// be what the kernel writes for a key: for a per-CPU map, the padded values of all possible CPUs.
pub(crate) fn visit_bytes(
    map: BorrowedFd<'_>,
    value_len: usize,
    mut each: impl FnMut(&[u8], &[u8]),
) -> io::Result<()> {
    const BATCH: u32 = 1024;
    let info: MapInfo = info(map)?;
    let key_len = info.key_size as usize;
    let count = info.max_entries.min(BATCH);
    let [mut keys, mut values] = [key_len, value_len].map(|len| vec![0_u8; len * count as usize]);
    let mut cursor = None;

    // The walk of a trie starts again if its last key is deleted.
    for _ in 0..=2 * info.max_entries.div_ceil(BATCH) {
        let (len, is_last) = next_batch(
            map,
            &mut cursor,
            count,
            [keys.as_mut_ptr() as u64, values.as_mut_ptr() as u64],
        )?;
        keys.chunks(key_len)
            .zip(values.chunks(value_len))
            .take(len)
            .for_each(|(key, value)| each(key, value));
        if is_last {
            break;
        }
    }
    Ok(())
}

fn next_batch(
    map: BorrowedFd<'_>,
    cursor: &mut Option<Cursor>,
    count: u32,
    [keys, values]: [u64; 2],
) -> io::Result<(usize, bool)> {
    let mut next: Cursor = [0; 64];
    let mut attr = Batch {
        in_batch: cursor.as_ref().map_or(0, |cursor| cursor.as_ptr() as u64),
        out_batch: next.as_mut_ptr() as u64,
        keys,
        values,
        count,
        map_fd: raw(map),
        elem_flags: 0,
        flags: 0,
    };

    // `ENOENT` marks the last batch, which may still have elements.
    let more = absent_is_false(bpf(MAP_LOOKUP_BATCH, &mut attr))?;
    *cursor = Some(next);
    Ok((attr.count as usize, !more))
}

/// Writes `count` elements. Each is replaced atomically.
pub(crate) fn update_batch(
    map: BorrowedFd<'_>,
    count: usize,
    keys: &[u8],
    values: &[u8],
) -> io::Result<()> {
    batch(MAP_UPDATE_BATCH, map, count, keys, values.as_ptr() as u64)
}

/// Deletes elements, which must exist.
pub(crate) fn delete_batch<K>(map: BorrowedFd<'_>, keys: &[K]) -> io::Result<()> {
    batch(MAP_DELETE_BATCH, map, keys.len(), keys, 0)
}

/// Deletes all elements of a hash or trie that nothing else changes.
pub(crate) fn delete_all(map: BorrowedFd<'_>) -> io::Result<()> {
    let element = |key: &[u8]| Element {
        map_fd: raw(map),
        pad: 0,
        key: key.as_ptr() as u64,
        value: 0,
        flags: 0,
    };
    keys(map)?
        .iter()
        .try_for_each(|key| bpf(MAP_DELETE_ELEM, &mut element(key)).map(drop))
}

/// The keys of a hash or trie. Some may be missing if others are deleted meanwhile.
pub(crate) fn keys(map: BorrowedFd<'_>) -> io::Result<BTreeSet<Vec<u8>>> {
    let info = info::<MapInfo>(map)?;
    let mut keys = Vec::<Vec<u8>>::new();

    // The walk starts again if its last key is deleted, so it needs a bound.
    for _ in 0..info.max_entries {
        let key = keys.last().map_or(0, |key| key.as_ptr() as u64);
        let mut next = vec![0; info.key_size as usize];
        let mut attr = Element {
            map_fd: raw(map),
            pad: 0,
            key,
            value: next.as_mut_ptr() as u64,
            flags: 0,
        };
        if !absent_is_false(bpf(MAP_GET_NEXT_KEY, &mut attr))? {
            break;
        }
        keys.push(next);
    }
    Ok(keys.into_iter().collect())
}

/// Zeroes an array. `copies` is the number of possible CPUs for a per-CPU array, and otherwise 1.
pub(crate) fn zero_all(map: BorrowedFd<'_>, copies: usize) -> io::Result<()> {
    let info: MapInfo = info(map)?;
    let bytes = info.max_entries as usize * info.value_size.next_multiple_of(8) as usize * copies;

    // Such arrays are large, and memory is much faster to write than batches of entries.
    if info.flags & F_MMAPABLE != 0 {
        // SAFETY: the kernel checks the length of this new mapping, which nothing else uses.
        unsafe {
            let at = libc::mmap(
                std::ptr::null_mut(),
                bytes,
                libc::PROT_WRITE,
                libc::MAP_SHARED,
                map.as_raw_fd(),
                0,
            );
            if at == libc::MAP_FAILED {
                return Err(io::Error::last_os_error());
            }
            at.cast::<u8>().write_bytes(0, bytes);
            libc::munmap(at, bytes);
        }
        return Ok(());
    }

    let keys = (0..info.max_entries).collect::<Vec<_>>();
    let values = vec![0u8; bytes];
    batch(
        MAP_UPDATE_BATCH,
        map,
        keys.len(),
        &keys,
        values.as_ptr() as u64,
    )
}

fn batch<K>(
    command: i32,
    map: BorrowedFd<'_>,
    count: usize,
    keys: &[K],
    values: u64,
) -> io::Result<()> {
    if count == 0 {
        return Ok(());
    }

    let mut attr = Batch {
        in_batch: 0,
        out_batch: 0,
        keys: keys.as_ptr() as u64,
        values,
        count: count as u32,
        map_fd: raw(map),
        elem_flags: 0,
        flags: 0,
    };
    bpf(command, &mut attr).map(drop)
}

/// Pins an object.
pub(crate) fn pin(fd: BorrowedFd<'_>, path: &Path) -> io::Result<()> {
    let path = CString::new(path.as_os_str().as_bytes())?;
    bpf(
        OBJ_PIN,
        &mut Object {
            path: path.as_ptr() as u64,
            fd: raw(fd),
            flags: 0,
        },
    )
    .map(drop)
}

/// Opens a pinned object; `None` if there is no such pin.
pub(crate) fn open_pin(path: &Path) -> io::Result<Option<OwnedFd>> {
    let path = CString::new(path.as_os_str().as_bytes())?;
    match bpf(
        OBJ_GET,
        &mut Object {
            path: path.as_ptr() as u64,
            fd: 0,
            flags: 0,
        },
    ) {
        Ok(fd) => Ok(Some(owned(fd))),
        Err(error) if error.raw_os_error() == Some(libc::ENOENT) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Opens a program by its id.
pub(crate) fn program_by_id(id: u32) -> io::Result<OwnedFd> {
    bpf(PROG_GET_FD_BY_ID, &mut [id, 0, 0]).map(owned)
}

/// Makes the kernel count runs of programs and their time while the descriptor is open.
pub(crate) fn enable_stats() -> io::Result<OwnedFd> {
    const RUN_TIME: u32 = 0;
    bpf(ENABLE_STATS, &mut [RUN_TIME]).map(owned)
}

/// Ids of the programs at a tcx hook, in execution order.
pub(crate) fn programs_at(ifindex: u32, attach_type: u32) -> io::Result<Vec<u32>> {
    query(ifindex, attach_type, 0)
}

/// Ids of a cgroup's effective socket programs, including those attached to its ancestors.
pub(crate) fn programs_of_sockets(
    cgroup: BorrowedFd<'_>,
    attach_type: u32,
) -> io::Result<Vec<u32>> {
    /// `BPF_F_QUERY_EFFECTIVE`
    const EFFECTIVE: u32 = 1;
    query(cgroup.as_raw_fd() as u32, attach_type, EFFECTIVE)
}

fn query(fd_or_ifindex: u32, attach_type: u32, query_flags: u32) -> io::Result<Vec<u32>> {
    #[repr(C)]
    struct Query {
        fd_or_ifindex: u32,
        attach_type: u32,
        query_flags: u32,
        attach_flags: u32,
        ids: u64,
        count: u32,
        pad: u32,
        attach_flags_of: u64,
        link_ids: u64,
        link_flags: u64,
        revision: u64,
    }

    /// The kernel's limit for one hook.
    const PROGRAMS_MAX: usize = 64;
    let mut ids = vec![0u32; PROGRAMS_MAX];
    let mut attr = Query {
        fd_or_ifindex,
        attach_type,
        query_flags,
        attach_flags: 0,
        ids: ids.as_mut_ptr() as u64,
        count: PROGRAMS_MAX as u32,
        pad: 0,
        attach_flags_of: 0,
        link_ids: 0,
        link_flags: 0,
        revision: 0,
    };

    bpf(PROG_QUERY, &mut attr)?;
    ids.truncate(attr.count as usize);
    Ok(ids)
}

/// `bpf_attr` for a test run.
#[repr(C)]
struct Run {
    program: u32,
    verdict: u32,
    size_in: u32,
    size_out: u32,
    data_in: u64,
    data_out: u64,
    repeat: u32,
    duration_ns: u32,
    context_size_in: u32,
    context_size_out: u32,
    context_in: u64,
    context_out: u64,
    flags: u32,
    cpu: u32,
    batch_size: u32,
    pad: u32,
}

/// Context of a test run: the first fields of `__sk_buff`, or `xdp_md`.
pub(crate) type RunContext = [u32; 11];

/// Index of `__sk_buff::mark` in a [`RunContext`].
pub(crate) const SKB_MARK: usize = 2;
/// Index of `__sk_buff::ifindex`.
pub(crate) const SKB_IFINDEX: usize = 10;
/// Index of `xdp_md::data_end`.
pub(crate) const XDP_DATA_END: usize = 1;
/// Index of `xdp_md::ingress_ifindex`.
pub(crate) const XDP_INGRESS_IFINDEX: usize = 3;

/// Runs a program on `packet`, `times` times in a row. The context's interface is in the calling
/// thread's network namespace. No packet is sent. Returns the last verdict and the time of one run,
/// and `packet` is the result.
pub(crate) fn test_run(
    program: BorrowedFd<'_>,
    packet: &mut Vec<u8>,
    context: &RunContext,
    times: u32,
) -> io::Result<(i32, Duration)> {
    /// Room for headers that a program adds.
    const GROWTH: usize = 256;
    let mut out = vec![0; packet.len() + GROWTH];
    let mut attr = Run {
        program: raw(program),
        verdict: 0,
        size_in: packet.len() as u32,
        size_out: out.len() as u32,
        data_in: packet.as_ptr() as u64,
        data_out: out.as_mut_ptr() as u64,
        repeat: times,
        duration_ns: 0,
        context_size_in: size_of::<RunContext>() as u32,
        context_size_out: 0,
        context_in: context.as_ptr() as u64,
        context_out: 0,
        flags: 0,
        cpu: 0,
        batch_size: 0,
        pad: 0,
    };

    bpf(PROG_TEST_RUN, &mut attr)?;
    out.truncate(attr.size_out as usize);
    *packet = out;
    Ok((
        attr.verdict as i32,
        Duration::from_nanos(attr.duration_ns.into()),
    ))
}

/// Information about a descriptor. `I` is the info struct for its kind, or the first fields of it.
pub(crate) fn info<I: Default>(fd: BorrowedFd<'_>) -> io::Result<I> {
    let mut info = I::default();
    let mut attr = Info {
        fd: raw(fd),
        len: size_of::<I>() as u32,
        info: std::ptr::from_mut(&mut info) as u64,
    };
    bpf(OBJ_GET_INFO_BY_FD, &mut attr)?;
    Ok(info)
}

/// Attaches a program to a cgroup (by descriptor) or an interface (by index). It stays attached as
/// long as the descriptor or its pin exists.
pub(crate) fn link_create(
    program: BorrowedFd<'_>,
    target: u32,
    attach_type: u32,
    flags: u32,
) -> io::Result<OwnedFd> {
    // Twelve words: the last ones are for options of tcx and must be zero.
    let mut attr = [0u32; 12];
    attr[..4].copy_from_slice(&[raw(program), target, attach_type, flags]);
    bpf(LINK_CREATE, &mut attr).map(owned)
}

/// Attaches a program to a tracepoint, until the link is closed. One with BTF has its own name.
pub(crate) fn raw_tracepoint_open(
    program: BorrowedFd<'_>,
    name: Option<&CStr>,
) -> io::Result<OwnedFd> {
    bpf(
        RAW_TRACEPOINT_OPEN,
        &mut [
            name.map_or(0, |it| it.as_ptr() as u64),
            u64::from(raw(program)),
        ],
    )
    .map(owned)
}

/// Replaces an attached program atomically.
pub(crate) fn link_update(link: BorrowedFd<'_>, program: BorrowedFd<'_>) -> io::Result<()> {
    bpf(LINK_UPDATE, &mut [raw(link), raw(program), 0, 0]).map(drop)
}

/// Detaches a program, even if something holds the link.
pub(crate) fn link_detach(link: BorrowedFd<'_>) -> io::Result<()> {
    bpf(LINK_DETACH, &mut [raw(link)]).map(drop)
}

/// Waits for an RCU grace period, after which all currently running programs have finished.
/// An update of a map of maps does that, also with `nohz_full`, where `membarrier` fails.
pub(crate) fn grace_period() -> io::Result<()> {
    const ARRAY: u32 = 2;
    const ARRAY_OF_MAPS: u32 = 12;
    let inner = bpf(MAP_CREATE, &mut [ARRAY, 4, 4, 1]).map(owned)?;
    let outer = bpf(
        MAP_CREATE,
        &mut [ARRAY_OF_MAPS, 4, 4, 1, 0, raw(inner.as_fd())],
    )
    .map(owned)?;
    update(outer.as_fd(), &0_u32, &raw(inner.as_fd()))
}
