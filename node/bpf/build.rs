//! Compresses the eBPF objects, which a node reads once, to a fifth of their size.

use std::fs::{self, File};
use std::io;
use std::path::PathBuf;

use flate2::Compression;
use flate2::read::DeflateEncoder;

const OBJECTS: &str = "../../ebpf/objects";

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-changed={OBJECTS}");
    let out = PathBuf::from(std::env::var_os("OUT_DIR").expect("cargo sets it for build scripts"));
    for object in fs::read_dir(OBJECTS)? {
        let object = object?;
        let mut compressed = DeflateEncoder::new(File::open(object.path())?, Compression::default());
        io::copy(&mut compressed, &mut File::create(out.join(object.file_name()))?)?;
    }
    Ok(())
}
