//! Compiles the cloud plugin protocol. Executable plugins use the same messages as JSON.

fn main() -> std::io::Result<()> {
    println!("cargo::rerun-if-changed=proto");
    let json = r#"#[derive(serde::Serialize, serde::Deserialize)]
                  #[serde(default, deny_unknown_fields, rename_all = "camelCase")]"#;
    tonic_prost_build::configure()
        .message_attribute(".", json)
        .compile_protos(&["proto/cloud.proto"], &["proto"])
}
