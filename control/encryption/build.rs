//! Compiles the protocol of KMS plugins and the format of the values that they encrypt.

fn main() -> std::io::Result<()> {
    println!("cargo::rerun-if-changed=proto");
    tonic_prost_build::configure()
        .compile_protos(&["proto/kms.proto", "proto/envelope.proto"], &["proto"])
}
