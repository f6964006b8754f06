//! Checks an eBPF object against the limits of the oldest supported kernel, for `./x lint`.
//!
//! `verify stack OBJECT` computes each program's deepest call chain, and counts its maps.
//! `verify load OBJECT` loads each program into the running kernel.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::process::ExitCode;

use aya::programs::Program;
use aya::{Btf, EbpfLoader};
use object::{Object as _, ObjectSection as _, ObjectSymbol as _, RelocationTarget, SymbolKind};

/// The kernel allows 512 bytes, and adds up to 96 itself, as for `bpf_loop`. The rest is kept for
/// later features, which may raise this to 416.
const STACK_BYTES_MAX: u32 = 352;
const FRAMES_MAX: usize = 8;
/// Before Linux 6.9, each frame is rounded up to this, also an empty one.
const FRAME_BYTES: u32 = 32;
/// `MAX_USED_MAPS`. Each section of constants is a map too.
const MAPS_MAX: usize = 64;
const FRAME_POINTER: u8 = 10;
/// The offset of `sk_buff.cb`. To the verifier it is a number like `_nfct`, whose offset varies.
const SKB_CB: u32 = 40;

type Result<T> = std::result::Result<T, Box<dyn Error>>;
/// A section's index, and an offset in it.
type Place = (usize, u64);

struct Function {
    name: String,
    stack_bytes: u32,
    /// What it calls or takes the address of.
    uses: Vec<Place>,
}

