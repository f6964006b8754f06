//! Loads the embedded objects into the kernel.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read as _};
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{LazyLock, Mutex, PoisonError};

use aya::programs::{Program, ProgramError};
use aya::{Ebpf, EbpfError, EbpfLoader};
use flate2::bufread::DeflateDecoder;
use skep_abi::{MAPS, MapKind};

use crate::error::Context as _;
use crate::options::Sizes;
use crate::pin::Pins;
use crate::{Error, sys};

/// An object: its name, its compressed bytes, and the names of its programs.
type Object = (&'static str, &'static [u8], &'static [&'static str]);

/// An object of `ebpf/objects`, as `build.rs` has compressed it.
macro_rules! object {
    ($name:literal) => {
        include_bytes!(concat!(env!("OUT_DIR"), "/", $name))
    };
}

static OBJECTS: [Object; 11] = [
    (
        "cgroup_sock",
        object!("cgroup_sock"),
        &[
            "connect4",
            "connect6",
            "sendmsg4",
            "sendmsg6",
            "recvmsg4",
            "recvmsg6",
            "getpeername4",
            "getpeername6",
            "post_bind4",
            "post_bind6",
        ],
    ),
    ("sock_ops", object!("sock_ops"), &["sock_ops"]),
    ("pod_egress", object!("pod_egress"), &["pod_egress", "pod_netkit"]),
    ("pod_ingress", object!("pod_ingress"), &["pod_ingress"]),
    ("host_xdp", object!("host_xdp"), &["host_xdp"]),
    ("host_ingress", object!("host_ingress"), &["host_ingress"]),
    ("host_egress", object!("host_egress"), &["host_egress"]),
    ("overlay_ingress", object!("overlay_ingress"), &["overlay_ingress"]),
    ("overlay_egress", object!("overlay_egress"), &["overlay_egress"]),
    ("l3", object!("l3"), &["l3_ingress", "l3_egress", "l3_strip"]),
    ("wireguard", object!("wireguard"), &["wg_ingress"]),
];

/// The loaded programs.
#[derive(Debug)]
pub(crate) struct Programs {
    by_name: BTreeMap<&'static str, OwnedFd>,
}

impl Programs {
    /// Loads all programs. Pinned maps are adopted after a check, and missing ones are created and
    /// pinned.
    pub(crate) fn load(pins: &Pins, sizes: &Sizes) -> Result<Self, Error> {
        for spec in &MAPS {
            // The first object creates the map of socket storage, because that needs BTF.
            if pins.open_map(spec)?.is_none() && spec.kind != MapKind::SkStorage {
                let map = sys::map_create(spec, sizes.of(spec)).context(|| format!("create map {}", spec.name))?;
                sys::pin(map.as_fd(), &pins.map(spec)).context(|| format!("pin map {}", spec.name))?;
            }
        }
        let by_name = load_all(&OBJECTS.iter().collect::<Vec<_>>(), pins, sizes)?;
        // Checked again, because the objects may have been built with another version of
        // `skep-abi`.
        for spec in &MAPS {
            pins.require_map(spec)?;
        }
        Ok(Self { by_name })
    }

    /// Loads the objects with these names. All their maps must be pinned, except that of socket
    /// storage, which the first object creates.
    pub(crate) fn load_some(objects: &[&str], pins: &Pins, sizes: &Sizes) -> Result<Self, Error> {
        let find = |name: &&str| OBJECTS.iter().find(|(object, ..)| object == name);
        let chosen: Vec<&'static Object> = objects.iter().filter_map(find).collect();
        Ok(Self { by_name: load_all(&chosen, pins, sizes)? })
    }

    /// Pins the programs in a new directory.
    pub(crate) fn pin(&self, dir: &Path) -> io::Result<()> {
        std::fs::create_dir_all(dir)?;
        self.by_name.iter().try_for_each(|(name, fd)| sys::pin(fd.as_fd(), &dir.join(name)))
    }

