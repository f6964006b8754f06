//! Compiles the protocol between plugin and daemon.

fn main() -> std::io::Result<()> {
    println!("cargo::rerun-if-changed=proto");
    tonic_prost_build::configure().compile_protos(&["proto/cni.proto"], &["proto"])
}
