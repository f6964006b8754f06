//! Compiles the protocol.

fn main() -> std::io::Result<()> {
    println!("cargo::rerun-if-changed=proto");
    // Sorted maps make the encoding, and so an entry's hash, the same on all servers.
    let build = tonic_prost_build::configure().bytes(".").btree_map(".");
    build
        .codec_path("crate::codec::Codec")
        .compile_protos(&["proto/network.proto"], &["proto"])
}