fn main() -> Result<ExitCode> {
    let passed = match &std::env::args().skip(1).collect::<Vec<_>>()[..] {
        [verb, path] if verb == "stack" => stack(&std::fs::read(path)?)?,
        [verb, path] if verb == "load" => load(&std::fs::read(path)?)?,
        _ => return Err("usage: verify stack|load OBJECT".into()),
    };
    Ok(if passed {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

fn load(elf: &[u8]) -> Result<bool> {
    let mut object = EbpfLoader::new()
        .override_global("SKB_NFCT", &SKB_CB, true)
        .load(elf)?;
    let mut passed = true;
    for (name, program) in object.programs_mut().collect::<BTreeMap<_, _>>() {
        let loaded = match program {
            Program::CgroupSockAddr(program) => program.load(),
            Program::CgroupSock(program) => program.load(),
            Program::CgroupSkb(program) => program.load(),
            Program::SocketFilter(program) => program.load(),
            Program::SockOps(program) => program.load(),
            Program::SchedClassifier(program) => program.load(),
            Program::RawTracePoint(program) => program.load(),
            Program::BtfTracePoint(program) => program.load("net_dev_queue", &Btf::from_sys_fs()?),
            Program::Xdp(program) => program.load(),
            _ => return Err(format!("{name} has an unexpected type").into()),
        };
        if let Err(error) = loaded {
            let log = error.to_string();
            let lines: Vec<_> = log.lines().collect();
            println!(
                "{name} is refused:\n{}",
                lines[lines.len().saturating_sub(24)..].join("\n")
            );
            passed = false;
        } else {
            println!(
                "{name:16} {:7} verified instructions",
                program.info()?.verified_instruction_count().unwrap_or(0)
            );
        }
    }
    Ok(passed)
}

fn stack(elf: &[u8]) -> Result<bool> {
    let file = object::File::parse(elf)?;
    let text = file
        .section_by_name(".text")
        .ok_or("no section .text")?
        .index()
        .0;
    let symbols = file
        .symbols()
        .filter(|symbol| symbol.kind() == SymbolKind::Text);
    let functions = symbols
        .map(|symbol| function(&file, &symbol))
        .collect::<Result<BTreeMap<_, _>>>()?;
    let mut passed = true;
    for (_, program) in functions
        .iter()
        .filter(|((section, _), _)| *section != text)
    {
        let (bytes, by_bytes) = heaviest(&functions, program, |function| function.stack_bytes);
        let (frames, by_frames) = heaviest(&functions, program, |_| 1);
        let maps = count_maps(&file, &functions, program)?;
        println!(
            "{:16} {bytes:3} bytes of stack, {frames} frames, {maps} maps",
            program.name
        );
        if maps > MAPS_MAX {
            println!("  over {MAPS_MAX} maps");
            passed = false;
        }
        for (exceeds, chain) in [
            (bytes > STACK_BYTES_MAX, by_bytes),
            (frames as usize > FRAMES_MAX, by_frames),
        ] {
            if exceeds {
                println!("  over {STACK_BYTES_MAX} bytes or {FRAMES_MAX} frames: {chain}");
                passed = false;
            }
        }
    }
    Ok(passed)
}

/// The number of maps that a program and its callees use.
fn count_maps(
    file: &object::File<'_>,
    all: &BTreeMap<Place, Function>,
    program: &Function,
) -> Result<usize> {
    let mut pending = program.uses.clone();
    let mut used = BTreeSet::new();
    while let Some(place) = pending.pop() {
        if let (true, Some(callee)) = (used.insert(place), all.get(&place)) {
            pending.extend(&callee.uses);
        }
    }

    let mut maps = BTreeSet::new();
    for (index, offset) in used.into_iter().filter(|place| !all.contains_key(place)) {
        let section = file.section_by_index(object::SectionIndex(index))?;
        let has_many = section.name()?.ends_with("maps");
        maps.insert((index, has_many.then_some(offset)));
    }
    Ok(maps.len())
}

/// The call chain from a function with the highest sum of `weight`. eBPF has no recursion.
fn heaviest(
    all: &BTreeMap<Place, Function>,
    from: &Function,
    weight: fn(&Function) -> u32,
) -> (u32, String) {
    let callees = from.uses.iter().filter_map(|place| all.get(place));
    let (sum, chain) = callees
        .map(|callee| heaviest(all, callee, weight))
        .max()
        .unwrap_or_default();
    (
        sum + weight(from),
        format!("{} ({}) {chain}", from.name, from.stack_bytes),
    )
}

/// Decodes a function's instructions (RFC 9669).
fn function(file: &object::File<'_>, symbol: &object::Symbol<'_, '_>) -> Result<(Place, Function)> {
    const ADD: u8 = 0x07;
    const LOAD_ADDRESS: u8 = 0x18;
    const CALL: u8 = 0x85;
    const MOVE: u8 = 0xbf;
    let section =
        file.section_by_index(symbol.section_index().ok_or("a function has no section")?)?;
    let relocations: BTreeMap<_, _> = section
        .relocations()
        .map(|(at, relocation)| (at, relocation.target()))
        .collect();
    let code = section
        .data_range(symbol.address(), symbol.size())?
        .ok_or("a function has no code")?;
    let mut lowest = -1;
    let mut uses = Vec::new();
    let mut is_frame_pointer = [false; 16];
    for (at, &[opcode, registers, a, b, c, d, e, f]) in
        (symbol.address()..).step_by(8).zip(code.as_chunks().0)
    {
        let dst = registers & 15;
        let src = registers >> 4;
        let offset = i16::from_le_bytes([a, b]);
        let value = i32::from_le_bytes([c, d, e, f]);
        let target = match relocations.get(&at) {
            Some(RelocationTarget::Symbol(index)) => Some(file.symbol_by_index(*index)?),
            _ => None,
        };
        let base = target.and_then(|target| Some((target.section_index()?.0, target.address())));
        let beyond =
            |(section, at): Place, bytes: i32| (section, at.wrapping_add_signed(bytes.into()));
        match opcode {
            CALL if src == 1 => uses.push(beyond(
                base.unwrap_or((section.index().0, at)),
                (value + 1) * 8,
            )),
            LOAD_ADDRESS => uses.extend(base.map(|base| beyond(base, value))),
            MOVE => is_frame_pointer[usize::from(dst)] = src == FRAME_POINTER,
            ADD if std::mem::take(&mut is_frame_pointer[usize::from(dst)]) => {
                lowest = lowest.min(value);
            }
            _ if dst == FRAME_POINTER || src == FRAME_POINTER => lowest = lowest.min(offset.into()),
            _ => {}
        }
    }
    uses.sort_unstable();
    uses.dedup();
    let name = symbol.name()?.to_owned();
    let stack_bytes = lowest.unsigned_abs().next_multiple_of(FRAME_BYTES);
    Ok((
        (section.index().0, symbol.address()),
        Function {
            name,
            stack_bytes,
            uses,
        },
    ))
}
