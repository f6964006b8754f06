//! Loads the embedded programs into the kernel.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::Path;

use aya::programs::{Program, ProgramError};
use aya::{Btf, Ebpf, EbpfLoader};
use parking_lot::Mutex;
use skep_abi::{FORWARDED_ROW_BITS, MAPS, MapKind, OBSERVED_CONNECTIONS_MAX};

use crate::Bypass;
use crate::error::{Context as _, Error};
use crate::kernel::drop_reasons::DROP_REASONS;
use crate::kernel::pin::Pins;
use crate::kernel::raw_map::RawMap;
use crate::kernel::sys;
use crate::loader::chaining::Chaining;
use crate::loader::layout::create_map;
use crate::loader::object::object_bytes;
use crate::loader::options::{Options, Sizes};

/// Reports the kernel's drops.
pub(crate) const DROP_TRACER: &str = "kfree_skb";
/// Reports the connections that netfilter translates.
pub(crate) const PACKET_OBSERVER: &str = "observe_packet";
const OBSERVED_TRACEPOINT: &str = "net_dev_queue";
/// Reports the connections of sockets, while Skep translates none.
pub(crate) const SOCKET_OBSERVER: &str = "observe_socket";
/// The programs that a kernel may refuse without failing the start.
const TRACING: [&str; 2] = [DROP_TRACER, PACKET_OBSERVER];

/// The programs of Skep's own pods, and those that chained pods get in their place.
const CHAINED: [(&str, &str); 2] = [
    ("pod_egress", "chained_egress"),
    ("pod_ingress", "chained_ingress"),
];

/// The kind of pods on a node, which selects the programs at their interfaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pods {
    Own,
    /// Another CNI's. Only those with a sidecar have programs.
    Foreign,
    /// Another CNI's, with policies.
    Chained(Bypass),
}

impl Pods {
    pub(crate) const fn of(options: &Options) -> Self {
        match options.chaining {
            _ if !options.foreign_pods => Self::Own,
            Some(Chaining { bypass, .. }) => Self::Chained(bypass),
            None => Self::Foreign,
        }
    }

    pub(crate) const fn bypass(self) -> Bypass {
        match self {
            Self::Chained(bypass) => bypass,
            Self::Own | Self::Foreign => Bypass::Off,
        }
    }

    /// The name under which a program of the object is attached; `None` if it is not used.
    fn role(self, program: &str) -> Option<&str> {
        let pair = CHAINED
            .into_iter()
            .find(|&(own, chained)| [own, chained].contains(&program));
        match (self, pair) {
            (Self::Chained(_), Some((own, chained))) => (program == chained).then_some(own),
            (_, Some((own, _))) => (program == own).then_some(own),
            _ if program == PACKET_OBSERVER && skb_nfct().is_none() => None,
            (Self::Own, None) if [PACKET_OBSERVER, SOCKET_OBSERVER].contains(&program) => None,
            (Self::Own, None) => (!program.starts_with("foreign_")).then_some(program),
            // A pod with a sidecar keeps those programs until it is chained.
            (_, None) => Some(program),
        }
    }
}

/// The loaded programs.
#[derive(Debug)]
pub(crate) struct Programs {
    by_name: BTreeMap<String, OwnedFd>,
}

impl Programs {
    /// Loads all programs. Pinned maps are adopted after a check, and missing ones are created and
    /// pinned.
    pub(crate) fn load(pins: &Pins, sizes: &Sizes, pods: Pods) -> Result<Self, Error> {
        for spec in &MAPS {
            // The loader creates the map of socket storage, with the object's own BTF.
            if pins.open_map(spec)?.is_none() && spec.kind != MapKind::SkStorage {
                let map = create_map(spec, sizes.of(spec))
                    .context(|| format!("create map {}", spec.name))?;
                sys::pin(map.as_fd(), &pins.map(spec))
                    .context(|| format!("pin map {}", spec.name))?;
            }
        }

        let programs = Self::load_some(pins, pods, |_| true)?;
        // The object may have been built with another version of `skep-abi`.
        for spec in &MAPS {
            pins.require_map(spec)?;
        }
        Ok(programs)
    }

    /// Loads some programs. All maps must be pinned, except that of socket storage.
    pub(crate) fn load_some(
        pins: &Pins,
        pods: Pods,
        is_wanted: impl Fn(&str) -> bool,
    ) -> Result<Self, Error> {
        match Self::load_with(pins, pods, &is_wanted, true) {
            // A kernel in lockdown or without tracing refuses programs that read its memory.
            Err(Error::Program { program, source }) => {
                tracing::debug!(
                    program,
                    error = %source,
                    "kernel refused the program; retrying without tracing"
                );
                Self::load_with(
                    pins,
                    pods,
                    &|name| is_wanted(name) && !TRACING.contains(&name),
                    false,
                )
            }
            loaded => loaded,
        }
    }

