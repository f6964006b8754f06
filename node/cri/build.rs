//! Compiles the protocol.

fn main() -> std::io::Result<()> {
    println!("cargo::rerun-if-changed=proto");
    let protos = [
        "runtime",
        "image",
        "snapshots",
        "containers",
        "events",
        "tasks",
        "content",
        "leases",
    ]
    .map(|name| format!("proto/{name}.proto"));
    tonic_prost_build::configure()
        .build_server(false)
        .compile_protos(&protos, &["proto".to_owned()])
}
