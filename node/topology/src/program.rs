//! eBPF programs of a few instructions, for the equipment around the nodes.
//!
//! They are written as instructions (RFC 9669), so they are in no object that a node loads.

use std::ffi::CStr;
use std::io;
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd};

/// Commands of `bpf(2)`.
const MAP_CREATE: libc::c_int = 0;
const MAP_LOOKUP: libc::c_int = 1;
const MAP_UPDATE: libc::c_int = 2;
const PROG_LOAD: libc::c_int = 5;
const RAW_TRACEPOINT_OPEN: libc::c_int = 17;
const LINK_CREATE: libc::c_int = 28;

const MAP_TYPE_ARRAY: u64 = 2;
const PROG_TYPE_XDP: u64 = 6;
const PROG_TYPE_RAW_TRACEPOINT: u64 = 17;
const ATTACH_XDP: u64 = 37;
const XDP_PASS: i32 = 2;
/// As the source of a wide load: the address of a map's value.
const PSEUDO_MAP_VALUE: u8 = 2;

/// `struct bpf_insn`, as a word of a little-endian machine. Registers are numbers from 0 to 10, and
/// all operands have 64 bits.
#[repr(transparent)]
#[derive(Clone, Copy)]
pub(crate) struct Instruction(u64);

/// A map with one value of `N` words, which programs address directly.
pub(crate) struct Words<const N: usize>(OwnedFd);

impl Instruction {
    /// `return r0`
    pub(crate) const EXIT: Self = Self::new(0x95, 0, 0, 0, 0);

    /// `dst = value`
    pub(crate) const fn set(dst: u8, value: i32) -> Self {
        Self::new(0xb7, dst, 0, 0, value)
    }

    /// `dst += value`
    pub(crate) const fn add(dst: u8, value: i32) -> Self {
        Self::new(0x07, dst, 0, 0, value)
    }

    /// `dst = src[word]`
    pub(crate) const fn load(dst: u8, src: u8, word: usize) -> Self {
        Self::new(0x79, dst, src, 8 * word as i16, 0)
    }

    /// `dst[word] = src`
    pub(crate) const fn store(dst: u8, word: usize, src: u8) -> Self {
        Self::new(0x7b, dst, src, 8 * word as i16, 0)
    }

    /// Skips `count` instructions if two registers differ.
    pub(crate) const fn skip_unless_same(left: u8, right: u8, count: i16) -> Self {
        Self::new(0x5d, left, right, count, 0)
    }

    /// Skips `count` instructions if a register is at least `value`.
    pub(crate) const fn skip_unless_below(register: u8, value: i32, count: i16) -> Self {
        Self::new(0x35, register, 0, count, value)
    }

    /// `r0 = helper(r1, …)`, which overwrites `r1` to `r5`.
    pub(crate) const fn call(helper: i32) -> Self {
        Self::new(0x85, 0, 0, 0, helper)
    }

    const fn new(opcode: u8, dst: u8, src: u8, offset: i16, value: i32) -> Self {
        let head = u16::from_le_bytes([opcode, src << 4 | dst]);
        Self(
            head as u64
                | (offset.cast_unsigned() as u64) << 16
                | (value.cast_unsigned() as u64) << 32,
        )
    }
}

impl<const N: usize> Words<N> {
    /// A value of zeros.
    pub(crate) fn new() -> io::Result<Self> {
        let key_len = size_of::<u32>() as u64;
        let value_len = size_of::<[u64; N]>() as u64;
        let entries = 1;
        open(
            MAP_CREATE,
            &[MAP_TYPE_ARRAY | key_len << 32, value_len | entries << 32],
        )
        .map(Self)
    }

    /// The two instructions that load the value's address into a register.
    pub(crate) fn address(&self, dst: u8) -> [Instruction; 2] {
        let fd = self.0.as_raw_fd();
        [
            Instruction::new(0x18, dst, PSEUDO_MAP_VALUE, 0, fd),
            Instruction(0),
        ]
    }

    pub(crate) fn read(&self) -> io::Result<[u64; N]> {
        let mut words = [0; N];
        self.access(MAP_LOOKUP, &mut words)?;
        Ok(words)
    }

    pub(crate) fn write(&self, mut words: [u64; N]) -> io::Result<()> {
        self.access(MAP_UPDATE, &mut words)
    }

    fn access(&self, command: libc::c_int, words: &mut [u64; N]) -> io::Result<()> {
        let key = 0_u32;
        let fd = self.0.as_raw_fd() as u64;
        bpf(
            command,
            &[fd, (&raw const key) as u64, words.as_mut_ptr() as u64],
        )
        .map(drop)
    }
}

/// Attaches an XDP program that passes every packet on an interface in the calling thread's network
/// namespace. Closing the returned descriptor detaches it.
///
/// The peer of a veth needs one: on most kernels, frames from `XDP_TX` otherwise wait in its ring
/// until another packet wakes it. The veth then segments in software.
///
/// # Errors
/// The kernel returns an error.
pub fn xdp_pass_all(ifindex: u32) -> io::Result<OwnedFd> {
    attach_xdp(&[Instruction::set(0, XDP_PASS), Instruction::EXIT], ifindex)
}

/// Attaches a program to an interface of the calling thread, until the result is closed.
pub(crate) fn attach_xdp(code: &[Instruction], ifindex: u32) -> io::Result<OwnedFd> {
    let program = load(PROG_TYPE_XDP, code)?;
    let target = program.as_raw_fd() as u64 | u64::from(ifindex) << 32;
    open(LINK_CREATE, &[target, ATTACH_XDP])
}

/// Attaches a program to a tracepoint of the whole machine, until the result is closed.
pub(crate) fn attach_tracepoint(code: &[Instruction], name: &CStr) -> io::Result<OwnedFd> {
    let program = load(PROG_TYPE_RAW_TRACEPOINT, code)?;
    open(
        RAW_TRACEPOINT_OPEN,
        &[name.as_ptr() as u64, program.as_raw_fd() as u64],
    )
}

fn load(kind: u64, code: &[Instruction]) -> io::Result<OwnedFd> {
    let len = code.len() as u64;
    let license = c"GPL";
    open(
        PROG_LOAD,
        &[
            kind | len << 32,
            code.as_ptr() as u64,
            license.as_ptr() as u64,
        ],
    )
}

/// Makes a call that returns a descriptor.
fn open(command: libc::c_int, attr: &[u64]) -> io::Result<OwnedFd> {
    let fd = bpf(command, attr)?;
    // SAFETY: the kernel has just returned this descriptor.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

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
