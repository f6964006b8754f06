//! Compiles the protocol.

fn main() -> std::io::Result<()> {
    // Sorted maps make the encoding, and so an entry's hash, the same on all servers.
    tonic_prost_build::configure().bytes(".").btree_map(".").compile_protos(&["proto/network.proto"], &["proto"])
}