    /// Opens the programs that [`Programs::pin`] has pinned.
    pub(crate) fn from_pins(dir: &Path) -> Result<Self, Error> {
        let open = |&name: &&'static str| {
            let fd = sys::open_pin(&dir.join(name)).and_then(|fd| fd.ok_or(io::ErrorKind::NotFound.into()));
            Ok((name, fd.context(|| format!("open program {name} in {}", dir.display()))?))
        };
        Ok(Self { by_name: OBJECTS.iter().flat_map(|(.., names)| *names).map(open).collect::<Result<_, Error>>()? })
    }

    /// Ids of the programs in the kernel.
    pub(crate) fn ids(&self) -> Result<BTreeSet<u32>, Error> {
        let id = |(name, fd): (&&str, &OwnedFd)| {
            let info: sys::ProgInfo = sys::info(fd.as_fd()).context(|| format!("inspect program {name}"))?;
            Ok(info.id)
        };
        self.by_name.iter().map(id).collect()
    }

    /// A program by its name.
    pub(crate) fn get(&self, name: &str) -> &OwnedFd {
        self.by_name.get(name).expect("every program is loaded at the start")
    }
}

fn load_object(
    &(object, bytes, programs): &Object,
    pins: &Pins,
    sizes: &Sizes,
) -> Result<BTreeMap<&'static str, OwnedFd>, Error> {
    let mut elf = Vec::new();
    DeflateDecoder::new(bytes).read_to_end(&mut elf).context(|| format!("decompress object {object}"))?;
    let mut ebpf =
        open_object(&elf, pins, sizes).map_err(|source| Error::Object { object, source: Box::new(source) })?;
    let load = |&program: &&'static str| {
        let fd = load_program(&mut ebpf, program);
        Ok((program, fd.map_err(|source| Error::Program { program, source: Box::new(source) })?))
    };
    programs.iter().map(load).collect()
}

/// The verifier takes most of the time and runs in parallel. Two threads halve it, and each needs
/// memory for an object.
fn load_all(objects: &[&'static Object], pins: &Pins, sizes: &Sizes) -> Result<BTreeMap<&'static str, OwnedFd>, Error> {
    let turn = AtomicUsize::new(0);
    let next = || objects.get(turn.fetch_add(1, Ordering::Relaxed));
    let load = || std::iter::from_fn(next).map(|one| load_object(one, pins, sizes)).collect::<Result<Vec<_>, _>>();
    let (own, others) = std::thread::scope(|scope| {
        let other = scope.spawn(load);
        (load(), other.join().expect("loading does not panic"))
    });
    Ok(own?.into_iter().chain(others?).flatten().collect())
}

/// Parses an object and binds it to the pinned maps. Objects take turns, because the first one
/// creates the map of socket storage.
fn open_object(elf: &[u8], pins: &Pins, sizes: &Sizes) -> Result<Ebpf, EbpfError> {
    /// Each new loader parses the kernel's BTF (aya 0.14), which takes longer than parsing our
    /// objects. They do not use it.
    static LOADER: LazyLock<Mutex<EbpfLoader<'static>>> = LazyLock::new(|| {
        let mut loader = EbpfLoader::new();
        loader.btf(None);
        Mutex::new(loader)
    });
    let mut loader = LOADER.lock().unwrap_or_else(PoisonError::into_inner);
    for spec in &MAPS {
        loader.map_pin_path(spec.name, pins.map(spec));
        // Socket storage has no size. The size of arrays that programs index is part of their
        // layout.
        if !matches!(spec.kind, MapKind::SkStorage | MapKind::RingBuf) {
            loader.map_max_entries(spec.name, sizes.of(spec));
        }
    }
    loader.load(elf)
}

fn load_program(ebpf: &mut Ebpf, name: &str) -> Result<OwnedFd, ProgramError> {
    let not_loaded = || ProgramError::NotLoaded;
    let program = ebpf.program_mut(name).ok_or_else(not_loaded)?;
    match program {
        Program::CgroupSockAddr(program) => program.load()?,
        Program::CgroupSock(program) => program.load()?,
        Program::SockOps(program) => program.load()?,
        Program::SchedClassifier(program) => program.load()?,
        Program::Xdp(program) => program.load()?,
        _ => return Err(ProgramError::UnexpectedProgramType),
    }
    let fd = program.fd()?.as_fd().try_clone_to_owned();
    fd.map_err(ProgramError::IOError)
}
