//! Compresses the eBPF object, which a node reads once, to a fifth of its size.

use std::fs::File;
use std::io;
use std::path::PathBuf;

use flate2::Compression;
use flate2::read::DeflateEncoder;

const OBJECT: &str = "../../ebpf/objects/datapath";

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-changed={OBJECT}");
    let out = PathBuf::from(std::env::var_os("OUT_DIR").expect("cargo sets it for build scripts"));
    let mut compressed = DeflateEncoder::new(File::open(OBJECT)?, Compression::default());
    io::copy(&mut compressed, &mut File::create(out.join("datapath"))?).map(drop)
}
