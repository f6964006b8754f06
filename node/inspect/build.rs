//! Compiles the protocol.

fn main() -> std::io::Result<()> {
    println!("cargo::rerun-if-changed=proto");
    // The CLI prints what it receives as JSON or YAML, and reads the JSON of other nodes. Nodes of
    // another version may lack fields.
    let mut build = tonic_prost_build::configure().message_attribute(
        ".",
        "#[derive(serde::Serialize, serde::Deserialize)] #[serde(default)]",
    );
    for message in ["FlowEvent", "FlowEnd"] {
        let path = format!(".skep.inspect.v1.{message}");
        build = build.field_attribute(path, "#[serde(skip_serializing_if = \"Option::is_none\")]");
    }
    for field in ["Counter.unavailable", "Backend.cluster"] {
        build = build.field_attribute(
            field,
            "#[serde(skip_serializing_if = \"String::is_empty\")]",
        );
    }
    build = build.field_attribute(
        "Status.observer",
        "#[serde(skip_serializing_if = \"Option::is_none\")]",
    );
    build = build
        .btree_map(".skep.inspect.v1.Service.properties")
        .field_attribute(
            ".skep.inspect.v1.Service.properties",
            "#[serde(flatten, deserialize_with = \"crate::properties::deserialize\")]",
        );
    // JSON keeps the names that older nodes and CLIs use.
    for (field, name) in [
        ("Endpoint.interface", "link"),
        ("Neighbour.interface", "link"),
        ("Difference.actual", "held"),
    ] {
        build = build.field_attribute(
            format!(".skep.inspect.v1.{field}"),
            format!("#[serde(rename = {name:?})]"),
        );
    }
    build.compile_protos(&["proto/inspect.proto"], &["proto"])
}
