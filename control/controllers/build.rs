//! Compiles the protocol of cloud plugins. Its messages are also JSON, for programs.

fn main() -> std::io::Result<()> {
    let json = r#"#[derive(serde::Serialize, serde::Deserialize)]
                  #[serde(default, deny_unknown_fields, rename_all = "camelCase")]"#;
    tonic_prost_build::configure().message_attribute(".", json).compile_protos(&["proto/cloud.proto"], &["proto"])
}
