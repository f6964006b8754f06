//! Loaded programs that tests pass on to each other, because the verifier takes most of a test's
//! time. Tests cannot share nodes instead: they assert on counters and on whole maps.
//!
//! A program keeps the maps that it was loaded with. A pool is a directory in a bpffs, with a
//! subdirectory for each such set: `maps/NAME` and `programs/NAME`. A node's map pins are hard
//! links to those of its set, so a set is free when its pins have no other link.
//!
//! All maps are emptied between tests. A mutable global would lose an initial value other than 0.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use aya::maps::{Map, MapData, MapInfo, MapType, RingBuf};
use aya::programs::ProgramInfo;
use nix::fcntl::{Flock, FlockArg};
use skep_abi::MAPS;

use crate::datapath::Datapath;
use crate::error::{Context as _, Error};
use crate::kernel::pin::Pins;
use crate::kernel::sys;
use crate::loader::load::Programs;
use crate::loader::options::{Options, Sizes};

const PROGRAMS: &str = "programs";

impl Datapath {
    /// As [`Datapath::open`], with programs and emptied maps from `pool` if it has a free set.
    /// Otherwise, the new ones are added to it. They are free again after [`crate::detach_all`].
    ///
    /// A node that already has pins, or maps of other sizes, does not use the pool. `pool` must be
    /// in the same bpffs as the pins, and only one build may use it. The caller removes it.
    ///
    /// # Errors
    /// As for [`Datapath::open`], or the pool cannot be read or written.
    pub fn open_pooled(options: &Options, pool: &Path) -> Result<Self, Error> {
        if options.pin_dir.exists() || options.foreign_pods || options.sizes != Sizes::default() {
            return Self::open(options);
        }

        let pins = Pins::new(&options.pin_dir);
        // This only creates the directories. `start` takes the lock.
        drop(pins.ensure()?);
        if let Some(set) =
            take(pool, &pins).context(|| format!("take programs from {}", pool.display()))?
        {
            let dir = set.dir().join(PROGRAMS);
            clear_maps(&pins, &dir)
                .context(|| format!("clear the maps of {}", set.dir().display()))?;
            return Self::start(options, |_| Programs::from_pins(&dir));
        }

        let datapath = Self::open(options)?;
        add(pool, &pins, &datapath.state().programs)
            .context(|| format!("add programs to {}", pool.display()))?;
        Ok(datapath)
    }
}

fn take(pool: &Path, node: &Pins) -> io::Result<Option<Pins>> {
    let _lock = lock(pool)?;
    for entry in fs::read_dir(pool)? {
        let set = Pins::new(&entry?.path());
        if MAPS
            .iter()
            .all(|spec| set.map(spec).metadata().is_ok_and(|pin| pin.nlink() == 1))
        {
            link_maps(&set, node)?;
            return Ok(Some(set));
        }
    }
    Ok(None)
}

/// Links the maps last, so that an incomplete set is never free.
fn add(pool: &Path, node: &Pins, programs: &Programs) -> io::Result<()> {
    let _lock = lock(pool)?;
    let set = Pins::new(&pool.join(fs::read_dir(pool)?.count().to_string()));
    programs.pin(&set.dir().join(PROGRAMS))?;
    link_maps(node, &set)
}

fn lock(pool: &Path) -> io::Result<Flock<File>> {
    fs::create_dir_all(pool)?;
    Flock::lock(File::open(pool)?, FlockArg::LockExclusive).map_err(|(_, errno)| errno.into())
}

fn link_maps(from: &Pins, to: &Pins) -> io::Result<()> {
    fs::create_dir_all(to.dir().join(crate::kernel::pin::MAPS))?;
    MAPS.iter()
        .try_for_each(|spec| fs::hard_link(from.map(spec), to.map(spec)))
}

/// Clears the pinned maps, and those that only the programs have, such as their caches.
fn clear_maps(pins: &Pins, programs: &Path) -> io::Result<()> {
    let mut ids = BTreeSet::new();
    for spec in &MAPS {
        ids.insert(
            MapInfo::from_pin(pins.map(spec))
                .map_err(io::Error::other)?
                .id(),
        );
    }
    for program in fs::read_dir(programs)? {
        let used = ProgramInfo::from_pin(program?.path()).and_then(|info| info.map_ids());
        ids.extend(used.map_err(io::Error::other)?.into_iter().flatten());
    }
    ids.into_iter()
        .try_for_each(|id| clear(MapData::from_id(id).map_err(io::Error::other)?))
}

fn clear(map: MapData) -> io::Result<()> {
    /// `BPF_F_RDONLY_PROG`: the programs' constants.
    const CONSTANT: u32 = 1 << 7;
    let fd = map.fd().as_fd();
    let info = map.info().map_err(io::Error::other)?;
    match info.map_type().map_err(io::Error::other)? {
        _ if info.map_flags() & CONSTANT != 0 => Ok(()),
        // Its entries go with their sockets.
        MapType::SkStorage => Ok(()),
        MapType::Array => sys::zero_all(fd, 1),
        MapType::PerCpuArray => {
            let cpus = aya::util::nr_cpus().map_err(|(_, error)| error)?;
            sys::zero_all(fd, cpus.get() as usize)
        }
        MapType::RingBuf => {
            let mut ring = RingBuf::try_from(Map::RingBuf(map)).map_err(io::Error::other)?;
            while ring.next().is_some() {}
            Ok(())
        }
        _ => sys::delete_all(fd),
    }
}
