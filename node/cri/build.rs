//! Compiles the protocol.

fn main() -> std::io::Result<()> {
    let protos = ["proto/runtime.proto", "proto/image.proto", "proto/snapshots.proto", "proto/containers.proto"];
    tonic_prost_build::configure().build_server(false).compile_protos(&protos, &["proto"])
}
