//! The embedded eBPF object.

use std::io::{self, Read as _};

use flate2::bufread::DeflateDecoder;

/// `ebpf/objects/datapath`, as `build.rs` has compressed it.
static OBJECT: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/datapath"));

/// The embedded object.
pub(crate) fn object_bytes() -> io::Result<Vec<u8>> {
    let mut elf = Vec::new();
    DeflateDecoder::new(OBJECT).read_to_end(&mut elf)?;
    Ok(elf)
}