    fn load_with(
        pins: &Pins,
        pods: Pods,
        is_wanted: &dyn Fn(&str) -> bool,
        reads_kernel: bool,
    ) -> Result<Self, Error> {
        let elf = object_bytes().context(|| "decompress the eBPF object".to_owned())?;
        let mut object = open_object(&elf, pins, pods, reads_kernel)?;
        // Two threads take programs from this queue.
        let queue = Mutex::new(
            object
                .programs_mut()
                .filter_map(|(name, program)| Some((pods.role(name)?, program)))
                .filter(|(name, _)| is_wanted(name))
                .collect::<Vec<_>>(),
        );

        let load = |(name, program): (&str, &mut Program)| match load_program(program) {
            Ok(fd) => Ok((name.to_owned(), fd)),
            Err(source) => Err(Error::Program {
                program: name.to_owned(),
                source: Box::new(source),
            }),
        };

        let next = || queue.lock().pop();
        let work = || {
            std::iter::from_fn(next)
                .map(load)
                .collect::<Result<Vec<_>, _>>()
        };

        // The verifier takes most of the time, and runs in parallel.
        let (own, others) = std::thread::scope(|scope| {
            let other = scope.spawn(work);
            (work(), other.join().expect("loading does not panic"))
        });
        Ok(Self {
            by_name: own?.into_iter().chain(others?).collect(),
        })
    }

    /// Pins the programs in a new directory.
    pub(crate) fn pin(&self, dir: &Path) -> io::Result<()> {
        std::fs::create_dir_all(dir)?;
        self.by_name
            .iter()
            .try_for_each(|(name, fd)| sys::pin(fd.as_fd(), &dir.join(name)))
    }

    /// Opens the programs that [`Programs::pin`] has pinned.
    pub(crate) fn from_pins(dir: &Path) -> Result<Self, Error> {
        let open = |entry: io::Result<std::fs::DirEntry>| {
            let entry = entry?;
            let fd = sys::open_pin(&entry.path())?.ok_or(io::ErrorKind::NotFound)?;
            Ok((entry.file_name().to_string_lossy().into_owned(), fd))
        };
        let by_name = std::fs::read_dir(dir).and_then(|entries| entries.map(open).collect());
        Ok(Self {
            by_name: by_name.context(|| format!("open the programs in {}", dir.display()))?,
        })
    }

    /// Ids of the programs in the kernel.
    pub(crate) fn ids(&self) -> Result<BTreeSet<u32>, Error> {
        let id = |(name, fd): (&String, &OwnedFd)| {
            let info: sys::ProgInfo =
                sys::info(fd.as_fd()).context(|| format!("inspect program {name}"))?;
            Ok(info.id)
        };
        self.by_name.iter().map(id).collect()
    }

    /// A program that not every node loads.
    pub(crate) fn find(&self, name: &str) -> Option<&OwnedFd> {
        self.by_name.get(name)
    }

    /// A program by its name.
    pub(crate) fn get(&self, name: &str) -> &OwnedFd {
        self.by_name
            .get(name)
            .expect("every program is loaded at the start")
    }
}

/// Parses the object and binds it to the pinned maps.
fn open_object(elf: &[u8], pins: &Pins, pods: Pods, reads_kernel: bool) -> Result<Ebpf, Error> {
    let mut loader = EbpfLoader::new();
    for spec in &MAPS {
        loader.map_pin_path(spec.name, pins.map(spec));
        // aya refuses a pinned map of another size than it expects.
        if let Some(map) = pins.open_map(spec)? {
            loader.map_max_entries(spec.name, RawMap::new(map, spec).capacity()?);
        }
    }
    let forwarded_rows = match pods.bypass() {
        Bypass::Off => 1,
        Bypass::Established | Bypass::All => 1 << FORWARDED_ROW_BITS,
    };
    let observed = match pods {
        Pods::Own => 1,
        Pods::Foreign | Pods::Chained(_) => OBSERVED_CONNECTIONS_MAX,
    };
    let skb_nfct = skb_nfct().unwrap_or(0);
    loader
        .map_max_entries("FORWARDED", forwarded_rows)
        .map_max_entries("OBSERVED", observed)
        .override_global("SKB_NFCT", &skb_nfct, true)
        .override_global("READS_KERNEL", if reads_kernel { &1_u32 } else { &0 }, true)
        .load(elf)
        .map_err(|source| Error::Object(Box::new(source)))
}

fn skb_nfct() -> Option<u32> {
    DROP_REASONS.as_ref().ok()?.skb_nfct
}

fn load_program(program: &mut Program) -> Result<OwnedFd, ProgramError> {
    match program {
        Program::CgroupSockAddr(program) => program.load()?,
        Program::CgroupSock(program) => program.load()?,
        Program::CgroupSkb(program) => program.load()?,
        Program::SocketFilter(program) => program.load()?,
        Program::SockOps(program) => program.load()?,
        Program::SchedClassifier(program) => program.load()?,
        Program::RawTracePoint(program) => program.load()?,
        Program::BtfTracePoint(program) => {
            program.load(OBSERVED_TRACEPOINT, &Btf::from_sys_fs()?)?;
        }
        Program::Xdp(program) => program.load()?,
        _ => return Err(ProgramError::UnexpectedProgramType),
    }
    let fd = program.fd()?.as_fd().try_clone_to_owned();
    fd.map_err(ProgramError::IOError)
}

/// Runs a maintenance program, and returns its result.
pub(crate) fn run<T: aya::Pod>(programs: &Programs, name: &str, input: &T) -> Result<i32, Error> {
    // SAFETY: plain old data has no padding.
    let input =
        unsafe { std::slice::from_raw_parts(std::ptr::from_ref(input).cast(), size_of::<T>()) };
    let mut packet = [&[0; skep_logic::ETH_LEN], input].concat();
    let ran = sys::test_run(
        programs.get(name).as_fd(),
        &mut packet,
        &sys::RunContext::default(),
        1,
    );
    Ok(ran.context(|| format!("run program {name}"))?.0)
}
