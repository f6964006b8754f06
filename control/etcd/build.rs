//! Compiles the protocol.

fn main() -> std::io::Result<()> {
    println!("cargo::rerun-if-changed=proto");
    let protos = ["kv", "watch", "lease", "cluster", "maintenance"]
        .map(|name| format!("proto/{name}.proto"));
    tonic_prost_build::configure()
        .bytes(".")
        .compile_protos(&protos, &["proto".to_owned()])
}
